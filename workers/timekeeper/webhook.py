"""What a web server is told: events as JSON, in a file from which the process `lookups` sends them.

An event that is told twice has the same id each time, and is kept once. So whoever is killed in the
midst of something may do it again.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

import orjson

from proxy.dialog.call_detail import Detail, call_detail, seconds, shown
from proxy.dialog.decoded import decode
from proxy.dialog.layout import AT_ANSWERED
from proxy.dialog.record import is_sound
from proxy.dialog.replica import is_buried
from proxy.dialog.store import DialogStore
from proxy.errors import ShmError
from proxy.limits.counters import WEBHOOK_DROPPED
from proxy.shm.change_reader import ChangeReader
from proxy.shm.changes import OVERRUN, READ, WAITING
from proxy.shm.history import Event, EventKind
from proxy.shm.in_parts import in_parts
from proxy.shm.outbox import ID_BYTES, Outbox
from proxy.shm.table_ids import DIALOGS
from proxy.shm.words import get_u64
from workers.tables.runtime_dir import WEBHOOK
from workers.timekeeper.event_files import open_events

if TYPE_CHECKING:
    from workers.runtime.child import Child

AGAIN_S: Final = 5.0  # before a file that cannot be had is tried again
PATIENCE: Final = 12  # times; then what should be told is lost
NOTES: Final = 100_000  # in a turn: more than the change ring holds
RECORDS: Final = 500  # read at a stretch
MOST_REFUSALS: Final = 200  # in a turn: strangers must not displace what is known of phones
LATE_MS: Final = 10_000  # an answer may be noted so long after it came

PHONE: Final = {"aor": "who", "source": "source", "user_agent": "phrase"}
ANSWER: Final = {"code": "code", "refused_by": "refuser", "phrase": "phrase"}
# The name of each kind, and its fields with what they are called in the history.
FORMS: Final[dict[int, tuple[str, dict[str, str]]]] = {
    EventKind.REGISTERED: ("registered", PHONE),
    EventKind.MOVED: ("moved", PHONE),
    EventKind.UNREGISTERED: ("unregistered", PHONE),
    EventKind.EXPIRED: ("expired", PHONE),
    EventKind.REFUSED: ("registration_refused", {"aor": "who", "source": "source"} | ANSWER),
    EventKind.CALL: (
        "call_failed",
        {"call_id": "call_id", "caller": "caller", "callee": "callee", "source": "source"}
        | ANSWER
        | {"gateways": "gateways", "number": "number"},
    ),
    EventKind.GATEWAY_DOWN: ("gateway_down", {"gateway": "who", "reason": "phrase"}),
    EventKind.GATEWAY_UP: ("gateway_up", {"gateway": "who"}),
    EventKind.BANNED: ("banned", {"source": "source", "seconds": "seconds"}),
    EventKind.NODE_LOST: ("node_lost", {"peer": "who"}),
    EventKind.NODE_BACK: ("node_back", {"peer": "who"}),
}
CALLS: Final = {"call_started", "call_ended", "call_failed"}
STARTED: Final = (
    *("did", "call_id", "caller", "callee", "source", "destination", "start", "answer"),
    *("setup_time", "gateways", "number", "profiles", "variables", "billed_to"),
)


class WebhookWriter:
    """The one that writes the file."""

    def __init__(self, child: Child) -> None:
        self._child = child
        self._path = child.config.node.runtime_dir / WEBHOOK
        self._open_at = 0.0
        self._counters = child.tables.slots.counters(child.slot)
        self._failures = 0
        self._refusals = 0  # told since the last turn
        self.outbox: Outbox | None = None

    def tick(self, now: float) -> None:
        """Have the file open, if anybody wants events."""
        settings = self._child.config.webhook
        self._refusals = 0
        if not settings.url:
            self._path.unlink(missing_ok=True)
        elif self.outbox is None and now >= self._open_at:
            self._open_at = now + AGAIN_S
            try:
                self.outbox = open_events(
                    Outbox, self._path, settings.queue_bytes, self._child.log.error
                )
            except ShmError as error:  # that of a version before may still be writing
                self._failures += 1
                self._child.log.warning("no events for the webhook", reason=error)

    @property
    def is_ready(self) -> bool:
        """Whether nobody has to wait with what is to be told."""
        is_open = self.outbox is not None or not self._child.config.webhook.url
        return is_open or self._failures > PATIENCE

    def wants(self, name: str) -> bool:
        """Whether somebody is told of such events."""
        return self.outbox is not None and name in self._wanted

    @property
    def _wanted(self) -> tuple[str, ...]:
        return self._child.config.webhook.events

    @property
    def wants_calls(self) -> bool:
        """Whether somebody is told of calls that have ended."""
        return self.outbox is not None and any(name in CALLS for name in self._wanted)

    def tell(self, event: Event) -> None:
        """Tell of something that happened at this node."""
        name, fields = FORMS.get(event.kind, ("", {}))
        if not self.wants(name):
            return
        self._refusals += event.code > 0
        if event.code and self._refusals > MOST_REFUSALS:
            self._counters.add(WEBHOOK_DROPPED)
        else:
            found = ((key, getattr(event, field)) for key, field in fields.items())
            data = {key: shown(each) if isinstance(each, bytes) else each for key, each in found}
            if event.kind != EventKind.EXPIRED:  # which another node may say as well
                event = event._replace(node=self._child.config.node.id)
            self._add(name, event.encode(), event.at_ms, data)

    def tell_started(self, detail: Detail, at_ms: int) -> None:
        """Tell of a call that was answered."""
        data = {name: detail[name] for name in STARTED}
        self._add("call_started", str(detail["did"]).encode(), at_ms, data)

    def tell_ended(self, detail: Detail, answered_ms: int, at_ms: int) -> None:
        """Tell of a call that has ended, by its record."""
        assert self.outbox is not None
        name = "call_ended" if detail["answer"] else "call_failed"
        is_new = answered_ms > self.outbox.time_ms - LATE_MS  # it may not have been noticed yet
        if answered_ms and is_new and self.wants("call_started"):
            self.tell_started(detail, answered_ms)
        if self.wants(name):
            self._add(name, str(detail["did"]).encode(), at_ms, detail)

    def _add(self, name: str, what: bytes, at_ms: int, data: Detail) -> None:
        assert self.outbox is not None
        event_id = blake2b(name.encode() + b"\0" + what, digest_size=ID_BYTES // 2).hexdigest()
        node = self._child.config.node.id
        told: dict[str, Any] = {"type": name, "time": seconds(at_ms), "node": node, "data": data}
        self.outbox.add(event_id.encode(), orjson.dumps(told))


class AnsweredCalls:
    """Follows the change ring (R10) for calls that begin, so that no worker has to say so."""

    def __init__(self, child: Child, store: DialogStore, writer: WebhookWriter) -> None:
        self._child = child
        self._store = store
        self._writer = writer
        self._variables = [name.encode() for name in child.config.dialog.cdr_variables]
        self._reader = ChangeReader(child.tables.changes)
        self._is_whole = False  # what has been looked at
        self._tags = 0
        self._since_ms = 0
        self._told: dict[bytes, int] = {}  # when these calls were answered

    @property
    def is_wanted(self) -> bool:
        """Whether anybody is told."""
        return self._writer.wants("call_started")

    def tick(self, now: float, wall_ms: int) -> None:
        """Tell of the calls that were answered since the last turn."""
        outbox = self._writer.outbox
        if outbox is None or not self.is_wanted:
            self._is_whole = False
            return
        cluster = self._child.tables.cluster
        tags = 0 if cluster is None else cluster.tag_changes()
        is_whole = self._is_whole and tags == self._tags
        self._tags = tags
        self._since_ms = (outbox.time_ms or wall_ms) - LATE_MS
        self._told = {key: at for key, at in self._told.items() if at >= self._since_ms}
        if not (is_whole and self._follow(now)):
            self._reader.resume()
            for records in in_parts(self._store.table.scan, RECORDS):
                for key, payload in records:
                    self._look(key, payload)
                self._child.pause()
        self._is_whole = True
        outbox.time_ms = wall_ms

    def _follow(self, now: float) -> bool:
        """Look at what has changed; False when that cannot be told."""
        ring = self._reader.ring
        changed: dict[bytes, None] = {}
        for _ in range(NOTES):
            state = self._reader.advance(int(now * 1_000))
            if state == WAITING:
                break
            if state == OVERRUN or (state != READ and ring.table == DIALOGS):
                return False
            if ring.table == DIALOGS:
                changed[ring.key] = None
        for key in changed:
            self._look(key, self._store.read(key)[0])
        return True

    def _look(self, key: bytes, payload: bytes | None) -> None:
        if payload is None or not is_sound(payload) or is_buried(payload):
            return
        answered_ms = get_u64(payload, AT_ANSWERED)
        is_late = answered_ms < self._since_ms or self._told.get(key) == answered_ms
        if not is_late and self._store.acts(payload):
            self._told[key] = answered_ms
            self._writer.tell_started(
                call_detail(decode(key, payload), self._variables), answered_ms
            )
