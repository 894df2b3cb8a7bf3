"""Storage of this node's gateway channel quotas and usage in the shared profile table.

A channel in use is a member of a dedicated profile group, so it is acquired and released like any
membership and is equally crash-safe. The quota is stored as the number of channels that other nodes
hold. A worker therefore acquires a channel and checks the current quota in one atomic step.
"""

from __future__ import annotations

import time
from collections import Counter
from typing import Final

from proxy.cluster.quota_leader import Trunk
from proxy.dialog.profiles import GATEWAY, MOST_PLACES, PLACES, place_of
from proxy.errors import ShmError
from proxy.limits.counters import LOCK_TIMEOUTS
from proxy.shm.gateway_table import FULL, RESIZED, GatewayTable
from proxy.shm.profile_table import ProfileTable
from proxy.shm.words import get_u16
from workers.runtime.child import Child
from workers.runtime.gateways import GatewaySource, entries

OTHERS: Final = 1  # pseudo node ID that holds all channels outside our quota
FOR_EVER: Final = 0xFFFF_FFFF
UNLIMITED: Final = MOST_PLACES - 1
ON_A_GATEWAY: Final = GATEWAY + b"\0"
NODE_IN_DID: Final = 12


class GatewayPlaces:
    """Implementation of `Places` on the shared profile and gateway tables."""

    def __init__(self, child: Child, members: ProfileTable) -> None:
        self._child = child
        self._members = members
        self._gateways: GatewayTable = child.tables.gateways
        self._source = GatewaySource(child.config.node.runtime_dir, self._gateways)
        self._described: dict[bytes, int] = {}  # call limit of each gateway; 0 = unlimited
        self._refused: dict[bytes, int] = {}
        self._shares: dict[bytes, int] = {}  # quotas as stored for the workers
        self._wanted: dict[bytes, int] = {}  # quotas that could not be stored yet
        self._survey = Survey(members, child.config.node.id)

    def trunks(self, gone: frozenset[int]) -> dict[bytes, Trunk] | None:
        """Return the usage of each gateway with a call limit, or None while it is unknown."""
        if self._source.look(self._child.config.gateways):
            found = list(entries(self._source.groups))
            self._described = {each.name.encode(): each.calls for each in found}
            for each in found:
                self._described |= each.counted_apart
        limits = {name: self._limit(name) for name in self._described.keys() | self._shares.keys()}
        limits = {n: limit for n, limit in limits.items() if limit < UNLIMITED or n in self._shares}
        if not self._survey.tick(frozenset(limits), gone, time.monotonic()):
            return None
        for name, share in list(self._wanted.items()):
            self.allow(name, share)
        return {
            name: Trunk(limit, self._calls(name), self._news(name), self._survey.left[name])
            for name, limit in limits.items()
        }

    def allow(self, name: bytes, share: int) -> int:
        """Set this node's quota for a gateway and return the number of channels in use."""
        others = MOST_PLACES - min(share, UNLIMITED)
        now = int(time.time())
        try:
            self._members.accept(place_of(name), OTHERS, 1, others, FOR_EVER, now)
        except ShmError:
            self._child.tables.slots.counters(self._child.slot).add(LOCK_TIMEOUTS)
            self._wanted[name] = share
        else:
            self._wanted.pop(name, None)
            self._shares[name] = min(share, UNLIMITED)
        return self._calls(name)

    def _calls(self, name: bytes) -> int:
        """Return a gateway's channels in use, or the whole quota while an update is pending."""
        share = self._shares.get(name, 0)
        if name in self._wanted:
            return share
        size = self._members.size(place_of(name), int(time.time()))
        return max(0, size - (MOST_PLACES - share))

    def _limit(self, name: bytes) -> int:
        """Return a gateway's cluster-wide call limit."""
        row = self._gateways.find(name)
        resized = self._gateways.get(row, RESIZED) if row >= 0 else 0
        return resized - 1 if resized else self._described.get(name) or UNLIMITED

    def _news(self, name: bytes) -> int:
        """Return the calls rejected because a gateway was full, since the last call."""
        row = self._gateways.find(name)
        refused = self._gateways.count(row, FULL) if row >= 0 else 0
        before, self._refused[name] = self._refused.get(name, refused), refused
        return max(0, refused - before)


class Survey:
    """Scan of gateway calls that assigns channels to local calls and counts those of dead nodes.

    Local calls have no channel after a start, when a gateway first gets a limit, and when they were
    set up by a worker of the previous version, which keeps running for half a minute after an
    upgrade.
    """

    ROWS: Final = 20_000  # members per batch, a few milliseconds of work
    AGAIN_S: Final = 5.0
    UPGRADED_S: Final = 60.0

    def __init__(self, members: ProfileTable, node: int) -> None:
        self.left: Counter[bytes] = Counter()
        self._members = members
        self._node = node
        self._about: tuple[frozenset[bytes], frozenset[int]] = (frozenset(), frozenset())
        self._began_at = -1.0
        self._next_at = 0.0
        self._cursor = 0
        self._counted: Counter[bytes] = Counter()
        self._is_known = False
        self._lacks = False  # a call could not be assigned a channel in this scan

    def tick(self, names: frozenset[bytes], gone: frozenset[int], now: float) -> bool:
        """Continue the scan if one is needed; return True once all calls have been scanned."""
        if self._began_at < 0:
            self._began_at = now
        if (names, gone) != self._about:
            self._about = (names, gone)
            self._is_known = False
            self._next_at = self._cursor = 0
            self._counted.clear()
        if not names:
            return True
        if self._cursor == 0 and now < self._next_at:
            return self._is_known
        rows, self._cursor = self._members.rows(self._cursor, self.ROWS)
        for _, key, did, dialog_hash, _ in rows:
            if key.startswith(ON_A_GATEWAY) and key[len(ON_A_GATEWAY) :] in names:
                self._look(key, did, dialog_hash)
        if self._cursor == 0:
            self.left, self._counted = self._counted, Counter()
            self._is_known = True
            is_needed = gone or self._lacks or now - self._began_at < self.UPGRADED_S
            self._lacks = False
            self._next_at = now + self.AGAIN_S if is_needed else float("inf")
        return self._is_known

    def _look(self, key: bytes, did: bytes, dialog_hash: int) -> None:
        node = get_u16(did, NODE_IN_DID)
        if node == self._node:
            try:
                self._members.join(PLACES + key, did, dialog_hash, 0, int(time.time()), True)
            except ShmError:  # the table is full or locked
                self._lacks = True
        elif node in self._about[1]:
            self._counted[key[len(ON_A_GATEWAY) :]] += 1
