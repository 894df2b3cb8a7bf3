"""NAT keepalive: OPTIONS pings that keep NAT bindings open and detect dead contacts.

Each contact's ping time within the interval follows from the clock and its bucket in the location
table. Pings are thus spread evenly, and a node that takes over continues the same schedule. Each
worker pings its share of the table; other workers pass on the responses that reach them. Only
unresponsive contacts are marked in the table, so a contact that responds costs no write.
"""

from __future__ import annotations

from contextlib import suppress

import cython

from proxy.errors import ShmError
from proxy.registrar.edit import Editor
from proxy.registrar.layout import (
    AT_EXPIRES,
    AT_FLAGS,
    AT_MODIFIED,
    AT_ORIGIN,
    AT_SILENT,
    BEHIND_NAT,
    BINDING,
    CONTACT,
    HEAD,
    RECEIVED,
    SOCKET,
    TAG,
)
from proxy.registrar.push import MARK as WAKES
from proxy.registrar.record import binding_count, is_live, string
from proxy.shm.cluster_page import ClusterPage
from proxy.shm.table import Table
from proxy.sip.address import Address, address_of
from proxy.sip.draft import Draft
from proxy.sip.scanner import hash_call_id

if not cython.compiled:
    from proxy.shm.words import get_u16, get_u32
    from proxy.sip.grammar import find_byte, same_text

COOKIE = b"z9hG4bKnat"
MARK = b";branch=" + COOKIE
LEAST = 80  # minimum response size, and search limit for the status line and the Via
BRANCH_BYTES = len(COOKIE) + 8
MISSED = 3  # consecutive missed pings after which a contact is tried last
OVERDUE = 0.99  # fraction of the granted expiry; some phones refresh only 30 s before it ends
PAUSE_MS = 1_000  # after a longer pause, skipped pings wait for the next round
_draft = Draft()

Ping = tuple[bytes, Address, int]  # datagram, destination, listener index


def pong_of(data: bytes) -> int:
    """Return `status << 32 | ping ID` for a response to a NAT ping, or -1 for anything else.

    This fast path expects our Via to be echoed unchanged. `NatPings.answered` handles other forms.
    """
    if len(data) < LEAST or not same_text(data, 0, 8, b"SIP/2.0 "):
        return -1
    line = find_byte(data, 12, LEAST, ord("\n"))
    at = -1 if line < 0 else find_byte(data, line, min(len(data), line + LEAST), ord(";"))
    digits = at + len(MARK)
    end = digits + 8
    if at < 0 or len(data) <= end or not same_text(data, at, digits, MARK):
        return -1
    if data[end] != ord(";") and data[end] != ord("\r"):
        return -1
    status = number = 0
    for at in range(8, 11):
        if not 48 <= data[at] <= 57:
            return -1
        status = status * 10 + data[at] - 48
    if not 100 <= status < 700:
        return -1
    for at in range(digits, end):
        if 48 <= data[at] <= 57:
            number = number * 16 + data[at] - 48
        elif 97 <= data[at] <= 102:
            number = number * 16 + data[at] - 87
        else:
            return -1
    return status << 32 | number


