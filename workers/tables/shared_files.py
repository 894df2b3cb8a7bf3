"""Everything that the processes of a node share, with one declaration for each file.

What lasts outlives the server: it is attached and verified, and only a file that cannot be trusted
is put aside (`.bad-1` the newest, three are kept) and begun anew. The others describe processes
that are gone, and are made anew by every supervisor.

An upgrade in place goes on with the files of the running version, and makes those that it lacks
(inherited.py). So the name and the layout of a released file stay: what is new has its own file.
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
TRACED_BYTES: Final = 8 << 20  # of copies on their way to the tracer; unused ones take no memory
EVENT_BYTES: Final = 1 << 23
EVENTS: Final = "events.ring"
PROCESSES: Final = "processes.table"


def open_processes(opening: Opening) -> ProcessTable:
    """The children of a supervisor, and all that they count."""
    path = opening.anew(PROCESSES)
    return ProcessTable.create(path, ROWS, measures.COLUMNS, boot_id=opening.boot_id)


def open_events(opening: Opening) -> Inbox | None:
    """What processes want remembered; None where nobody does. It may hold some of before."""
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
    """The tables over the shared files, and those of each worker's place."""

    location: LocationTable
    slots: ProcessTable
    places: WorkerTable
    shards: Shards
    runs: NamedWords  # of the policy's work by the clock (proxy/shm/timed_runs.py)
    figures: NamedWords  # what the policy counts (proxy/shm/figures.py)
    pipes: Pipes
    sources: Sources | None  # None: no flood guard
    changes: ChangeRing
    questions: Inbox  # what others want of the storage process
    storage: Page  # what the storage process says of itself
    events: Inbox | None  # for the history, which the timekeeper writes
    refusals: (
        Page  # which registrations the database has refused (proxy/storage/rejected_writes.py)
    )
    reloads: Page  # what has come of the last one (workers/runtime/reload_outcome.py)
    cluster_status: Page | None  # what the clusterer says of itself; None: no [cluster]
    cluster: ClusterPage | None  # for whom this node acts
    gateways: GatewayTable
    destinations: DestinationTable  # what nodes and operators have said of gateways
    waking: LocationTable  # requests that wait for phones
    traces: Page  # what is traced (proxy/tracing/traces.py)
    traced: Inbox  # copies of messages for the tracer, and orders
    trace_off: Page  # the edition in which a command has switched [trace] hep off, if one has
    dialogs: DialogTable | None  # None: calls are not tracked
    profiles: ProfileTable | None
    subscriptions: LocationTable | None  # to calls
    answers: AnswerTable | None  # None: no database is used
    lists: RowPage | None
    more_lists: RowPage | None
    nonces: NonceTable | None  # None: nobody is asked who they are
    inboxes: list[Inbox | None]  # of each place, once it has been used
    kept: list[DrainingCalls | None]
    scripts: dict[str, ScriptRecords]  # what policies keep, by the names of their tables

    @property
    def access(self) -> AccessTables | None:
        """What is known of users, domains and addresses; None where no database is used."""
        if self.answers is None or self.lists is None or self.more_lists is None:
            return None
        return AccessTables(self.answers, self.lists, self.more_lists, self.nonces)

    def open_place(self, place: int, folder: Path, size: int) -> None:
        """Make a place ready for a worker that comes after nobody."""
        inbox, kept = self.inboxes[place], self.kept[place]
        if inbox is None or kept is None:
            self.inboxes[place] = Inbox.create(str(folder / inbox_file(place)), size)
            self.kept[place] = DrainingCalls.create(str(folder / kept_file(place)))
        else:
            inbox.clear()
            kept.clear()

    def inbox(self, place: int) -> Inbox:
        """The inbox of a place that this process knows of."""
        inbox = self.inboxes[place]
        if inbox is None:
            raise ShmError(f"nobody has been in place {place} yet")
        return inbox

    def close(self, clean: bool) -> None:
        """Let go of the tables; `clean` when no process was killed inside one."""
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
    """The file of the inbox of a place."""
    return f"inbox-{place + 1}.ring"


def kept_file(place: int) -> str:
    """The file of the calls that the worker in a place keeps."""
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
    """The tables in all files; what changes in them is noted for those who follow it."""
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
