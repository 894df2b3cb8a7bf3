"""The notifier process: follows the change ring (R10) and asks workers to send NOTIFYs.

Without subscriptions it only checks whether any appear. All its state can be rebuilt from the
tables. After any process or node dies, it notifies the watchers again, because the last NOTIFY may
have been lost with it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from proxy.errors import LockTimeout
from proxy.limits.counters import LOCK_TIMEOUTS
from proxy.registrar.expire import ExpiryHorizon, alone
from proxy.shm.change_reader import ChangeReader
from proxy.shm.changes import OVERRUN, READ, WAITING
from proxy.shm.in_parts import in_parts
from proxy.shm.named_values import listed
from proxy.shm.table_ids import DIALOGS, LOCATION, READER_NOTIFIER, SUBSCRIPTIONS
from proxy.subscriptions.notification import Notice
from proxy.subscriptions.notifier import Notifier
from proxy.subscriptions.subscriptions import watched_in
from proxy.subscriptions.user_calls import UserCalls
from proxy.versions.hlc import HybridClock
from workers.runtime.dialogs import subscriptions_of
from workers.runtime.internal_messages import InternalMessage, send_to_owner, tell_workers
from workers.runtime.periodic_loop import take_turns
from workers.settings.registrar_rules import rules_of
from workers.tables.users import DOMAINS

if TYPE_CHECKING:
    from proxy.registrar.binding import Binding
    from proxy.shm.dialog_table import DialogTable
    from proxy.shm.table import Table
    from proxy.subscriptions.subscriptions import Subscriptions
    from workers.runtime.child import Child

TURN_MS: Final = 100
REST_MS: Final = 2_000  # sleep time without subscriptions or changes; the next change ends it
LOOK_S: Final = 1.0  # interval for checking which processes are alive
NOTES: Final = 10_000  # change ring entries per iteration
RECORDS: Final = 500  # records per scan batch
FOLLOWED: Final = (DIALOGS, SUBSCRIPTIONS, LOCATION)


def run(child: Child) -> int:
    """Run the notifier process until it is asked to stop."""
    subscriptions, calls = subscriptions_of(child, HybridClock()), child.tables.dialogs
    assert calls is not None
    news = child.reader_eventfds[READER_NOTIFIER]
    return take_turns(child, Lamps(child, subscriptions, calls).turn, news)


class Lamps:
    """The notifier process's loop, which feeds table changes to a `Notifier`."""

    def __init__(self, child: Child, subscriptions: Subscriptions, calls: DialogTable) -> None:
        self._child = child
        self._subscriptions = subscriptions
        self._table = calls
        self._cluster = child.tables.cluster
        self._reader = ChangeReader(child.tables.changes)
        self._counters = child.tables.slots.counters(child.slot)
        self._notifier: Notifier | None = None  # None while there are no subscriptions
        self._is_whole = False  # the call index is complete
        self._look_at = 0.0
        self._names: tuple[object, ...] = ()  # the domain configuration that the index is based on
        self._tags = 0 if self._cluster is None else self._cluster.tag_changes()
        self._alive: set[int] = set()
        self._is_late = not child.beaten_at  # calls may have ended before this node took them over
        self._head = -1  # the change ring's head at the last iteration
        # the list last sent to the workers; None forces a resend
        self._greedy: list[bytes] | None = None

    def turn(self, now: float, wall_ms: int) -> int:
        """Run one loop iteration and return the milliseconds until the next."""
        ring = self._reader.ring
        ring.awake(READER_NOTIFIER)
        self.tick(now, wall_ms)
        before, self._head = self._head, ring.head
        is_busy = self._notifier is not None or self._head != before
        if is_busy or not ring.announce_sleep(READER_NOTIFIER, self._head):
            return TURN_MS
        return REST_MS

    def tick(self, now: float, wall_ms: int) -> None:
        """Process the table changes and notify the affected watchers."""
        if not self._subscriptions.table.count:
            self._notifier = None
            self._tell_greedy([])
            return
        try:
            if now >= self._look_at:
                self._look_at = now + LOOK_S
                self._look_around(now)
            if self._notifier is None:
                self._notifier, self._is_whole = self._begin(), False
            was_whole, self._is_whole = self._is_whole, False
            if not (was_whole and self._follow(self._notifier, now, wall_ms // 1_000)):
                self._read_all(self._notifier, now, wall_ms // 1_000)
            self._is_whole = True
            if self._is_late:
                self._notifier.question()
                self._is_late = False
            self._notifier.tick(now, wall_ms)
            self._tell_greedy(self._notifier.greedy())
        except LockTimeout:  # the next iteration continues
            self._counters.add(LOCK_TIMEOUTS, 1)

    def _begin(self) -> Notifier:
        domains = rules_of(self._child).domains
        if self._child.tables.lists is not None:
            found = self._child.tables.lists.read(DOMAINS)
            domains.replace(found[1] if found else ())
        calls = UserCalls(self._table, self._child.tables.location, domains)
        ways = (self._acts, self._send, self._ask, self._horizon)
        shows_callers = self._child.config.dialog.lamps_show_callers
        return Notifier(self._subscriptions, calls, *ways, shows_callers)

    def _look_around(self, now: float) -> None:
        """Check for reloads, dead processes and failovers, after which NOTIFYs are resent."""
        config, lists = self._child.config, self._child.tables.lists
        generation = 0 if lists is None else lists.generation(DOMAINS)
        names = (config.node.domains, generation, config.dialog.lamps_show_callers)
        alive = {row.pid for row in self._child.tables.slots.live()}
        tags = 0 if self._cluster is None else self._cluster.tag_changes()
        if names != self._names:
            self._notifier = None
        elif self._notifier is not None and (tags != self._tags or self._alive - alive):
            self._notifier.doubt(now, tags != self._tags)
        self._is_late |= tags != self._tags
        if alive - self._alive:
            self._greedy = None
        self._names, self._alive, self._tags = names, alive, tags

    def _read_all(self, notifier: Notifier, now: float, wall: int) -> None:
        """Rebuild the call index and the list of watched users with a full table scan."""
        self._reader.resume()
        notifier.calls.clear()
        parties: set[bytes] = set()
        for key, payload in self._records(self._table):
            parties |= notifier.calls.read(key, payload)
        for aor in {watched_in(key) for key, _ in self._records(self._subscriptions.table)}:
            notifier.found(aor, now, wall)
        notifier.called(parties, now)

    def _records(self, table: Table) -> Iterator[tuple[bytes, bytes]]:
        for records in in_parts(table.scan, RECORDS):
            yield from records
            self._child.pause()

    def _follow(self, notifier: Notifier, now: float, wall: int) -> bool:
        """Process new change ring entries; return False if some were lost and a rescan is
        needed.
        """
        ring = self._reader.ring
        changed: dict[int, set[bytes]] = {each: set() for each in FOLLOWED}
        for _ in range(NOTES):
            state = self._reader.advance(int(now * 1_000))
            if state == WAITING:
                break
            if state == OVERRUN or (state != READ and ring.table in changed):
                return False
            if ring.table in changed:
                changed[ring.table].add(ring.key)
        for key in changed[DIALOGS]:
            notifier.called(notifier.calls.read(key, self._table.read(key)), now)
        for key in changed[SUBSCRIPTIONS]:
            notifier.subscribed(watched_in(key), now)
        for aor in changed[LOCATION]:
            notifier.registered(aor, now, wall)
        return True

    def _tell_greedy(self, greedy: list[bytes]) -> None:
        """Send the workers the watchers at the subscription limit, if that list has changed."""
        if greedy != self._greedy:
            self._greedy = greedy
            names = listed([(b"", name) for name in greedy])
            tell_workers(self._child, InternalMessage.GREEDY, names)

    def _acts(self, watcher: Binding) -> bool:
        return self._cluster is None or self._cluster.acts_for(watcher.tag, watcher.origin)

    def _send(self, notice: Notice) -> bool:
        call_id, message = notice.watcher.call_id, notice.encode()
        return send_to_owner(self._child, call_id, InternalMessage.NOTIFY, message)

    def _ask(self, key: bytes) -> bool:
        call_id = key.partition(b"\0")[0]
        return send_to_owner(self._child, call_id, InternalMessage.ASK, key)

    def _horizon(self, wall: int) -> ExpiryHorizon:
        if self._cluster is None:
            return alone(self._subscriptions.node, wall)
        node, grace, before = self._cluster.horizon(self._subscriptions.tag)
        return ExpiryHorizon(node, wall, grace, before)