class NatPings:
    """One worker's NAT keepalive pings; `listeners` maps our host:port to a listener index."""

    def __init__(
        self,
        table: Table,
        editor: Editor,
        listeners: dict[bytes, int],
        cluster: ClusterPage | None = None,
    ) -> None:
        self.table = table
        self.editor = editor
        self.listeners = listeners
        self.cluster = cluster
        self.node = b""  # `;node=` and this node's ID, if other nodes share our addresses
        self.bucket = 0  # the next table bucket to ping
        self.turned_ms = 0
        self.round = 0
        # Consecutive unanswered pings by ping ID, for this round and the previous one.
        self.open: dict[int, int] = {}
        self.open_before: dict[int, int] = {}
        # Unresponsive contacts by ping ID, to be restored if a response arrives.
        self.silent: dict[int, tuple[bytes, bytes, bytes]] = {}
        self.silent_before: dict[int, tuple[bytes, bytes, bytes]] = {}

    def due(
        self, wall_ms: int, interval: int, share: int, shares: int, call_id: bytes
    ) -> list[Ping]:
        """Return the pings that are now due in part `share` of `shares` equal parts of the
        table.
        """
        buckets = self.table.bucket_mask + 1
        first = buckets * share // shares
        last = buckets * (share + 1) // shares
        round_ms = interval * 1_000
        now_at = first + (last - first) * (wall_ms % round_ms) // round_ms
        pings: list[Ping] = []
        if wall_ms - self.turned_ms > PAUSE_MS or not first <= self.bucket <= last:
            self.bucket = now_at
        elif wall_ms // round_ms != self.round:
            self._ping_until(last, wall_ms // 1_000, interval, call_id, pings)
            self.bucket = first
        if wall_ms // round_ms != self.round:
            self._begin_round(wall_ms // round_ms)
        self.turned_ms = wall_ms
        self._ping_until(now_at, wall_ms // 1_000, interval, call_id, pings)
        return pings

    def _begin_round(self, number: int) -> None:
        self.round = number
        self.open_before, self.open = self.open, {}
        self.silent_before, self.silent = self.silent, {}

    def _ping_until(
        self, end: int, now: int, interval: int, call_id: bytes, pings: list[Ping]
    ) -> None:
        while self.bucket < end:
            for aor, payload in self.table.in_bucket(self.bucket):
                at = HEAD
                for _ in range(binding_count(payload)):
                    if self._wants_ping(payload, at, now, interval):
                        self._ping(aor, payload, at, now, call_id, pings)
                    at += BINDING
            self.bucket += 1

    def _wants_ping(self, payload: bytes, at: int, now: int, interval: int) -> bool:
        """Return True for a live NAT binding of this node that was not refreshed recently."""
        return (
            get_u16(payload, at + AT_FLAGS) & BEHIND_NAT != 0
            and is_live(payload, at, now)
            and get_u32(payload, at + AT_MODIFIED) + interval <= now
            and (
                self.cluster is None
                or self.cluster.acts_for(string(payload, at, TAG), get_u16(payload, at + AT_ORIGIN))
            )
        )

    def _ping(
        self, aor: bytes, payload: bytes, at: int, now: int, call_id: bytes, pings: list[Ping]
    ) -> None:
        """Queue a ping from the socket that the contact registered on, as its NAT requires."""
        socket = string(payload, at, SOCKET)
        listener = self.listeners.get(socket, -1)
        contact, received = string(payload, at, CONTACT), string(payload, at, RECEIVED)
        host, _, port = received.rpartition(b":")
        if listener < 0 or not port.isdigit():  # connections have their own keepalive
            return
        try:
            address = address_of(host, int(port))
        except (ValueError, OverflowError):  # a database row may hold an invalid address
            return
        number = hash_call_id(aor + received + contact)
        missed = self.open_before.pop(number, 0)
        self.open[number] = missed + 1
        if missed >= MISSED or get_u16(payload, at + AT_SILENT):
            self.silent[number] = (aor, contact, received)
            if self._look_after(aor, contact, payload, at, missed, now):
                return
        pings.append((self.options(contact, socket, number, call_id), address, listener))

    def _look_after(
        self, aor: bytes, contact: bytes, payload: bytes, at: int, missed: int, now: int
    ) -> bool:
        """Mark a contact as unresponsive, or remove it if its re-registration is overdue too.

        Return True if it was removed.
        """
        modified, expires = get_u32(payload, at + AT_MODIFIED), get_u32(payload, at + AT_EXPIRES)
        received = string(payload, at, RECEIVED)
        is_overdue = expires != 0 and now > modified + (expires - modified) * OVERDUE
        with suppress(ShmError):  # the record is locked; the next ping retries
            # a push client may be asleep
            if missed >= MISSED and is_overdue and not contact.endswith(WAKES):
                self.editor.remove_contact(aor, contact, now, now * 1_000, received)
                return True
            if not get_u16(payload, at + AT_SILENT):
                self.editor.mark_silent(aor, contact, True, now * 1_000, received)
        return False

    def options(self, contact: bytes, socket: bytes, number: int, call_id: bytes) -> bytes:
        """Build an OPTIONS ping whose branch carries the ping ID `number`."""
        name = b"%08x" % number
        draft = _draft
        draft.begin()
        draft.add(b"OPTIONS ")
        draft.add(contact)
        draft.add(b" SIP/2.0\r\nVia: SIP/2.0/UDP ")
        draft.add(socket)
        draft.add(self.node)
        draft.add(b";branch=z9hG4bKnat")
        draft.add(name)
        draft.add(b";rport\r\nMax-Forwards: 70\r\nFrom: <sip:")
        draft.add(socket)
        draft.add(b">;tag=")
        draft.add(name)
        draft.add(b"\r\nTo: <")
        draft.add(contact)
        draft.add(b">\r\nCall-ID: ")
        draft.add(call_id)
        draft.add(b"\r\nCSeq: ")
        draft.add_number(self.round)
        draft.add(b" OPTIONS\r\nContent-Length: 0\r\n\r\n")
        return draft.take()

    def answered(self, branch: bytes, wall_ms: int) -> bool:
        """Handle a response by its Via branch; return True if it is for a NAT ping.

        Any status code shows that the contact is alive.
        """
        if len(branch) != BRANCH_BYTES or not branch.startswith(COOKIE):
            return False
        try:
            number = int(branch[-8:], 16)
        except ValueError:
            return False
        self.hear([number], wall_ms)
        return True

    def hear(self, numbers: list[int], wall_ms: int) -> list[int]:
        """Record responses by ping ID and return the IDs of pings that this worker did not send.

        Bits above the low 32 of each number are ignored.
        """
        others: list[int] = []
        for one in numbers:
            number = one & 0xFFFFFFFF
            if self.open.pop(number, 0) + self.open_before.pop(number, 0) == 0:
                others.append(number)
                continue
            found = self.silent.pop(number, None) or self.silent_before.pop(number, None)
            if found is not None:
                aor, contact, received = found
                with suppress(ShmError):  # retried on the next response
                    self.editor.mark_silent(aor, contact, False, wall_ms, received)
        return others
