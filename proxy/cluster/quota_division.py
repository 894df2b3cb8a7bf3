"""How the places of a gateway are divided between the nodes that bring calls to it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Need(NamedTuple):
    """What a node has of a gateway's places, and what it could do with."""

    share: int  # places that it may fill
    calls: int  # that it has filled
    wanted: int = 0  # calls that found none, lately

    @property
    def free(self) -> int:
        """Places that it has for further calls."""
        return max(0, self.share - self.calls)

    @property
    def held(self) -> int:
        """Places that nobody else can have."""
        return max(self.share, self.calls)


def divide(places: int, needs: Sequence[Need]) -> list[int]:
    """Each node's share of all places, as it should be.

    A division stays as it is until a node is short or a place belongs to nobody, since every change
    takes messages.
    """
    shares = _even(places, needs)
    if sum(need.held for need in needs) == places and not any(map(_is_short, needs, shares)):
        return [need.share for need in needs]
    return shares


def allot(places: int, needs: Sequence[Need]) -> list[int]:
    """The shares that can be given now: some have to wait for what others give back."""
    free = max(0, places - sum(need.held for need in needs))
    given = []
    for need, share in zip(needs, divide(places, needs), strict=True):
        given.append(min(share, need.held + free))
        free -= max(0, given[-1] - need.held)
    return given


def _is_short(need: Need, share: int) -> bool:
    """Whether another share would help it much."""
    free = share - need.calls
    return free > need.free and (need.wanted > need.free or free > 2 * need.free)


def _even(places: int, needs: Sequence[Need]) -> list[int]:
    """Everybody keeps the places of its calls, and what is left is divided evenly.

    Those who had to refuse calls come first. Of a rest, who has free places already gets more.
    """
    calls = sum(need.calls for need in needs)
    if calls > places:  # too many: as they end, fewer follow
        return [need.calls * places // calls for need in needs]
    shares = [need.calls for need in needs]
    for most in ([need.wanted for need in needs], [places] * len(needs)):
        room = places - sum(shares)
        among = [each for each, wanted in enumerate(most) if wanted]
        among.sort(key=lambda each: shares[each] - needs[each].share)
        for rank, each in enumerate(among):
            part = room // len(among) + (rank < room % len(among))
            shares[each] += min(part, most[each])
    return shares
