"""The CDR copies as the command line and the REST API see them: queries, the status, and the acceptance of gaps."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from proxy.errors import SipherdError
from workers.cdrs import completeness
from workers.cdrs.catalog import DAY_MS
from workers.cdrs.completeness import Gap, Obstacle, Period, format_time
from workers.cdrs.query import CdrQuery
from workers.cdrs.selection import InvalidFilterError
from workers.cdrs.space import list_space_problems
from workers.cdrs.store import STATE_FILE, StoreState, measure_free_space, read_state
from workers.runtime.archiver_link import FORGET_GAP_COMMAND, SAVE_COMMAND, THIS_NODE, VERIFY_COMMAND, send_to_archiver
from workers.settings.sections import Config
from workers.system.clocks import wall_ms

_SAVE_TIMEOUT_S: Final = 2.0
_SAVE_POLL_S: Final = 0.005
_MAX_STATE_AGE_MS: Final = 5_000  # the archiver renews its report every two seconds
_PERIOD_POLL_S: Final = 0.2
_COMMAND_TIMEOUT_S: Final = 10.0


def _wait_for(condition: Callable[[], bool], timeout_s: float, interval_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition() and time.monotonic() < deadline:
        time.sleep(interval_s)


class CdrCopies:
    """The copies of a node whose server may be running. Methods block, and raise SipherdError."""

    def __init__(self, config: Config) -> None:
        if config.dialog.cdr_copy_directory is None or not config.keeps_cdr_copies:
            needs = "[dialog] enabled, cdr_file and cdr_copies"
            raise SipherdError(f"This node keeps no CDR copies, which need {needs}. Use `sipherd cdr merge FILE...`.")
        self._directory = config.dialog.cdr_copy_directory
        self._runtime_dir = config.node.runtime_dir
        self._settings = config.dialog

    def query(
        self, from_ms: int, to_ms: int | None, wait_s: float = 0, on_wait: Callable[[], object] = lambda: None
    ) -> CdrQuery:
        """Return a query for a period, which by default ends now. Wait up to `wait_s` for CDRs that are on the way."""
        period = Period(from_ms, wall_ms() if to_ms is None else to_ms)
        if period.from_ms >= period.to_ms:
            raise InvalidFilterError("period", "must begin before it ends")
        state, obstacles = self._check_period(period)

        def is_decided() -> bool:
            nonlocal state, obstacles
            state, obstacles = self._check_period(period)
            return not any(each.is_passing for each in obstacles)

        if wait_s > 0 and any(each.is_passing for each in obstacles):
            on_wait()
            _wait_for(is_decided, wait_s, _PERIOD_POLL_S)
        return CdrQuery(self._settings, state, period, obstacles, self._request_repair)

    def read_status(self) -> dict[str, Any]:
        """Return how far each node's CDRs are on this node, and the problems."""
        state, now_ms = self._read_state(), wall_ms()
        catalog, sources = state.catalog, completeness.find_latest_sources(state.catalog)
        obstacles = self._list_obstacles(state, Period(catalog.wanted_since_ms, now_ms), now_ms)
        problems = [completeness.describe_disk_error(source) for source in sources.values() if source.disk_errno]
        problems += list_space_problems(catalog, self._settings, now_ms)
        problems += [each.text for each in obstacles if not each.is_passing]
        return {
            "directory": str(self._directory),
            "bytes": sum(catalog.stored_bytes.values()),
            "bytes_to_fetch": completeness.count_missing_bytes(catalog, Period()),
            "kept_since": format_time(catalog.wanted_since_ms + 999) if catalog.wanted_since_ms else None,
            "nodes": [
                {"node": node, "complete_until": format_time(until_ms) if until_ms else None}
                for node in sorted({*sources, *state.peers})
                for until_ms in [sources[node].complete_until_ms if node in sources else 0]
            ],
            "problems": list(dict.fromkeys(problems)),
        }

    def forget_gaps(self) -> list[Gap]:
        """Stop reporting the present gaps, on all nodes, and return them."""
        state, deadline = self._read_state(), time.monotonic() + _COMMAND_TIMEOUT_S
        gaps = completeness.find_gaps(state.catalog, state.peers, wall_ms())
        while pending := [gap for gap in gaps if gap.key not in state.catalog.forgotten_gaps]:
            if time.monotonic() > deadline:
                raise SipherdError("The server has not saved the change: see its log.")
            try:
                with suppress(BlockingIOError):
                    for gap in pending:
                        self._send_command(FORGET_GAP_COMMAND + gap.key.encode())
            except OSError:
                raise SipherdError("The server is not running.") from None
            state = self._read_state()
        return gaps

    def _read_state(self) -> StoreState:
        """Return the current state, or the last one that the server has saved."""
        with suppress(OSError):
            saved_at = self._read_save_time()
            self._send_command(SAVE_COMMAND)
            _wait_for(lambda: self._read_save_time() != saved_at, _SAVE_TIMEOUT_S, _SAVE_POLL_S)
        try:
            state = read_state(self._directory)
        except OSError as error:
            raise SipherdError(f"{self._directory} cannot be read: {error.strerror}.") from None
        if state is None:
            raise SipherdError(f"{self._directory} has no catalog: start the server, which creates it.")
        return state

    def _send_command(self, command: bytes) -> None:
        """Send the archiver a command. Raise OSError if it is not running, or is busy."""
        try:
            send_to_archiver(self._runtime_dir, THIS_NODE, command)
        except PermissionError:
            raise SipherdError("Run this command as root or as the server's user.") from None

    def _request_repair(self, segment: str) -> None:
        with suppress(OSError):
            self._send_command(VERIFY_COMMAND + segment.encode())

    def _read_save_time(self) -> int:
        path = self._directory / STATE_FILE
        return path.stat().st_mtime_ns if path.exists() else 0

    def _check_period(self, period: Period) -> tuple[StoreState, list[Obstacle]]:
        """Return the state, and why a period may be incomplete."""
        state, now_ms = self._read_state(), wall_ms()
        if period.to_ms > now_ms:
            return state, [Obstacle("the period has not ended")]
        expiry_ms = now_ms - self._settings.cdr_copy_days * DAY_MS
        return state, self._list_obstacles(state, period, now_ms, expiry_ms)

    def _list_obstacles(self, state: StoreState, period: Period, now_ms: int, expiry_ms: int = 0) -> list[Obstacle]:
        why_outdated = self._explain_outdated_state(state, now_ms)
        obstacles = completeness.find_obstacles(state.catalog, state.peers, period, now_ms, expiry_ms, why_outdated)
        return list(dict.fromkeys(obstacles))

    def _explain_outdated_state(self, state: StoreState, now_ms: int) -> str:
        """Return a message if the archiver runs but has not saved its state when asked to, as on a full disk."""
        source = state.catalog.own_source
        if now_ms - source.reported_ms <= _MAX_STATE_AGE_MS:
            return ""
        try:
            with suppress(BlockingIOError):
                self._send_command(SAVE_COMMAND)
            is_disk_full = measure_free_space(self._directory) < 0
        except OSError:
            return ""
        return (
            f"node {source.node} is running, but has not updated {self._directory / STATE_FILE}, so the CDRs after "
            f"{format_time(source.reported_ms)} are unknown: {'its disk is full' if is_disk_full else 'see its log'}"
        )
