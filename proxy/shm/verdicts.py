"""The verdicts that the clusterer publishes in the file `cluster.state`: what call logic may conclude on this node.

Each sharing tag has one, and so do the calls without a tag. A verdict is one u64 from offset 2048 on: the `Verdict` in
bits 0 and 1, and above them the Unix time in ms since which the traffic has come to this node alone. A clusterer of an
earlier version leaves the words at zero.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple

from proxy.shm.shared_cluster_state import SharedClusterState

_VERDICTS_OFFSET: Final = 2_048
_VERDICT_BITS: Final = 2


class Verdict(IntEnum):
    """Whether this node is the one that serves. The numbers are stored."""

    SOLE = 0  # it receives all messages of its calls
    CONTESTED = 1  # an unreachable peer may receive some of them
    ISOLATED = 2  # it may receive none, so a timeout proves nothing
    STANDBY = 3  # the sharing tag is not active here


class PublishedVerdict(NamedTuple):
    """A verdict, and since when the traffic has come to this node alone; 0 if that is unknown."""

    verdict: Verdict = Verdict.SOLE
    sole_since_ms: int = 0


def read_verdict(state: SharedClusterState | None, tag: bytes) -> PublishedVerdict:
    """Return the verdict for a sharing tag. A tag that is not configured here counts as no tag."""
    if state is None:
        return PublishedVerdict()
    word: int = state.arena.u64(_find_offset(state, tag.decode(errors="replace")))
    return PublishedVerdict(Verdict(word & ((1 << _VERDICT_BITS) - 1)), word >> _VERDICT_BITS)


def write_verdict(state: SharedClusterState, tag: str, verdict: PublishedVerdict) -> None:
    """Store the verdict for a sharing tag, or with "" for the calls without one. Only the clusterer may call this."""
    state.arena.put_u64(_find_offset(state, tag), verdict.sole_since_ms << _VERDICT_BITS | verdict.verdict)


def _find_offset(state: SharedClusterState, tag: str) -> int:
    return _VERDICTS_OFFSET + (8 * (1 + state.sharing_tags.index(tag)) if tag in state.sharing_tags else 0)
