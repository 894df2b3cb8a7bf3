"""A node's databases as one, like OpenSIPS db_virtual but with failback and no lost writes.

If one of them is a key-value store, it alone holds the registrations, and everything else is in
SQL.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

from sqlalchemy import Connection
from sqlalchemy.sql.expression import Executable

from proxy.shm.change_reader import Change
from proxy.shm.table_ids import DIALOGS, LOCATION
from proxy.storage.backends import product_of
from proxy.storage.modes import MIRRORED
from workers.runtime.child import Child
from workers.storage.circuit_breaker import Unavailable
from workers.storage.database import Database
from workers.storage.dialog_mirror import DialogMirror
from workers.storage.key_value_mirror import SharedGroup, SharedRecords
from workers.storage.location_mirror import LocationMirror
from workers.storage.mirror import version_at
from workers.storage.mirrored_table import FollowedTable
from workers.storage.record_store import kind_of_store
from workers.storage.store_group import FollowedStore, StoreGroup

# margin, because a change gets its version before it is committed and queued
UNDER_WAY_S: Final = 60

Result = TypeVar("Result")


class DatabaseSet:
    """All databases of a node, in the order of their URLs."""

    def __init__(self, child: Child) -> None:
        settings = child.config.storage
        self.child = child
        self.policy = settings.policy
        self.loaded: set[int] = set()
        self.databases: list[Database] = []  # SQL databases only
        self.stores: list[FollowedStore] = []
        shared: list[FollowedStore] = []
        is_shared = any(map(product_of, settings.urls))
        for url in settings.urls:
            if kind := kind_of_store(url):
                store = kind(url, child.log)
                store.counters = child.tables.slots.counters(child.slot)
                shared.append(FollowedStore(store, [SharedRecords(child, store)]))
                self.stores.append(shared[-1])
            else:
                database = Database(url, child.log, breathe=child.breathe)
                self.databases.append(database)
                self.stores.append(
                    FollowedStore(database, mirrors_of(child, database, not is_shared))
                )
        others = [store for store in self.stores if store not in shared]
        self.groups = [
            kind(stores, settings.policy, child.log, self.loaded)
            for kind, stores in ((SharedGroup, shared), (StoreGroup, others))
            if stores
        ]
        self.read_at = 0  # Unix time up to which all changes have been queued
        self._turn = 0

    # -- Queries ---------------------------------------------------------------------------------

    def fetch(self, statement: Executable, **values: Any) -> Sequence[Any]:
        """Run a query on the first database that responds. Raise Unavailable if none does.

        Without any SQL database, the result is empty.
        """
        if not self.databases:
            return []
        return self._first(lambda database: database.fetch(statement, **values))

    def transaction(self, work: Callable[[Connection], Result]) -> Result:
        """Run a transaction on the first available database. Raise Unavailable if there is none."""
        return self._first(lambda database: database.transaction(work), rotate=False)

    def _first(self, ask: Callable[[Database], Result], rotate: bool = True) -> Result:
        order = self.databases
        if self.policy == "round-robin" and rotate:
            self._turn = (self._turn + 1) % len(order)
            order = order[self._turn :] + order[: self._turn]
        reason = Unavailable("no database is available")
        for database in order:
            try:
                return ask(database)
            except Unavailable as error:
                reason = error
        raise reason

    # -- Mirrored tables -------------------------------------------------------------------------

    @property
    def followed(self) -> list[FollowedTable[Any]]:
        """All mirrored tables of all databases."""
        return [each for store in self.stores for each in store.followed]

    @property
    def active(self) -> list[FollowedStore]:
        """The databases that currently receive writes."""
        return [store for group in self.groups for store in group.active]

    @property
    def is_served(self) -> bool:
        """True if every group of databases has at least one active database."""
        return all(group.active for group in self.groups)

    def has_loaded(self, tables: set[int]) -> bool:
        """Return True if these tables are loaded from their databases.

        With both SQL and key-value groups, the tables of a group that is down are not waited for.
        """
        missing = tables - self.loaded
        if len(self.groups) == 1:
            return not missing
        return not any(group.holds(missing) and not group.is_away for group in self.groups)

    def choose(self) -> None:
        """Select the databases that receive writes, and synchronize them."""
        for group in self.groups:
            group.choose()

    def rewrite_dialogs(self) -> None:
        """Schedule a rewrite of all active dialogs and the deletion of all other dialog rows."""
        for each in self.followed:
            if isinstance(each, DialogMirror):
                each.rewrite = True
                each.retry_at = 0.0
                each.forget()

    def compare(self, table_id: int) -> None:
        """Discard the cached state of a table and compare it with every database again."""
        for each in self.followed:
            if each.table_id == table_id:
                each.forget()
        for group in self.groups:
            group.active = []
        self.choose()

    def note(self, changes: list[Change]) -> None:
        """Queue changes for every database that is in sync, even if it is temporarily down."""
        for each in self.followed:
            if each.current:
                mine = [change for change in changes if change.table == each.table_id]
                each.note([change.key for change in mine if change.stripe < 0])
                for change in mine:
                    if change.stripe >= 0:
                        each.note_stripe(change.stripe)

    def note_all(self) -> None:
        """Queue every record for comparison, because changes were missed."""
        for each in self.followed:
            if each.current:
                each.note_all()

    def look_on(self) -> bool:
        """Run one step of rescanning databases that were down. Return True if more remains."""
        return any(group.look_on() for group in self.groups)

    def hear(self, now: float) -> None:
        """Poll the databases for changes that other nodes have made."""
        for group in self.groups:
            group.hear(now)

    def flush(self, table_id: int) -> bool:
        """Write a table's pending changes. Return True if all active databases now have them."""
        group = next(each for each in self.groups if each.holds({table_id}))
        return group.flush(table_id, self.read_at)

    def take_refused(self) -> set[int]:
        """Return and clear the hashes of registration writes that all active databases rejected."""
        phones = [
            each for store in self.active for each in store.followed if each.table_id == LOCATION
        ]
        refused = set.intersection(*(each.refused for each in phones)) if phones else set()
        for each in phones:
            each.refused = set()
        return refused

    def settled(self, now: int) -> dict[str, int]:
        """Return, for each table, the version below which tombstones can be dropped.

        Those removals have reached the databases. A database that is not in use may keep a contact
        until it expires.
        """
        settings, found = self.child.config, {}
        for table_id, all_of, longest in (
            (LOCATION, min, settings.longest_registration),
            (DIALOGS, max, settings.dialog.default_timeout),
        ):
            whole = [each.whole_at for each in self.followed if each.table_id == table_id]
            if whole:
                told = all_of(whole) - UNDER_WAY_S
                found[str(table_id)] = version_at(max(told, now - longest, 0))
        return found

    @property
    def is_whole(self) -> bool:
        """True if all tables of all active databases are in sync and writable."""
        return all(each.current for store in self.active for each in store.followed)

    @property
    def pending(self) -> int:
        """The number of records that have yet to be written."""
        return max([store.pending for store in self.stores], default=0)

    def status(self) -> list[dict[str, Any]]:
        """Return the state of each database for `db_status`."""
        active = self.active
        return [
            {
                "url": store.database.name,
                "state": "up" if not store.database.breaker.failures else "down",
                "allowed": store.database.breaker.allowed,
                "in_use": store in active,
                "current": store.is_current,
                "pending": store.pending,
                "repeated": store.database.repeated,
                "error": store.database.last_error,
            }
            for store in self.stores
        ]

    def close(self) -> None:
        """Close all database connections."""
        for store in self.stores:
            store.database.close()


def mirrors_of(child: Child, database: Database, has_phones: bool) -> list[FollowedTable[Any]]:
    """Create the mirrors of the tables that an SQL database is to store."""
    mirrors: list[FollowedTable[Any]] = []
    if child.config.storage.mode in MIRRORED and has_phones:
        mirrors.append(LocationMirror(child, database))
    dialogs, profiles = child.tables.dialogs, child.tables.profiles
    if child.config.dialog.is_stored and dialogs is not None and profiles is not None:
        mirrors.append(DialogMirror(child, database, dialogs, profiles))
    return mirrors
