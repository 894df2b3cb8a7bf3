"""Decides when each recorded call is checked.

A crash of a recorder or a relay affects all their calls. So of a worker's healthy calls with the same recorder and
relay, only one is checked every second: the sentinel. The others, its followers, are checked rarely, and are alerted
when the sentinel finds a fault. README.md has the rules.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Final
from zlib import crc32

from proxy.core.context import WorkerContext

if TYPE_CHECKING:
    from proxy.features.recording.recorder_check import RecorderCheck

CHECK_INTERVAL_MS: Final = 1_000
CHECK_TOLERANCE_MS: Final = 100  # a check may be this early
FOLLOWER_INTERVAL_MS: Final = 10_000
_CHECKS_PER_MAX_GAP: Final = 3  # leaves two thirds of `max_gap` to replace a recorder or a subscription
_BATCH_MS: Final = 100  # the checks within this time share one wake-up of the worker
_SECOND_OPINION_AFTER_MS: Final = 600  # the ping has been retransmitted by then

GroupKey = tuple[Hashable, Hashable]  # a recorder's identity and a relay's name


def select_interval_ms(max_gap_ms: int) -> int:
    """Return the time between the checks of a follower with this `max_gap`, in whole seconds."""
    demanded_ms = max_gap_ms // _CHECKS_PER_MAX_GAP // CHECK_INTERVAL_MS * CHECK_INTERVAL_MS
    return min(max(demanded_ms, CHECK_INTERVAL_MS), FOLLOWER_INTERVAL_MS) if max_gap_ms else FOLLOWER_INTERVAL_MS


class _Group:
    """A sentinel and its followers."""

    def __init__(self, key: GroupKey, sentinel: CheckSchedule) -> None:
        self.key = key
        self.sentinel: CheckSchedule | None = sentinel  # None once the group is dissolved
        self.followers: dict[CheckSchedule, None] = {}  # the oldest first
        self.confirmed_ms = 0  # the sentinel's last evidence
        self.second_opinion: RecorderCheck | None = None  # of a follower that pings while the sentinel waits
        self.all_pinged_at_ms = 0
        # The times at which followers have lost their sessions. Each has at most one entry.
        self.losses: list[tuple[int, Callable[[], None]]] = []


class SentinelGroups(dict[GroupKey, _Group]):
    """The groups of one worker, in `worker.features`."""

    def find_sentinel_check(self, recorder: Hashable) -> RecorderCheck | None:
        """Return the check of a healthy session with a recorder, or None if this worker has none."""
        sentinels = (group.sentinel for key, group in self.items() if key[0] == recorder)
        return next((sentinel._check for sentinel in sentinels if sentinel is not None), None)


class CheckSchedule:
    """When to check the call under `key`. Outside a group, that is every second.

    Args:
        wake: Has the call's step taken soon.
        needs_step: Returns True if a follower's step must not wait for its next check. It is asked every second.
    """

    def __init__(
        self, worker: WorkerContext, key: bytes, wake: Callable[[], None], needs_step: Callable[[], bool]
    ) -> None:
        self._worker = worker
        self._key = key
        self._wake = wake
        self._needs_step = needs_step
        self._group: _Group | None = None  # the latest; the call may have left it
        self._check: RecorderCheck | None = None  # while it is in the group
        self._former_confirmed_ms = 0  # the sentinel's last evidence when the call left
        self.next_check_ms = 0
        self.interval_ms = 0  # until a follower's next check; 0 for any other call
        self.seen_records: list[bytes | None] = []  # of the call and its bridged call, while they need no step
        self.needs_ping = False  # before its next check; the step sends the ping, and resets this

    @property
    def is_follower(self) -> bool:
        """True while the call relies on a sentinel."""
        return self.interval_ms > 0

    @property
    def _led_group(self) -> _Group | None:
        return self._group if self._group is not None and self._group.sentinel is self else None

    @property
    def sentinel_confirmed_ms(self) -> int:
        """The last evidence that a sentinel has had while this call followed it; 0 if there is none."""
        return self._group.confirmed_ms if self._group and self.is_follower else self._former_confirmed_ms

    @property
    def next_step_ms(self) -> int:
        """The time of the next check, or the earlier one at which a sentinel may need a second opinion."""
        group, check = self._led_group, self._check
        if group is None or check is None or not group.followers or group.second_opinion or not check.waiting_since_ms:
            return self.next_check_ms
        return min(self.next_check_ms, check.waiting_since_ms + _SECOND_OPINION_AFTER_MS)

    # -- membership -------------------------------------------------------------------------------

    def on_routine_check(self, find_group_key: Callable[[], GroupKey], check: RecorderCheck, max_gap_ms: int) -> None:
        """Plan the next check of a healthy call, which has just begun one."""
        now_ms, interval_ms = self._worker.wall_ms, select_interval_ms(max_gap_ms)
        if self._check is None and interval_ms > CHECK_INTERVAL_MS:
            self._join(find_group_key(), check)
            # Calls that join together, as after a reload, must not be checked together ever after.
            interval_ms = CHECK_INTERVAL_MS + crc32(self._key) % (interval_ms - CHECK_INTERVAL_MS)
        if (group := self._led_group) is not None:
            self.next_check_ms = (check.waiting_since_ms or now_ms) + CHECK_INTERVAL_MS
            group.second_opinion = None
            for follower in group.followers:
                if follower._needs_step():
                    follower._wake()
        elif self._check is not None:
            self.next_check_ms = round((now_ms + interval_ms) / _BATCH_MS) * _BATCH_MS
            self.interval_ms = self.next_check_ms - now_ms

    def _join(self, group_key: GroupKey, check: RecorderCheck) -> None:
        groups = self._worker.features[SentinelGroups]
        self._check = check
        self._group = groups.get(group_key)
        if self._group is None:
            self._group = groups[group_key] = _Group(group_key, self)
        else:
            self._group.followers[self] = None

    def leave(self) -> None:
        """Check the call every second again. A sentinel passes its role to its oldest follower."""
        group, check = self._group, self._check
        if group is None or check is None:
            return
        if self.is_follower:
            self._stop_following(group, self._worker.wall_ms)
        elif not group.followers:
            self._dissolve(group)
        else:
            successor = group.sentinel = next(iter(group.followers))
            successor._stop_following(group, self._worker.wall_ms)
            if successor._check is not None and check.waiting_since_ms:
                successor._check.on_request_sent(check.waiting_since_ms)
            successor._wake()
        self._check = None

    def _stop_following(self, group: _Group, next_check_ms: int) -> None:
        del group.followers[self]
        self._former_confirmed_ms = group.confirmed_ms
        self.interval_ms = 0
        self.next_check_ms = min(self.next_check_ms, next_check_ms)

    def _dissolve(self, group: _Group) -> None:
        group.sentinel = None
        group.losses.clear()
        del self._worker.features[SentinelGroups][group.key]

    # -- results ----------------------------------------------------------------------------------

    def on_confirmed(self, until_ms: int) -> None:
        """Note that the recorder and the relay have confirmed the call's recording up to this time."""
        if (group := self._led_group) is not None:
            group.confirmed_ms = max(group.confirmed_ms, until_ms)
            while group.losses and group.losses[0][0] < until_ms:
                group.losses.pop(0)[1]()

    def ask_second_opinion_if_due(self) -> None:
        """Ping the recorder in a follower's session too, if it is slow to respond to this sentinel."""
        group = self._led_group
        if group is not None and self.next_step_ms <= self._worker.wall_ms < self.next_check_ms:
            follower = next(iter(group.followers))
            group.second_opinion = follower._check
            follower._ping_now()

    def on_fault(self) -> None:
        """Check the call every second, and all its followers too. They share a silence of the recorder."""
        group, check = self._led_group, self._check
        if group is None or check is None:
            if self.is_follower:
                self.leave()
                self._wake()
            return
        is_silence_shared = check.is_overdue and (group.second_opinion or check).waiting_since_ms > 0
        for follower in [*group.followers]:
            if is_silence_shared and follower._check is not None:
                follower._check.share_silence_of(check)
            follower._stop_following(group, self._worker.wall_ms + CHECK_INTERVAL_MS)
            follower._check = None
            follower._ping_now()
        self.leave()

    def on_session_lost(self, on_lost_alone: Callable[[], None]) -> None:
        """Report that a call has lost its session at the recorder or the relay since it was checked as a follower.

        `on_lost_alone` is called if the sentinel turns out to be unaffected, so that its evidence does not apply.
        """
        group, now_ms = self._group, self._worker.wall_ms
        if group is None or group.sentinel is None:
            return
        group.losses.append((now_ms, on_lost_alone))
        # A load balancer may hide several recorders, of which the sentinel sees only one.
        if now_ms >= group.all_pinged_at_ms + CHECK_INTERVAL_MS:
            group.all_pinged_at_ms = now_ms
            for follower in group.followers:
                follower._ping_now()

    def _ping_now(self) -> None:
        self.needs_ping = True
        self._wake()
