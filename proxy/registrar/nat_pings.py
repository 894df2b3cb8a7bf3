"""NAT keepalive: OPTIONS pings that keep NAT bindings open and detect dead contacts.

A contact is pinged once per interval, at a moment computed from the clock and the contact's bucket
in the location table. Pings are thus spread evenly, and after a failover the other node continues
the same schedule.

Each worker pings the contacts in its part of the table. A worker that receives the response to
another worker's ping passes it on. Only unresponsive contacts are marked in the table, so a contact
that responds costs no write.
"""

from __future__ import annotations

from contextlib import suppress

import cython

from proxy.errors import ShmError
from proxy.registrar.edit import LocationEditor
from proxy.registrar.layout import (
    BINDING_HEADER_BYTES,
    CONTACT_STRING_INDEX,
    EXPIRES_OFFSET,
    FLAG_BEHIND_NAT,
    FLAGS_OFFSET,
    HEADER_BYTES,
    IS_UNRESPONSIVE_OFFSET,
    MODIFIED_TIME_OFFSET,
    ORIGIN_NODE_OFFSET,
    RECEIVED_ADDRESS_STRING_INDEX,
    SHARING_TAG_STRING_INDEX,
    SOCKET_STRING_INDEX,
)
from proxy.registrar.ping_batch import PingBatch
from proxy.registrar.ping_counts import PingCounts, PingResponses
from proxy.registrar.push import PUSH_CONTACT_URI_SUFFIX
from proxy.registrar.record import (
    binding_text_field_equals,
    is_binding_live,
    offset_of_binding_string,
    read_binding_text_field,
)
from proxy.registrar.second_flow import find_second_flow
from proxy.shm.bucket_copy import BucketCopy, RecordCopy
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.shm.table import SharedHashTable
from proxy.sip.address import Address
from proxy.sip.bytes_builder import BytesBuilder

if not cython.compiled:
    from proxy.registrar.record import binding_count_in_buffer
    from proxy.shm.little_endian import get_u16, get_u32
    from proxy.sip.grammar import find_byte, slice_equals
    from proxy.sip.scanner import fnv1a

_PING_VIA_BRANCH_PREFIX = b"z9hG4bKnat"
_BRANCH_PARAMETER = b";branch=" + _PING_VIA_BRANCH_PREFIX
# minimum response size, and search limit for the status line and the Via
_MIN_PING_RESPONSE_BYTES = 80
_PING_VIA_BRANCH_BYTES = len(_PING_VIA_BRANCH_PREFIX) + 8
_MAX_MISSED_PINGS = 3  # consecutive missed pings after which a contact is tried last
# fraction of the granted expiry; some phones refresh only 30 s before it ends
_EXPIRES_FRACTION_UNTIL_OVERDUE = 0.99
_MAX_PING_CATCH_UP_MS = 1_000  # after a longer pause, skipped pings wait for the next round
_TYPICAL_RECORD_BYTES = 384
_LAST_HEADERS = b">\r\nCall-ID: %b\r\nCSeq: %d OPTIONS\r\nContent-Length: 0\r\n\r\n"
_HEX_DIGITS = b"0123456789abcdef"
_PING_ID_MASK = 0xFFFF_FFFF


def parse_ping_response(data: bytes, size: int) -> int:
    """Recognise a response to a NAT keepalive ping without parsing it fully (fast path).

    Return the status code and the ping ID packed as `status << 32 | ping_id`, or -1 for any other
    datagram. This works only if the phone has copied our Via unchanged. Other responses are parsed
    and go to `NatPingScheduler.on_response`.
    """
    if size < _MIN_PING_RESPONSE_BYTES or data[3] != ord("/") or not slice_equals(data, 0, 8, b"SIP/2.0 "):
        return -1
    line_end = find_byte(data, 12, _MIN_PING_RESPONSE_BYTES, ord("\n"))
    offset = -1 if line_end < 0 else find_byte(data, line_end, min(size, line_end + _MIN_PING_RESPONSE_BYTES), ord(";"))
    digits = offset + len(_BRANCH_PARAMETER)
    end = digits + 8
    if offset < 0 or size <= end or not slice_equals(data, offset, digits, _BRANCH_PARAMETER):
        return -1
    if data[end] != ord(";") and data[end] != ord("\r"):
        return -1
    status = number = 0
    for offset in range(8, 11):
        if not 48 <= data[offset] <= 57:
            return -1
        status = status * 10 + data[offset] - 48
    if not 100 <= status < 700:
        return -1
    for offset in range(digits, end):
        if 48 <= data[offset] <= 57:
            number = number * 16 + data[offset] - 48
        elif 97 <= data[offset] <= 102:
            number = number * 16 + data[offset] - 87
        else:
            return -1
    return status << 32 | number


