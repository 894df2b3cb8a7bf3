"""The fields of a dialog record that say where a call was answered, for its CDR."""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.core.reject_reasons import gateway_cdr_fields
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import (
    ANSWERED_BY_FIELD,
    CALLED_NUMBER_FIELD,
    CALLED_USER_FIELD,
    INVOICE_NUMBERS_FIELD,
    REMOTE_PHONES_FIELD,
    SETUP_STATE_FIELD,
)
from proxy.dialog.legs.remote_phones import encode_remote_phones
from proxy.errors import BadMessage
from proxy.features.dialog_tracking.call_setup.invoice_numbers import encode_invoice_numbers
from proxy.features.home_nodes.forwarding import describe_remote_phone
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.uri import parse_uri

EMPTY_BYTES = b""


def set_callee_cdr_fields(
    dialog: Dialog,
    trusted_addresses: GatewayAndTrustedAddresses,
    forwarding_state: ForwardingState,
    target: Target,
    callee_address: Address,
    flags: int,
) -> None:
    """Set the CDR fields that say where an answered call went and which user answered.

    The fields are saved with the next write of the dialog record. The gateway and the dialled
    number are set if the callee leg has any `flags`. They are also set if the callee is not a
    registered contact and its address is in `trusted_addresses`, the addresses that are guarded
    against toll fraud.
    """
    if _is_gateway_already_stored(dialog, forwarding_state, target):
        return
    # Billing needs the number also if the caller named the gateway in the Request-URI.
    if flags or (
        not target.methods and trusted_addresses.contains(forwarding_state.worker.server_identity, callee_address)
    ):
        dialog.staged_optional_fields = gateway_cdr_fields(forwarding_state, target)
        if target.methods:  # an earlier branch may have stored a number
            dialog.queue_optional_field_for_next_write(CALLED_NUMBER_FIELD, EMPTY_BYTES)
    if target.aor and (flags or not _to_uri_matches_aor(forwarding_state, target.aor)):
        staged = dialog.staged_optional_fields or {}
        dialog.staged_optional_fields = {**staged, ANSWERED_BY_FIELD: target.aor}
    if target.aor:
        dialog.queue_optional_field_for_next_write(CALLED_USER_FIELD, target.aor)
    if target.remote_binding is not None:
        phone = describe_remote_phone(forwarding_state.worker, target)
        dialog.queue_optional_field_for_next_write(REMOTE_PHONES_FIELD, encode_remote_phones([phone]))


def set_invoice_numbers(dialog: Dialog, forwarding_state: ForwardingState, is_current: bool) -> None:
    """Set the numbers of the branch that has answered. If the request may have changed since, they are unknown."""
    stored = dialog.get_optional_field(INVOICE_NUMBERS_FIELD)
    if stored and is_current and dialog.get_optional_field(SETUP_STATE_FIELD):
        return  # they were stored when the branch was sent
    numbers = encode_invoice_numbers(forwarding_state) if is_current else EMPTY_BYTES
    if numbers != stored:
        dialog.queue_optional_field_for_next_write(INVOICE_NUMBERS_FIELD, numbers)


def _to_uri_matches_aor(forwarding_state: ForwardingState, aor: bytes) -> bool:
    """Return True if a request's To URI names `aor`.

    The dialog record then need not store separately which user answered.
    """
    uri = forwarding_state.message.to_uri
    if len(uri) == len(aor) + 4 and uri.endswith(aor):
        return True
    domains = forwarding_state.worker.registrar.rules.domains
    try:
        return domains.aor_key_for_uri(parse_uri(uri)) == aor
    except BadMessage:
        return False


def _is_gateway_already_stored(dialog: Dialog, forwarding_state: ForwardingState, target: Target) -> bool:
    """Return True if the dialog record already has the two CDR fields for the gateway `target`: its
    name, and the number that was sent to it.

    That can only be the case if `target` is the only gateway that was tried.
    """
    tried = forwarding_state.gateways_tried
    if tried is None or len(tried) != 1 or tried[0][0] is not target:
        return False
    return len(dialog.get_optional_field(CALLED_NUMBER_FIELD)) > 0


def is_gateway_or_rewritten_request_uri(forwarding_state: ForwardingState | None, target: Target) -> bool:
    """Return True if a branch's `target` is a gateway, or a URI that the policy has put in place of the Request-URI.

    A registered contact does not count as such a URI. The result is False if `forwarding_state` is
    None.
    """
    if forwarding_state is None or forwarding_state.gateways_tried is not None:
        return forwarding_state is not None
    return target.methods == 0 and target.uri != forwarding_state.message.request_uri
