"""The stored state of a call that has to move to another media relay, and the marks that a move leaves in its CDR.

`features/media_moves` carries the move out. Two bridged calls each store the same state.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import ClassVar, Final

import orjson

from proxy.dialog.billing.call_end import observe_earlier_end
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.decoded import decode_numbers
from proxy.dialog.encoding.optional_fields import EARLY_MOVE_FIELD, UNFINISHED_REMEDY_FIELD
from proxy.dialog.feature_state.bridge import SerializableDialogData
from proxy.dialog.legs.cseq_shift import translate_cseq_for_forwarding
from proxy.dialog.view import DialogView, Party
from proxy.features.media.quality import CallQualityStatsDict, decode_quality_stats
from proxy.features.media.relay_location import put_media_node
from proxy.limits import counters
from proxy.sip.message import Message

# Why a call moves, as its CDR reports it. Only the first proves that the audio has stopped.
SESSION_LOST: Final = b"session_lost"  # the relay that had the session no longer knows it
RELAY_UNREACHABLE: Final = b"relay_unreachable"  # its control port does not respond
NODE_FAILOVER: Final = b"node_failover"  # the session is on a loopback address of another node
NO_AUDIO_AT_RELAY: Final = b"relay_without_audio"  # it responds, but none of its calls has packets
BY_COMMAND: Final = b"command"
MAX_LISTED_MOVES: Final = 10  # per CDR; the latest are kept


class MoveState(IntEnum):
    """Which parties may have left the original session. The values are stored."""

    NOT_STARTED = 0
    FIRST_PARTY_MOVED = 1
    SECOND_PARTY_MOVED = 2
    BOTH_MOVED = 3

    @staticmethod
    def of_only(index: int) -> MoveState:
        """Return the state in which only the party with this index has moved."""
        return MoveState.SECOND_PARTY_MOVED if index else MoveState.FIRST_PARTY_MOVED


@dataclass(slots=True)
class MediaMove(SerializableDialogData):
    """A pending move. The parties are numbered as in `Conversation.parties`, and times are Unix ms."""

    cause: bytes = b""
    since_ms: int = 0  # when the relay was last known to have the session
    source: bytes = b""  # that relay
    target: bytes = b""  # the relay and the set that a command has chosen, if any
    target_set: bytes = b""
    serial: int = 0  # rises with each change, so that a worker notices when it has been superseded
    retry_at_ms: int = 0
    failures: int = 0
    failed_party: int = 0  # the index, plus 1, of the party whose re-INVITE failed last
    state: int = MoveState.NOT_STARTED
    reinviting_until_ms: int = 0  # set while an offer of this server is pending
    is_commanded: int = 0  # an operator has asked for the move, whatever its cause
    deadline_ms: int = 0  # for a lost session, when to end the call
    ends_call: int = 0
    is_forced: int = 0  # the operator accepts that the call may lose its audio

    STORED_NAME_BY_FIELD: ClassVar[dict[str, str]] = {"state": "moved_parties"}

    @property
    def source_name(self) -> str:
        """The name of the relay that the call leaves."""
        return self.source.decode("utf-8", "replace")

    def advance(self, state: int) -> None:
        """Add the parties that have moved in another `MoveState`."""
        self.state = MoveState.BOTH_MOVED if self.state and state and self.state != state else self.state or state

    def ms_without_relay(self, call: DialogView, now_ms: int) -> int:
        """Return for how long an answered call may have been silent."""
        if self.cause == BY_COMMAND or not call.answered_ms:
            return 0
        return max(now_ms - max(self.since_ms, call.answered_ms), 0)


def load_move(call: DialogView) -> MediaMove | None:
    """Return a copy of a call's pending move, or None."""
    return MediaMove.decode(call.media_move) if call.media_move else None


def has_moved(call: DialogView) -> bool:
    """Return True if a call's CDR lists a move."""
    return "moves" in decode_quality_stats(call.media_stats)


def find_last_time_on_former_relay(call: DialogView) -> int:
    """Return when the relay that a call is leaving, or has last left, last had its session; 0 if it has never moved."""
    if (move := load_move(call)) is not None:
        return move.since_ms
    moves = decode_quality_stats(call.media_stats).get("moves")
    return round((moves[-1]["time"] - moves[-1]["seconds"]) * 1_000) if moves else 0


def has_unfinished_remedy(call: DialogView) -> bool:
    """Return True if a party of a call may be in the temporary state of a remedy (`media_moves/remedies.py`)."""
    return call.get_optional_field(UNFINISHED_REMEDY_FIELD) != b""


def is_reinviting(call: Dialog) -> bool:
    """Return True while a move's own offer is pending in a call."""
    move = load_move(call)
    return move is not None and call.store.wall_ms < move.reinviting_until_ms


def mark_early_move(callee: Party) -> None:
    """Store that an UPDATE is replacing the answer to the initial INVITE. This is part of a `Dialog.update`."""
    cseq = translate_cseq_for_forwarding(callee, callee.dialog.invite_cseq)
    callee.dialog.put_optional_field(EARLY_MOVE_FIELD, b"%d %b" % (cseq, callee.tag))


