"""Keeps a subscription to a mailbox (MWI, RFC 3842) at the mailbox for which the policy has admitted it.

The policy sees only the initial SUBSCRIBE, but a voicemail server may select the mailbox by the From, the To or the
Request-URI of each refresh. A subscription has no dialog record, so these travel in a token in our Record-Route.
"""

from __future__ import annotations

from typing import Final

from proxy.core.forwarding import ForwardingState
from proxy.core.proxy_request import ProxyRequest
from proxy.core.signing.from_to_token import decrypt_header_values_from_route, encrypt_header_values_for_route
from proxy.features.access.commands import list_event_packages
from proxy.features.access.sender_check import is_trusted_sender
from proxy.features.toll_fraud.destinations import are_same_carrier_or_pbx
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.header_ids import FROM, TO
from proxy.sip.headers import NameAddr, parse_name_addr, rewrite_name_addr
from proxy.sip.uri import parse_uri, uri_with

_MAILBOX_PARAM: Final = b";callee-mailbox="  # route.py collects the parameters that start with "calle"
_STATUS_NO_SUCH_DIALOG: Final = 481  # the phone then subscribes anew (RFC 6665 §4.1.2.2)


def is_about_mailbox(forwarding: ForwardingState) -> bool:
    """Return True for a SUBSCRIBE or NOTIFY of the event package message-summary."""
    message = forwarding.message
    return message.method in ("SUBSCRIBE", "NOTIFY") and b"message-summary" in list_event_packages(message)


def restore_mailbox(request: ProxyRequest) -> None:
    """Give a refresh the From, the To and the user in the Request-URI that the initial SUBSCRIBE was sent with."""
    forwarding = request.forwarding
    if not _is_untrusted_refresh(forwarding) or not (values := _read_token(forwarding)):
        return
    from_uri, to_uri, user, _ = values
    for header, uri in ((FROM, from_uri), (TO, to_uri)):
        if (current := _get_name_addr(forwarding, header)).uri != uri:
            forwarding.rewrite_from_to_or_call_id(header, rewrite_name_addr(current, None, uri))
    if request.uri.is_sip and request.uri.user not in (b"", user):
        request.set_request_uri(uri_with(request.uri, user, None, None))


def check_mailbox_branch(forwarding: ForwardingState, target: Target, address: Address) -> int:
    """Put the token into a branch's Record-Route. Return 481 for a refresh that has none for `address`, else 0."""
    if forwarding.message.to_tag:
        values = _read_token(forwarding)
    elif forwarding.message.method == "SUBSCRIBE":
        parties = [_get_name_addr(forwarding, header).uri for header in (FROM, TO)]
        values = [*parties, parse_uri(target.uri).user, address.host]
    else:
        return 0
    if _is_untrusted_refresh(forwarding) and not (values and _is_same_server(forwarding, values[-1], address.host)):
        return _STATUS_NO_SUCH_DIALOG
    if values:  # also in a NOTIFY, from which the phone may take its route set
        signer, call_id = forwarding.worker.branch_and_route_signer, forwarding.message.call_id
        forwarding.extra_route_params = encrypt_header_values_for_route(signer, call_id, values, _MAILBOX_PARAM)
    return 0


def _is_untrusted_refresh(forwarding: ForwardingState) -> bool:
    message = forwarding.message
    return message.method == "SUBSCRIBE" and bool(message.to_tag) and not is_trusted_sender(forwarding)


def _is_same_server(forwarding: ForwardingState, first_host: bytes, host: bytes) -> bool:
    return host == first_host or are_same_carrier_or_pbx(forwarding.worker, first_host, host)


def _read_token(forwarding: ForwardingState) -> list[bytes]:
    """Return the URIs of From and To, the user in the Request-URI, and the server's address; [] without a token."""
    signer, call_id = forwarding.worker.branch_and_route_signer, forwarding.message.call_id
    values = decrypt_header_values_from_route(signer, call_id, forwarding.flow_tokens, _MAILBOX_PARAM)
    # The token for a rewritten From and To also has four values, but in angle brackets.
    return values if len(values) == 4 and values[0][:1].isalpha() else []


def _get_name_addr(forwarding: ForwardingState, header: int) -> NameAddr:
    """Return From or To as it would be sent."""
    changes = forwarding.pending_header_changes
    new_value = b"" if changes is None else changes.new_header_value(header)
    return parse_name_addr(new_value or forwarding.message.header(header) or b"")
