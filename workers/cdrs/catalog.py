"""The catalog of the CDR copies: which segments exist in the cluster, and for which times they have all CDRs.

A segment is a file that one run of one archiver appends to. Its bytes never change, so its size identifies its content,
and any node can pass it on. Catalogs travel as JSON, whose unknown fields are ignored. Times are Unix times in ms.
"""

from __future__ import annotations

import secrets
from enum import StrEnum
from typing import Annotated, Final

from pydantic import BaseModel, ConfigDict, Field

SEGMENT_NAME_PATTERN: Final = r"^[0-9]{1,5}-[0-9]{8}T[0-9]{6}Z-[0-9a-f]{8}\.copy$"
MAX_SEGMENTS: Final = 2_000  # the compressed catalog must fit into one message
MAX_SOURCES: Final = 200
MAX_GAPS_PER_SOURCE: Final = 20
MAX_RESTARTS_PER_SOURCE: Final = 20
DAY_MS: Final = 86_400_000
END_OF_TIME_MS: Final = 1 << 48  # as for the end of a CDR

Number = Annotated[int, Field(ge=0, le=END_OF_TIME_MS)]
SegmentName = Annotated[str, Field(pattern=SEGMENT_NAME_PATTERN)]


class Record(BaseModel):
    """The base of everything that is stored or sent as JSON."""

    model_config = ConfigDict(defer_build=True)


class Segment(Record):
    """A segment's largest known size in bytes, and the earliest and latest `end` of its CDRs."""

    size: Number = 0
    first_ms: Number = END_OF_TIME_MS
    last_ms: Number = 0

    def extend(self, other: Segment) -> None:
        """Add what another node, or a later write, knows of this segment."""
        self.size = max(self.size, other.size)
        self.first_ms = min(self.first_ms, other.first_ms)
        self.last_ms = max(self.last_ms, other.last_ms)


class GapCause(StrEnum):
    """Why CDRs may be missing."""

    UNLISTED_FILES = "unlisted_files"  # the node wrote CDRs before it kept a list of its files
    REMOVED_FILE = "removed_file"  # a CDR file was moved or deleted before it was read
    LOST_CALLS = "lost_calls"  # the dialog table has lost records, and no peer ran at that time
    LOST_DISK = "lost_disk"
    ROLLED_BACK = "rolled_back"  # the disk has returned in an earlier state, as from a snapshot
    LOST_SEGMENT = "lost_segment"
    REMOVED_NODE = "removed_node"


class SourceGap(Record):
    """A time for which a node knows that its own CDRs may be incomplete."""

    cause: str
    first_ms: Number
    last_ms: Number
    predates_source: bool = False  # the file is older than the source, so it may come from a backup


class Restart(Record):
    """The versions of a source on both sides of a start of its archiver."""

    version_on_disk: Number
    first_version: Number


class Source(Record):
    """One disk of one node. A node that starts without its copies becomes a new source."""

    node: Number
    started_ms: Number
    version: Number = 0  # only the source changes this record; it is a time, so that it also rises after a restore
    saved_version: Number = 0  # the latest version that is known to be on its disk
    restarts: Annotated[list[Restart], Field(max_length=MAX_RESTARTS_PER_SOURCE)] = []
    reported_ms: Number = 0
    running_since_ms: Number = 0  # when its archiver last started
    complete_until_ms: Number = 0  # each of its CDRs that ends earlier is in a segment, or in one of `gaps`
    disk_errno: Annotated[int, Field(ge=0, le=4_095)] = 0  # why it cannot read or write copies at present
    gaps: Annotated[list[SourceGap], Field(max_length=MAX_GAPS_PER_SOURCE)] = []

    def add_gap(self, gap: SourceGap) -> None:
        """Record a gap. At the limit, the last one grows instead."""
        if len(self.gaps) == MAX_GAPS_PER_SOURCE:
            last = self.gaps.pop()
            gap.first_ms = min(gap.first_ms, last.first_ms)
            gap.last_ms = max(gap.last_ms, last.last_ms)
        self.gaps.append(gap)

    def add_restart(self, now_ms: int) -> None:
        """Record a start of the archiver, which has just read this record from the disk."""
        restart = Restart(version_on_disk=self.version, first_version=max(now_ms, self.version + 1))
        self.restarts = [*self.restarts, restart][-MAX_RESTARTS_PER_SOURCE:]
        self.version = restart.first_version
        self.running_since_ms = now_ms

    def find_restart_without(self, earlier: Source) -> Restart | None:
        """Return the restart, if any, at which the disk lacked a version that an earlier record shows as saved.

        A crash loses no saved version, so such a restart proves that the disk was rolled back.
        """
        for restart in self.restarts:
            if restart.version_on_disk < earlier.saved_version < restart.first_version:
                return restart
        return None


