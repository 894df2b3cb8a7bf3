"""What the processes of a node know of each gateway: alive or not, and how its calls went.

A row belongs to a gateway's name for as long as it is configured, so a reload keeps it. Each fact
is one word: whoever dies between two stores leaves facts that were each true. Only giving rows away
takes the lock.
"""

from __future__ import annotations

from proxy.errors import LockTimeout, ShmError, TableFull
from proxy.limits import bounds
from proxy.shm import layout
from proxy.shm.arena import Arena
from proxy.shm.mixing import fnv1a, mix

KIND = b"gateways"
LAYOUT = (
    "lock rows | row 512: length hash disabled down misses answers probed resized u32; "
    "rests retry changed heard u64; name 64; reason 48; 8 x u64 counts; "
    "28 x u64 code at bit 48, count; registration cseq u32, sent until u64"
)
_LOW = 0xFFFFFFFF  # a literal as large would be a Python number when compiled
_GENERATION = layout.OWN_WORDS  # which book of gateways holds
_LOADS = layout.OWN_WORDS + 8  # times that the tables were read, or could not be
_READING = layout.OWN_WORDS + 16  # 1: the database is being asked for them
_LOCK = layout.HEADER_BYTES
_TRIES = 50
_ROWS = layout.HEADER_BYTES + layout.LINE
_ROW = 512
_NAME_BYTES = bounds.GATEWAY_NAME_BYTES
_REASON_BYTES = 48
_LENGTH = 0
_HASH = 4
_USED_AT = 8
_NAME = 80
_REASON = 144
_COUNTS = 192
_CODES = 256
_CODE_CELLS = 28
_CODE_BIT = 48

# Facts of a row, by where they stand in it: words of 32 bits.
DISABLED = 12  # 1: its operator wants it to get nothing
DOWN = 16  # 1: it does not answer
MISSES = 20  # attempts in a row without a sign of life
ANSWERS = 24  # signs of life in a row since it is down
ANSWERS_PROBES = 28  # 1: it has answered an OPTIONS
RESIZED = 32  # calls that it takes, plus one, if an operator has changed that; 0: as described
# Words of 64 bits.
RESTS_UNTIL = 40  # wall ms; Retry-After
RETRY_AT = 48  # wall ms from which one call may find out whether it is back
CHANGED_AT = 56  # wall s; since when it is up or down
HEARD_AT = 64  # monotonic ms of its last sign of life
# Of a gateway at which we register.
REGISTRATION = 480  # 32 bits: how that stands (proxy/features/gateways/registration.py)
REGISTER_CSEQ = 484  # 32 bits
REGISTERED_AT = 488  # wall s of the last REGISTER
REGISTERED_UNTIL = 496  # wall s
REGISTERED_AS = 504  # a hash of the account, and of where
# Counts.
TRIED = 0  # calls sent to it
ANSWERED = 1  # of those, calls that were answered
RANG = 2  # and calls that rang, or were answered without ringing
RING_MS = 3  # until then, summed
FULL = 4  # calls it did not get because it had as many as it takes
TOO_FAST = 5  # likewise, in that second
UNHEARD = 6  # attempts without any answer
OTHER_CODES = 7  # failures with a code that found no cell

# The same for what is compiled: names of its own are not seen from outside.
_DISABLED, _DOWN, _RESTS_UNTIL, _RETRY_AT = DISABLED, DOWN, RESTS_UNTIL, RETRY_AT
_OTHER_CODES = OTHER_CODES


