"""Attaches topology hiding to the core."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.hooks import TopologyFilter
from proxy.core.relay import Relay
from proxy.dialog.dialog import Dialog
from proxy.dialog.topology_hiding import Hidden
from proxy.features.topology_hiding.b2bua_tags import call_meant
from proxy.features.topology_hiding.outgoing import build_hidden, hidden_before
from proxy.features.topology_hiding.requests import uncovered
from proxy.features.topology_hiding.responses import answer_shown, concealed, refresh, revealed
from proxy.registrar.lookup import Target
from proxy.sip.message import Message


class TopologyHiding(TopologyFilter):
    """Translates between the internal and the external form of a topology-hidden call's messages.

    It is always installed, because such calls outlive a reload to a policy that hides nothing.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.worker = worker
        self.used_by_policy = False  # the policy calls hide() or stand_between() somewhere

    def restore_request(self, request: Message) -> tuple[Message, Hidden | None] | None:
        """Return the internal form of a request to a Contact that this server has issued."""
        return uncovered(self.worker, request)

    def restore_response(self, response: Message) -> Message:
        """Return a response with the Via and Record-Route headers that its request had."""
        return revealed(self.worker, response)

    def restore_replaces(self, value: bytes) -> bytes:
        """Return a Replaces value with the internal Call-ID and tags."""
        return call_meant(self.worker.signer, value)

    def state_of_invite(self, request: Message) -> Hidden | None:
        """Return the state in the dialog record, else the default if the policy hides calls."""
        known = hidden_before(self.worker, request)
        return Hidden() if known is None and self.used_by_policy else known

    def build_request(
        self, relay: Relay, target: Target, branch: bytes, listener: int, breadth: int
    ) -> bytes:
        """Return the datagram of a branch that shows only this server's Via and Contact."""
        return build_hidden(relay, target, branch, listener, breadth)

    def rewrite_response(self, response: Message, datagram: bytes, dialog: Dialog | None) -> bytes:
        """Return a forwarded response without the other leg's Contact and Record-Route."""
        return concealed(self.worker, response, datagram, dialog)

    def rewrite_local_response(self, relay: Relay, datagram: bytes) -> bytes:
        """Return a local response with the Call-ID and tags that its receiver knows."""
        return answer_shown(relay, datagram)

    def on_stateless_response(self, response: Message) -> None:
        """Store the target refresh that the Via of a 2xx response carries in the dialog record."""
        if response.via.param(b"th"):
            refresh(self.worker, response)
