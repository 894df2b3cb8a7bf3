"""The other party of an in-dialog request, as exposed to the policy."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.dialog.dialog import Dialog
from proxy.dialog.states import DialogState
from proxy.features.access.parties import find_binding_of
from proxy.features.access.refer import refer_denial_reason
from proxy.features.b2bua.refer import parse_refer_to
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.toll_fraud.destinations import is_trusted_source
from proxy.registrar.methods import METHOD_BITS, OTHER_METHOD_BIT


class InDialogRequestRecipient:
    """The party that an in-dialog request is addressed to, as the policy sees it.

    The policy can ask whether that party supports a method. `dialog` is None without dialog
    tracking.
    """

    def __init__(
        self, worker: WorkerContext, dialog: Dialog | None, forwarding_state: ForwardingState | None = None
    ) -> None:
        self.worker = worker
        self.dialog = dialog
        self.forwarding = forwarding_state

    def supports(self, method: str) -> bool:
        """Return True if a request with `method` should be relayed to this party, and False if this
        server should handle it.

        Normally the result is True if the Allow header of the party's REGISTER lists the method.
        The exceptions are:

        - An unregistered party, such as a carrier, gives False, because it may advertise a method
          and then ignore it.

        - A REFER with which a phone transfers a call gives False, so that `transfer()` carries out
          the transfer. If the REFER were relayed, the transferee's new INVITE would look like an
          unrelated call.

        - Without dialog tracking the result is True, because the server could not act in the
          party's place.
        """
        dialog = self.dialog
        if dialog is None or not dialog.has_leg():
            return True
        calls = self.worker.features.get(CallTracker) if dialog.has_bridge_state() else None
        if calls is not None and calls.bridged_calls.find_locally_answered_dialog(dialog) is not None:
            return True  # the other party is this server, which rejects it itself
        # the server already performs this call's transfers
        if dialog.bridge_state or dialog.transfer_state:
            return False
        binding = find_binding_of(self.worker, dialog.recipient())
        if method == "REFER" and self.forwarding is not None and refer_denial_reason(self.forwarding, None):
            return False  # transfer() then bills the transferor, or rejects an unknown one
        if method == "REFER" and self._is_phone_refer_server_can_handle(dialog):
            return False
        method_bit = METHOD_BITS.get(method, OTHER_METHOD_BIT)
        return binding is not None and binding.methods & method_bit > 0

    def _is_phone_refer_server_can_handle(self, dialog: Dialog) -> bool:
        """Return True if this request is a REFER that a phone sent in an answered call, and the
        server is able to carry out the transfer itself.

        The result is False for a REFER from a gateway or a PBX. The server would route the call to
        the transfer target with the permissions of that sender's address. Those permissions seldom
        allow the outgoing calls that the transferee may make.
        """
        forwarding, calls = self.forwarding, self.worker.features.get(CallTracker)
        if forwarding is None or calls is None or not calls.forks.stores_sdp:
            return False
        if dialog.state == DialogState.EARLY or is_trusted_source(self.worker, forwarding.source):
            return False
        return parse_refer_to(forwarding.message, self.worker.registrar.rules.domains) is not None
