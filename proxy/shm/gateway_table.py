"""The health state and call statistics of each gateway, shared by a node's processes.

A gateway keeps its row for as long as its name is configured, including across reloads. Each field
is one word, so a crash between two stores leaves valid values. Only row allocation takes the lock.
"""

from __future__ import annotations

from proxy.errors import LockTimeout, ShmError, TableFull
from proxy.limits import bounds
from proxy.shm import layout
from proxy.shm.arena import Arena
from proxy.shm.hash_functions import fnv1a, mix64

FILE_TYPE_TAG = b"gateways"
FILE_LAYOUT_DESCRIPTION = (
    "lock rows | row 512: length hash disabled down misses answers probed resized u32; "
    "rests retry changed heard u64; name 64; reason 48; 8 x u64 counts; "
    "28 x u64 code at bit 48, count; registration cseq u32, sent until u64"
)
_MASK32 = 0xFFFFFFFF  # Cython would compile a literal this large to a Python int
# generation of the current gateway snapshot file
_GATEWAY_LIST_VERSION_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET
# database load attempts, successful or not
_DB_LOAD_ATTEMPTS_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET + 8
# 1 while a database load is in progress
_IS_LOADING_FROM_DB_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET + 16
_LOCK_OFFSET = layout.HEADER_BYTES
_MAX_LOCK_ATTEMPTS = 50
_ROWS_OFFSET = layout.HEADER_BYTES + layout.CACHE_LINE_BYTES
_ROW_BYTES = 512
_MAX_NAME_BYTES = bounds.MAX_GATEWAY_NAME_BYTES
_DOWN_REASON_BYTES = 48
_NAME_LENGTH_OFFSET = 0
_NAME_HASH_OFFSET = 4
_LAST_USE_TIME_OFFSET = 8
_NAME_OFFSET = 80
_DOWN_REASON_OFFSET = 144
_COUNTERS_OFFSET = 192
_STATUS_CODE_COUNTERS_OFFSET = 256
_MAX_STATUS_CODE_COUNTERS = 28
_STATUS_CODE_SHIFT = 48
_FAILURE_COUNT_MASK = 0xFFFF_FFFF_FFFF  # the bits below the status code

# Field offsets within a row. 32-bit fields:
IS_DISABLED_FIELD = 12  # 1: disabled by the operator
IS_DOWN_FIELD = 16  # 1: the gateway does not respond
CONSECUTIVE_TIMEOUTS_FIELD = 20  # consecutive attempts without a response
CONSECUTIVE_RESPONSES_FIELD = 24  # consecutive responses since it went down
RESPONDS_TO_OPTIONS_FIELD = 28  # 1: it has responded to an OPTIONS ping
CALL_LIMIT_OVERRIDE_FIELD = 32  # call limit set by the operator, plus one; 0: as configured
CONSECUTIVE_503S_FIELD = 72  # consecutive calls that it has rejected with 503, without Retry-After
RECOVERED_AT_FIELD = 76  # wall-clock seconds at which it last responded after a failure, or was reported as restarted
# 64-bit fields:
PAUSED_UNTIL_FIELD = 40  # wall-clock ms; from Retry-After
NEXT_TRIAL_CALL_AT_FIELD = 48  # wall-clock ms from which one call may test whether it is up again
STATE_CHANGED_AT_FIELD = 56  # wall-clock seconds of the last up/down change
LAST_RESPONSE_AT_FIELD = 64  # monotonic ms of the last response
# Fields for outbound registration at the gateway:
REGISTRATION_STATE_FIELD = 480  # 32 bits: registration state
REGISTRAR_ADDRESS_HASH_FIELD = 36  # 32 bits: the server that accepted the registration; 0: unknown
REGISTER_CSEQ_FIELD = 484  # 32 bits
REGISTERED_AT_FIELD = 488  # wall-clock seconds of the last REGISTER
REGISTERED_UNTIL_FIELD = 496  # wall-clock seconds
REGISTRATION_ACCOUNT_HASH_FIELD = 504  # hash of the account and the registrar address
# Counter indexes:
CALLS_ATTEMPTED_COUNTER = 0  # calls sent to the gateway
CALLS_ANSWERED_COUNTER = 1  # calls answered
CALLS_RINGING_OR_ANSWERED_COUNTER = 2  # calls that rang, or were answered without ringing
POST_DIAL_DELAY_MS_COUNTER = 3  # total post-dial delay of those calls
OVER_CALL_LIMIT_COUNTER = 4  # calls not sent because of the concurrent call limit
OVER_CPS_LIMIT_COUNTER = 5  # calls not sent because of the CPS limit
RESPONSE_TIMEOUTS_COUNTER = 6  # attempts without any response
OTHER_STATUS_FAILURES_COUNTER = 7  # failures whose status code has no counter of its own

