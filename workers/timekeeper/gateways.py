"""Gateway health checks in the timekeeper: scheduling OPTIONS pings, sharing results.

Health is tracked per site. One node of a site sends the pings: the node active for `[dialog]
sharing_tag` or, without a tag, the lowest-numbered node that is up. All nodes also learn from their
calls, and adopt newer results from other nodes of their site.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

import orjson

from proxy.cluster.destinations import FOUND, SITE, Destinations, Fact
from proxy.errors import ShmError
from proxy.gateways import health
from proxy.gateways.gateway import ASKED_NEVER, ASKED_WHILE_DOWN, GatewayEntry
from proxy.limits.counters import LOCK_TIMEOUTS
from proxy.shm.flows import OPEN
from proxy.shm.gateway_table import CHANGED_AT, DOWN, HEARD_AT, MISSES, GatewayTable
from proxy.shm.history import Event, EventKind
from proxy.versions.hlc import HybridClock
from workers.runtime.child import Child
from workers.runtime.gateways import GatewaySource, entries, overtaken, switch
from workers.runtime.internal_messages import InternalMessage, send_to_owner
from workers.runtime.recurrence import Recurrences
from workers.timekeeper.history import HistoryKeeper
from workers.timekeeper.registrations import Registrations

SHARE_S: Final = 1.0
WORRIED_S: Final = 1.0  # ping interval for a gateway that has not responded
PATIENT_S: Final = 10.0  # ping interval for a gateway that has been down for long
LONG_DOWN: Final = 60  # unanswered pings before the slower interval applies
AT_ONCE: Final = 100  # maximum pings per loop iteration


class GatewayKeeper:
    """Schedules OPTIONS pings to gateways and shares their health with other nodes."""

    def __init__(self, child: Child, history: HistoryKeeper | None = None) -> None:
        tables = child.tables
        self._history = history
        self._child = child
        self._table: GatewayTable = tables.gateways
        self._source = GatewaySource(child.config.node.runtime_dir, tables.gateways)
        self._node = child.config.node.id
        self._site = child.config.node.site.encode()
        self._known = Destinations(tables.destinations, self._node, HybridClock())
        self._told: dict[str, int] = {}  # per gateway: the down state last shared within the site
        self._seen: dict[str, int] = {}  # per gateway: the version of that shared state
        self._overtaken: set[Fact] = set()  # superseded operator overrides
        self._asked: dict[str, float] = {}
        self._questions: defaultdict[str, int] = defaultdict(int)  # pings since the last response
        self._serial = 0
        self._share_at = 0.0
        self._acts = self._reaches = False
        self._times = Recurrences()
        self._registrations = Registrations(child)

    def tick(self, now: float, wall_ms: int) -> None:
        """Send due pings and, once a second, share gateway health and renew registrations."""
        self._reaches = self._reaches or self._reaches_all()
        if not self._reaches:
            return
        self._source.look(self._child.config.gateways)
        if now >= self._share_at:
            self._share_at = now + SHARE_S
            try:
                self._share(wall_ms)
            except ShmError:  # retried in the next iteration
                self._child.tables.slots.counters(self._child.slot).add(LOCK_TIMEOUTS)
            self._times.look(self._source, wall_ms // 1_000)
            self._registrations.look(self._source.groups, self._acts, wall_ms // 1_000)
        if self._acts:
            self._probe(now)

    def _reaches_all(self) -> bool:
        """Return True once TCP/TLS connections can be made; earlier pings would wrongly fail."""
        streams = self._child.streams
        return streams is None or any(each.state == OPEN for each in streams.flows.tables)

    # -- OPTIONS pings ------------------------------------------------------------------------

    def _probe(self, now: float) -> None:
        left = AT_ONCE
        for group in self._source.groups.values():
            for entry in group.members if group.probe else ():
                if left and self._is_due(entry, float(group.probe), now):
                    self._ask(entry, now)
                    left -= 1

    def _is_due(self, entry: GatewayEntry, interval: float, now: float) -> bool:
        """Return True if a gateway should be pinged now.

        A down or suspect gateway is pinged more often; one that responds to calls is not pinged.
        """
        row = self._table.find(entry.name.encode())
        if row < 0 or self._table.is_disabled(row):
            return False
        asked = self._asked.get(entry.name, -1e9)
        in_doubt = self._table.get(row, DOWN) or self._table.get(row, MISSES) >= health.SUSPICIOUS
        if not in_doubt:
            self._questions[entry.name] = 0
        if entry.probing == ASKED_NEVER or (entry.probing == ASKED_WHILE_DOWN and not in_doubt):
            return False
        if in_doubt:
            patient = self._questions[entry.name] >= LONG_DOWN
            return now - asked >= min(interval, PATIENT_S if patient else WORRIED_S)
        if entry.our_name:  # such a gateway expects pings even while calls are flowing
            return now - asked >= interval
        heard = self._table.time(row, HEARD_AT) / 1_000
        return now - max(asked, heard) >= interval

    def _ask(self, entry: GatewayEntry, now: float) -> None:
        self._serial += 1
        call_id = f"probe-{self._serial}-{int(now * 1_000):x}@node{self._node}".encode()
        message = call_id + b"\0" + entry.name.encode()
        if send_to_owner(self._child, call_id, InternalMessage.PROBE, message):
            self._asked[entry.name] = now
            self._questions[entry.name] += 1

    # -- other nodes --------------------------------------------------------------------------

    def _share(self, wall_ms: int) -> None:
        known = self._known
        self._overtaken = overtaken(self._source, known, self._overtaken, wall_ms)
        switch(self._source, self._table, known)
        if not self._source.groups:
            self._acts = False
            return
        known.tell(SITE, b"%d" % self._node, self._site, wall_ms)
        self._acts = self._is_active()
        found = {each.about[-1]: each for each in known.all(FOUND) if each.about[0] == self._site}
        for entry in entries(self._source.groups):
            name = entry.name.encode()
            row = self._table.find(name)
            if row < 0:
                continue
            down = self._table.get(row, DOWN)
            other = found.get(name)
            is_news = other is not None and other.version > self._seen.get(entry.name, 0)
            # after a restart, adopt the previously shared state
            is_first = entry.name not in self._told
            if other is not None and is_news and (is_first or other.node != self._node):
                self._take_over(entry.name, row, other, wall_ms)
                down = self._table.get(row, DOWN)
            elif down != self._told.get(entry.name, 0):
                # first, so that it is repeated if this process is killed here
                self._remember(name, row, down)
                payload = bytes((down,)) + self._table.reason(row)
                known.tell(FOUND, self._site + b"\0" + name, payload, wall_ms)
                other = known.look(FOUND, self._site + b"\0" + name)
            if other is not None:
                self._seen[entry.name] = other.version
            self._told[entry.name] = down

    def _remember(self, name: bytes, row: int, down: int) -> None:
        """Record a gateway-down or gateway-up event in the history."""
        kind = EventKind.GATEWAY_DOWN if down else EventKind.GATEWAY_UP
        reason = self._table.reason(row) if down else b""
        if self._history is not None:
            at_ms = self._table.time(row, CHANGED_AT) * 1_000
            self._history.keep(Event(kind, at_ms, name, phrase=reason))

    def _take_over(self, name: str, row: int, found: Fact, wall_ms: int) -> None:
        """Adopt a gateway state found by another node of the site, or by this one before a
        restart.
        """
        down, reason = found.payload[:1] == b"\1", found.payload[1:]
        if health.switch(self._table, row, down, reason, wall_ms):
            state = "gateway is down" if down else "gateway is up again"
            by = "this node, before its restart" if found.node == self._node else "another node"
            self._child.log.notice(state, gateway=name, reason=reason, found_by=by)

    def _is_active(self) -> bool:
        """Return True if this node sends the OPTIONS pings for its site."""
        page, tag = self._child.tables.cluster, self._child.config.dialog.sharing_tag.encode()
        if page is None:
            return True
        if page.has_tag(tag):
            return page.acts(tag)
        sites = {int(each.about[0]): each.payload for each in self._known.all(SITE)}
        return not any(
            node < self._node and sites.get(node) == self._site for node in self._neighbours()
        )

    def _neighbours(self) -> set[int]:
        """Return the IDs of the other nodes that are up, from the clusterer's last status."""
        page = self._child.tables.cluster_status
        said = page.read() if page is not None else b""
        if not said:
            return set()
        return {
            peer["node_id"]
            for cluster in orjson.loads(said)["clusters"]
            for peer in cluster["status"]["peers"]
            if peer["next_hop"]
        }
