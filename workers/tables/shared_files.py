"""The list of all files that the processes of a node share, and the code that opens them.

Persistent files survive a restart and are attached and verified. A corrupt one is renamed (`.bad-1`
is the newest of three) and replaced. The other files describe running processes, so every
supervisor recreates them.

An in-place upgrade keeps the files of the running version and creates the missing ones. The name
and layout of a released file must therefore never change: new data needs a new file.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from proxy.errors import ShmError
from proxy.limits import measures
from proxy.limits.bounds import FIGURES, SCRIPT_TIMERS
from proxy.shm.answer_table import AnswerTable
from proxy.shm.changes import ChangeRing
from proxy.shm.cluster_page import ClusterPage
from proxy.shm.destination_table import DestinationTable
from proxy.shm.dialog_table import DialogTable
from proxy.shm.draining_calls import DrainingCalls
from proxy.shm.gateway_table import GatewayTable
from proxy.shm.inbox import Inbox
from proxy.shm.location_table import LocationTable
from proxy.shm.named_words import NamedWords
from proxy.shm.nonce_table import NonceTable
from proxy.shm.page import Page
from proxy.shm.pipes import Pipes
from proxy.shm.process_table import ProcessTable
from proxy.shm.profile_table import ProfileTable
from proxy.shm.row_page import RowPage
from proxy.shm.script_records import ScriptRecords
from proxy.shm.shards import Shards
from proxy.shm.sources import Sources
from proxy.shm.worker_table import PLACES, WorkerCommand, WorkerTable
from workers.runtime.log_levels import ROWS
from workers.runtime.logs import Log
from workers.runtime.reload_outcome import RELOADS
from workers.settings.sections import Config
from workers.tables import (
    cluster,
    dialogs,
    gateways,
    limits,
    location,
    users,
)
from workers.tables.opening import Opening, SharedFile, by, made_anew
from workers.tables.script_tables import ban_again, script_files
from workers.tables.users import AccessTables

CHANGE_UNITS: Final = 65_536
QUESTION_BYTES: Final = 4 << 20
TRACED_BYTES: Final = 8 << 20  # queue of traced messages; unused space takes no memory
EVENT_BYTES: Final = 1 << 23
EVENTS: Final = "events.ring"
PROCESSES: Final = "processes.table"


def open_processes(opening: Opening) -> ProcessTable:
    """Create the process table, which holds the supervisor's children and their counters."""
    path = opening.anew(PROCESSES)
    return ProcessTable.create(path, ROWS, measures.COLUMNS, boot_id=opening.boot_id)


def open_events(opening: Opening) -> Inbox | None:
    """Open the queue of history and webhook events, keeping old ones; None if both are off."""
    if opening.config.control.history_hours == 0 and not opening.config.webhook.url:
        return None
    with suppress(ShmError):
        events = Inbox.attach(str(opening.folder / EVENTS))
        if events.size == EVENT_BYTES:
            return events
        events.arena.close()
    return Inbox.create(opening.anew(EVENTS), EVENT_BYTES)


FILES: Final[tuple[SharedFile, ...]] = (
    *location.FILES,
    *dialogs.FILES,
    *users.FILES,
    *limits.FILES,
    *cluster.FILES,
    *gateways.FILES,
    SharedFile("slots", PROCESSES, open_processes, by(ProcessTable)),
    made_anew("places", "workers.table", WorkerTable),
    made_anew("shards", "shards.table", Shards, 1),
    made_anew("runs", "runs.state", NamedWords, 2 * SCRIPT_TIMERS),
    made_anew("figures", "figures.state", NamedWords, 4 * FIGURES),
    made_anew("changes", "changes.ring", ChangeRing, CHANGE_UNITS),
    made_anew("questions", "questions.ring", Inbox, QUESTION_BYTES),
    made_anew("storage", "storage.state", Page),
    made_anew("refusals", "refusals.state", Page),
    made_anew("reloads", RELOADS, Page),
    made_anew("traces", "traces.state", Page),
    made_anew("traced", "traced.ring", Inbox, TRACED_BYTES),
    made_anew("trace_off", "trace-off.state", Page),
    SharedFile("events", EVENTS, open_events, by(Inbox), lasts=True),
)
OF_PLACES: Final = ("inbox-*.ring", "kept-*.set", "processes-*.table")


