"""Requests that wait for a phone, kept where others find them.

Once a caller has heard anything it repeats its request no more, and what the policy wants if nobody
answers would die with the worker. Whoever takes the place of a dead worker or node puts the
requests in anew, and has the same branches (R4).
"""

from __future__ import annotations

from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, NamedTuple

from proxy.core.hooks import Feature
from proxy.errors import ShmError
from proxy.registrar.binding import Binding, decode
from proxy.registrar.commit import commit_bindings
from proxy.registrar.expire import ExpiryHorizon, expire
from proxy.registrar.record import binding_count
from proxy.shm.in_parts import in_parts
from proxy.shm.location_table import LocationTable

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.core.relay import Relay
    from proxy.sip.message import Message

CONTACT: Final = b"waiting"  # of each row, which has no other
SCANNED: Final = 500  # rows at a stretch


class Row(NamedTuple):
    """A request as it came; stored as a registered contact is, and so shared."""

    until: int  # wall-clock seconds
    origin: int  # the node that has it,
    process: int  # and the worker
    listener: int
    sockaddr: bytes
    data: bytes

    def binding(self) -> Binding:
        """It as it lies in the table."""
        made = Binding(CONTACT)
        made.expires, made.origin = self.until, self.origin
        made.later = {
            b"by": b"%d %d" % (self.process, self.listener),
            b"data": self.data,
            b"from": self.sockaddr,
        }
        return made


def row_in(payload: bytes | None) -> Row | None:
    """The request in a record; None where it waits no more."""
    if payload is None or binding_count(payload) < 1:
        return None
    binding = decode(payload)[0]
    later = binding.later
    if b"data" not in later:
        return None
    process, listener = map(int, later[b"by"].split())
    return Row(binding.expires, binding.origin, process, listener, later[b"from"], later[b"data"])


class KeptRequests(Feature):
    """Those of one worker, whose process number is `process`, in a table that all share."""

    def __init__(self, worker: WorkerContext, table: LocationTable, process: int) -> None:
        self.worker = worker
        self.table = table
        self.process = process

    def on_long_wait(self, relay: Relay, until: int) -> bytes:
        """Store a ringing INVITE, so that its policy resumes elsewhere after a crash (R22)."""
        key = key_of(relay.message)
        return key if self.keep(key, relay, until) else b""

    def on_wait_ended(self, key: bytes) -> None:
        """Remove a stored INVITE whose relay has ended."""
        self.remove(key)

    def until(self, key: bytes) -> int:
        """Until when a request is kept already, by somebody who may have died; 0: it is not."""
        row = row_in(self.table.snapshot(key)[0])
        return row.until if row is not None else 0

    def keep(self, key: bytes, relay: Relay, until: int) -> bool:
        """Keep a request until that second; False where there is no room."""
        origin, source = self.worker.registrar.rules.node, relay.source
        data = relay.message.data
        row = Row(until, origin, self.process, relay.listener, source.sockaddr, data)
        return self._write(key, row.binding())

    def remove(self, key: bytes) -> None:
        """Say that nobody waits any more, to other nodes as well: the row ends now."""
        if self.table.snapshot(key)[0] is not None:
            ended = Binding(CONTACT)
            ended.expires, ended.origin = self.worker.wall, self.worker.registrar.rules.node
            self._write(key, ended)

    def _write(self, key: bytes, binding: Binding) -> bool:
        """Write a row, of which this is the newest state."""
        binding.version = self.worker.clock.tick(self.worker.wall_ms, 0)
        try:
            return commit_bindings(self.table, key, self.table.snapshot(key)[1], [binding])
        except ShmError:
            return False

    def sweep(self, horizon: ExpiryHorizon) -> None:
        """Take out what has ended."""
        for keys in in_parts(partial(self.table.due, horizon.now), SCANNED):
            for key in keys:
                try:
                    expire(self.table, key, horizon)
                except ShmError:
                    continue

    def rows(self) -> list[Row]:
        """What waits here and at other nodes."""
        rows: list[Row] = []
        for found in in_parts(self.table.scan, SCANNED):
            waiting = [row_in(payload) for _, payload in found]
            rows += [row for row in waiting if row is not None and row.until > self.worker.wall]
        return rows


def key_of(request: Message, phone: bytes = b"") -> bytes:
    """The same for the same request, and phone that it waits for, whichever worker has them."""
    told = (request.branch, request.call_id, request.from_tag, phone)
    return blake2b(b"\0".join(told), digest_size=16).digest()