class Catalog(Record):
    """What one node knows of the cluster's CDRs."""

    source_id: str  # that node's own
    sources: dict[str, Source] = {}
    segments: dict[SegmentName, Segment] = {}
    stored_bytes: dict[SegmentName, Number] = {}  # how much of each segment is on that node's disk
    lost_segments: set[SegmentName] = set()  # that node lacks a part of each, and so do all its peers
    # By source, and by its first version after a rollback: its last known `complete_until_ms` before the rollback.
    rollbacks: dict[str, dict[Number, Number]] = {}
    forgotten_gaps: set[str] = set()
    listed_since_ms: Number = 0  # segments with earlier CDRs may have been removed from `segments`
    wanted_since_ms: Number = 0  # that node stores only the segments with a later CDR

    @property
    def own_source(self) -> Source:
        """The source that this catalog belongs to."""
        return self.sources[self.source_id]

    def begin_source(self, node: int, now_ms: int) -> None:
        """Make this catalog that of a new source, which is the node's latest even if a clock was wrong."""
        starts_ms = [each.started_ms + 1 for each in self.sources.values() if each.node == node]
        self.source_id = secrets.token_hex(8)
        self.sources[self.source_id] = Source(node=node, started_ms=max([now_ms, *starts_ms]), running_since_ms=now_ms)

    def absorb_source(self, source_id: str) -> None:
        """Continue the source of a single node that has got a new node ID, as when it joins a cluster.

        Nothing has left with its old ID, which may also be that of its new peer.
        """
        self.own_source.gaps = self.sources.pop(source_id).gaps
        self.forgotten_gaps = {key.replace(source_id, self.source_id) for key in self.forgotten_gaps}

    def is_source_replaced(self) -> bool:
        """Return True if this node has run with a newer disk, and has returned with an earlier one."""
        own = self.own_source
        return any(each.node == own.node and each.started_ms > own.started_ms for each in self.sources.values())

    def merge(self, peer: Catalog) -> None:
        """Add a peer's knowledge. It is merged as a whole, so each source's claim comes with its segments."""
        known = self.sources.get(peer.source_id)
        if known is None or known.complete_until_ms < peer.listed_since_ms:  # some were removed before this node knew
            self.listed_since_ms = max(self.listed_since_ms, peer.listed_since_ms)
        for name, segment in peer.segments.items():
            self.extend_segment(name, segment)
        for source_id, source in peer.sources.items():
            known = self.sources.get(source_id)
            if known is not None:
                self._detect_rollback(source_id, known, source)
            if source_id == self.source_id:  # a crash may have lost a version from a time when the clock was ahead
                self.own_source.version = max(self.own_source.version, source.version)
            elif known is None or known.version < source.version:
                self.sources[source_id] = source
        for source_id, rollbacks in peer.rollbacks.items():
            for first_version, complete_until_ms in rollbacks.items():
                self._add_rollback(source_id, first_version, complete_until_ms)
        self.forgotten_gaps |= peer.forgotten_gaps

    def _detect_rollback(self, source_id: str, known: Source, received: Source) -> None:
        """Compare two records of a source before one replaces the other. Either may be the earlier one."""
        for earlier, later in ((known, received), (received, known)):
            if (restart := later.find_restart_without(earlier)) is not None:
                self._add_rollback(source_id, restart.first_version, earlier.complete_until_ms)

    def _add_rollback(self, source_id: str, first_version: int, complete_until_ms: int) -> None:
        rollbacks = self.rollbacks.setdefault(source_id, {})
        rollbacks[first_version] = max(rollbacks.get(first_version, 0), complete_until_ms)

    def extend_segment(self, name: str, segment: Segment) -> None:
        """Add a segment, or what is new about it."""
        if name in self.segments:
            self.segments[name].extend(segment)
        else:
            self.segments[name] = segment.model_copy()

    def expire(self, before_ms: int) -> None:
        """Remove the segments whose CDRs all end before a time, and the oldest entries beyond the limits."""
        for position, name in enumerate(self.list_newest_first()):
            if position >= MAX_SEGMENTS or self.segments[name].last_ms < before_ms:
                self.listed_since_ms = max(self.listed_since_ms, self.segments.pop(name).last_ms + 1)
        others = sorted(self.sources.keys() - {self.source_id}, key=lambda each: -self.sources[each].reported_ms)
        for source_id in others[MAX_SOURCES:]:
            self.listed_since_ms = max(self.listed_since_ms, self.sources.pop(source_id).reported_ms)
            self.rollbacks.pop(source_id, None)

    def select_wanted(self, limit_bytes: int | None) -> list[str]:
        """Return the newest segments that fit into a limit, newest first, and update `wanted_since_ms`."""
        wanted, self.wanted_since_ms = [], self.listed_since_ms
        if limit_bytes is None:
            return self.list_newest_first()
        for name in self.list_newest_first():
            limit_bytes -= self.segments[name].size
            if limit_bytes < 0:
                self.wanted_since_ms = max(self.wanted_since_ms, self.segments[name].last_ms + 1)
                break
            wanted.append(name)
        return wanted

    def list_newest_first(self) -> list[str]:
        """Return the names of the segments, by descending time of their last CDR."""
        return sorted(self.segments, key=lambda name: (self.segments[name].last_ms, name), reverse=True)
