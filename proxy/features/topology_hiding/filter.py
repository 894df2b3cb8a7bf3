"""The routing hooks through which the proxy core calls topology hiding."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import TopologyHidingHooks
from proxy.core.signing.home_route import sign_home_route_again
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.topology_hiding import TopologyHidingState
from proxy.features.topology_hiding.b2bua_tags import decrypt_dialog_ids_in_header
from proxy.features.topology_hiding.outgoing import (
    build_request_with_topology_hidden,
    find_topology_hiding_state_of_invite,
)
from proxy.features.topology_hiding.requests import restore_topology_in_request
from proxy.features.topology_hiding.responses import (
    hide_topology_in_local_response,
    hide_topology_in_response,
    restore_topology_in_response,
    store_contact_from_stateless_2xx,
)
from proxy.features.topology_hiding.via_token import ViaToken, read_via_token
from proxy.features.topology_hiding.withheld import ANONYMOUS_HOST, conceal_anonymous_sender
from proxy.registrar.lookup import Target
from proxy.sip.message import Message


class TopologyHiding(TopologyHidingHooks):
    """The filter that applies topology hiding to outgoing messages and undoes it in incoming ones.

    It is always installed, because calls that use hiding continue even if a reloaded policy hides
    nothing.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.worker = worker
        # the policy calls hide_topology() or b2bua() somewhere
        self.policy_uses_topology_hiding = False
        # the response that was restored last, which is usually rewritten next, and its token
        self._last_restored_response: Message | None = None
        self._last_via_token: ViaToken | None = None

    def undo_hiding_in_request(self, request: Message) -> tuple[Message, TopologyHidingState | None] | None:
        """Undo topology hiding in a request that is addressed to a Contact issued by this server."""
        return restore_topology_in_request(self.worker, request)

    def undo_hiding_in_response(self, response: Message) -> Message:
        """Undo topology hiding in a received response: restore the Via and Record-Route headers
        that were removed from its request.
        """
        token = read_via_token(self.worker.branch_and_route_signer, response)
        if token is None:
            return response
        restored = restore_topology_in_response(self.worker, response, token)
        self._last_restored_response, self._last_via_token = restored, token
        return restored

    def unmask_replaces_header(self, value: bytes) -> bytes:
        """Undo topology hiding in a Replaces header value: return it with the Call-ID and tags that
        the dialog had before they were hidden.
        """
        return decrypt_dialog_ids_in_header(self.worker.branch_and_route_signer, value)

    def find_hiding_state_of_invite(self, request: Message) -> TopologyHidingState | None:
        """Return the topology hiding state of the INVITE that an ACK or CANCEL belongs to.

        The state is read from the dialog record. If none is stored, the result is a state with
        default options, or None if the policy never uses topology hiding.
        """
        hiding_state = find_topology_hiding_state_of_invite(self.worker, request)
        return TopologyHidingState() if hiding_state is None and self.policy_uses_topology_hiding else hiding_state

    def build_outgoing_request(
        self, forwarding_state: ForwardingState, target: Target, via_branch: bytes, listener: int, max_breadth: int
    ) -> bytes:
        """Build the outgoing request for a branch with the topology hidden, so that it shows only
        this server's Via and Contact.
        """
        datagram = build_request_with_topology_hidden(forwarding_state, target, via_branch, listener, max_breadth)
        if target.remote_binding is not None:
            datagram = sign_home_route_again(self.worker.branch_and_route_signer, forwarding_state.message, datagram)
        return self._conceal_sender(datagram, forwarding_state.message, forwarding_state.dialog)

    def rewrite_response(self, response: Message, datagram: bytes, dialog: Dialog | None) -> bytes:
        """Apply topology hiding to a response that is being forwarded, so that it reveals neither
        the responder's Contact nor its Record-Route.
        """
        token = self._last_via_token if response is self._last_restored_response else None
        hidden = hide_topology_in_response(self.worker, response, datagram, dialog, token)
        return datagram if hidden is datagram else self._conceal_sender(hidden, response, dialog)

    def hide_topology_in_generated_response(self, forwarding_state: ForwardingState, datagram: bytes) -> bytes:
        """Apply topology hiding to a response that this server generates, so that it has the
        Call-ID and tags that its recipient uses.
        """
        hidden = hide_topology_in_local_response(forwarding_state, datagram)
        if forwarding_state.topology_hiding_state is None or forwarding_state.is_sent_by_caller:
            return hidden
        return self._conceal_sender(hidden, None, forwarding_state.dialog)

    def _conceal_sender(self, datagram: bytes, received: Message | None, dialog: Dialog | None) -> bytes:
        if ANONYMOUS_HOST not in datagram:
            return datagram
        return conceal_anonymous_sender(self.worker, datagram, received, dialog)

    def on_stateless_response(self, response: Message) -> None:
        """Update the dialog from a 2xx to a re-INVITE or UPDATE that is forwarded statelessly.

        The new Contact of the request's sender is taken from the encrypted data in this server's
        Via.
        """
        if response.via.param(b"th"):
            store_contact_from_stateless_2xx(self.worker, response)
