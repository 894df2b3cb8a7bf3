"""`sipherd cdr export`, `cdr status` and `cdr forget-gaps`: the commands that read the CDR copies."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

from proxy.dialog.billing.duplicate_cdrs import CdrFields
from proxy.errors import SipherdError
from sipherd.cli.cdr_merge import CdrMerger
from sipherd.cluster_admin.switchover import wait_for
from workers.archiver.catalog import Catalog
from workers.archiver.completeness import (
    Obstacle,
    Period,
    count_missing_bytes,
    describe_disk_error,
    find_gaps,
    find_latest_sources,
    find_obstacles,
    format_time,
)
from workers.archiver.intake import DAY_MS
from workers.archiver.store import STATE_FILE, StoreState, iter_members, read_state
from workers.runtime.archiver_link import FORGET_GAP_COMMAND, SAVE_COMMAND, THIS_NODE, VERIFY_COMMAND, send_to_archiver
from workers.settings.sections import Config
from workers.system.clocks import wall_ms
from workers.system.rotated_files import MAX_ROTATED_FILES, list_recent_rotated_files

_SAVE_TIMEOUT_S: Final = 2.0
_COMMAND_TIMEOUT_S: Final = 10.0
_CDR_DELAY_MS: Final = 3_600_000


class _Copies:
    """The copies of a node whose server may be running."""

    def __init__(self, config: Config) -> None:
        if config.dialog.cdr_copy_directory is None or not config.keeps_cdr_copies:
            needs = "a [cluster] section, and [dialog] enabled, cdr_file and cdr_copies"
            raise SipherdError(f"This node keeps no CDR copies, which need {needs}. Use `sipherd cdr merge FILE...`.")
        self.directory = config.dialog.cdr_copy_directory
        self.runtime_dir = config.node.runtime_dir
        self._retention_ms = config.dialog.cdr_copy_days * DAY_MS

    def read_state(self) -> StoreState:
        """Return the current state, or the last one that the server has saved."""
        with suppress(OSError):
            saved_at = self._read_save_time()
            self.send_command(SAVE_COMMAND)
            wait_for(lambda: self._read_save_time() != saved_at, _SAVE_TIMEOUT_S)
        try:
            state = read_state(self.directory)
        except OSError as error:
            raise SipherdError(f"{self.directory} cannot be read: {error.strerror}.") from None
        if state is None:
            raise SipherdError(f"{self.directory} has no catalog: start the server, which creates it.")
        return state

    def send_command(self, command: bytes) -> None:
        """Send the archiver a command. Raise OSError if it is not running, or is busy."""
        try:
            send_to_archiver(self.runtime_dir, THIS_NODE, command)
        except PermissionError:
            raise SipherdError("Run this command as root or as the server's user.") from None

    def _read_save_time(self) -> int:
        path = self.directory / STATE_FILE
        return path.stat().st_mtime_ns if path.exists() else 0

    def check_period(self, period: Period) -> tuple[Catalog, list[Obstacle]]:
        """Return the catalog, and why a period may be incomplete."""
        state, now_ms = self.read_state(), wall_ms()
        if period.to_ms > now_ms:
            return state.catalog, [Obstacle("the period has not ended")]
        obstacles = find_obstacles(state.catalog, state.peers, period, now_ms, now_ms - self._retention_ms)
        return state.catalog, list(obstacles)

    def read_cdrs(self, catalog: Catalog, period: Period, report: Callable[[Obstacle], None]) -> Iterator[CdrFields]:
        """Yield the CDRs of all segments that overlap a period, and report the files that are damaged."""
        for name, stored_bytes in catalog.stored_bytes.items():
            segment, path, read_bytes = catalog.segments.get(name), self.directory / name, 0
            if segment is None or not period.overlaps(segment.first_ms, segment.last_ms):
                continue
            try:
                for read_bytes, cdrs in iter_members(path):  # noqa: B007 - it is used after the loop
                    yield from cdrs
            except OSError as error:
                report(Obstacle(f"{path} cannot be read: {error.strerror}"))
            else:
                if read_bytes < stored_bytes == segment.size:
                    report(Obstacle(f"{path} is damaged: the server fetches it from a peer, so try again"))
                    with suppress(OSError):
                        self.send_command(VERIFY_COMMAND + name.encode())


def _list_own_files(config: Config, period: Period) -> list[str]:
    assert config.dialog.cdr_file is not None
    paths = list_recent_rotated_files(config.dialog.cdr_file, MAX_ROTATED_FILES)
    return [str(path) for path in paths if path.is_file() and path.stat().st_mtime * 1_000 >= period.from_ms]


def export_period(config: Config, from_ms: int, to_ms: int | None, wait_s: float) -> int:
    """Print one CDR per call that ended in a period, which by default ends now. Return 1 if some may be missing."""
    copies, period = _Copies(config), Period(from_ms, wall_ms() if to_ms is None else to_ms)
    if period.from_ms >= period.to_ms:
        raise SipherdError("The period must begin before it ends.")
    catalog, obstacles = copies.check_period(period)

    def is_decided() -> bool:
        nonlocal catalog, obstacles
        catalog, obstacles = copies.check_period(period)
        return not any(each.is_passing for each in obstacles)

    if wait_s > 0 and any(each.is_passing for each in obstacles):
        print(f"Waiting up to {wait_s} s for the last CDRs of the period.", file=sys.stderr)
        wait_for(is_decided, wait_s)
    # A call belongs to the period of its best CDR, whose end may be a whole call away from that of another.
    margin_ms = config.dialog.default_timeout * 1_000 + _CDR_DELAY_MS
    wider = Period(period.from_ms - margin_ms, period.to_ms + margin_ms)
    own_files = _list_own_files(config, wider) if obstacles else []
    merger = CdrMerger(None, sys.stderr)
    count = 0
    for line in merger.merge_period(own_files, copies.read_cdrs(catalog, wider, obstacles.append), *period):
        sys.stdout.buffer.write(line)
        count += 1
    sys.stdout.buffer.flush()
    since = f"from {format_time(period.from_ms)} " if period.from_ms else ""
    verdict = "The list may be incomplete:" if obstacles else "The list is complete."
    print(f"{count} calls ended {since}until {format_time(period.to_ms)}. {verdict}", file=sys.stderr)
    for obstacle in obstacles:
        print(f"  {obstacle.text}", file=sys.stderr)
    return 1 if obstacles else 0


def read_status(config: Config) -> dict[str, Any]:
    """Return how far each node's CDRs are on this node, and the problems."""
    copies = _Copies(config)
    state, now_ms = copies.read_state(), wall_ms()
    catalog, sources = state.catalog, find_latest_sources(state.catalog)
    obstacles = find_obstacles(catalog, state.peers, Period(catalog.wanted_since_ms, now_ms), now_ms)
    disk_errors = [describe_disk_error(source) for source in sources.values() if source.disk_errno]
    return {
        "directory": str(copies.directory),
        "bytes": sum(catalog.stored_bytes.values()),
        "bytes_to_fetch": count_missing_bytes(catalog, Period()),
        "kept_since": format_time(catalog.wanted_since_ms + 999) if catalog.wanted_since_ms else None,
        "nodes": [
            {"node": node, "complete_until": format_time(until_ms) if until_ms else None}
            for node in sorted({*sources, *state.peers})
            for until_ms in [sources[node].complete_until_ms if node in sources else 0]
        ],
        "problems": list(dict.fromkeys([*disk_errors, *(each.text for each in obstacles if not each.is_passing)])),
    }


def forget_gaps(config: Config) -> None:
    """Stop reporting the present gaps, on all nodes."""
    copies, deadline = _Copies(config), time.monotonic() + _COMMAND_TIMEOUT_S
    state = copies.read_state()
    gaps = find_gaps(state.catalog, state.peers, wall_ms())
    while pending := [gap for gap in gaps if gap.key not in state.catalog.forgotten_gaps]:
        if time.monotonic() > deadline:
            raise SipherdError("The server has not saved the change: see its log.")
        try:
            with suppress(BlockingIOError):
                for gap in pending:
                    copies.send_command(FORGET_GAP_COMMAND + gap.key.encode())
        except OSError:
            raise SipherdError("The server is not running.") from None
        state = copies.read_state()
    print(*(f"Accepted: {gap.describe()}." for gap in gaps) if gaps else ["There is no gap."], sep="\n")
