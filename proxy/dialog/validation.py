"""Validation of in-dialog requests against the dialog state (OpenSIPS' validate_dialog)."""

from __future__ import annotations

from enum import IntEnum

from proxy.dialog.dialog import Dialog
from proxy.errors import BadMessage
from proxy.sip.headers import parse_name_addr, split_commas
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri


class Validity(IntEnum):
    """Result of validating an in-dialog request, with OpenSIPS' return codes."""

    VALID = 1
    BAD_CSEQ = -1
    BAD_TARGET = -2
    BAD_ROUTES = -3
    NO_DIALOG = -4


def remote_target_and_route_set(dialog: Dialog) -> tuple[bytes, list[bytes]]:
    """Return the remote target and route set of the party to which an in-dialog request is going."""
    return dialog.recipient().contact, split_commas(dialog.recipient().route_set)


def validate_in_dialog_request(dialog: Dialog, request: Message, request_uri: bytes, routes: list[bytes]) -> Validity:
    """Check an in-dialog request's CSeq, Request-URI and remaining Route headers."""
    if not dialog.has_leg():
        return Validity.NO_DIALOG
    # An equal CSeq is the same request, which may spiral back through another proxy.
    if request.method != "ACK" and (request.cseq < dialog.sender().cseq or request.cseq == 0):
        return Validity.BAD_CSEQ
    target, expected = remote_target_and_route_set(dialog)
    if target and not is_same_user_host_and_port(target, request_uri):
        return Validity.BAD_TARGET
    if len(expected) != len(routes):
        return Validity.BAD_ROUTES
    for expected_route, route in zip(expected, routes, strict=True):
        if expected_route != route and not is_same_user_host_and_port(_route_uri(expected_route), _route_uri(route)):
            return Validity.BAD_ROUTES
    return Validity.VALID


def _route_uri(route: bytes) -> bytes:
    """Return the URI of a Route value."""
    return parse_name_addr(route).uri


def is_same_user_host_and_port(first_uri: bytes, second_uri: bytes) -> bool:
    """Return True if two URIs have the same user, host and port."""
    if first_uri == second_uri:
        return True
    try:
        first, second = parse_uri(first_uri), parse_uri(second_uri)
    except BadMessage:
        return False
    return (first.user, first.host, first.port) == (second.user, second.host, second.port)
