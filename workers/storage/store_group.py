"""A group of databases of one kind, and the selection of those that receive writes.

failover: the first available database is used, with failback as soon as an earlier one recovers.

parallel: all available databases are written to, and reads go to the first.

round-robin: like failover, for databases that replicate among themselves; reads rotate.

A database that was down or unused is compared with the table before it counts as in sync.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any

from workers.runtime.logs import Log
from workers.storage.circuit_breaker import Reachable, Unavailable
from workers.storage.mirrored_table import FollowedTable


class FollowedStore:
    """One database and the tables that are mirrored to it."""

    def __init__(self, database: Reachable, followed: list[FollowedTable[Any]]) -> None:
        self.database = database
        self.followed = followed

    @property
    def pending(self) -> int:
        """The number of records that have yet to be written to this database."""
        return sum(len(each.pending) for each in self.followed)

    @property
    def is_current(self) -> bool:
        """True if all tables are in sync and nothing is pending."""
        return all(each.current and not each.pending for each in self.followed)

    def is_lost_by(self, followed: FollowedTable[Any]) -> bool:
        """Return True if a failure of this table makes the whole database unusable."""
        return followed.is_vital or bool(self.database.breaker.failures)


class StoreGroup:
    """Databases that hold the same tables, in order of preference."""

    def __init__(
        self, stores: list[FollowedStore], policy: str, log: Log, loaded: set[int]
    ) -> None:
        self.stores = stores
        self.policy = policy
        self.log = log
        self.loaded = loaded  # ids of the tables that have been loaded from any database
        self.active: list[FollowedStore] = []

    def holds(self, tables: set[int]) -> bool:
        """Return True if any of these tables is mirrored to this group."""
        return any(each.table_id in tables for store in self.stores for each in store.followed)

    @property
    def is_away(self) -> bool:
        """True if all databases of the group are down."""
        return all(store.database.breaker.failures for store in self.stores)

    def order(self) -> list[FollowedStore]:
        """Return the databases in the order in which they should be tried."""
        return self.stores

    def choose(self) -> None:
        """Select the databases that receive writes, and synchronize them."""
        wanted: list[FollowedStore] = []
        for store in self.order():
            if store.database.is_well() and self._bring_in(store):
                wanted.append(store)
                if self.policy != "parallel":
                    break
        for store in self.stores:
            if store not in wanted and wanted and self.policy != "parallel":
                for each in store.followed:
                    each.set_aside()
        self.active = wanted

    def _bring_in(self, store: FollowedStore) -> bool:
        for each in store.followed:
            if each.current and store in self.active:
                continue
            if each.retry_at > time.monotonic():
                continue
            try:
                self._bring_up_to_date(each)
            except Unavailable:
                if store.is_lost_by(each):
                    return False
        return True

    def _bring_up_to_date(self, followed: FollowedTable[Any]) -> None:
        if not followed.current:
            changed = followed.compare()
            self.loaded.add(followed.table_id)
            names = {"table": followed.title, "database": followed.name}
            self.log.info("rows loaded", **names, records=changed)
        else:
            followed.hear()  # first, because another node may have removed a pending contact
            followed.look_again()
        followed.flush()
        followed.retry_at = 0.0

    def look_on(self) -> bool:
        """Run one step of rescanning the active databases. Return True if more remains."""
        more = False
        for store in self.active:
            for each in store.followed:
                with suppress(Unavailable):
                    more = each.look_on() or more
        return more

    def hear(self, now: float) -> None:
        """Poll the active databases for other nodes' changes, where a poll is due."""
        for store in self.active:
            for each in store.followed:
                if each.current and now >= each.hear_at:
                    each.hear_at = now + each.hears_every_s
                    with suppress(Unavailable):
                        each.hear()

    def flush(self, table_id: int, read_at: int) -> bool:
        """Write a table's pending changes. Return True if all active databases now have them."""
        written = bool(self.active)
        for store in self.active:
            for each in store.followed:
                if each.table_id != table_id or not each.current:
                    continue
                try:
                    each.flush()
                    each.has_all_until(read_at)
                except Unavailable:
                    written = written and not store.is_lost_by(each)
        if written:
            return True
        left = [store for store in self.active if not store.database.breaker.failures]
        if left and self.policy == "parallel":  # the failed databases catch up later
            self.active = left
            return True
        return False
