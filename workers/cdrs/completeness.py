"""Decides from a catalog whether a node has all CDRs of a period, and says why not."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from datetime import UTC, datetime
from typing import Final, NamedTuple

from workers.cdrs.catalog import END_OF_TIME_MS, Catalog, GapCause, Source

SILENT_AFTER_MS: Final = 15_000  # a running archiver reports every two seconds
_LAST_PRINTABLE_S: Final = 253_000_000_000
_TEXT_BY_CAUSE: Final[dict[str, str]] = {
    GapCause.UNLISTED_FILES: "node {node} may have had CDRs before {last}, when its oldest copied file begins",
    GapCause.REMOVED_FILE: "a CDR file of node {node} was removed before it was copied, between {first} and {last}",
    GapCause.LOST_CALLS: (
        "node {node} has lost power or its dialog table while no peer ran, "
        "so calls that were in progress or had just ended between {first} and {last} may have no CDR"
    ),
    GapCause.LOST_DISK: "node {node} has lost its disk, and may have had more CDRs between {first} and {last}",
    GapCause.ROLLED_BACK: (
        "node {node} has returned with an earlier state of its disk, as from a snapshot, "
        "and may have had more CDRs between {first} and {last}"
    ),
    GapCause.LOST_SEGMENT: "some CDRs of node {node} between {first} and {last} were lost before they were copied",
    GapCause.REMOVED_NODE: "node {node} has left the cluster, and may have had more CDRs after {first}",
}
_TEXT_OF_OTHER_CAUSE: Final = "CDRs of node {node} may be missing between {first} and {last}"


class Period(NamedTuple):
    """The calls whose `end` is `from_ms` or later, and earlier than `to_ms`."""

    from_ms: int = 0
    to_ms: int = END_OF_TIME_MS

    def overlaps(self, first_ms: int, last_ms: int) -> bool:
        """Return True if any time from `first_ms` to `last_ms` is in the period."""
        return first_ms < self.to_ms and last_ms >= self.from_ms

    def has(self, time_ms: int) -> bool:
        """Return True if a time is in the period."""
        return self.from_ms <= time_ms < self.to_ms

    def widen(self, margin_ms: int) -> Period:
        """Return the period with a margin on both sides."""
        return Period(self.from_ms - margin_ms, self.to_ms + margin_ms)


class Gap(NamedTuple):
    """A time for which CDRs of a node may be missing for good."""

    origin: str  # the ID of a source, or the name of a segment
    node: int
    cause: str
    first_ms: int
    last_ms: int

    @property
    def key(self) -> str:
        """The gap's name in `Catalog.forgotten_gaps`, which is the same on all nodes."""
        return f"{self.origin} {self.first_ms}"

    def describe(self) -> str:
        """Return a statement for the operator."""
        text = _TEXT_BY_CAUSE.get(self.cause, _TEXT_OF_OTHER_CAUSE)
        return text.format(node=self.node, first=format_time(self.first_ms), last=format_time(self.last_ms))


class Obstacle(NamedTuple):
    """A reason why a period may be incomplete. One that `is_passing` should end within seconds."""

    text: str
    is_passing: bool = False
    since_ms: int = 0  # only calls that have ended after this time may be missing