# C-level copies for the compiled module; these are not visible to other modules.
_IS_DISABLED_OFFSET, _IS_DOWN_OFFSET, _PAUSED_UNTIL_OFFSET, _NEXT_TRIAL_CALL_AT_OFFSET = (
    IS_DISABLED_FIELD,
    IS_DOWN_FIELD,
    PAUSED_UNTIL_FIELD,
    NEXT_TRIAL_CALL_AT_FIELD,
)
_OTHER_STATUS_FAILURES_COUNTER = OTHER_STATUS_FAILURES_COUNTER


class GatewayTable:
    """The shared table of gateway states and counters, with one row per gateway."""

    def __init__(self, arena: Arena, row_count: int) -> None:
        self.arena = arena
        self.row_count = row_count

    @staticmethod
    def create(path: str | None, rows: int) -> GatewayTable:
        """Create an empty table for the state of up to `rows` gateways. It is in anonymous shared
        memory if `path` is None.
        """
        size = _ROWS_OFFSET + rows * _ROW_BYTES
        arena = layout.allocate_shared_file(path, size)
        arena.init_lock(_LOCK_OFFSET)
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (rows,))
        return GatewayTable(arena, rows)

    @staticmethod
    def from_shared_memory(arena: Arena) -> GatewayTable:
        """Return the gateway table in an existing mapping, without modifying it."""
        rows = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION).sizes_and_offsets[0]
        layout.raise_if_file_header_invalid(arena, _ROWS_OFFSET + rows * _ROW_BYTES != arena.size)
        return GatewayTable(arena, rows)

    @property
    def db_gateway_list_version(self) -> int:
        """The version number of the file that holds the gateways last loaded from the database.

        It is 0 if there is no such file.
        """
        return self.arena.u64(_GATEWAY_LIST_VERSION_OFFSET)

    @property
    def db_load_attempts(self) -> int:
        """The number of attempts to load the gateway tables from the database."""
        return self.arena.u64(_DB_LOAD_ATTEMPTS_OFFSET)

    def publish_gateway_list_version(self, version: int) -> None:
        """Tell all processes which file holds the gateways most recently loaded from the database.

        `version` is the version number of that file.
        """
        self.arena.put_u64(_GATEWAY_LIST_VERSION_OFFSET, version)

    def count_db_load_attempt(self) -> None:
        """Count an attempt to load the gateway tables, whether or not it succeeded."""
        self.arena.put_u64(_DB_LOAD_ATTEMPTS_OFFSET, self.db_load_attempts + 1)

    @property
    def is_loading_from_db(self) -> bool:
        """True while the gateways are being loaded from the database. The result of that load may
        lack changes that were made after it began.
        """
        return self.arena.u64(_IS_LOADING_FROM_DB_OFFSET) != 0

    def set_loading_from_db(self, is_loading: bool) -> None:
        """Record that a load of the gateway tables has started (True) or ended (False)."""
        self.arena.put_u64(_IS_LOADING_FROM_DB_OFFSET, int(is_loading))

    # -- rows ---------------------------------------------------------------------------------

    def find_row(self, name: bytes) -> int:
        """Return the row of the named gateway, or -1 if it has none."""
        hash32 = _hash_gateway_name(name)
        length = len(name)
        for step in range(self.row_count):
            row = (hash32 + step) % self.row_count
            offset = _ROWS_OFFSET + row * _ROW_BYTES
            if self.arena.u32(offset + _NAME_HASH_OFFSET) == 0:
                return -1
            if (
                self.arena.u32(offset + _NAME_HASH_OFFSET) == hash32
                and self.arena.u32(offset + _NAME_LENGTH_OFFSET) == length
                and self.arena.equals(offset + _NAME_OFFSET, name)
            ):
                return row
        return -1

    def find_or_allocate_row(self, name: bytes, now_s: int) -> int:
        """Return the index of the named gateway's row in the shared table, adding a row if needed.

        If no row is free, the one that was least recently requested is reused. May raise TableFull.
        """
        if not 0 < len(name) <= _MAX_NAME_BYTES:
            raise ShmError(f"the name of a gateway has 1 to {_MAX_NAME_BYTES} bytes")
        row = self.find_row(name)  # lock-free first: every process looks up thousands at once
        if row < 0:
            self._lock_with_retries()
            try:
                row = self.find_row(name)
                if row < 0:
                    row = self._allocate_row(name, now_s)
            finally:
                self.arena.unlock(_LOCK_OFFSET)
        self.arena.put_u32(_ROWS_OFFSET + row * _ROW_BYTES + _LAST_USE_TIME_OFFSET, now_s & _MASK32)
        return row

    def _lock_with_retries(self) -> int:
        """Acquire the gateway table's lock, retrying after timeouts.

        On a busy machine the process holding the lock may be descheduled. Giving up is not an
        option, because a process cannot start without the rows of its gateways.
        """
        for attempts_left in range(_MAX_LOCK_ATTEMPTS, 0, -1):
            try:
                if self.arena.lock(_LOCK_OFFSET):
                    # no repair needed: an incomplete row has length 0
                    self.arena.mark_consistent(_LOCK_OFFSET)
                return 0
            except LockTimeout:
                if attempts_left == 1:
                    raise
        return 0

    def _allocate_row(self, name: bytes, now_s: int) -> int:
        hash32 = _hash_gateway_name(name)
        oldest_row = -1
        oldest_used_at = now_s
        for step in range(self.row_count):
            row = (hash32 + step) % self.row_count
            offset = _ROWS_OFFSET + row * _ROW_BYTES
            if self.arena.u32(offset + _NAME_HASH_OFFSET) == 0 or self.arena.u32(offset + _NAME_LENGTH_OFFSET) == 0:
                oldest_row = row
                break
            used_at = self.arena.u32(offset + _LAST_USE_TIME_OFFSET)
            if used_at < oldest_used_at:
                oldest_used_at = used_at
                oldest_row = row
        if oldest_row < 0:
            raise TableFull(f"{self.arena.path} has room for {self.row_count} gateways")
        offset = _ROWS_OFFSET + oldest_row * _ROW_BYTES
        self.arena.put_u32(offset + _NAME_LENGTH_OFFSET, 0)
        self.arena.put_u32(offset + _NAME_HASH_OFFSET, hash32)
        self.arena.zero(offset + _LAST_USE_TIME_OFFSET, _ROW_BYTES - _LAST_USE_TIME_OFFSET)
        # mark it as used, or the row would be the next to be reused
        self.arena.put_u32(offset + _LAST_USE_TIME_OFFSET, now_s & _MASK32)
        self.arena.put(offset + _NAME_OFFSET, name)
        self.arena.put_u32(offset + _NAME_LENGTH_OFFSET, len(name))  # commit point
        return oldest_row

    def gateway_name(self, row: int) -> bytes:
        """Return the name of the gateway in `row`, or b"" if the row is unused."""
        offset = self._row_offset(row)
        return self.arena.copy(offset + _NAME_OFFSET, self.arena.u32(offset + _NAME_LENGTH_OFFSET))

    # -- fields -------------------------------------------------------------------------------

    def read_u32(self, row: int, field: int) -> int:
        """Read the 32-bit value at the byte offset `field` in a gateway's row."""
        return self.arena.u32(self._row_offset(row) + field)

    def write_u32(self, row: int, field: int, value: int) -> int:
        """Write the 32-bit value at the byte offset `field` in a gateway's row."""
        self.arena.put_u32(self._row_offset(row) + field, value)
        return 0

    def compare_swap_u32(self, row: int, field: int, expected: int, new_value: int) -> bool:
        """Compare and swap a 32-bit field; return True if this call changed it."""
        return self.arena.compare_swap_u32(self._row_offset(row) + field, expected, new_value)

    def read_u64(self, row: int, field: int) -> int:
        """Read the 64-bit value at the byte offset `field` in a gateway's row."""
        return self.arena.u64(self._row_offset(row) + field)

    def write_u64(self, row: int, field: int, value: int) -> int:
        """Write the 64-bit value at the byte offset `field` in a gateway's row."""
        self.arena.put_u64(self._row_offset(row) + field, value)
        return 0

    def is_disabled(self, row: int) -> bool:
        """Return True if the operator has disabled the gateway."""
        return self.arena.u32(self._row_offset(row) + _IS_DISABLED_OFFSET) != 0

    def is_gateway_available(self, row: int, wall_ms: int) -> bool:
        """Return True if a call may be sent to the gateway in `row`.

        A gateway that is up is available unless a Retry-After has paused it. A gateway that is down
        is available only once its retry time has come, so that a call can test it.
        """
        offset = self._row_offset(row)
        if self.arena.u32(offset + _IS_DOWN_OFFSET):
            return self.arena.u64(offset + _NEXT_TRIAL_CALL_AT_OFFSET) <= wall_ms
        return self.arena.u64(offset + _PAUSED_UNTIL_OFFSET) <= wall_ms

    def down_reason(self, row: int) -> bytes:
        """Return a short text that says why the gateway is down."""
        return self.arena.copy(self._row_offset(row) + _DOWN_REASON_OFFSET, _DOWN_REASON_BYTES).rstrip(b"\0")

    def set_down_reason(self, row: int, reason: bytes) -> int:
        """Store a short text that says why the gateway is down."""
        text = reason[:_DOWN_REASON_BYTES].ljust(_DOWN_REASON_BYTES, b"\0")
        self.arena.put(self._row_offset(row) + _DOWN_REASON_OFFSET, text)
        return 0

    # -- counts -------------------------------------------------------------------------------

    def increment_counter(self, row: int, counter_index: int, amount: int = 1) -> int:
        """Add `amount` to one of the gateway's counters."""
        self.arena.add_u64(self._row_offset(row) + _COUNTERS_OFFSET + 8 * counter_index, amount)
        return 0

    def read_counter(self, row: int, counter_index: int) -> int:
        """Return the value of one of the gateway's counters."""
        return self.arena.u64(self._row_offset(row) + _COUNTERS_OFFSET + 8 * counter_index)

    def count_failure(self, row: int, code: int) -> int:
        """Count a failed call by its status code."""
        start = self._row_offset(row) + _STATUS_CODE_COUNTERS_OFFSET
        for offset in range(start, start + 8 * _MAX_STATUS_CODE_COUNTERS, 8):
            entry = self.arena.u64(offset)
            if entry == 0 and self.arena.compare_swap_u64(offset, 0, (code << _STATUS_CODE_SHIFT) + 1):
                return 0
            if self.arena.u64(offset) >> _STATUS_CODE_SHIFT == code:
                self.arena.add_u64(offset, 1)
                return 0
        self.increment_counter(row, _OTHER_STATUS_FAILURES_COUNTER)
        return 0

    def failures_by_code(self, row: int) -> dict[int, int]:
        """Return the gateway's failure counts by status code."""
        start = self._row_offset(row) + _STATUS_CODE_COUNTERS_OFFSET
        entries = [self.arena.u64(offset) for offset in range(start, start + 8 * _MAX_STATUS_CODE_COUNTERS, 8)]
        return {entry >> _STATUS_CODE_SHIFT: entry & _FAILURE_COUNT_MASK for entry in entries if entry}

    def _row_offset(self, row: int) -> int:
        if row >= self.row_count:
            raise ShmError(f"there is no row {row} for a gateway")
        return _ROWS_OFFSET + row * _ROW_BYTES


def _hash_gateway_name(name: bytes) -> int:
    return (mix64(fnv1a(name, 0)) & _MASK32) or 1
