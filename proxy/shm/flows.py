"""Shared tables that show all processes which stream connections (flows) are open.

A flow ID consists of the streams process index (8 bits), the slot (24 bits) and a serial number (32
bits). The flow is open as long as its slot holds that serial. Serials start at an arbitrary value
and continue across process restarts, so a stored flow ID never refers to another connection.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.shm import layout
from proxy.shm.arena import Arena

FILE_TYPE_TAG: Final = b"flows"
FILE_LAYOUT_DESCRIPTION: Final = (
    "u32 serial state top | slots of 64: u32 serial bound opened, u16 listener, u8 transport ours, u16 length, sockaddr"
)
_MAX_FLOWS_PER_PROCESS: Final = 1 << 17
STREAMS_PROCESS_STATE_STOPPED: Final = 0  # process state: not running
STREAMS_PROCESS_STATE_ACCEPTING: Final = 1
STREAMS_PROCESS_STATE_DRAINING: Final = 2  # replaced in an upgrade; it keeps its connections and gets no new ones

_LAST_FLOW_SERIAL_OFFSET = layout.HEADER_BYTES
_STREAMS_PROCESS_STATE_OFFSET = layout.HEADER_BYTES + 4
_SLOT_HIGH_WATER_MARK_OFFSET = layout.HEADER_BYTES + 8
_FLOW_SLOTS_OFFSET = layout.HEADER_BYTES + layout.CACHE_LINE_BYTES
_FLOW_SLOT_BYTES = layout.CACHE_LINE_BYTES
_SERIAL_IF_REGISTERED_OFFSET = 4
_OPENED_AT_S_OFFSET = 8
_LISTENER_ID_OFFSET = 12
_TRANSPORT_OFFSET = 14
_SOCKADDR_LENGTH_OFFSET = 16
_SOCKADDR_OFFSET = 20
_SERIAL_IF_HALF_CLOSED_OFFSET = 60  # copy of the serial while half-closed: only responses are sent
_MASK32 = 0xFFFFFFFF
_STREAMS_PROCESS_STATE_STOPPED = STREAMS_PROCESS_STATE_STOPPED
_SLOT_INDEX_MASK = 0xFFFFFF


class Flow(NamedTuple):
    """An open TCP, TLS or WebSocket connection."""

    flow_id: int
    opened_at: int  # wall-clock seconds
    has_registration: bool  # a contact is registered over this connection
    listener: int
    transport: int
    is_outbound: bool  # opened by this server
    sockaddr: bytes


class FlowTable:
    """The shared table of the TCP, TLS and WebSocket connections that one process handles.

    Only that process, called a streams process, opens and closes them. The table lets every other
    process check whether a connection (flow) is still open.
    """

    def __init__(self, arena: Arena, process_index: int) -> None:
        self.arena = arena
        self.process_index = process_index

    @staticmethod
    def create(process_index: int, initial_flow_serial: int) -> FlowTable:
        """Create an empty table of TCP, TLS and WebSocket connections in anonymous shared memory.

        Args:
            process_index: The index of the streams process, which handles these connections.
            initial_flow_serial: An arbitrary start value for the serial number that makes each flow
                ID unique.
        """
        arena = Arena.anonymous(_FLOW_SLOTS_OFFSET + _MAX_FLOWS_PER_PROCESS * _FLOW_SLOT_BYTES)
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (_MAX_FLOWS_PER_PROCESS, process_index))
        arena.put_u32(_LAST_FLOW_SERIAL_OFFSET, initial_flow_serial & _MASK32)
        return FlowTable(arena, process_index)

    @staticmethod
    def from_shared_memory(arena: Arena) -> FlowTable:
        """Return the flow table in an existing mapping, without modifying it."""
        slots, process_index = layout.read_shared_file_header(
            arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION
        ).sizes_and_offsets[:2]
        layout.raise_if_file_header_invalid(
            arena,
            slots != _MAX_FLOWS_PER_PROCESS
            or arena.size != _FLOW_SLOTS_OFFSET + _MAX_FLOWS_PER_PROCESS * _FLOW_SLOT_BYTES,
        )
        return FlowTable(arena, process_index)

    # -- used by the owning process ------------------------------------------------------------

    def reset(self) -> None:
        """Empty the table and mark its owner as accepting connections.

        The owner is a streams process, which handles TCP, TLS and WebSocket connections. It calls
        this when it starts.
        """
        self.set_owner_process_state(STREAMS_PROCESS_STATE_STOPPED)
        self.arena.zero(_FLOW_SLOTS_OFFSET, self.arena.u32(_SLOT_HIGH_WATER_MARK_OFFSET) * _FLOW_SLOT_BYTES)
        self.arena.put_u32(_SLOT_HIGH_WATER_MARK_OFFSET, 0)
        self.set_owner_process_state(STREAMS_PROCESS_STATE_ACCEPTING)

    def set_owner_process_state(self, state: int) -> None:
        """Set the state of the streams process, which handles the connections in this table.

        `STREAMS_PROCESS_STATE_ACCEPTING` means that the process accepts connections.
        `STREAMS_PROCESS_STATE_STOPPED` marks all its connections as closed.
        """
        self.arena.put_u32(_STREAMS_PROCESS_STATE_OFFSET, state)

    def add_connection(
        self, slot: int, listener: int, transport: int, is_outbound: bool, now: int, sockaddr: bytes
    ) -> int:
        """Store a new TCP, TLS or WebSocket connection in `slot` and return its flow ID.

        `listener` is the ID of the local listener, `now` the time in Unix seconds and `sockaddr`
        the remote socket address.
        """
        arena, offset = self.arena, _slot_offset(slot)
        serial = (arena.u32(_LAST_FLOW_SERIAL_OFFSET) + 1) & _MASK32 or 1
        arena.put_u32(_LAST_FLOW_SERIAL_OFFSET, serial)
        arena.put_u32(offset + _OPENED_AT_S_OFFSET, now)
        arena.put_u16(offset + _LISTENER_ID_OFFSET, listener)
        arena.put_u16(offset + _TRANSPORT_OFFSET, transport | is_outbound << 8)
        self.set_peer_address(slot, sockaddr)
        if slot >= arena.u32(_SLOT_HIGH_WATER_MARK_OFFSET):
            arena.put_u32(_SLOT_HIGH_WATER_MARK_OFFSET, slot + 1)
        arena.put_u32(offset, serial)
        return self.process_index << 56 | slot << 32 | serial

    def set_peer_address(self, slot: int, sockaddr: bytes) -> None:
        """Store the remote socket address of the connection in `slot`."""
        self.arena.put_u16(_slot_offset(slot) + _SOCKADDR_LENGTH_OFFSET, len(sockaddr))
        self.arena.put(_slot_offset(slot) + _SOCKADDR_OFFSET, sockaddr)

    def mark_half_closed(self, slot: int) -> None:
        """Mark a connection as half-closed by the peer, so that only responses are sent on it."""
        self.arena.put_u32(_slot_offset(slot) + _SERIAL_IF_HALF_CLOSED_OFFSET, self.arena.u32(_slot_offset(slot)))
        self.arena.put_u32(_slot_offset(slot), 0)

    def mark_connection_closed(self, slot: int) -> None:
        """Mark the connection in `slot` as closed."""
        self.arena.put_u32(_slot_offset(slot), 0)
        self.arena.put_u32(_slot_offset(slot) + _SERIAL_IF_HALF_CLOSED_OFFSET, 0)

    # -- used by any process -------------------------------------------------------------------

    @property
    def owner_process_state(self) -> int:
        """The state of the streams process, which handles the connections in this table.

        It is one of the `STREAMS_PROCESS_STATE_*` values.
        """
        return self.arena.u32(_STREAMS_PROCESS_STATE_OFFSET)

    def is_open(self, flow_id: int) -> bool:
        """Return True if the connection with this flow ID is open."""
        slot = flow_id >> 32 & _SLOT_INDEX_MASK
        if (
            slot >= _MAX_FLOWS_PER_PROCESS
            or self.arena.u32(_STREAMS_PROCESS_STATE_OFFSET) == _STREAMS_PROCESS_STATE_STOPPED
        ):
            return False
        return 0 < self.arena.u32(_slot_offset(slot)) == flow_id & _MASK32

    def can_send_responses(self, flow_id: int) -> bool:
        """Return True if responses can still be sent on this flow (open or half-closed)."""
        if self.is_open(flow_id):
            return True
        slot = flow_id >> 32 & _SLOT_INDEX_MASK
        if slot >= _MAX_FLOWS_PER_PROCESS or self.owner_process_state == STREAMS_PROCESS_STATE_STOPPED:
            return False
        return 0 < self.arena.u32(_slot_offset(slot) + _SERIAL_IF_HALF_CLOSED_OFFSET) == flow_id & _MASK32

    def mark_flow_as_used_by_registration(self, flow_id: int) -> None:
        """Record that a contact has registered over this open flow."""
        self.arena.put_u32(
            _slot_offset(flow_id >> 32 & _SLOT_INDEX_MASK) + _SERIAL_IF_REGISTERED_OFFSET, flow_id & _MASK32
        )

    def has_registration(self, flow_id: int) -> bool:
        """Return True if a contact has registered over this flow."""
        return (
            self.arena.u32(_slot_offset(flow_id >> 32 & _SLOT_INDEX_MASK) + _SERIAL_IF_REGISTERED_OFFSET)
            == flow_id & _MASK32
        )

    def list_open_flows(self) -> list[Flow]:
        """Return all open connections. No lock is taken, so the data of a connection that changes
        meanwhile may be inconsistent.
        """
        slot_count = (
            self.arena.u32(_SLOT_HIGH_WATER_MARK_OFFSET)
            if self.owner_process_state != STREAMS_PROCESS_STATE_STOPPED
            else 0
        )
        return [flow for slot in range(slot_count) if (flow := self._read_flow(slot)) is not None]

    def _read_flow(self, slot: int) -> Flow | None:
        arena, offset = self.arena, _slot_offset(slot)
        serial = arena.u32(offset)
        if not serial:
            return None
        kind = arena.u16(offset + _TRANSPORT_OFFSET)
        return Flow(
            self.process_index << 56 | slot << 32 | serial,
            arena.u32(offset + _OPENED_AT_S_OFFSET),
            arena.u32(offset + _SERIAL_IF_REGISTERED_OFFSET) == serial,
            arena.u16(offset + _LISTENER_ID_OFFSET),
            kind & 255,
            bool(kind >> 8),
            arena.copy(
                offset + _SOCKADDR_OFFSET,
                min(arena.u16(offset + _SOCKADDR_LENGTH_OFFSET), _FLOW_SLOT_BYTES - _SOCKADDR_OFFSET),
            ),
        )


class FlowTables:
    """This node's tables of open TCP, TLS and WebSocket connections: one `FlowTable` for each
    process that handles such connections.
    """

    def __init__(self, tables: list[FlowTable]) -> None:
        self.tables = tables

    def is_open(self, flow_id: int) -> bool:
        """Return True if the connection with this flow ID is open."""
        process_index = flow_id >> 56
        if process_index >= len(self.tables):
            return False
        table: FlowTable = self.tables[process_index]
        return table.is_open(flow_id)

    def can_send_responses(self, flow_id: int) -> bool:
        """Return True if responses can still be sent on this flow (open or half-closed)."""
        process_index = flow_id >> 56
        return process_index < len(self.tables) and self.tables[process_index].can_send_responses(flow_id)

    def mark_flow_as_used_by_registration(self, flow_id: int) -> None:
        """Record that a contact has registered over this flow, if it is open."""
        if self.is_open(flow_id):
            table: FlowTable = self.tables[flow_id >> 56]
            table.mark_flow_as_used_by_registration(flow_id)


def _slot_offset(slot: int) -> int:
    return _FLOW_SLOTS_OFFSET + slot * _FLOW_SLOT_BYTES
