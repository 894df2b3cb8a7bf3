"""The hooks that apply toll fraud protection to each request that the proxy core forwards.

Most requests are allowed here without further checks. Only a request for a protected address that the policy has not
chosen reaches the rules in destinations.py.
"""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature, PolicyHandler
from proxy.dialog.replication.replication_wait import MessagesAwaitingDialogReplication
from proxy.features.toll_fraud.destinations import (
    build_route_params_for_trusted_parties,
    is_destination_allowed,
    mark_target_as_redirected,
    mark_target_as_senders_choice,
    sip_status_for_denied_target,
)
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.features.toll_fraud.unreplicated import drop_request_of_unreplicated_dialog, must_wait_for_dialog_replication
from proxy.features.topology_hiding.dialog_references import is_refer
from proxy.registrar.layout import TARGET_FROM_UNSIGNED_ROUTE_FLAG
from proxy.registrar.lookup import Target
from proxy.sip.address import Address


class TollFraudGuard(Feature):
    """The toll fraud check that applies to every forwarded request, whatever the policy is.

    It keeps a URI chosen by a user agent from leading to a gateway or another trusted host.
    """

    def __init__(self, protected: GatewayAndTrustedAddresses) -> None:
        self.protected_addresses = protected
        self.messages_awaiting_replication = MessagesAwaitingDialogReplication()

    def on_in_dialog_request(self, forwarding_state: ForwardingState, policy: PolicyHandler) -> PolicyHandler:
        """Return the handler to run for an in-dialog request.

        A re-INVITE or REFER is dropped if its dialog record has not yet been replicated from a peer, so that the record
        can arrive before the sender retransmits the request.
        """
        needs_record = forwarding_state.is_invite or is_refer(forwarding_state.message)
        lacks_record = needs_record and must_wait_for_dialog_replication(forwarding_state)
        if lacks_record and self.messages_awaiting_replication.must_wait_for_record(
            forwarding_state.message, forwarding_state.worker.now
        ):
            return drop_request_of_unreplicated_dialog
        return policy

    def on_relay_without_explicit_target(
        self, forwarding_state: ForwardingState, target: Target, has_own_route: bool
    ) -> None:
        """Mark a target for the toll fraud check if a user agent chose its URI.

        This hook runs when the policy calls `relay()` without targets. The target is marked if its
        URI came from a 3xx or a REFER. It is also marked for an in-dialog request without a valid
        Route entry of this server (`has_own_route` is False), and for a MESSAGE.
        """
        if forwarding_state.uri_from_3xx_or_refer:
            mark_target_as_redirected(forwarding_state, target)
        elif not has_own_route and len(forwarding_state.message.to_tag) > 0:
            target.uri_source_flags = TARGET_FROM_UNSIGNED_ROUTE_FLAG
        elif not has_own_route and forwarding_state.message.method == "MESSAGE":
            mark_target_as_senders_choice(forwarding_state, target)

    def check_destination(
        self, forwarding_state: ForwardingState, target: Target, address: Address, is_from_dns: bool
    ) -> int:
        """Return 0 if toll fraud protection lets a request go to `address`, and otherwise the
        status with which its branch fails. A denial is logged and counted.

        An address from DNS is always examined, because the host name may be that of a gateway.
        """
        protected, identity = self.protected_addresses, forwarding_state.worker.server_identity
        is_suspect = target.uri_source_flags != 0 and (is_from_dns or protected.contains(identity, address))
        if is_suspect and not is_destination_allowed(forwarding_state, target, address):
            return sip_status_for_denied_target(target)
        if forwarding_state.is_invite and forwarding_state.adds_record_route and forwarding_state.dialog is None:
            to_protected = protected.contains(identity, address)
            from_trusted = protected.has_trusted_source(forwarding_state)
            forwarding_state.extra_route_params = b""
            if to_protected or from_trusted:
                forwarding_state.extra_route_params = build_route_params_for_trusted_parties(
                    forwarding_state, from_trusted, to_protected
                )
        return 0
