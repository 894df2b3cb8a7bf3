"""The second for which a move keeps an old session that may work, until the new one receives the parties' audio."""

from __future__ import annotations

from typing import Final

from proxy.features.media.move_state import BY_COMMAND, MediaMove
from proxy.features.media.rtp_activity import FLOWS_WITH_AUDIO, Flow
from proxy.features.media_moves.conversation_job import ConversationJob
from proxy.features.media_moves.party_audio import PacketWatch, PartyAudio
from proxy.features.media_moves.remedies import repeat_offer, restart_stream

_INTERVAL_S: Final = 0.25
_DURATION_S: Final = 0.9


async def find_silenced_party(job: ConversationJob, talkers: list[int], move: MediaMove) -> int | None:
    """Watch the parties with the indexes `talkers`. Return the index of one that the move has silenced, or None.

    A party may simply have stopped talking. So it counts as silenced only if the new relay cannot decrypt its packets,
    if they still arrive at the old one, or as `_is_cut_off` or `_is_new_relay_deaf` says. A remedy may be tried first.
    """
    can_query_old_relay = move.cause == BY_COMMAND
    new_session = PacketWatch(job)
    old_session = PacketWatch(job, before_move=True)
    ends_at = job.worker.now + _DURATION_S
    left_behind: list[int] = []
    may_try_remedy = True
    while True:
        await job.sleep(_INTERVAL_S)
        flows = await new_session.judge_parties() if job.may_try_remedy() else []
        if not job.may_try_remedy():
            return None
        is_deaf = _is_new_relay_deaf(job, flows, move)
        talkers = [index for index in talkers if is_deaf or _is_in_doubt(flows, index, can_query_old_relay)]
        undecryptable = [index for index in talkers if flows[index] is Flow.UNDECRYPTABLE]
        if not talkers or (undecryptable and not may_try_remedy):
            return next(iter(undecryptable), None)
        if can_query_old_relay and not undecryptable:
            rising = await old_session.list_rising_parties()
            left_behind = [index for index in talkers if index in left_behind or index in rising]
            if not job.may_try_remedy():
                return None
        is_last = job.worker.now >= ends_at and old_session.query_count != 1  # one query cannot show a rise
        if is_last and not undecryptable:
            cut_off = [index for index in talkers if is_deaf or _is_cut_off(job, flows, index, can_query_old_relay)]
            return next(iter(left_behind or cut_off), None)
        if may_try_remedy and (undecryptable or left_behind):
            may_try_remedy = False
            await (restart_stream(job, undecryptable[0]) if undecryptable else repeat_offer(job, left_behind[0]))


def _is_new_relay_deaf(job: ConversationJob, flows: list[Flow], move: MediaMove) -> bool:
    """Return True if the new relay has no packet from either party, and the old relay is the better one.

    Before a commanded move, the parties were seen sending. If the old relay cannot be asked, both may simply be quiet,
    so the new relay must lack the packets of all its calls, whereas the old one had some.
    """
    if any(flow is not Flow.NOTHING for flow in flows):
        return False
    if move.cause == BY_COMMAND:
        return True
    watch = job.media.relay_client.liveness.audio
    is_new_relay_working = any(watch.is_receiving_audio(each.relay_name) for _, each in job.conversation.sessions)
    return watch.has_had_audio(move.source_name) and not is_new_relay_working


def _is_in_doubt(flows: list[Flow], index: int, can_query_old_relay: bool) -> bool:
    """Return True if further packet counts may show that a party has been silenced."""
    if flows[index] is Flow.UNKNOWN or flows[index] in FLOWS_WITH_AUDIO:
        return False
    if can_query_old_relay or flows[index] is Flow.UNDECRYPTABLE:
        return True  # even after a few packets, it may latch on to the old relay
    return flows[index] is not Flow.FEW_PACKETS and flows[1 - index] in (Flow.FEW_PACKETS, *FLOWS_WITH_AUDIO)


def _is_cut_off(job: ConversationJob, flows: list[Flow], index: int, can_query_old_relay: bool) -> bool:
    """Return True if a party that has sent the new relay no audio is better off with the old one.

    Behind NAT, it hears nothing until it sends. If the old relay cannot be asked, a party that sends not even RTCP
    while its peer talks has probably kept the old address, unless it has announced silence suppression.
    """
    audio = PartyAudio(job.conversation, job.conversation.parties[index])
    if can_query_old_relay:
        return audio.is_behind_nat
    has_kept_address = flows[index] is Flow.NOTHING and not audio.suppresses_silence
    return flows[1 - index] in FLOWS_WITH_AUDIO and (audio.is_behind_nat or has_kept_address)
