"""Arithmetic for dividing a gateway's channels among the nodes that route calls to it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Need(NamedTuple):
    """One node's quota, usage and unmet demand for a gateway's channels."""

    share: int  # channels that the node may use
    calls: int  # channels in use
    wanted: int = 0  # recent calls that found no free channel

    @property
    def free(self) -> int:
        """The number of channels that the node has available for new calls."""
        return max(0, self.share - self.calls)

    @property
    def held(self) -> int:
        """The number of channels that cannot be given to other nodes."""
        return max(self.share, self.calls)


def divide(places: int, needs: Sequence[Need]) -> list[int]:
    """Return each node's target quota out of `places` channels.

    Every change costs messages, so the current quotas are kept until a node runs short or a channel
    is unassigned.
    """
    shares = _even(places, needs)
    if sum(need.held for need in needs) == places and not any(map(_is_short, needs, shares)):
        return [need.share for need in needs]
    return shares


def allot(places: int, needs: Sequence[Need]) -> list[int]:
    """Return the quotas that can be granted now, before other nodes release channels."""
    free = max(0, places - sum(need.held for need in needs))
    given = []
    for need, share in zip(needs, divide(places, needs), strict=True):
        given.append(min(share, need.held + free))
        free -= max(0, given[-1] - need.held)
    return given


def _is_short(need: Need, share: int) -> bool:
    """Return True if the quota `share` would give the node significantly more free channels."""
    free = share - need.calls
    return free > need.free and (need.wanted > need.free or free > 2 * need.free)


def _even(places: int, needs: Sequence[Need]) -> list[int]:
    """Give each node the channels of its active calls and split the remainder evenly.

    Nodes that had to reject calls are served first. Leftover channels go to the nodes that already
    have free ones.
    """
    calls = sum(need.calls for need in needs)
    if calls > places:  # over the limit: scale down, so that not every ended call is replaced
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