def repeats_replaced_answer(early_move: bytes, response: Message) -> bool:
    """Return True for a further response to the INVITE that `mark_early_move` has stored."""
    tag = early_move.partition(b" ")[2]
    return response.method == "INVITE" and response.to_tag == tag and response.cseq <= decode_numbers(early_move, 1)[0]


def has_party_moved(dialog: Dialog) -> bool:
    """Return True if a party may already use the call's new session, which must therefore stay."""
    move = load_move(dialog)
    return move is not None and move.state != MoveState.NOT_STARTED


def request_move(call: Dialog, wanted: MediaMove) -> bool:
    """Store that a call has to move, which restarts a move in progress. Return False if that is not stored."""
    is_new = not call.media_move
    is_stored = bool(call.update(_merge_move, wanted))
    call.store.counters.add(counters.MEDIA_MOVES_STARTED, is_new and is_stored)
    return is_stored


def _merge_move(call: Dialog, wanted: MediaMove) -> bool:
    move = load_move(call) or MediaMove(BY_COMMAND, wanted.since_ms, wanted.source)
    if wanted.cause == BY_COMMAND:
        move.target, move.target_set, move.is_commanded = wanted.target, wanted.target_set, 1
        move.is_forced = wanted.is_forced
    elif move.cause == BY_COMMAND:
        move.cause, move.since_ms = wanted.cause, wanted.since_ms
    move.advance(wanted.state)
    move.serial, move.retry_at_ms = move.serial + 1, 0
    call.media_move = move.encode()
    return call.is_live


def put_move_result(call: Dialog, relay_name: str, now_ms: int) -> bool:
    """Replace a call's pending move by its marks in the CDR and the history. Return False if none is pending.

    `relay_name` is the new relay; it is empty if the call has ended first.
    """
    move = load_move(call)
    if move is None:
        return False
    stats, seconds = decode_quality_stats(call.media_stats), move.ms_without_relay(call, now_ms) / 1_000
    call.media_move = call.media_before_move = b""
    if relay_name:
        relays = {"from": move.source_name, "to": relay_name}
        entry = {"time": now_ms / 1_000, **relays, "cause": move.cause.decode("ascii", "replace"), "seconds": seconds}
        stats["moves"] = [*stats.get("moves", ()), entry][-MAX_LISTED_MOVES:]
        put_media_node(call)
    elif not seconds:
        return True
    stats["seconds_without_relay"] = round(stats.get("seconds_without_relay", 0) + seconds, 3)
    if move.ends_call:
        stats["lost"] = True
        lost_ms = now_ms - move.ms_without_relay(call, now_ms)
        observe_earlier_end(call, lost_ms, [callee for callee in call.callees if callee.ended_at_ms > lost_ms])
    _put_stats(call, stats)
    return True


def put_interruption(call: Dialog, duration_ms: int) -> bool:
    """Add the silence to a call's CDR that a half-finished move has caused although the old relay may have worked."""
    stats = decode_quality_stats(call.media_stats)
    stats["seconds_interrupted"] = round(stats.get("seconds_interrupted", 0) + duration_ms / 1_000, 3)
    _put_stats(call, stats)
    return call.is_live


def put_missing_audio(call: Dialog, senders: list[str], receivers: list[str], cause: str) -> bool:
    """Mark a call's last move in its CDR with the roles whose audio the new relay does not get, or cannot deliver."""
    stats = decode_quality_stats(call.media_stats)
    findings = {"no_audio_from": senders, "no_audio_to": receivers, "no_audio_cause": cause}
    for move in stats.get("moves", [])[-1:]:
        move |= {name: value for name, value in findings.items() if value}
    _put_stats(call, stats)
    return call.is_live


def _put_stats(call: Dialog, stats: CallQualityStatsDict) -> None:
    """Store a call's media statistics, and their summary for the history."""
    total, interrupted = stats.get("seconds_without_relay", 0), stats.get("seconds_interrupted")
    parts = [f"{total:.1f} s without a media relay"] if total else []
    parts += [] if interrupted is None else [f"{interrupted:.1f} s interrupted by an unfinished move"]
    for move in stats.get("moves", ()):
        parts.append(f"media moved to {move['to']}")
        parts += [
            f"then no audio {way} the {role}" for way in ("from", "to") for role in move.get(f"no_audio_{way}", ())
        ]
    call.media_summary, call.media_stats = ", ".join(parts).encode(), orjson.dumps(stats)


def count_move_result(call: Dialog, move: MediaMove, is_completed: bool, now_ms: int) -> None:
    """Update the statistics after `put_move_result` has been committed."""
    call.store.counters.add(counters.MEDIA_MOVES_COMPLETED, is_completed)
    call.store.counters.add(counters.MS_WITHOUT_MEDIA_RELAY, move.ms_without_relay(call, now_ms))
