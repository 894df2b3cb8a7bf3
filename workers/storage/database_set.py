"""The databases of a node as one: db_virtual's job, with fail-back and without losing writes.

Where a key-value store is among them, registrations are there alone, and all else in SQL.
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

UNDER_WAY_S: Final = 60  # a change has its version before it is in the table, and noted

Result = TypeVar("Result")


class DatabaseSet:
    """The databases of a node, in the order of their URLs."""

    def __init__(self, child: Child) -> None:
        settings = child.config.storage
        self.child = child
        self.policy = settings.policy
        self.loaded: set[int] = set()
        self.databases: list[Database] = []  # those that know SQL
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
        self.read_at = 0  # until then, in wall seconds, all changes have been noted
        self._turn = 0

    # -- questions -------------------------------------------------------------------------------

    def fetch(self, statement: Executable, **values: Any) -> Sequence[Any]:
        """The rows of a query, from whichever database can answer; Unavailable when none can.

        Who has no SQL database has no rows.
        """
        if not self.databases:
            return []
        return self._first(lambda database: database.fetch(statement, **values))

    def transaction(self, work: Callable[[Connection], Result]) -> Result:
        """A transaction on the database in use; Unavailable when there is none."""
        return self._first(lambda database: database.transaction(work), rotate=False)

    def _first(self, ask: Callable[[Database], Result], rotate: bool = True) -> Result:
        order = self.databases
        if self.policy == "round-robin" and rotate:
            self._turn = (self._turn + 1) % len(order)
            order = order[self._turn :] + order[: self._turn]
        reason = Unavailable("no database may be asked")
        for database in order:
            try:
                return ask(database)
            except Unavailable as error:
                reason = error
        raise reason

    # -- tables that are followed ----------------------------------------------------------------

    @property
    def followed(self) -> list[FollowedTable[Any]]:
        """Every table of every database."""
        return [each for store in self.stores for each in store.followed]

    @property
    def active(self) -> list[FollowedStore]:
        """The databases that are written to."""
        return [store for group in self.groups for store in group.active]

    @property
    def is_served(self) -> bool:
        """Whether there is one for everything."""
        return all(group.active for group in self.groups)

    def has_loaded(self, tables: set[int]) -> bool:
        """Whether these have been read: nobody waits for one kind that is away beside another."""
        missing = tables - self.loaded
        if len(self.groups) == 1:
            return not missing
        return not any(group.holds(missing) and not group.is_away for group in self.groups)

    def choose(self) -> None:
        """See which databases are to be written to, and bring them up to date."""
        for group in self.groups:
            group.choose()

    def rewrite_dialogs(self) -> None:
        """Have every call that is up written anew, and every other row deleted."""
        for each in self.followed:
            if isinstance(each, DialogMirror):
                each.rewrite = True
                each.retry_at = 0.0
                each.forget()

    def compare(self, table_id: int) -> None:
        """Find out anew what the databases have of a table."""
        for each in self.followed:
            if each.table_id == table_id:
                each.forget()
        for group in self.groups:
            group.active = []
        self.choose()

    def note(self, changes: list[Change]) -> None:
        """Tell every database in use, and those that are merely away, what has changed."""
        for each in self.followed:
            if each.current:
                mine = [change for change in changes if change.table == each.table_id]
                each.note([change.key for change in mine if change.stripe < 0])
                for change in mine:
                    if change.stripe >= 0:
                        each.note_stripe(change.stripe)

    def note_all(self) -> None:
        """Changes were missed: compare everything."""
        for each in self.followed:
            if each.current:
                each.note_all()

    def look_on(self) -> bool:
        """Go on finding out what was written while a database was away; whether there is more."""
        return any(group.look_on() for group in self.groups)

    def hear(self, now: float) -> None:
        """Learn what other nodes have done."""
        for group in self.groups:
            group.hear(now)

    def flush(self, table_id: int) -> bool:
        """Write what is pending of a table; whether every database in use has it now."""
        group = next(each for each in self.groups if each.holds({table_id}))
        return group.flush(table_id, self.read_at)

    def take_refused(self) -> set[int]:
        """The marks of registrations that no database in use has taken since the last time."""
        phones = [
            each for store in self.active for each in store.followed if each.table_id == LOCATION
        ]
        refused = set.intersection(*(each.refused for each in phones)) if phones else set()
        for each in phones:
            each.refused = set()
        return refused

    def settled(self, now: int) -> dict[str, int]:
        """For each table: removals with versions below this one need not be remembered.

        The databases have been told. One that is not in use may have a contact until that runs out.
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
        """Whether every table can be written to in all databases in use."""
        return all(each.current for store in self.active for each in store.followed)

    @property
    def pending(self) -> int:
        """How many records have yet to be written."""
        return max([store.pending for store in self.stores], default=0)

    def status(self) -> list[dict[str, Any]]:
        """What `db_status` shows."""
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
        """Let go of all connections."""
        for store in self.stores:
            store.database.close()


def mirrors_of(child: Child, database: Database, has_phones: bool) -> list[FollowedTable[Any]]:
    """What is to be kept in an SQL database."""
    mirrors: list[FollowedTable[Any]] = []
    if child.config.storage.mode in MIRRORED and has_phones:
        mirrors.append(LocationMirror(child, database))
    dialogs, profiles = child.tables.dialogs, child.tables.profiles
    if child.config.dialog.is_stored and dialogs is not None and profiles is not None:
        mirrors.append(DialogMirror(child, database, dialogs, profiles))
    return mirrors
