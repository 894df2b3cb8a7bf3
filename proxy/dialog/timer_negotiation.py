"""The negotiation of session timers (RFC 4028) in the requests that this server sends.

Outside B2BUA mode the parties refresh each other. This server only takes over where it has become the refresher.
"""

from __future__ import annotations

from typing import Final

from proxy.dialog.deadlines import next_dialog_timer_deadline
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import FLAG_HAS_SESSION_TIMER
from proxy.dialog.session_timers import (
    SessionTimer,
    decode_session_timers,
    encode_session_timers,
    session_timer_of,
)
from proxy.dialog.topology_hiding import is_dialog_in_b2bua_mode
from proxy.dialog.view import Party
from proxy.limits.bounds import MAX_DIALOG_SDP_BYTES
from proxy.sip.header_ids import (
    ALLOW,
    SESSION_EXPIRES,
    SUPPORTED,
)
from proxy.sip.headers import parse_expires
from proxy.sip.message import Message

MIN_SESSION_EXPIRES_S: Final = 90  # §5
TIMER_OPTION_TAG: Final = b"timer"


def parse_session_timer(message: Message, local_ua_role: bytes) -> SessionTimer | None:
    """Parse a message's Session-Expires, or return None.

    `local_ua_role` is the `refresher` value that makes this server the refresher.
    """
    seconds, _, params = (message.header(SESSION_EXPIRES) or b"").partition(b";")
    if not seconds.strip().isdigit():
        return None
    refresher = params.lower().replace(b" ", b"").partition(b"refresher=")[2][:3]
    options = [value.lower() for value in message.values(SUPPORTED)]
    supports_timers = not message.is_request or TIMER_OPTION_TAG in options
    refresh_method = b"UPDATE" if b"UPDATE" in message.values(ALLOW) else b"INVITE"
    # a shorter request gets 422; a response cannot be rejected
    min_interval_s = 0 if message.is_request else MIN_SESSION_EXPIRES_S
    interval = max(parse_expires(seconds.strip()), min_interval_s)
    return SessionTimer(interval, 0, refresh_method if refresher == local_ua_role or not supports_timers else b"")


def build_session_timer_headers(party: Party) -> bytes:
    """Return the session timer headers for a re-INVITE that this server generates.

    A re-INVITE without them would turn the session timer off (RFC 4028 §7.2).
    """
    timer = session_timer_of(party)
    return b"" if timer is None else b"Supported: timer\r\n" + timer.session_expires_line(b"uac", b"uas")


def apply_granted_timer(party: Party, response: Message) -> None:
    """Start or restart a leg's session timer on the 2xx to a server-generated re-INVITE."""
    timer = session_timer_of(party)
    session_timer = parse_session_timer(response, b"uac")
    if timer is not None:
        new_timer = timer if session_timer is None else timer._replace(interval_s=session_timer.interval_s)
        store_session_timers(party.dialog, {party.is_caller: new_timer if timer.refresh_method else session_timer})
    elif session_timer is not None and session_timer.refresh_method:
        store_session_timers(party.dialog, {party.is_caller: session_timer})


def leave_refreshes_to_parties(calls: list[Dialog], request: Message, response: Message) -> None:
    """Stop refreshing a call, or two bridged ones, if a relayed request and its 2xx have agreed on a session timer.

    Otherwise this server's next refresh would relieve a party of refreshes that its peer is waiting for.
    """
    if not response.has(SESSION_EXPIRES) or TIMER_OPTION_TAG not in map(bytes.lower, request.values(SUPPORTED)):
        return
    if any(is_dialog_in_b2bua_mode(call) for call in calls):  # the headers have not passed from end to end
        return
    for call in calls:
        store_session_timers(call, {True: None, False: None})


def store_session_timers(dialog: Dialog, timers_by_leg: dict[bool, SessionTimer | None]) -> None:
    """Store the session timers of a call's legs in its dialog record.

    In `timers_by_leg`, the key True stands for the caller's leg and False for the callee's. A value
    of None removes that leg's timer.
    """

    def edit(record: Dialog) -> bool:
        timers = decode_session_timers(record.session_timer_state)
        for party, timer in timers_by_leg.items():
            timers.pop(party, None)
            if timer is not None:
                timers[party] = timer._replace(refreshed_at=dialog.store.wall)
        record.session_timer_state = encode_session_timers(timers)
        record.flags = record.flags | FLAG_HAS_SESSION_TIMER if timers else record.flags & ~FLAG_HAS_SESSION_TIMER
        if record.answered_ms:
            record.next_check_at = next_dialog_timer_deadline(
                record, dialog.store.wall, dialog.store.rules.timer_settings
            )
        return True

    if any(timers_by_leg.values()) or dialog.has_flag(FLAG_HAS_SESSION_TIMER):
        dialog.update_or_retry(edit)


def store_sent_sdp(party: Party, sdp: bytes) -> None:
    """Store the SDP last sent to a party, so that a session refresh can repeat it.

    See RFC 4028 §7.4. SDP sent to the caller is stored as the callee's SDP, and vice versa.
    """

    def assign(peer: Party) -> bool:
        peer.sdp = sdp if len(sdp) <= MAX_DIALOG_SDP_BYTES else b""
        return True

    if sdp and (party.dialog.has_flag(FLAG_HAS_SESSION_TIMER) or is_dialog_in_b2bua_mode(party.dialog)):
        party.other.update(assign)