@dataclass(slots=True)
class Tables:
    """All shared memory tables of a node, including those of each worker slot."""

    location: LocationTable
    slots: ProcessTable
    places: WorkerTable
    shards: Shards
    runs: NamedWords  # run state of the policy's periodic tasks
    figures: NamedWords  # the policy's custom counters
    pipes: Pipes
    sources: Sources | None  # None: no flood guard
    changes: ChangeRing
    questions: Inbox  # queries for the storage process
    storage: Page  # status of the storage process
    events: Inbox | None  # events for the history, which the timekeeper writes
    refusals: Page  # registrations that the database rejected
    reloads: Page  # result of the last reload
    cluster_status: Page | None  # status of the clusterer; None: no [cluster]
    cluster: ClusterPage | None  # sharing tag states and sync status
    gateways: GatewayTable
    destinations: DestinationTable  # gateway states set by nodes and operators
    waking: LocationTable  # stored requests that wait for phones
    traces: Page  # the active traces
    traced: Inbox  # traced messages and commands for the tracer
    trace_off: Page  # configuration revision in which a command disabled [trace] hep, if any
    dialogs: DialogTable | None  # None: dialog tracking is disabled
    profiles: ProfileTable | None
    subscriptions: LocationTable | None  # BLF subscriptions
    answers: AnswerTable | None  # database query cache; None: no database is used
    lists: RowPage | None
    more_lists: RowPage | None
    nonces: NonceTable | None  # None: authentication is disabled
    inboxes: list[Inbox | None]  # per worker slot, created on first use
    kept: list[DrainingCalls | None]
    scripts: dict[str, ScriptRecords]  # script tables by name

    @property
    def access(self) -> AccessTables | None:
        """The tables of users, domains and addresses; None if no database is used."""
        if self.answers is None or self.lists is None or self.more_lists is None:
            return None
        return AccessTables(self.answers, self.lists, self.more_lists, self.nonces)

    def open_place(self, place: int, folder: Path, size: int) -> None:
        """Create or clear the inbox and the draining call set of a slot for a new worker."""
        inbox, kept = self.inboxes[place], self.kept[place]
        if inbox is None or kept is None:
            self.inboxes[place] = Inbox.create(str(folder / inbox_file(place)), size)
            self.kept[place] = DrainingCalls.create(str(folder / kept_file(place)))
        else:
            inbox.clear()
            kept.clear()

    def inbox(self, place: int) -> Inbox:
        """Return the inbox of a worker slot; raise ShmError if this process has not mapped it."""
        inbox = self.inboxes[place]
        if inbox is None:
            raise ShmError(f"worker slot {place} has never been used")
        return inbox

    def close(self, clean: bool) -> None:
        """Close the persistent tables. Pass `clean` if no process was killed while using one."""
        lasting = (
            *(self.location, self.dialogs, self.subscriptions, self.destinations),
            *(self.answers, self.waking, *self.scripts.values()),
        )
        for table in lasting:
            if table is not None:
                table.close(clean=clean)
        for page in (self.lists, self.more_lists, self.nonces):
            if page is not None:
                page.close()


def inbox_file(place: int) -> str:
    """Return the file name of a worker slot's inbox."""
    return f"inbox-{place + 1}.ring"


def kept_file(place: int) -> str:
    """Return the file name of a worker slot's set of draining calls."""
    return f"kept-{place + 1}.set"


def open_tables(config: Config, log: Log) -> Tables:
    """Attach or create every shared file of this node."""
    opening = Opening(config.node.runtime_dir, config, log)
    of_places = [path for pattern in OF_PLACES for path in opening.folder.glob(pattern)]
    for path in [*of_places, *(opening.folder / each.name for each in FILES if not each.lasts)]:
        path.unlink(missing_ok=True)
    tables = tables_of(opening, lambda file: file.open(opening))
    ban_again(config, tables.scripts, tables.sources)
    workers = range(config.workers.udp)
    tables.shards.spread(list(workers))
    for place in workers:
        tables.open_place(place, opening.folder, config.workers.inbox_bytes)
        tables.places.enter(place, 1, WorkerCommand.SERVE)
    return tables


def tables_of(opening: Opening, table_in: Callable[[SharedFile], Any]) -> Tables:
    """Open every shared file with `table_in`, and connect replicated tables to the change ring."""
    opened = opening.opened
    for file in FILES:
        opened[file.field] = table_in(file)
    for file in FILES:
        if file.notes and opened[file.field] is not None:
            opened[file.field].note_changes(opened["changes"], file.notes)
    scripts = {}
    for file in script_files(opening.config):
        scripts[file.field] = table_in(file)
        scripts[file.field].note_changes(opened["changes"], file.notes)
    return Tables(**opened, inboxes=[None] * PLACES, kept=[None] * PLACES, scripts=scripts)
