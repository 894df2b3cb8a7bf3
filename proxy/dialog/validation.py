"""Validation of in-dialog requests against the dialog state (OpenSIPS' validate_dialog)."""

from __future__ import annotations

from enum import IntEnum

import cython

from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import (
    CALLER_CONTACT_INDEX,
    CALLER_ROUTES_INDEX,
    LEG_CALLEE_CSEQ_OFFSET,
    LEG_CALLER_CSEQ_OFFSET,
    LEG_CONTACT_INDEX,
    LEG_ROUTES_INDEX,
)
from proxy.dialog.record import read_dialog_string, read_leg_field
from proxy.errors import BadMessage
from proxy.sip.headers import parse_name_addr, split_commas
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

if not cython.compiled:
    from proxy.shm.little_endian import get_u32


class Validity(IntEnum):
    """Result of validating an in-dialog request, with OpenSIPS' return codes."""

    VALID = 1
    BAD_CSEQ = -1
    BAD_TARGET = -2
    BAD_ROUTES = -3
    NO_DIALOG = -4


def contact_of_request_recipient(dialog: Dialog) -> bytes:
    """Return the stored Contact of the party to which the current in-dialog request is going."""
    if dialog.from_caller:
        return read_leg_field(dialog.encoded_record, dialog.callee_leg_offset, LEG_CONTACT_INDEX)
    return read_dialog_string(dialog.encoded_record, CALLER_CONTACT_INDEX)


def remote_target_and_route_set(dialog: Dialog) -> tuple[bytes, list[bytes]]:
    """Return the remote target and route set of the party to which an in-dialog request is going."""
    if dialog.from_caller:
        routes = read_leg_field(dialog.encoded_record, dialog.callee_leg_offset, LEG_ROUTES_INDEX)
    else:
        routes = read_dialog_string(dialog.encoded_record, CALLER_ROUTES_INDEX)
    return contact_of_request_recipient(dialog), split_commas(routes)


def validate_in_dialog_request(dialog: Dialog, request: Message, request_uri: bytes, routes: list[bytes]) -> Validity:
    """Check an in-dialog request's CSeq, Request-URI and remaining Route headers."""
    if dialog.callee_leg_offset < 0:
        return Validity.NO_DIALOG
    offset = LEG_CALLER_CSEQ_OFFSET if dialog.from_caller else LEG_CALLEE_CSEQ_OFFSET
    # An equal CSeq is the same request, which may spiral back through another proxy.
    last_cseq = get_u32(dialog.encoded_record, dialog.callee_leg_offset + offset)
    if request.method != "ACK" and (request.cseq < last_cseq or request.cseq == 0):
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
