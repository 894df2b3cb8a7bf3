"""Nodes that share one database, with real tables, registrar and mirrors but no processes."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from proxy.registrar.binding import LocationErrorCounts, decode_bindings
from proxy.registrar.rules import RegistrarRules
from proxy.registrar.save import Registrar
from proxy.shm.location_table import LocationTable
from proxy.sip.address import Address
from proxy.sip.message import parse
from proxy.versions.hlc import HybridClock
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.mirrored_table import MirroredTable

USERS = [f"u{number}" for number in range(4)]
REGISTER = (
    "REGISTER sip:example.com SIP/2.0\r\nVia: SIP/2.0/UDP 192.0.2.7;branch=z9hG4bK{cseq}\r\n"
    "From: <sip:{user}@example.com>;tag=1\r\nTo: <sip:{user}@example.com>\r\nCall-ID: {user}\r\n"
    "CSeq: {cseq} REGISTER\r\nMax-Forwards: 70\r\nContact: {contact}\r\nExpires: {expires}\r\n"
    "Content-Length: 0\r\n\r\n"
)
LEVELS = ("debug", "info", "notice", "warning", "error")
LOG: Any = SimpleNamespace(**dict.fromkeys(LEVELS, lambda *_, **__: None))

# Given a child process, returns a database that `is_cut` can disconnect, and its location mirror.
Connect = Callable[[Any], tuple[Any, MirroredTable[Any]]]


TABLE_FULL_ERROR = ("row not loaded", {"reason": "location table full", "rows": 15, "capacity": 5})


class Node:
    """One server's location table and its database mirror."""

    def __init__(self, number: int, connect: Connect, directory: Path, capacity: int = 100) -> None:
        self.number, self.connect, self.directory = number, connect, directory
        self.capacity = capacity
        self.tables = 0
        self.lose_table()

    def lose_table(self) -> None:
        self.tables += 1
        path = self.directory / f"{self.number}.{self.tables}"
        self.table = LocationTable.create(str(path), self.capacity)
        self.start()

    def start(self, is_cut: bool = False) -> None:
        """Simulate a new storage process on the same table."""
        self.counts: Counter[int | str] = Counter()  # statistics and heartbeats
        counters = SimpleNamespace(add=lambda column, n=1: self.counts.update({column: n}))
        config = SimpleNamespace(
            max_registration_seconds=7_200,
            registrar=SimpleNamespace(match_call_id=False, max_expires=7_200),
            node=SimpleNamespace(id=self.number, domains=["example.com"]),
            listen=SimpleNamespace(udp=[SimpleNamespace(host="127.0.0.1")]),
            storage=SimpleNamespace(use_domain=True),
            is_data_kind_replicated=lambda _: False,
        )
        tables = SimpleNamespace(
            location=self.table,
            process_table=SimpleNamespace(
                counters=lambda _: counters, read_row=lambda _: SimpleNamespace(started_at=time.time())
            ),
        )
        heartbeats = {name: partial(self.counts.update, [name]) for name in ("heartbeat", "heartbeat_without_reload")}
        self.errors: list[tuple[str, dict[str, Any]]] = []
        error_hook = {"error": lambda event, **fields: self.errors.append((event, fields))}
        log = SimpleNamespace(**vars(LOG) | error_hook)
        context = SimpleNamespace(config=config, tables=tables, log=log, process_table_row=0, **heartbeats)
        self.database, self.mirror = self.connect(context)
        self.database.is_cut = is_cut

    def write(self) -> bool:
        """Run one storage loop iteration; return False if the database is unavailable."""
        try:
            if self.mirror.is_in_sync:
                self.mirror.poll_remote_changes()
                self.finish_scan()
            else:
                self.mirror.reconcile_with_database()
            self.mirror.flush()
        except DatabaseUnavailable:
            return False
        return True

    def finish_scan(self) -> None:
        """Finish the database scan, if one is in progress."""
        while self.mirror.continue_rescan():
            pass

    def users(self) -> set[str]:
        """Return the users registered on this node."""
        now = int(time.time())
        records, _ = self.table.scan(0, 1_000)
        return {
            key.partition(b"@")[0].decode()
            for key, payload in records
            if any(binding.is_live(now) for binding in decode_bindings(payload))
        }


class Network:
    """Two nodes, their database, and the registration state confirmed to the phones."""

    def __init__(self, connect: Connect, directory: Path, rng: random.Random, is_write_through: bool) -> None:
        self.rng, self.is_write_through = rng, is_write_through
        self.nodes = [Node(number, connect, directory) for number in (1, 2)]
        self.clock, self.cseq = HybridClock(), 0
        # per user: the acceptable values of "is registered"
        self.acceptable_states: dict[str, set[bool]] = {}

    def random_register(self) -> None:
        """Register or unregister a random user at a random node.

        If the phone gets no response, either state is acceptable.
        """
        node, user = self.rng.choice(self.nodes), self.rng.choice(USERS)
        registers = self.rng.random() < 0.6
        is_star = not registers and self.rng.random() < 0.5
        self.register(node, user, registers, "*" if is_star else f"<sip:{user}@192.0.2.7>")

    def register(self, node: Node, user: str, registers: bool, contact: str) -> None:
        """Send one REGISTER to `node` and record the acceptable outcome."""
        self.cseq += 1
        request = REGISTER.format(user=user, cseq=self.cseq, contact=contact, expires=3_600 if registers else 0)
        rules = RegistrarRules([b"example.com"], replicated=True, node=node.number)
        now_ms = time.time_ns() // 1_000_000
        source = Address.parse(b"192.0.2.7", 5060)
        message = parse(request.encode())
        registrar = Registrar(node.table, rules, self.clock, LocationErrorCounts())
        result = registrar.save(message, source, b"h:1", now_ms)
        assert result.status == 200
        if node.mirror.is_in_sync:  # simulate the change ring
            node.mirror.queue_changed_keys([f"{user}@example.com".encode()])
        if not self.is_write_through or node.write():
            self.acceptable_states[user] = {registers}
        else:
            self.acceptable_states.setdefault(user, {False}).add(registers)

    def random_event(self) -> None:
        """Disconnect, reconnect, restart or run a random node."""
        node = self.rng.choice(self.nodes)
        kind = self.rng.randrange(5)
        if kind == 0:
            node.database.is_cut = True
        elif kind == 1:
            node.database.is_cut = False
        elif kind == 2:
            node.start(node.database.is_cut)
        else:
            node.write()

    def settle(self) -> None:
        """Reconnect all nodes and let them synchronize with the database."""
        for node in self.nodes:
            node.database.is_cut = False
        for _ in range(2):
            for node in self.nodes:
                assert node.write()
