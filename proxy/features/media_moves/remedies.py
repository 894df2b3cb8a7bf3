"""Further offers to a party that has accepted a move, but has no audio with the new relay.

Two remedies put a party into a temporary state that the relays and its peer do not see. The call's record names that
party until it has accepted the real session again, so that any worker can finish the remedy.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import UNFINISHED_REMEDY_FIELD
from proxy.dialog.view import Party
from proxy.features.media.move_state import BY_COMMAND, MoveState, has_unfinished_remedy
from proxy.features.media.sdp_origin import raise_next_sdp_version
from proxy.features.media_moves.conversation import Conversation
from proxy.features.media_moves.conversation_job import ConversationJob, retry_delay_ms
from proxy.features.media_moves.offer import OFFER_TIMEOUT_S, MoveOffer
from proxy.features.uac.change import Outcome
from proxy.sip.sdp import parse_sdp
from proxy.sip.sdp_streams import split_sections, without_direction

_SENDING_TIME_S: Final = 0.25  # for which a held party is asked to send
_BUSY_RECHECK_S: Final = 2.0

Remedy = Callable[[ConversationJob, int], Awaitable[None]]  # gets the party's index


async def repeat_offer(job: ConversationJob, index: int) -> None:
    """Offer the current session again, so that a party that has latched on to the old relay looks again."""
    if job.may_try_remedy():
        await _offer(job, index)


async def repeat_offer_as_new(job: ConversationJob, index: int) -> None:
    """Offer the current session with a higher version, because the party may have the SDP that a failed node sent."""
    party = job.conversation.parties[index]
    raise_next_sdp_version(party.dialog, party.reference)
    await repeat_offer(job, index)


async def ask_to_send(job: ConversationJob, index: int) -> None:
    """Take a party off hold for a moment, so that its packets open its NAT and show the relay its address."""
    if await _offer_temporarily(job, index, without_direction):
        await job.sleep(_SENDING_TIME_S)
        await repeat_offer(job, index)


async def restart_stream(job: ConversationJob, index: int) -> None:
    """Make a party start a new SRTP context, by moving its audio to a spare m= line and back (RFC 3264 §8.1, §8.2).

    PJSIP keeps its rollover counter through any change of address, key or crypto suite.
    """
    if not (await _offer(job, index, _with_spare_stream)).is_accepted or not job.may_try_remedy():
        return
    _, spare_stream = _find_streams(job.conversation.sdp_from(job.conversation.parties[index]))
    if spare_stream and await _offer_temporarily(job, index, _with_swapped_streams):
        await repeat_offer(job, index)


async def finish_remedy(job: ConversationJob) -> None:
    """Offer the real session to a party that a remedy has left in a temporary state, until it accepts."""
    failures = 0
    delay_s = 0.0
    while _find_unfinished_remedy(job.conversation) is not None:
        await job.sleep(delay_s if job.may_try_remedy() else max(delay_s, _BUSY_RECHECK_S))
        index = _find_unfinished_remedy(job.conversation)
        if index is not None and _may_finish_remedy(job.conversation):
            offer = await _offer(job, index)
            delay_s = offer.result.retry_after_s or retry_delay_ms(failures) / 1_000
            failures += 1
    for call in filter(has_unfinished_remedy, job.conversation.calls):  # that party has left
        call.update_or_retry(Dialog.put_optional_field, UNFINISHED_REMEDY_FIELD, b"")


def _may_finish_remedy(conversation: Conversation) -> bool:
    """Return False during a transfer, or a move that will offer the real session itself.

    A pending offer does not count, because it may be that of a crashed worker.
    """
    move = conversation.move
    may_never_move = move is None or (move.cause == BY_COMMAND and move.state == MoveState.NOT_STARTED)
    return conversation.is_established and may_never_move


def _find_unfinished_remedy(conversation: Conversation) -> int | None:
    """Return the index of the party that may be in the temporary state of a remedy, or None."""
    if any(map(has_unfinished_remedy, conversation.calls)):
        for index, party in enumerate(conversation.parties):
            if party.dialog.get_optional_field(UNFINISHED_REMEDY_FIELD) == _name_role(party):
                return index
    return None


def forget_remedy(conversation: Conversation, index: int) -> None:
    """Record that the party with this index has the real session."""
    if _find_unfinished_remedy(conversation) == index:
        conversation.parties[index].dialog.update_or_retry(Dialog.put_optional_field, UNFINISHED_REMEDY_FIELD, b"")


def _name_role(party: Party) -> bytes:
    return b"caller" if party.is_caller else b"callee"


async def _offer_temporarily(job: ConversationJob, index: int, edit: Callable[[bytes], bytes]) -> bool:
    """Store that a party must get the real session again, and offer it an edited one. Return True if it accepts."""
    party = job.conversation.parties[index]
    if not party.dialog.update(Dialog.put_optional_field, UNFINISHED_REMEDY_FIELD, _name_role(party)):
        return False
    offer = await _offer(job, index, edit, passes_relays=False)
    if offer.result.outcome in (Outcome.REJECTED, Outcome.BUSY, Outcome.NOT_SENT):
        forget_remedy(job.conversation, index)
    return offer.is_accepted


async def _offer(
    job: ConversationJob, index: int, edit: Callable[[bytes], bytes] = bytes, passes_relays: bool = True
) -> MoveOffer:
    """Offer a party its peer's SDP after `edit`. Without `passes_relays`, the relays do not see the exchange."""
    party = job.conversation.parties[index]
    offer = MoveOffer(job.legs, job.conversation, index, passes_relays)
    await job.wait(offer.send(offer.peer_sdp and edit(offer.peer_sdp)), OFFER_TIMEOUT_S)
    if not offer.is_accepted:
        offer.undo(party)
        offer.end_call_if_unknown(party)
    elif passes_relays:
        forget_remedy(job.conversation, index)
    return offer


def _find_streams(sdp: bytes) -> tuple[int, int]:
    """Return the positions in `split_sections` of the first active and the first disabled audio stream; 0 if none."""
    audio = [(index, each.port) for index, each in enumerate(parse_sdp(sdp).streams, 1) if each.kind == "audio"]
    return next((index for index, port in audio if port), 0), next((index for index, port in audio if not port), 0)


def _disable(section: bytes) -> bytes:
    kind, _, *protocol_and_formats = section.splitlines()[0].split()
    return b" ".join([kind, b"0", *protocol_and_formats]) + b"\r\n"


def _with_spare_stream(sdp: bytes) -> bytes:
    active, spare = _find_streams(sdp)
    return sdp if spare or not active else sdp.rstrip() + b"\r\n" + _disable(split_sections(sdp)[active])


def _with_swapped_streams(sdp: bytes) -> bytes:
    (active, spare), sections = _find_streams(sdp), split_sections(sdp)
    if active and spare:
        sections[active], sections[spare] = _disable(sections[active]), without_direction(sections[active])
        sections[spare] += b"a=inactive\r\n"
    return b"".join(sections)
