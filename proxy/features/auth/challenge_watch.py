"""Reports a REGISTER, INVITE or REFER whose digest challenge is not followed by usable credentials.

A challenge keeps no state, so such a sender would leave no trace. The credentials may reach another worker, so success
is read from the shared nonce table, and failure is announced to all workers.
One user per source address and port is watched at a time.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from proxy.core.context import WorkerContext
from proxy.core.history import find_local_aor
from proxy.core.request import ServerRequest
from proxy.dialog.billing.account import extract_user_at_host
from proxy.errors import BadMessage, LockTimeout
from proxy.features.auth.nonce import nonce_serial
from proxy.limits import causes
from proxy.limits.counters import CHALLENGES_NOT_WATCHED, REJECTIONS_NOT_ANNOUNCED
from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.nonce_table import NonceTable
from proxy.sip.header_ids import AUTHORIZATION, PROXY_AUTHORIZATION
from proxy.sip.message import Message
from proxy.transaction.timers import TimerOwner

_MAX_WATCHED_SOURCES = 128
_MAX_ANNOUNCEMENTS_PER_S = 32  # password guessing must not fill the inboxes
_CHECK_INTERVAL_S = 1.0  # short, because a busy nonce table forgets
_CREDENTIALS_TIMEOUT_S = 5.0  # allows for three retransmissions
_MAX_CHALLENGE_BYTES = 4_096
_REFER_REMEDY = "Connect the client by TCP or TLS, or list its user in `[auth] udp_refer_users`."
_NONCE_PATTERN = re.compile(rb'nonce="([0-9a-f]{44})"')


class OpenChallenge:
    """The latest challenged request from one source, and the header lines of its recent challenges."""

    def __init__(self, message: Message, deadline: float) -> None:
        self.message = message
        self.deadline = deadline
        self.header_lines = b""


class RejectionAnnouncer:
    """Tells all workers about rejected credentials, which leave no entry in the nonce table."""

    def __init__(self, broadcast: Callable[[bytes], None]) -> None:
        self._broadcast = broadcast
        self._second = self._count = 0

    def announce(self, request: ServerRequest) -> None:
        """Broadcast the sender's address and port, unless this second's limit is reached."""
        if request.worker.wall != self._second:
            self._second, self._count = request.worker.wall, 0
        self._count += 1
        if self._count <= _MAX_ANNOUNCEMENTS_PER_S:
            self._broadcast(request.source.hostport)
        else:
            request.worker.counters.add(REJECTIONS_NOT_ANNOUNCED, 1)


class ChallengeWatch(TimerOwner):
    """The challenges of one worker that await credentials."""

    def __init__(self, worker: WorkerContext, used_nonces: NonceTable) -> None:
        self._worker = worker
        self._used_nonces = used_nonces
        self._open_challenges: dict[bytes, OpenChallenge] = {}
        self._is_timer_running = False

    def on_challenge(self, request: ServerRequest, header_lines: bytes) -> None:
        """Watch the challenge with these header lines."""
        is_watched = not request.in_dialog and (request.forwarding.is_invite or request.method == "REGISTER")
        if not is_watched and request.method != "REFER":
            return
        challenge = self._open_challenges.get(request.source.hostport)
        if challenge is None:
            if len(self._open_challenges) >= _MAX_WATCHED_SOURCES:
                self._worker.counters.add(CHALLENGES_NOT_WATCHED, 1)
                return
            challenge = OpenChallenge(request.message, self._worker.now + _CREDENTIALS_TIMEOUT_S)
            self._open_challenges[request.source.hostport] = challenge
            self._start_timer()
        elif challenge.message.call_id != request.message.call_id:
            return
        challenge.message = request.message
        challenge.header_lines = (header_lines + challenge.header_lines)[:_MAX_CHALLENGE_BYTES]

    def on_credentials(self, request: ServerRequest) -> None:
        """Stop watching a source that has sent usable credentials, even if its password is wrong."""
        self._open_challenges.pop(request.source.hostport, None)

    def on_rejection(self, source: bytes) -> None:
        """Stop watching a source whose credentials any worker has rejected."""
        self._open_challenges.pop(source, None)

    def on_requests_lost(self) -> None:
        """Stop watching all sources, because their credentials may be among requests that the node did not process."""
        self._open_challenges.clear()

    def on_timer(self, timer: int, now: float) -> None:
        """Forget the challenges whose nonce has been used, and report those that are overdue."""
        self._is_timer_running = False
        for source, challenge in list(self._open_challenges.items()):
            if self._was_nonce_used(challenge.header_lines):
                del self._open_challenges[source]
            elif now >= challenge.deadline:
                del self._open_challenges[source]
                self._report(source, challenge.message)
        if self._open_challenges:
            self._start_timer()

    def _start_timer(self) -> None:
        if not self._is_timer_running:
            self._is_timer_running = True
            self._worker.transaction_layer.timers.start(self._worker.now, _CHECK_INTERVAL_S, self, 0)

    def _was_nonce_used(self, header_lines: bytes) -> bool:
        serials = map(nonce_serial, _NONCE_PATTERN.findall(header_lines))
        try:
            return any(map(self._used_nonces.get_used_nonce_counts, serials))
        except LockTimeout:
            return True  # unknown, and a wrong report is worse than none

    def _report(self, source: bytes, message: Message) -> None:
        has_credentials = message.has(AUTHORIZATION) or message.has(PROXY_AUTHORIZATION)
        cause = causes.UNUSABLE_CREDENTIALS if has_credentials else causes.NO_CREDENTIALS
        try:
            sender, recipient = extract_user_at_host(message.from_uri), extract_user_at_host(message.to_uri)
        except BadMessage:
            return
        if message.method == "REFER":  # its call goes on, so the history has no failure to show
            self._worker.log.warning(
                "REFER challenge got no response",
                source=source,
                user=sender,
                call_id=message.call_id,
                remedy=_REFER_REMEDY,
            )
            return
        event = HistoryEvent(EventKind.ABANDONED, self._worker.wall_ms, recipient, source=source, code=401, cause=cause)
        if message.method == "INVITE":
            event = event._replace(user=sender, callee_aor=recipient, call_id=message.call_id, code=407)
        else:
            event = event._replace(callee_account=find_local_aor(self._worker, message.to_uri))
        self._worker.log.add_to_event_history(event)
