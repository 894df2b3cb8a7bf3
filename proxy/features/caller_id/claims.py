"""The headers in which a sender can claim an identity, and their removal (RFC 3325 §5)."""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature, PolicyHandler
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.sip.header_ids import (
    DIVERSION,
    HISTORY_INFO,
    IDENTITY,
    P_ASSERTED_IDENTITY,
    P_PREFERRED_IDENTITY,
    REFERRED_BY,
    REMOTE_PARTY_ID,
)

_PARTY_HEADER_BITS = sum(
    1 << header
    for header in (P_ASSERTED_IDENTITY, P_PREFERRED_IDENTITY, REMOTE_PARTY_ID, DIVERSION, HISTORY_INFO, IDENTITY)
)
_CLAIM_HEADER_BITS = _PARTY_HEADER_BITS + (1 << REFERRED_BY)  # which stays within a dialog, because REFER needs it
# The parser has no IDs for these. Carriers choose the account to charge or the attestation level by them.
_OTHER_CLAIM_HEADERS = frozenset(
    {
        b"attestation-info",
        b"cc-diversion",
        b"identity-info",
        b"origination-id",
        b"p-attestation-indicator",
        b"p-charge-info",
        b"p-origination-id",
        b"p-served-user",
    }
)


def is_unparsed_claim_header(name: bytes) -> bool:
    """Return True if a header for which the parser has no ID names a caller or a payer."""
    return name.lower() in _OTHER_CLAIM_HEADERS


def remove_received_claims(forwarding: ForwardingState) -> None:
    """Remove the received lines that name a caller, a diverting user or a payer. Lines that the server added stay."""
    message = forwarding.message
    for index in range(message.header_count):
        header = message.header_id[index]
        if header:
            is_claim = _CLAIM_HEADER_BITS >> header & 1 != 0
        else:
            name = message.data[message.name_start[index] : message.value_start[index]]
            is_claim = is_unparsed_claim_header(name.rstrip(b": \t\r\n"))
        if is_claim:
            forwarding.header_changes().set_line_value(index, None)


class InDialogScreening(Feature):
    """Keeps a phone from replacing its screened caller ID in a re-INVITE or UPDATE (RFC 5876)."""

    def __init__(self, trusted: GatewayAndTrustedAddresses) -> None:
        self._trusted = trusted

    def on_in_dialog_request(self, forwarding_state: ForwardingState, policy: PolicyHandler) -> PolicyHandler:
        """Remove the identity headers, unless the sender is a gateway, a trusted address or a cluster node."""
        message = forwarding_state.message
        for index in range(message.header_count):
            if _PARTY_HEADER_BITS >> message.header_id[index] & 1 and not self._trusted.contains(
                forwarding_state.worker.server_identity, forwarding_state.source
            ):
                forwarding_state.header_changes().set_line_value(index, None)
        return policy