def _add_ping_id(draft: BytesBuilder, ping_id: int) -> None:
    digits = _HEX_DIGITS
    draft.add_slice(_HEX_DIGITS, 0, 8)
    for index in range(8):
        draft.buffer[draft.length - 1 - index] = digits[ping_id >> 4 * index & 15]


class NatPingScheduler:
    """The scheduler of one worker's OPTIONS pings, which keep the NAT mappings of phones open.

    It also detects contacts that no longer respond. `listeners` maps each local host:port to its
    listener index.
    """

    def __init__(
        self,
        table: SharedHashTable,
        location_editor: LocationEditor,
        listeners: dict[bytes, int],
        cluster: SharedClusterState | None = None,
    ) -> None:
        self.table = table
        self.location_editor = location_editor
        self.listeners = listeners
        self.advertised_addresses: tuple[Address, ...] = ()  # by listener; without them, pings show the local ones
        self.cluster = cluster
        # `;node=` and this node's ID, if other nodes share our addresses
        self.via_node_parameter = b""
        self._bucket, self._batch, self._last_headers = BucketCopy(table), PingBatch(), b""
        self._socket, self._listener, self._sent_by = b"", -1, b""  # those of the previous ping
        self.next_table_bucket = 0  # the next table bucket to ping
        self.last_run_at_ms = 0
        self.ping_cycle_number = 0
        self.ignores_misses_until = 0  # Unix time; set when this server may have dropped the responses
        # Consecutive unanswered pings by ping ID, for this round and the previous one.
        self.missed_ping_counts, self.missed_pings_in_previous_cycle = PingCounts(), PingCounts()
        # Unresponsive contacts by ping ID, to be restored if a response arrives.
        self.unresponsive_contacts: dict[int, tuple[bytes, bytes, bytes]] = {}
        self.unresponsive_in_previous_cycle: dict[int, tuple[bytes, bytes, bytes]] = {}

    def collect_due_pings(
        self, wall_ms: int, interval_s: int, worker_index: int, worker_count: int, call_id: bytes
    ) -> PingBatch:
        """Return the NAT keepalive pings that this worker must send now. The next call reuses the batch.

        Each contact is pinged every `interval_s` seconds. The location table is split into
        `worker_count` equal parts, and this worker pings the contacts in the part with the index
        `worker_index`.
        """
        buckets = self.table.bucket_mask + 1
        first_bucket = buckets * worker_index // worker_count
        end_bucket = buckets * (worker_index + 1) // worker_count
        round_ms = interval_s * 1_000
        now_at = first_bucket + (end_bucket - first_bucket) * (wall_ms % round_ms) // round_ms
        self._batch.clear()
        self._select_socket(b"")
        if (
            wall_ms - self.last_run_at_ms > _MAX_PING_CATCH_UP_MS
            or not first_bucket <= self.next_table_bucket <= end_bucket
        ):
            self.next_table_bucket = now_at
        elif wall_ms // round_ms != self.ping_cycle_number:
            self._queue_pings_up_to_bucket(end_bucket, wall_ms // 1_000, interval_s, call_id)
            self.next_table_bucket = first_bucket
        if wall_ms // round_ms != self.ping_cycle_number:
            self._begin_ping_cycle(wall_ms // round_ms)
        self.last_run_at_ms = wall_ms
        self._queue_pings_up_to_bucket(now_at, wall_ms // 1_000, interval_s, call_id)
        return self._batch

    def _begin_ping_cycle(self, cycle_number: int) -> None:
        self.ping_cycle_number = cycle_number
        self.missed_pings_in_previous_cycle, self.missed_ping_counts = self.missed_ping_counts, PingCounts()
        self.unresponsive_in_previous_cycle = self.unresponsive_contacts
        self.unresponsive_contacts = {}

    def _queue_pings_up_to_bucket(self, end_bucket: int, now: int, interval: int, call_id: bytes) -> None:
        self._last_headers = _LAST_HEADERS % (call_id, self.ping_cycle_number)
        while self.next_table_bucket < end_bucket:
            self.next_table_bucket = self.table.next_used_bucket(self.next_table_bucket, end_bucket - 1)
            heads = self.table.prefetch_buckets(self.next_table_bucket, end_bucket, _TYPICAL_RECORD_BYTES)
            for head_at in range(0, len(heads), 4):
                if get_u32(heads, head_at):
                    for index in range(self._bucket.read(self.next_table_bucket)):
                        self._queue_pings_of_aor(self._bucket.record_at(index), now, interval)
                self.next_table_bucket += 1

    def _queue_pings_of_aor(self, record: RecordCopy, now: int, interval: int) -> None:
        offset = HEADER_BYTES
        for _ in range(binding_count_in_buffer(record.payload, record.payload_size)):
            if self._needs_ping(record.payload, offset, now, interval):
                self._queue_ping(record, offset, now)
            offset += BINDING_HEADER_BYTES

    def _needs_ping(self, payload: bytes, offset: int, now: int, interval: int) -> bool:
        """Return True if this node must send NAT keepalive pings to the binding at `offset`.

        The binding must be live and behind NAT, and this node must be responsible for it. A binding
        whose expiry is at most `interval` seconds needs no pings, because its refreshes keep the
        NAT open.

        Any other binding is pinged even right after a REGISTER. Pings follow a fixed schedule, so
        skipping one could leave the NAT without traffic for up to two intervals.
        """
        return (
            get_u16(payload, offset + FLAGS_OFFSET) & FLAG_BEHIND_NAT != 0
            and is_binding_live(payload, offset, now)
            and not 0
            < get_u32(payload, offset + EXPIRES_OFFSET)
            <= get_u32(payload, offset + MODIFIED_TIME_OFFSET) + interval
            and (
                self.cluster is None
                or self.cluster.is_this_node_responsible_for_record(
                    # a binding has no tag if it was saved before one was configured
                    read_binding_text_field(payload, offset, SHARING_TAG_STRING_INDEX)
                    or self.location_editor.registrar_rules.tag,
                    get_u16(payload, offset + ORIGIN_NODE_OFFSET),
                )
            )
        )

    def _queue_ping(self, record: RecordCopy, offset: int, now: int) -> None:
        """Add an OPTIONS ping for the binding at `offset` to the batch.

        The ping is sent from the socket on which the contact registered, because the phone's NAT
        would drop a ping from any other socket.
        """
        payload = record.payload
        if not binding_text_field_equals(payload, offset, SOCKET_STRING_INDEX, self._socket):
            self._select_socket(read_binding_text_field(payload, offset, SOCKET_STRING_INDEX))
        if self._listener >= 0:
            text, start = payload, offset_of_binding_string(payload, offset, RECEIVED_ADDRESS_STRING_INDEX)
            end = offset_of_binding_string(payload, offset, RECEIVED_ADDRESS_STRING_INDEX + 1)
            # A peer that seems to have failed may be receiving the responses behind a broken link.
            node = get_u16(payload, offset + ORIGIN_NODE_OFFSET)
            counts_misses = self.cluster is None or not self.cluster.has_adopted(node)
        else:
            received = self._select_other_socket(record.payload_bytes(), offset, now)
            text, start, end, counts_misses = received, 0, len(received), False
        if self._listener < 0 or not self._batch.begin_entry(self._listener, text, start, end):
            return  # connections have their own keepalive
        ping_id = 31 * fnv1a(record.key, 0, record.key_size) + fnv1a(text, start, end)
        start = offset_of_binding_string(payload, offset, CONTACT_STRING_INDEX)
        end = offset_of_binding_string(payload, offset, CONTACT_STRING_INDEX + 1)
        ping_id = 31 * ping_id + fnv1a(payload, start, end) & _PING_ID_MASK
        missed = self._count_ping(ping_id, counts_misses, now)
        is_unresponsive = missed >= _MAX_MISSED_PINGS or get_u16(payload, offset + IS_UNRESPONSIVE_OFFSET) != 0
        if not (counts_misses and is_unresponsive and self._on_unresponsive(record, ping_id, offset, missed, now)):
            self._add_options(payload, start, end, ping_id)

    def _count_ping(self, ping_id: int, counts_misses: bool, now: int) -> int:
        """Count a ping as missed until its response arrives, and return how many were missed before it."""
        missed = self.missed_pings_in_previous_cycle.pop(ping_id)
        if now < self.ignores_misses_until:
            missed = min(missed, _MAX_MISSED_PINGS - 1)
        self.missed_ping_counts.put(ping_id, missed + 1 if counts_misses else 1)
        return missed

    def _select_socket(self, socket: bytes) -> None:
        self._socket, self._listener = socket, self.listeners.get(socket, -1)
        is_advertised = self._listener >= 0 and len(self.advertised_addresses) > 0
        self._sent_by = self.advertised_addresses[self._listener].hostport if is_advertised else socket

    def _select_other_socket(self, payload: bytes, offset: int, now: int) -> bytes:
        """Select a socket for a binding whose own is not among our listeners, and return the address to ping."""
        received = read_binding_text_field(payload, offset, RECEIVED_ADDRESS_STRING_INDEX)
        flow = find_second_flow(payload, read_binding_text_field(payload, offset, CONTACT_STRING_INDEX), now)
        if flow is not None:
            self._select_socket(flow.socket)
            received = flow.received
        if self._listener < 0 and (
            self.cluster is None or self.cluster.local_node_id == get_u16(payload, offset + ORIGIN_NODE_OFFSET)
        ):
            self._select_socket(self._find_readdressed_listener(self._socket))
        return received

    def _find_readdressed_listener(self, socket: bytes) -> bytes:
        """Return the listener behind NAT that has the port and IP version of a former one; empty if there is none.

        A restarted container has a new local address, but the phones still see the advertised one.
        """
        port = socket[socket.rfind(b":") :]
        for name, listener in self.listeners.items() if self.advertised_addresses else ():
            is_similar = name.endswith(port) and name.startswith(b"[") == socket.startswith(b"[")
            if is_similar and self.advertised_addresses[listener].hostport != name:
                return name
        return b""

    def _on_unresponsive(self, record: RecordCopy, ping_id: int, offset: int, missed_pings: int, now: int) -> bool:
        """Handle a contact that has missed NAT keepalive pings; return True if it was removed.

        The contact is removed if it has missed `_MAX_MISSED_PINGS` pings and is also late in
        refreshing its registration. Otherwise it is only marked as unresponsive. A contact with a
        push token is never removed here, because its app may be suspended.
        """
        aor, payload = record.key_bytes(), record.payload
        modified = get_u32(payload, offset + MODIFIED_TIME_OFFSET)
        expires = get_u32(payload, offset + EXPIRES_OFFSET)
        received = read_binding_text_field(payload, offset, RECEIVED_ADDRESS_STRING_INDEX)
        contact = read_binding_text_field(payload, offset, CONTACT_STRING_INDEX)
        self.unresponsive_contacts[ping_id] = (aor, contact, received)
        is_overdue = expires != 0 and now > modified + (expires - modified) * _EXPIRES_FRACTION_UNTIL_OVERDUE
        with suppress(ShmError):  # the record is locked; the next ping retries
            # a push client may be suspended
            if missed_pings >= _MAX_MISSED_PINGS and is_overdue and not contact.endswith(PUSH_CONTACT_URI_SUFFIX):
                self.location_editor.remove_contact(aor, contact, now, now * 1_000, received)
                return True
            if not get_u16(payload, offset + IS_UNRESPONSIVE_OFFSET):
                self.location_editor.set_contact_unresponsive(aor, contact, True, now * 1_000, received)
        return False

    def _add_options(self, payload: bytes, contact_start: int, contact_end: int, ping_id: int) -> None:
        """Complete the batch's current entry with an OPTIONS whose branch carries `ping_id`."""
        draft = self._batch.builder
        draft.add(b"OPTIONS ")
        draft.add_slice(payload, contact_start, contact_end)
        draft.add(b" SIP/2.0\r\nVia: SIP/2.0/UDP ")
        draft.add(self._sent_by)
        draft.add(self.via_node_parameter)
        draft.add(b";branch=z9hG4bKnat")
        _add_ping_id(draft, ping_id)
        draft.add(b";rport\r\nMax-Forwards: 70\r\nFrom: <sip:")
        draft.add(self._sent_by)
        draft.add(b">;tag=")
        _add_ping_id(draft, ping_id)
        draft.add(b"\r\nTo: <")
        draft.add_slice(payload, contact_start, contact_end)
        draft.add(self._last_headers)
        self._batch.end_entry()

    def on_response(self, branch: bytes, wall_ms: int) -> bool:
        """Handle a response by its Via branch; return True if it is for a NAT ping.

        Any status code shows that the contact is alive.
        """
        if len(branch) != _PING_VIA_BRANCH_BYTES or not branch.startswith(_PING_VIA_BRANCH_PREFIX):
            return False
        try:
            ping_id = int(branch[-8:], 16)
        except ValueError:
            return False
        self._record_response(ping_id & _PING_ID_MASK, wall_ms)
        return True

    def record_ping_responses(self, responses: PingResponses, wall_ms: int) -> list[int]:
        """Record that NAT keepalive pings got a response with any status code, so their contacts are alive.

        Return the IDs for which this worker has no outstanding ping, such as pings that another worker sent.
        """
        foreign_ids: list[int] = []
        for index in range(responses.count):
            ping_id = responses.response_at(index) & _PING_ID_MASK
            if not self._record_response(ping_id, wall_ms):
                foreign_ids.append(ping_id)
        return foreign_ids

    def _record_response(self, ping_id: int, wall_ms: int) -> bool:
        """Return False if the ping is not outstanding."""
        if self.missed_ping_counts.pop(ping_id) + self.missed_pings_in_previous_cycle.pop(ping_id) == 0:
            return False
        if not self.unresponsive_contacts and not self.unresponsive_in_previous_cycle:
            return True
        unresponsive = self.unresponsive_contacts.pop(ping_id, None) or self.unresponsive_in_previous_cycle.pop(
            ping_id, None
        )
        if unresponsive is not None:
            aor, contact, received = unresponsive
            with suppress(ShmError):  # retried on the next response
                self.location_editor.set_contact_unresponsive(aor, contact, False, wall_ms, received)
        return True
