"""Databases of one kind, of which those are written to that the policy wants.

failover: the first that is well is used, and an earlier one again as soon as it is back.
parallel: all that are well are written; reads go to the first of them.
round-robin: as failover, for databases that replicate among themselves; reads take turns.

A database that was away, or not in use, is compared with the table before it counts as current.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any

from workers.runtime.logs import Log
from workers.storage.circuit_breaker import Reachable, Unavailable
from workers.storage.mirrored_table import FollowedTable


class FollowedStore:
    """One database, and the tables that it is told of."""

    def __init__(self, database: Reachable, followed: list[FollowedTable[Any]]) -> None:
        self.database = database
        self.followed = followed

    @property
    def pending(self) -> int:
        """How many records have yet to be written."""
        return sum(len(each.pending) for each in self.followed)

    @property
    def is_current(self) -> bool:
        """Whether it holds everything."""
        return all(each.current and not each.pending for each in self.followed)

    def is_lost_by(self, followed: FollowedTable[Any]) -> bool:
        """Whether a table that could not be used makes the whole database useless."""
        return followed.is_vital or bool(self.database.breaker.failures)


class StoreGroup:
    """Stores that hold the same, the most wanted first."""

    def __init__(
        self, stores: list[FollowedStore], policy: str, log: Log, loaded: set[int]
    ) -> None:
        self.stores = stores
        self.policy = policy
        self.log = log
        self.loaded = loaded  # tables that have been read from any database
        self.active: list[FollowedStore] = []

    def holds(self, tables: set[int]) -> bool:
        """Whether any of these tables is written here."""
        return any(each.table_id in tables for store in self.stores for each in store.followed)

    @property
    def is_away(self) -> bool:
        """Whether no store answers."""
        return all(store.database.breaker.failures for store in self.stores)

    def order(self) -> list[FollowedStore]:
        """The stores, the one first that is to be used if it is well."""
        return self.stores

    def choose(self) -> None:
        """See which stores are to be written to, and bring them up to date."""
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
            followed.hear()  # before what is pending is written: it may be over
            followed.look_again()
        followed.flush()
        followed.retry_at = 0.0

    def look_on(self) -> bool:
        """Go on finding out what was written while a database was away; whether there is more."""
        more = False
        for store in self.active:
            for each in store.followed:
                with suppress(Unavailable):
                    more = each.look_on() or more
        return more

    def hear(self, now: float) -> None:
        """Learn what other nodes have done, as often as that is due."""
        for store in self.active:
            for each in store.followed:
                if each.current and now >= each.hear_at:
                    each.hear_at = now + each.hears_every_s
                    with suppress(Unavailable):
                        each.hear()

    def flush(self, table_id: int, read_at: int) -> bool:
        """Write what is pending of a table; whether every store in use has it now."""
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
        if left and self.policy == "parallel":  # what the others missed, they are told later
            self.active = left
            return True
        return False