def format_time(time_ms: int) -> str:
    """Return a time in the local time zone, in a form that `cdr export` accepts."""
    seconds = min(time_ms // 1_000, _LAST_PRINTABLE_S)
    return datetime.fromtimestamp(seconds, UTC).astimezone().isoformat()


def find_latest_sources(catalog: Catalog) -> dict[int, Source]:
    """Return the source that each node has now."""
    return {each.node: each for each in sorted(catalog.sources.values(), key=lambda each: each.started_ms)}


def find_gaps(catalog: Catalog, peers: Collection[int], now_ms: int) -> list[Gap]:
    """Return the gaps that the operator has not accepted. `peers` are the other nodes that write CDRs."""
    return [gap for gap in _list_all_gaps(catalog, peers, now_ms) if gap.key not in catalog.forgotten_gaps]


def _list_all_gaps(catalog: Catalog, peers: Collection[int], now_ms: int) -> list[Gap]:
    gaps = []
    for source_id, source in catalog.sources.items():
        starts = [each.started_ms for each in catalog.sources.values() if each.node == source.node]
        # What is older than a replaced disk was copied from the disk before it.
        own_gaps = [each for each in source.gaps if not each.predates_source or source.started_ms == min(starts)]
        gaps += [Gap(source_id, source.node, each.cause, each.first_ms, each.last_ms) for each in own_gaps]
        for restarted_ms, complete_until_ms in catalog.rollbacks.get(source_id, {}).items():
            gaps.append(Gap(source_id, source.node, GapCause.ROLLED_BACK, complete_until_ms, restarted_ms))
        if later_starts := [each for each in starts if each > source.started_ms]:
            gaps.append(Gap(source_id, source.node, GapCause.LOST_DISK, source.complete_until_ms, min(later_starts)))
        elif _has_left(catalog, source, peers, now_ms):
            gaps.append(Gap(source_id, source.node, GapCause.REMOVED_NODE, source.complete_until_ms, END_OF_TIME_MS))
    for name in sorted(catalog.lost_segments & catalog.segments.keys()):
        segment, node = catalog.segments[name], int(name.partition("-")[0])
        gaps.append(Gap(name, node, GapCause.LOST_SEGMENT, segment.first_ms, segment.last_ms))
    # A disk that has returned can vouch for a time after its replacement.
    return [gap for gap in gaps if gap.first_ms <= gap.last_ms]


def _has_left(catalog: Catalog, source: Source, peers: Collection[int], now_ms: int) -> bool:
    is_member = source.node in peers or source.node == catalog.own_source.node
    return not is_member and now_ms - source.reported_ms > SILENT_AFTER_MS


def find_obstacles(
    catalog: Catalog,
    peers: Collection[int],
    period: Period,
    now_ms: int,
    expired_before_ms: int = 0,
    why_outdated: str = "",
) -> Iterator[Obstacle]:
    """Yield each reason why the stored segments may lack a CDR of a period.

    A node's files from before `expired_before_ms` may exist without ever having been copied. A period that asks for
    such a time fails even if the operator has accepted the gap.

    If the catalog is outdated, a node's silence in it proves nothing, and `why_outdated` is reported instead.
    """
    if period.from_ms < catalog.wanted_since_ms:
        since = format_time(catalog.wanted_since_ms + 999)
        yield Obstacle(f"the copies before {since} were deleted, as [dialog] cdr_copy_days or cdr_copy_bytes demands")
    for gap in _list_all_gaps(catalog, peers, now_ms):
        if not period.overlaps(gap.first_ms, gap.last_ms):
            continue
        if gap.cause == GapCause.UNLISTED_FILES and 0 < period.from_ms < expired_before_ms:
            yield Obstacle(f"{gap.describe()}, and the period begins more than [dialog] cdr_copy_days ago")
        elif gap.key not in catalog.forgotten_gaps:
            yield Obstacle(f"{gap.describe()}; `sipherd cdr forget-gaps` accepts that")
    sources = find_latest_sources(catalog)
    for node in sorted(set(peers) - sources.keys()):
        yield Obstacle(f"node {node} has never sent its CDRs: it is down, or has cdr_copies = false")
    for node, source in sorted(sources.items()):
        if source.complete_until_ms < period.to_ms and not _has_left(catalog, source, peers, now_ms):
            yield _explain_incomplete_source(node, source, now_ms, why_outdated)
    if missing_bytes := count_missing_bytes(catalog, period):
        is_running = all(now_ms - each.reported_ms <= SILENT_AFTER_MS for each in sources.values())
        yield Obstacle(f"{missing_bytes:,} bytes of the copies have not arrived from the other nodes", is_running)


def _explain_incomplete_source(node: int, source: Source, now_ms: int, why_outdated: str) -> Obstacle:
    until = format_time(source.complete_until_ms)
    if now_ms - source.reported_ms > SILENT_AFTER_MS:
        return Obstacle(why_outdated or f"node {node} is down or unreachable, and may have more CDRs after {until}")
    if source.disk_errno:
        return Obstacle(describe_disk_error(source))
    if not source.complete_until_ms:
        return Obstacle(f"node {node} has not read all its CDR files yet", is_passing=True)
    text = f"node {node} has yet to write or copy CDRs that may end after {until}"
    return Obstacle(text, is_passing=True, since_ms=source.complete_until_ms)


def describe_disk_error(source: Source) -> str:
    """Return why a node with a `disk_errno` makes no copies."""
    return f"node {source.node} cannot copy CDRs: {os.strerror(source.disk_errno)}"


def list_uncopied_periods(catalog: Catalog, period: Period) -> list[Period]:
    """Return the parts of a period for which this node's CDR files may have CDRs that its segments lack."""
    node = catalog.own_source.node
    spans = [(0, catalog.wanted_since_ms - 1)]
    for source in catalog.sources.values():
        if source.node == node:
            spans += [(gap.first_ms, gap.last_ms) for gap in source.gaps if gap.cause == GapCause.UNLISTED_FILES]
    for name, segment in catalog.segments.items():
        if name.startswith(f"{node}-") and catalog.stored_bytes.get(name, 0) < segment.size:
            spans.append((segment.first_ms, segment.last_ms))
    periods = [Period(max(first_ms, period.from_ms), min(last_ms + 1, period.to_ms)) for first_ms, last_ms in spans]
    return [each for each in periods if each.from_ms < each.to_ms]


def count_missing_bytes(catalog: Catalog, period: Period) -> int:
    """Return how much this node has yet to fetch of the segments that it wants for a period."""
    return sum(
        segment.size - catalog.stored_bytes.get(name, 0)
        for name, segment in catalog.segments.items()
        if period.overlaps(segment.first_ms, segment.last_ms) and segment.last_ms >= catalog.wanted_since_ms
        if name not in catalog.lost_segments
    )
