"""Session timers (RFC 4028) in B2BUA mode, negotiated separately on each leg.

A leg has a session timer only if its party asks for one. If the party is the refresher, any
re-INVITE or UPDATE that it sends refreshes the session. If this server is the refresher, it
generates its own refresh requests.
"""

from __future__ import annotations

from typing import Any, Final

from proxy.core.context import WorkerContext
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import SESSION_TIMERS_FIELD
from proxy.dialog.feature_state.bridged import find_other_dialog_of_bridge
from proxy.dialog.feature_state.topology_hiding import TopologyHidingState, is_dialog_in_b2bua_mode
from proxy.dialog.legs.nat import sender_nat_address
from proxy.dialog.legs.reachability import refresh_targets
from proxy.dialog.legs.route_set import remote_target
from proxy.dialog.timers.session_timers import (
    SessionTimer,
    decode_session_timer,
    decode_session_timers,
)
from proxy.dialog.timers.timer_negotiation import (
    MIN_SESSION_EXPIRES_S,
    TIMER_OPTION_TAG,
    parse_session_timer,
    store_session_timers,
)
from proxy.errors import RequestRejected
from proxy.features.topology_hiding.external_headers import HeaderLineChanges, header_line_indexes
from proxy.sip.header_ids import (
    MIN_SE,
    P_ASSERTED_IDENTITY,
    REMOTE_PARTY_ID,
    REQUIRE,
    SESSION_EXPIRES,
    SUPPORTED,
)
from proxy.sip.headers import split_commas
from proxy.sip.message import Message

ForwardingState = Any  # avoids a circular import
SESSION_REFRESH_METHODS: Final = ("INVITE", "UPDATE")


def strip_timer_headers(message: Message) -> HeaderLineChanges:
    """Return the changes that remove all session timer headers and option tags."""
    changes: HeaderLineChanges = {}
    for header in (SESSION_EXPIRES, MIN_SE):
        changes |= dict.fromkeys(header_line_indexes(message, header))
    for header in (SUPPORTED, REQUIRE):
        for index in header_line_indexes(message, header):
            other_options = [
                option for option in split_commas(message.value(index)) if option.lower() != TIMER_OPTION_TAG
            ]
            changes[index] = b", ".join(other_options) or None
    return changes


# -- requests -------------------------------------------------------------------------------------


def rewrite_session_timer_headers_in_request(
    request: Message, dialog: Dialog | None, recipient_hiding_state: TopologyHidingState, to_callee: bool
) -> tuple[HeaderLineChanges, bytes]:
    """Adapt the session timer headers (RFC 4028) of a re-INVITE or UPDATE for forwarding.

    Return a pair: the changes to existing headers, and the header lines to add. Together they
    replace the sender's session timer with the timer of the receiver's leg.
    """
    if not recipient_hiding_state.has_session_timers:  # that leg has no refresher
        return strip_timer_headers(request), b""
    timers = {} if dialog is None else decode_session_timers(dialog.get_optional_field(SESSION_TIMERS_FIELD))
    timer = timers.get(not to_callee)
    session = b"" if timer is None else timer.session_expires_line(b"uac", b"uas")
    return strip_timer_headers(request), b"Supported: timer\r\n" + session


def reject_if_session_interval_too_small(request: Message) -> None:
    """Reject a request with 422 if its Session-Expires is below the minimum (RFC 4028 §9).

    The rejection is raised as `RequestRejected`.
    """
    timer = parse_session_timer(request, b"uas")
    if timer is not None and timer.interval_s < MIN_SESSION_EXPIRES_S:
        raise RequestRejected("Session Interval Too Small", 422, b"Min-SE: %d\r\n" % MIN_SESSION_EXPIRES_S)


def reply_to_session_refresh(forwarding_state: ForwardingState, dialog: Dialog) -> None:
    """Respond 200 to an UPDATE that only refreshes the session, without forwarding it.

    The other party may not support UPDATE, and has its own session timer. The response is raised as
    `RequestRejected`.
    """
    request, timer = forwarding_state.message, parse_session_timer(forwarding_state.message, b"uas")
    has_identity = request.has(P_ASSERTED_IDENTITY) or request.has(REMOTE_PARTY_ID)
    if timer is None or request.body or has_identity:
        return
    reject_if_session_interval_too_small(request)
    contact = b"" if forwarding_state.is_sender_unverified else remote_target(request)
    dialog.on_in_dialog_request(request)
    refresh_targets(dialog, (contact, sender_nat_address(contact, request, forwarding_state.source)))
    store_session_timers(dialog, {dialog.from_caller: timer})
    raise RequestRejected("OK", 200, _granted_timer_headers(timer))


# -- responses ------------------------------------------------------------------------------------


def _granted_timer_headers(timer: SessionTimer) -> bytes:
    """Return the header lines with which a 2xx accepts the session timer that the request asked for (RFC 4028 §9).

    They are Session-Expires and, if the request's sender is the refresher, `Require: timer`.
    """
    return timer.session_expires_line(b"uas", b"uac") + (b"" if timer.refresh_method else b"Require: timer\r\n")


def negotiate_session_timers_in_2xx(
    worker: WorkerContext, dialog: Dialog | None, response: Message, requested_timer: bytes, from_caller: bool
) -> tuple[HeaderLineChanges, bytes]:
    """Handle the session timer headers (RFC 4028) of a 2xx that is forwarded in B2BUA mode.

    Each leg has its own timer, and both timers are stored in the dialog record. The responder's
    timer is read from the 2xx. `requested_timer` is the encoded timer that the request's sender
    asked for, taken from this server's Via.

    Return a pair: the changes that remove the responder's timer headers, and the header lines that
    grant `requested_timer`.
    """
    session_timer = decode_session_timer(requested_timer) if requested_timer else None
    responder_timer = parse_session_timer(response, b"uac")
    bridge = None if dialog is None else dialog.bridge
    if dialog is not None and bridge is None:
        store_session_timers(dialog, {from_caller: session_timer, not from_caller: responder_timer})
    elif dialog is not None and bridge is not None:
        is_requester = bool(bridge.has_caller_left) != dialog.from_caller
        sender_timer, receiver_timer = (
            (session_timer, responder_timer) if is_requester else (responder_timer, session_timer)
        )
        assert worker.dialog_tracker is not None
        _store_bridged_leg_session_timer(dialog, sender_timer)
        _store_bridged_leg_session_timer(find_other_dialog_of_bridge(worker.dialog_tracker, dialog), receiver_timer)
    return strip_timer_headers(response), b"" if session_timer is None else _granted_timer_headers(session_timer)


def _store_bridged_leg_session_timer(dialog: Dialog | None, timer: SessionTimer | None) -> None:
    """Store `timer` as the session timer of the one party that is left in the bridged call `dialog`.

    Outside B2BUA mode, only a timer that this server must refresh is stored.
    """
    bridge = None if dialog is None else dialog.bridge
    must_refresh = timer is not None and timer.refresh_method
    if dialog is not None and bridge is not None and (must_refresh or is_dialog_in_b2bua_mode(dialog)):
        store_session_timers(dialog, {not bridge.has_caller_left: timer})