class GatewayTable:
    """The rows of one node."""

    def __init__(self, arena: Arena, rows: int) -> None:
        self.arena = arena
        self.rows = rows

    @staticmethod
    def create(path: str | None, rows: int) -> GatewayTable:
        """No gateways yet; without a path it lives in the family only."""
        size = _ROWS + rows * _ROW
        arena = layout.allocate(path, size)
        arena.make_lock(_LOCK)
        layout.write(arena, KIND, LAYOUT, (rows,))
        return GatewayTable(arena, rows)

    @staticmethod
    def over(arena: Arena) -> GatewayTable:
        """The table in a mapping that others use; nothing in it changes."""
        rows = layout.read(arena, KIND, LAYOUT).geometry[0]
        layout.refuse_if(arena, _ROWS + rows * _ROW != arena.size)
        return GatewayTable(arena, rows)

    @property
    def generation(self) -> int:
        """Which file has what stands in the database's tables; 0: none."""
        return self.arena.u64(_GENERATION)

    @property
    def loads(self) -> int:
        """How often the database has been asked for its tables."""
        return self.arena.u64(_LOADS)

    def publish(self, generation: int) -> None:
        """The tables have been read: from now on this file holds."""
        self.arena.put_u64(_GENERATION, generation)

    def note_load(self) -> None:
        """The tables have been asked for, whatever came of it."""
        self.arena.put_u64(_LOADS, self.loads + 1)

    @property
    def is_being_read(self) -> bool:
        """Whether the database is being asked for its tables: what comes may be older than now."""
        return self.arena.u64(_READING) != 0

    def note_reading(self, begins: bool) -> None:
        """The database is asked for its tables from now on, or no longer."""
        self.arena.put_u64(_READING, int(begins))

    # -- rows ---------------------------------------------------------------------------------

    def find(self, name: bytes) -> int:
        """The row of a gateway, -1 when it has none."""
        hash32 = _hash_of(name)
        length = len(name)
        for step in range(self.rows):
            row = (hash32 + step) % self.rows
            at = _ROWS + row * _ROW
            if self.arena.u32(at + _HASH) == 0:
                return -1
            if (
                self.arena.u32(at + _HASH) == hash32
                and self.arena.u32(at + _LENGTH) == length
                and self.arena.equals(at + _NAME, name)
            ):
                return row
        return -1

    def claim(self, name: bytes, now_s: int) -> int:
        """The row of a gateway, a new one if it has none; TableFull when there is no room.

        The row of one that nobody has claimed for the longest time is given away.
        """
        if not 0 < len(name) <= _NAME_BYTES:
            raise ShmError(f"the name of a gateway has 1 to {_NAME_BYTES} bytes")
        row = self.find(name)  # thousands are looked for at once, by every process
        if row < 0:
            self._lock_patiently()
            try:
                row = self.find(name)
                if row < 0:
                    row = self._make(name, now_s)
            finally:
                self.arena.unlock(_LOCK)
        self.arena.put_u32(_ROWS + row * _ROW + _USED_AT, now_s & _LOW)
        return row

    def _lock_patiently(self) -> int:
        """A busy machine may keep the holder waiting, and no process can begin without its rows."""
        for left in range(_TRIES, 0, -1):
            try:
                if self.arena.lock(_LOCK):
                    self.arena.adopt(_LOCK)  # a row half made has no length yet
                return 0
            except LockTimeout:
                if left == 1:
                    raise
        return 0

    def _make(self, name: bytes, now_s: int) -> int:
        hash32 = _hash_of(name)
        oldest = -1
        since = now_s
        for step in range(self.rows):
            row = (hash32 + step) % self.rows
            at = _ROWS + row * _ROW
            if self.arena.u32(at + _HASH) == 0 or self.arena.u32(at + _LENGTH) == 0:
                oldest = row
                break
            used_at = self.arena.u32(at + _USED_AT)
            if used_at < since:
                since = used_at
                oldest = row
        if oldest < 0:
            raise TableFull(f"{self.arena.path} has room for {self.rows} gateways")
        at = _ROWS + oldest * _ROW
        self.arena.put_u32(at + _LENGTH, 0)
        self.arena.put_u32(at + _HASH, hash32)
        self.arena.zero(at + _USED_AT, _ROW - _USED_AT)
        self.arena.put_u32(at + _USED_AT, now_s & _LOW)  # or it would be the next to be given away
        self.arena.put(at + _NAME, name)
        self.arena.put_u32(at + _LENGTH, len(name))  # here the row begins to be the gateway's
        return oldest

    def name_of(self, row: int) -> bytes:
        """Whose row it is; empty: nobody's."""
        at = self._at(row)
        return self.arena.copy(at + _NAME, self.arena.u32(at + _LENGTH))

    # -- facts --------------------------------------------------------------------------------

    def get(self, row: int, fact: int) -> int:
        """A fact of 32 bits."""
        return self.arena.u32(self._at(row) + fact)

    def put(self, row: int, fact: int, value: int) -> int:
        """Another value for a fact of 32 bits."""
        self.arena.put_u32(self._at(row) + fact, value)
        return 0

    def exchange(self, row: int, fact: int, before: int, after: int) -> bool:
        """Change a fact of 32 bits from `before`; True for the one who did."""
        return self.arena.swap_u32(self._at(row) + fact, before, after)

    def time(self, row: int, fact: int) -> int:
        """A fact of 64 bits."""
        return self.arena.u64(self._at(row) + fact)

    def put_time(self, row: int, fact: int, value: int) -> int:
        """Another value for a fact of 64 bits."""
        self.arena.put_u64(self._at(row) + fact, value)
        return 0

    def is_disabled(self, row: int) -> bool:
        """Whether its operator wants it to get nothing."""
        return self.arena.u32(self._at(row) + _DISABLED) != 0

    def is_ready(self, row: int, wall_ms: int) -> bool:
        """Whether it is likely to take a call now."""
        at = self._at(row)
        if self.arena.u32(at + _DOWN):
            return self.arena.u64(at + _RETRY_AT) <= wall_ms
        return self.arena.u64(at + _RESTS_UNTIL) <= wall_ms

    def reason(self, row: int) -> bytes:
        """Why it is down, in a few words."""
        return self.arena.copy(self._at(row) + _REASON, _REASON_BYTES).rstrip(b"\0")

    def give_reason(self, row: int, reason: bytes) -> int:
        """Say why it is down."""
        text = reason[:_REASON_BYTES].ljust(_REASON_BYTES, b"\0")
        self.arena.put(self._at(row) + _REASON, text)
        return 0

    # -- counts -------------------------------------------------------------------------------

    def add(self, row: int, count: int, n: int = 1) -> int:
        """Count `n` more."""
        self.arena.add_u64(self._at(row) + _COUNTS + 8 * count, n)
        return 0

    def count(self, row: int, count: int) -> int:
        """How many there were."""
        return self.arena.u64(self._at(row) + _COUNTS + 8 * count)

    def add_code(self, row: int, code: int) -> int:
        """Count a failure with a status code."""
        start = self._at(row) + _CODES
        for at in range(start, start + 8 * _CODE_CELLS, 8):
            word = self.arena.u64(at)
            if word == 0 and self.arena.swap_u64(at, 0, (code << _CODE_BIT) + 1):
                return 0
            if self.arena.u64(at) >> _CODE_BIT == code:
                self.arena.add_u64(at, 1)
                return 0
        self.add(row, _OTHER_CODES)
        return 0

    def codes(self, row: int) -> dict[int, int]:
        """Failures by status code."""
        start = self._at(row) + _CODES
        words = [self.arena.u64(at) for at in range(start, start + 8 * _CODE_CELLS, 8)]
        return {word >> _CODE_BIT: word % (1 << _CODE_BIT) for word in words if word}

    def _at(self, row: int) -> int:
        if row >= self.rows:
            raise ShmError(f"there is no row {row} for a gateway")
        return _ROWS + row * _ROW


def _hash_of(name: bytes) -> int:
    return (mix(fnv1a(name, 0)) & _LOW) or 1
