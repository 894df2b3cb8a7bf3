"""The headers in which a sender can claim an identity, and their removal (RFC 3325 §5)."""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature, PolicyHandler
from proxy.core.privacy import asks_for_identity_privacy
from proxy.features.stir_shaken.verstat import may_contain_verstat
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.sip.browsers import is_browser
from proxy.sip.header_ids import (
    DIVERSION,
    HISTORY_INFO,
    IDENTITY,
    P_ASSERTED_IDENTITY,
    P_PREFERRED_IDENTITY,
    REFERRED_BY,
    REMOTE_PARTY_ID,
)
from proxy.sip.message import Message

_PARTY_HEADER_BITS = sum(
    1 << header
    for header in (P_ASSERTED_IDENTITY, P_PREFERRED_IDENTITY, REMOTE_PARTY_ID, DIVERSION, HISTORY_INFO, IDENTITY)
)
_CLAIM_HEADER_BITS = _PARTY_HEADER_BITS + (1 << REFERRED_BY)  # which stays within a dialog, because REFER needs it
_IDENTITY_HEADER_BITS = (1 << P_ASSERTED_IDENTITY) + (1 << P_PREFERRED_IDENTITY) + (1 << REMOTE_PARTY_ID)
# A signature proves itself, and Referred-By names no caller.
_UNVERIFIED_HEADER_BITS = _PARTY_HEADER_BITS - (1 << IDENTITY)
# A backend that authenticates the phones needs their wishes, such as P-Preferred-Identity, and checks them itself.
_ASSERTION_HEADER_BITS = (1 << P_ASSERTED_IDENTITY) + (1 << REMOTE_PARTY_ID)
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
        if _is_claim(message, index, _CLAIM_HEADER_BITS):
            forwarding.header_changes().set_line_value(index, None)


def remove_unverified_claims(forwarding: ForwardingState, has_auth: bool) -> bool:
    """Remove an untrusted sender's claims, except lines that the policy has set. Return True if one named a caller.

    `has_auth` says that this server authenticates the users, rather than a backend.
    """
    message, has_named_caller = forwarding.message, False
    header_bits = _UNVERIFIED_HEADER_BITS if has_auth else _ASSERTION_HEADER_BITS
    for index in range(message.header_count):
        if _is_claim(message, index, header_bits) and _remove_unless_set_by_policy(forwarding, index):
            has_named_caller = has_named_caller or _IDENTITY_HEADER_BITS >> message.header_id[index] & 1 != 0
    return has_named_caller


def _is_claim(message: Message, index: int, header_bits: int) -> bool:
    """Return True if a header line is one of `header_bits`, or one of the claims for which the parser has no ID."""
    header = message.header_id[index]
    if header:
        return header_bits >> header & 1 != 0
    name = message.data[message.name_start[index] : message.value_start[index]]
    return is_unparsed_claim_header(name.rstrip(b": \t\r\n"))


def _remove_unless_set_by_policy(forwarding: ForwardingState, index: int) -> bool:
    """Remove a received line. Return False if the policy has already removed it, or has given it a value."""
    changes, message = forwarding.header_changes(), forwarding.message
    for edited_index, value in changes.line_edits:
        # `verify_caller` edits the line too, but only its verstat.
        if edited_index == index and (value is None or not may_contain_verstat(value + message.value(index))):
            return False
    was_private = asks_for_identity_privacy(message, changes)
    changes.set_line_value(index, None)
    if was_private and not asks_for_identity_privacy(message, changes):  # only Remote-Party-ID has asked for it
        changes.replace(b"Privacy", b"id")
    return True


class InDialogScreening(Feature):
    """Keeps a phone from replacing its screened caller ID in a re-INVITE or UPDATE (RFC 5876)."""

    def __init__(self, trusted: GatewayAndTrustedAddresses) -> None:
        self._trusted = trusted

    def on_in_dialog_request(self, forwarding_state: ForwardingState, policy: PolicyHandler) -> PolicyHandler:
        """Remove the identity headers, unless the sender is a gateway, a trusted address or a cluster node."""
        message = forwarding_state.message
        for index in range(message.header_count):
            if _PARTY_HEADER_BITS >> message.header_id[index] & 1 and not self._may_assert(forwarding_state):
                forwarding_state.header_changes().set_line_value(index, None)
        return policy

    def _may_assert(self, forwarding: ForwardingState) -> bool:
        source = forwarding.source
        return not is_browser(source) and self._trusted.contains(forwarding.worker.server_identity, source)
