"""Starts the jobs that check a worker's anchored calls, move them, and check their audio afterwards."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import EMERGENCY_FIELD
from proxy.dialog.view import DialogView
from proxy.features.media.anchoring import MediaAnchor, Mover, SdpRewriteCallback
from proxy.features.media.move_state import BY_COMMAND, MediaMove, has_unfinished_remedy
from proxy.features.media_moves.audio_check import AudioCheckJob
from proxy.features.media_moves.conversation import Conversation, leading_key
from proxy.features.media_moves.move import MoveJob
from proxy.features.media_moves.relay_choice import PeerSessions
from proxy.features.media_moves.source_check import SourceCheckJob
from proxy.features.media_moves.turns import MoveTurns
from proxy.features.uac.hooks import CallObserver, CallObservers
from proxy.features.uac.leg import Legs
from proxy.limits.counters import MEDIA_CHECKS_POSTPONED

MAX_MOVES_PER_WORKER: Final = 20_000
_DELAY_AFTER_ACK_S: Final = 0.1  # PJSIP follows the ACK with a re-INVITE, which the move must not cross


class MoveSettings(NamedTuple):
    """The `[media]` settings for moves."""

    is_automatic: bool
    timeout_s: int
    rate_per_gateway: int  # calls per second, for all workers together


def encode_check_request(call: DialogView, since_ms: int) -> tuple[bytes, bytes]:
    """Return the Call-ID whose worker checks a call, and the message for `MediaMover.on_check_request`.

    `since_ms` is when the call's relay was last known to work.
    """
    key = leading_key(call)
    return key.partition(b"\0")[0], b"%d %d %b" % (call.get(EMERGENCY_FIELD), since_ms, key)


class MediaMover(Mover, CallObserver):
    """One worker's moves. A conversation has at most one `MoveJob` and one `AudioCheckJob`.

    `send_check_request` passes the message of `encode_check_request` for a call to the responsible worker.
    """

    def __init__(
        self,
        media: MediaAnchor,
        settings: MoveSettings,
        count_workers: Callable[[], int],
        send_check_request: Callable[[Dialog], None],
    ) -> None:
        self.media = media
        self.settings = settings
        self.turns = MoveTurns(media.worker, settings.rate_per_gateway, count_workers)
        self.peer_sessions = PeerSessions(media.worker)
        self.audio_checks: dict[bytes, AudioCheckJob] = {}  # by the key of the leading call, like the next three
        self._moves: dict[bytes, MoveJob] = {}
        self._repeated_requests: dict[bytes, bytes] = {}  # those that arrived while a job was running
        self._known_failures: dict[bytes, int] = {}  # `_failure_count` when a job was last told to query its relays
        self._failure_count = 0
        self.offers_at_relay: dict[bytes, int] = {}  # their number by dialog key; the record shows them only afterwards
        self._send_check_request = send_check_request
        media.mover = self
        media.worker.features[CallObservers].append(self)

    def may_reinvite(self, move: MediaMove) -> bool:
        """Return False if `move_calls = false` forbids the re-INVITEs of a move and its remedies."""
        return self.settings.is_automatic or move.is_commanded != 0

    # -- moves ------------------------------------------------------------------------------------

    def request_check(self, call: Dialog) -> None:
        """Ask the responsible worker to check a call's relays, and to move it if necessary."""
        self._send_check_request(call)

    def on_check_request(self, message: bytes) -> None:
        """Handle a message of `encode_check_request`."""
        emergency_flag, since_ms, key = message.split(b" ", 2)
        is_emergency = emergency_flag == b"1"
        if (job := self._moves.get(key)) is not None:
            self._repeated_requests[key] = message
            if job.move.cause == BY_COMMAND and self._known_failures[key] < self._failure_count:
                self._known_failures[key] = self._failure_count  # its relay may have failed too, while it waits
                job.since_ms = int(since_ms)
                job.needs_query = True
                if job.move.reinviting_until_ms == 0:
                    job.wake()
        elif len(self._moves) >= MAX_MOVES_PER_WORKER and not is_emergency:
            self.media.worker.counters.add(MEDIA_CHECKS_POSTPONED, 1)
        else:
            self._start_move(MoveJob(self, key, int(since_ms), is_emergency))

    def _start_move(self, job: MoveJob, delay_s: float = 0.0) -> None:
        self._known_failures[job.key] = self._failure_count
        self._moves[job.key] = job
        job.start(delay_s)

    def on_ack_during_move(self, call: Dialog) -> None:
        """Restart a move that has waited for the call's answer, because the parties are talking now."""
        job = self._moves.get(leading_key(call))
        if job is not None and job.awaits_answer:
            self._repeated_requests.pop(job.key, None)
            job.cancel()  # it may be waiting for a relay that does not respond
            self._start_move(MoveJob(self, job.key, job.since_ms, bool(call.get(EMERGENCY_FIELD))), _DELAY_AFTER_ACK_S)

    def watch_offer(self, call: Dialog, on_rewritten: SdpRewriteCallback) -> SdpRewriteCallback:
        """Keep a move from crossing an offer that the relay has yet to rewrite."""
        self.offers_at_relay[call.key] = self.offers_at_relay.get(call.key, 0) + 1
        return partial(self._on_offer_rewritten, call.key, on_rewritten)

    def _on_offer_rewritten(self, key: bytes, on_rewritten: SdpRewriteCallback, sdp: bytes | None) -> None:
        if other_offers := self.offers_at_relay.pop(key, 1) - 1:
            self.offers_at_relay[key] = other_offers
        on_rewritten(sdp)

    def on_relay_failure(self) -> None:
        """Count a failure, so that each waiting commanded move queries its relay at the next check request."""
        self._failure_count += 1

    def on_move_job_finished(self, key: bytes) -> None:
        """Forget a job, and check its conversation again if that was requested meanwhile."""
        del self._moves[key], self._known_failures[key]
        if not self._moves:
            self.turns.clear()
        if message := self._repeated_requests.pop(key, b""):
            self.on_check_request(message)

    # -- audio checks -----------------------------------------------------------------------------

    def check_audio(self, call: Dialog) -> None:
        """Check a call whose offer, initial or of a move, has come from a party.

        A failed node may have forwarded that offer already. Its receiver then takes ours for a retransmission.
        """
        if leading_key(call) == call.key:
            self.start_audio_check(Conversation(self.media.worker.features[Legs].tracker, call), MediaMove())

    def start_audio_check(self, conversation: Conversation, move: MediaMove) -> None:
        """Watch a conversation's audio after a move, in place of any earlier check."""
        if conversation.is_established and conversation.sessions:
            key = conversation.calls[0].key
            if (earlier := self.audio_checks.get(key)) is not None:
                earlier.cancel()
            job = self.audio_checks[key] = AudioCheckJob(self, key)
            job.start_after_move(conversation, move)

    def check_sources(self, conversation: Conversation) -> None:
        """Find out whether `strict-source` has silenced a party, unless the audio is being checked already."""
        key, is_strict = conversation.calls[0].key, any(each.has_strict_source for _, each in conversation.sessions)
        if is_strict and self.settings.is_automatic and key not in self.audio_checks:
            job = self.audio_checks[key] = SourceCheckJob(self, key)
            job.start()

    def finish_remedy(self, key: bytes) -> None:
        """Restore the session of a party whose remedy was interrupted, unless a job is doing that."""
        if key not in self.audio_checks:
            job = self.audio_checks[key] = AudioCheckJob(self, key)
            job.start()

    def on_call_taken_over(self, call: Dialog) -> None:
        """Continue a remedy that another worker or node has begun."""
        if has_unfinished_remedy(call):
            self.request_check(call)
