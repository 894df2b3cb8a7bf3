"""The timekeeper: removes expired records and reclaims slots left by crashed writers.

It also logs, for the whole node, conditions that workers only count because they can occur in
floods.

It works in chunks of a fraction of a millisecond and yields the CPU in between: a UDP worker does
not preempt other processes, so its calls would otherwise wait for a whole sweep.

All its work may be repeated or delayed: a lookup never returns an expired contact, so a killed
timekeeper only costs memory until it is restarted.
"""

from __future__ import annotations

import time
from functools import partial
from math import ceil
from typing import Final

from proxy.cluster import destinations
from proxy.errors import LockTimeout
from proxy.limits import counters
from proxy.registrar.expire import ExpiryHorizon, alone, expire
from proxy.registrar.tombstone_collection import TombstoneCollector
from proxy.script_tables import table as script_table
from proxy.shm.answer_table import AnswerTable
from proxy.shm.in_parts import in_parts
from proxy.shm.location_table import LocationTable
from proxy.shm.repair import scavenge
from proxy.shm.table_ids import LOCATION
from proxy.storage.modes import MIRRORED
from proxy.storage.status import settled
from workers.runtime.child import Child
from workers.runtime.periodic_loop import take_turns
from workers.settings.contents import DESTINATIONS, TABLES
from workers.timekeeper.dialogs import DialogKeeper
from workers.timekeeper.gateways import GatewayKeeper
from workers.timekeeper.history import HistoryKeeper, expired_in
from workers.timekeeper.load import SAMPLE_S, LoadGauge, ProcessLoad
from workers.timekeeper.sweep_schedule import Rest

TURN_S: Final = 1.0
SWEEP_BATCH: Final = 64  # keys per chunk
GRAVES_BATCH: Final = 200  # records per chunk; they must be copied to be inspected
RECORDS_PER_SECOND: Final = 20_000  # sweep rate: a large table is swept less often than a small one
LONGEST_PERIOD_S: Final = 10.0
SCAVENGE_SLOTS: Final = 1_000
ALL: Final = 0xFFFF_FFFF_FFFF_FFFF  # version horizon when nothing has to be replicated
ALARM_S: Final = 60.0  # minimum interval between log lines about the same condition


