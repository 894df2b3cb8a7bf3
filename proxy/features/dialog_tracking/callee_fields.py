"""The fields of a dialog record that say where a call was answered, for its CDR."""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.core.reject_reasons import gateway_cdr_fields
from proxy.dialog.dialog import Dialog
from proxy.errors import BadMessage
from proxy.features.toll_fraud.protected import ProtectedAddresses
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.uri import parse_uri

EMPTY_BYTES = b""


def set_callee_cdr_fields(
    dialog: Dialog,
    protected: ProtectedAddresses,
    forwarding: ForwardingState,
    target: Target,
    callee_address: Address,
    flags: int,
) -> None:
    """Set the CDR fields that say where an answered call went and which user answered.

    The fields are saved with the next write of the dialog record. The gateway and the dialled
    number are set if the callee leg has any `flags`. They are also set if the callee is not a
    registered contact and its address is in `protected`, the addresses that are guarded against
    toll fraud.
    """
    if _is_gateway_already_stored(dialog, forwarding, target):
        return
    # Billing needs the number also if the caller named the gateway in the Request-URI.
    if flags or (
        not target.methods and protected.contains(forwarding.worker.server_identity, callee_address)
    ):
        dialog.staged_extension_fields = gateway_cdr_fields(forwarding, target)
        if target.methods:  # an earlier branch may have stored a number
            dialog.stage_extension_field(b"number", EMPTY_BYTES)
    if target.aor and not _to_uri_matches_aor(forwarding, target.aor):
        staged = dialog.staged_extension_fields or {}
        dialog.staged_extension_fields = {**staged, b"answered_by": target.aor}


def _to_uri_matches_aor(forwarding: ForwardingState, aor: bytes) -> bool:
    """Return True if a request's To URI names `aor`.

    The dialog record then need not store separately which user answered.
    """
    uri = forwarding.message.to_uri
    if len(uri) == len(aor) + 4 and uri.endswith(aor):
        return True
    domains = forwarding.worker.registrar.rules.domains
    try:
        return domains.aor_key_for_uri(parse_uri(uri)) == aor
    except BadMessage:
        return False


def _is_gateway_already_stored(dialog: Dialog, forwarding: ForwardingState, target: Target) -> bool:
    """Return True if the dialog record already has the two CDR fields for the gateway `target`: its
    name, and the number that was sent to it.

    That can only be the case if `target` is the only gateway that was tried.
    """
    tried = forwarding.gateways_tried
    if tried is None or len(tried) != 1 or tried[0][0] is not target:
        return False
    return len(dialog.extension(b"number")) > 0


def is_gateway_or_retargeted_uri(forwarding: ForwardingState | None, target: Target) -> bool:
    """Return True if a branch's `target` is a gateway, or a URI that the policy has put in place of
    the Request-URI.

    A registered contact does not count as such a URI. The result is False if `forwarding` is None.
    """
    if forwarding is None or forwarding.gateways_tried is not None:
        return forwarding is not None
    return target.methods == 0 and target.uri != forwarding.message.request_uri
