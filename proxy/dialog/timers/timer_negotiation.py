"""The negotiation of session timers (RFC 4028) in the requests that this server sends.

Outside B2BUA mode the parties refresh each other. This server only takes over where it has become the refresher.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.decoded import decode_numbers
from proxy.dialog.encoding.layout import FLAG_HAS_SESSION_TIMER
from proxy.dialog.encoding.optional_fields import AGREED_TIMER_FIELD
from proxy.dialog.feature_state.topology_hiding import is_dialog_in_b2bua_mode
from proxy.dialog.timers.deadlines import next_dialog_timer_deadline
from proxy.dialog.timers.session_timers import (
    SessionTimer,
    decode_session_timers,
    encode_session_timers,
    session_timer_of,
)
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
_REFRESH_MARGIN_S: Final = 5


class AgreedTimer(NamedTuple):
    """The session timer that the parties of a proxied call have negotiated with each other."""

    interval_s: int
    is_caller_refresher: int
    refreshed_at: int  # when the party that does not refresh last had a refresh

    def encode(self) -> bytes:
        """Serialize the timer for the dialog record."""
        return b"%d %d %d" % self


def encode_agreed_timer(response: Message, is_for_caller: bool, now: int) -> bytes:
    """Return the `AgreedTimer` in a relayed 2xx to the caller's or the callee's request; empty if there is none."""
    timer = parse_session_timer(response, b"uac")
    return (
        b""
        if timer is None
        else AgreedTimer(timer.interval_s, bool(timer.refresh_method) == is_for_caller, now).encode()
    )


def store_agreed_timer(dialog: Dialog, encoded: bytes) -> None:
    """Store an encoded `AgreedTimer`; an empty one means that the session timer is off."""
    dialog.update_or_retry(Dialog.put_optional_field, AGREED_TIMER_FIELD, encoded)


def _read_agreed_timer(dialog: Dialog) -> AgreedTimer | None:
    stored = dialog.get_optional_field(AGREED_TIMER_FIELD)
    return AgreedTimer(*decode_numbers(stored, 3)) if stored and not is_dialog_in_b2bua_mode(dialog) else None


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


def build_session_timer_headers(party: Party, min_interval_s: int = 0) -> bytes:
    """Return the headers that repeat a party's session timer, which a request without them turns off (§7.2).

    `min_interval_s` is the Min-SE of a 422 response.
    """
    timer, agreed = session_timer_of(party), _read_agreed_timer(party.dialog)
    if timer is None and agreed is not None:
        timer = SessionTimer(agreed.interval_s, 0, b"" if agreed.is_caller_refresher == party.is_caller else b"INVITE")
    if timer is None:
        return b""
    line = timer._replace(interval_s=max(timer.interval_s, min_interval_s)).session_expires_line(b"uac", b"uas")
    return b"Supported: timer\r\n" + line + (b"Min-SE: %d\r\n" % min_interval_s if min_interval_s else b"")


def apply_granted_timer(party: Party, response: Message) -> None:
    """Start or restart a leg's session timer on the 2xx to a re-INVITE or UPDATE of this server."""
    dialog, timer, granted = party.dialog, session_timer_of(party), parse_session_timer(response, b"uac")
    agreed = None if dialog.has_bridge_state() else _read_agreed_timer(dialog)  # a transfer separates the parties
    if agreed is not None and agreed.is_caller_refresher != party.is_caller:  # its peer goes on refreshing it
        refreshed = agreed._replace(refreshed_at=dialog.store.wall)
        store_agreed_timer(dialog, refreshed.encode())
        store_session_timers(dialog, {party.is_caller: None})
        return
    if agreed is not None:
        _refresh_in_place_of(party, agreed, granted is not None and not granted.refresh_method)
    if timer is not None and timer.refresh_method:
        kept = SessionTimer((granted or timer).interval_s, 0, timer.refresh_method)
        store_session_timers(dialog, {party.is_caller: kept})
    elif timer is not None or (granted is not None and granted.refresh_method):
        store_session_timers(dialog, {party.is_caller: granted})


def _refresh_in_place_of(refresher: Party, agreed: AgreedTimer, is_still_refresher: bool) -> None:
    """Refresh the refresher's peer if it would expire, because this server's request has restarted only one timer."""
    dialog, peer = refresher.dialog, refresher.other
    now, interval_s = dialog.store.wall, agreed.interval_s
    expires_at = SessionTimer(interval_s, agreed.refreshed_at).refresh_or_bye_due_at
    if not is_still_refresher:
        store_agreed_timer(dialog, b"")
    elif now + interval_s // 2 + _REFRESH_MARGIN_S < expires_at:
        return
    # A move re-INVITEs the peer anyway, so the refresh waits a moment.
    delay_s = max(min(agreed.refreshed_at + interval_s // 2 - now, interval_s // 2), _REFRESH_MARGIN_S)
    timer = SessionTimer(interval_s, now + delay_s - interval_s // 2, b"INVITE")
    store_session_timers(dialog, {peer.is_caller: timer})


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
    of None removes that leg's timer. One without `refreshed_at` starts now.
    """

    def edit(record: Dialog) -> bool:
        timers = decode_session_timers(record.session_timer_state)
        for party, timer in timers_by_leg.items():
            timers.pop(party, None)
            if timer is not None:
                timers[party] = timer._replace(refreshed_at=timer.refreshed_at or dialog.store.wall)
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