def run(child: Child) -> int:
    """Run the timekeeper's periodic tasks until told to stop; return the exit code."""
    history = HistoryKeeper(child)
    sweeper = Sweeper(child, history)
    dialogs = DialogKeeper(child, history)
    gateways = GatewayKeeper(child, history)
    gauge = LoadGauge(child)
    load = ProcessLoad(child)
    next_turn = time.monotonic() + TURN_S
    child.log.debug("timekeeper started")

    def turn(now: float, wall_ms: int) -> int:
        nonlocal next_turn
        gauge.tick(now)
        load.tick(now)
        gateways.tick(now, wall_ms)
        dialogs.follow(now, wall_ms)
        if now >= next_turn:
            next_turn = now + TURN_S
            history.tick(now, wall_ms)
            sweeper.tick(now, wall_ms // 1_000)
            dialogs.tick(now, wall_ms)
        has_gateways = child.config.gateways or child.tables.gateways.generation
        if gauge.is_wanted or has_gateways or dialogs.is_followed:
            return int(SAMPLE_S * 1_000)
        return max(1, ceil(1_000 * (next_turn - time.monotonic())))

    return take_turns(child, turn)


class Sweeper:
    """Removes expired bindings, tombstones and other stale records from the shared tables."""

    def __init__(self, child: Child, history: HistoryKeeper | None = None) -> None:
        self._child = child
        self._history = history
        self._table: LocationTable = child.tables.location
        self._counters = child.tables.slots.counters(child.slot)
        self._replicated = child.config.replicates("location")
        self._graves = TombstoneCollector(self._table)
        self._rest = Rest(child, self._table)
        self._next_at = self._graves_at = 0.0
        self._alarms = Alarms(child)

    def tick(self, now: float, now_wall: int) -> None:
        """Run the once-per-second sweeps and log any alarms."""
        recovered = scavenge(self._table, SCAVENGE_SLOTS)
        self._child.pause()
        if recovered:
            self._counters.add(counters.SLOTS_SCAVENGED, recovered)
            # Not only after a crash: a freed slot whose list is locked is also left to the
            # scavenger.
            self._child.log.debug("table slots reclaimed", slots=recovered)
        dialogs = self._child.tables.dialogs
        repairs = self._table.repairs + (0 if dialogs is None else dialogs.repairs)
        self._counters.set(counters.REPAIRS, repairs)
        self._alarms.tick(now)
        self._child.pause()
        if now >= self._next_at:
            period_s = min(LONGEST_PERIOD_S, self._table.count / RECORDS_PER_SECOND)
            self._next_at = now + max(TURN_S, period_s) - TURN_S / 2
            is_over = self._rest.is_over(now_wall)
            if is_over:
                self.sweep(now_wall)
            if is_over or now >= self._graves_at:
                self._graves_at = now + LONGEST_PERIOD_S
                self.sweep_graves(now_wall)
                self.sweep_destinations(now_wall)
            self.forget(now_wall)
            self.sweep_scripts()

    def sweep_graves(self, now_wall: int) -> None:
        """Purge tombstones when they take up too much of the location table."""
        before = self._horizon(now_wall).before
        for _ in range(RECORDS_PER_SECOND // GRAVES_BATCH):
            self._graves.tick(before, GRAVES_BATCH)
            self._child.pause()
            if not self._graves.under_way:
                break
        if self._graves.forgotten:
            self._counters.add(counters.REMOVALS_FORGOTTEN, self._graves.forgotten)
            self._graves.forgotten = 0

    def sweep_destinations(self, now_wall: int) -> None:
        """Purge the destination tombstones that have been replicated to every node."""
        tables, before = self._child.tables, self._known_to_all(DESTINATIONS)
        try:
            destinations.sweep(tables.destinations, now_wall, before)
        except LockTimeout:  # the next sweep finds them again
            self._counters.add(counters.LOCK_TIMEOUTS)

    def sweep_scripts(self) -> None:
        """Remove expired entries from the policies' script tables."""
        tables = self._child.tables
        me, grace_s = self._child.config.node.id, 0
        if tables.cluster is not None:
            me, grace_s, _ = tables.cluster.horizon()
        horizon = me, grace_s, self._known_to_all(TABLES)
        for records in tables.scripts.values():
            try:
                script_table.sweep(records, horizon, time.time_ns() // 1_000_000, self._child.pause)
            except LockTimeout:  # the next sweep finds them again
                self._counters.add(counters.LOCK_TIMEOUTS)
            scavenge(records, SCAVENGE_SLOTS)

    def _known_to_all(self, content: str) -> int:
        """Return the version below which every node has all changes to `content`.

        Purging newer tombstones could bring back entries that have no expiry.
        """
        nodes = self._child.tables.cluster
        if nodes is None or not self._child.config.replicates(content):
            return ALL
        return min(nodes.settled(), nodes.horizon()[2])

    def forget(self, now_wall: int) -> None:
        """Remove expired entries from the cache of database lookups."""
        access = self._child.tables.access
        if access is None:
            return
        for keys in in_parts(partial(access.answers.due, now_wall), SWEEP_BATCH):
            for key in keys:
                self._forget(access.answers, key, now_wall)
            self._child.pause()
        scavenge(access.answers, SCAVENGE_SLOTS)

    def _forget(self, answers: AnswerTable, key: bytes, now_wall: int) -> None:
        stamp = answers.snapshot(key)[1]
        try:
            if answers.expires_at(key) <= now_wall:
                answers.commit(key, stamp, None, 0, 0)
        except LockTimeout:  # the next sweep finds it again
            self._counters.add(counters.LOCK_TIMEOUTS)

    def sweep(self, now_wall: int) -> int:
        """Remove all expired bindings and return how many there were."""
        expired = 0
        horizon = self._horizon(now_wall)
        for keys in in_parts(partial(self._table.due, now_wall), SWEEP_BATCH):
            for key in keys:
                expired += self._expire(key, horizon)
            self._child.pause()
        self._counters.add(counters.USRLOC_LOCATION_EXPIRES, expired)
        return expired

    def _horizon(self, now_wall: int) -> ExpiryHorizon:
        """Return what may be purged: expired bindings, and tombstones every node and database
        has.
        """
        config, tables = self._child.config, self._child.tables
        horizon = alone(config.node.id, now_wall)
        if tables.cluster is not None and self._replicated:
            node, grace, before = tables.cluster.horizon(config.location.sharing_tag.encode())
            horizon = ExpiryHorizon(node, now_wall, grace, before)
        if config.storage.mode in MIRRORED:
            before = min(horizon.before, settled(tables.storage.read(), LOCATION))
            horizon = horizon._replace(before=before)
        return horizon

    def _expire(self, key: bytes, horizon: ExpiryHorizon) -> int:
        # first, so that it is repeated if this process is killed here
        if self._history is not None:
            for event in expired_in(key, self._table.read(key), horizon):
                self._history.keep(event)
        try:
            return expire(self._table, key, horizon)
        except LockTimeout:  # the next sweep finds it again
            self._counters.add(counters.LOCK_TIMEOUTS)
            return 0


class Alarms:
    """Logs full tables and corrupt records from their counters, at most once a minute (R9)."""

    def __init__(self, child: Child) -> None:
        self._slots = child.tables.slots
        self._table: LocationTable = child.tables.location
        self._log = child.log
        self._told: dict[int, tuple[int, float]] = {
            column: (self._slots.total(column), -ALARM_S)
            for column in (
                counters.TABLE_FULL,
                counters.TRANSACTIONS_REFUSED,
                counters.INBOX_FULL,
                counters.RECEIVE_DROPS,
                counters.CORRUPT_RECORDS,
                counters.PIPES_FULL,
                counters.REMOVALS_FORGOTTEN,
            )
        }

    def tick(self, now: float) -> None:
        """Log each alarm counter that has increased since it was last logged."""
        log, table = self._log, self._table
        if refused := self._news(counters.TABLE_FULL, now):
            users, _ = table.gauges()
            room = {"registered": users, "removed": table.count - users}
            log.error("location table full", refused=refused, **room, capacity=table.capacity)
        if refused := self._news(counters.TRANSACTIONS_REFUSED, now):
            log.error("too many transactions", refused=refused)
        if lost := self._news(counters.INBOX_FULL, now):
            log.error("inbox full", lost=lost)
        if lost := self._news(counters.RECEIVE_DROPS, now):
            log.error("receive queue full", lost=lost)
        if damaged := self._news(counters.CORRUPT_RECORDS, now):
            log.error("record unreadable", times=damaged)
        if forgotten := self._news(counters.REMOVALS_FORGOTTEN, now):
            log.warning("tombstones dropped early", records=forgotten, capacity=table.capacity)
        if refused := self._news(counters.PIPES_FULL, now):
            log.error("pipe table full", refused=refused)

    def _news(self, column: int, now: float) -> int:
        """Return a counter's increase since it was last logged, or 0 if that was too recent."""
        total = self._slots.total(column)
        told, at = self._told[column]
        if total < told:  # it was reset
            told = 0
            self._told[column] = told, at
        if total == told or now - at < ALARM_S:
            return 0
        self._told[column] = total, now
        return total - told
