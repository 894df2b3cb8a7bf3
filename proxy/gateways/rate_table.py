"""A rate deck in a shared file that never changes, and the search for a number's longest prefix in it.

The file has the sorted keys of `deck.py`, their values, and the terms as five 64-bit words each.
"""

from __future__ import annotations

from array import array
from itertools import chain

from proxy.dialog.billing.rate import Rate
from proxy.errors import ShmError
from proxy.gateways import deck
from proxy.shm import layout
from proxy.shm.arena import Arena

_SHM_FILE_KIND = b"rates"
_FILE_LAYOUT_DESCRIPTION = "u64 keys; u64 values: terms at bit 44; terms: u64 effective_at status fee first increment"
_KEYS_OFFSET = layout.HEADER_BYTES
_TERMS_BYTES = 40
_MAX_CACHED_RATES = 4_096
_MAX_SHORT_CODE_DIGITS = 7  # as in proxy.numbers
# C constants for compiled code
_PRICE_BITS = deck.PRICE_BITS
_MAX_PREFIX_DIGITS = deck.MAX_PREFIX_DIGITS
_BLOCKED = deck.BLOCKED
_DELETED = deck.DELETED


class RateTable:
    """One carrier's prices. `starts_at` is when its first row takes effect, in Unix seconds."""

    def __init__(self, arena: Arena) -> None:
        geometry = layout.read_shared_file_header(arena, _SHM_FILE_KIND, _FILE_LAYOUT_DESCRIPTION).sizes_and_offsets
        self.arena = arena
        self.row_count, terms_count, self.starts_at = geometry[:3]
        self._values_offset = _KEYS_OFFSET + 8 * self.row_count
        self._terms_offset = self._values_offset + 8 * self.row_count
        if self._terms_offset + _TERMS_BYTES * terms_count > arena.size:
            raise ShmError(f"{arena.path} has an inconsistent header")
        self._rate_by_value: dict[int, Rate] = {}

    @staticmethod
    def create(path: str | None, rows: deck.Deck) -> RateTable:
        """Write a deck to a new file, or to anonymous memory if `path` is None."""
        sections = rows.keys, rows.values, array("Q", chain.from_iterable(rows.terms))
        size = _KEYS_OFFSET + 8 * sum([len(section) for section in sections]) + 8
        arena = Arena.anonymous(size) if path is None else Arena.create(path, size)
        offset = _KEYS_OFFSET
        for section in sections:
            arena.put(offset, section.tobytes())
            offset += 8 * len(section)
        starts_at = min([terms.effective_at for terms in rows.terms], default=0)
        geometry = len(rows), len(rows.terms), starts_at
        layout.write_file_header(arena, _SHM_FILE_KIND, _FILE_LAYOUT_DESCRIPTION, geometry)
        return RateTable(arena)

    def find_row(self, number_key: int, now: int) -> int:
        """Return the row in effect with the longest prefix of a number from `pack_number`, or -1."""
        end = self.row_count
        while True:
            end = self._count_keys_up_to(number_key, end) - 1
            if end < 0:
                return -1
            key = self.arena.u64(_KEYS_OFFSET + 8 * end)
            while number_key > key:  # a longer prefix would have been found
                number_key = _remove_last_digit(number_key)
            if number_key != key:
                continue
            terms_at = self._find_terms(self.arena.u64(self._values_offset + 8 * end))
            if self.arena.u64(terms_at) > now:
                continue
            if self.arena.u64(terms_at + 8) != _DELETED:
                return end
            if not key:
                return -1
            number_key = _remove_last_digit(key)

    def _count_keys_up_to(self, key: int, end: int) -> int:
        """Return how many of the first `end` keys are not above `key`."""
        start = 0
        while start < end:
            middle = (start + end) >> 1
            if self.arena.u64(_KEYS_OFFSET + 8 * middle) <= key:
                start = middle + 1
            else:
                end = middle
        return start

    def _find_terms(self, value: int) -> int:
        return self._terms_offset + _TERMS_BYTES * (value >> _PRICE_BITS)

    def read_rate(self, row: int) -> Rate | None:
        """Return the rate in a row from `find_row`; None if there is no row, or its prefix is blocked."""
        if row < 0:
            return None
        value = self.arena.u64(self._values_offset + 8 * row)
        rate = self._rate_by_value.get(value)
        if rate is None:
            arena, terms_at = self.arena, self._find_terms(value)
            if arena.u64(terms_at + 8) == _BLOCKED:
                return None
            if len(self._rate_by_value) >= _MAX_CACHED_RATES:
                self._rate_by_value.clear()
            per_minute = value - (value >> _PRICE_BITS << _PRICE_BITS)
            rate = Rate(per_minute, arena.u64(terms_at + 16), arena.u64(terms_at + 24), arena.u64(terms_at + 32))
            self._rate_by_value[value] = rate
        return rate

    def read_prefix(self, row: int) -> str:
        """Return the prefix of a row."""
        return deck.unpack_prefix(self.arena.u64(_KEYS_OFFSET + 8 * row))


def pack_number(user: bytes) -> int:
    """Return the key of the international number in a URI's user part, or 0 for a short code or anything else.

    The number begins with +, with 00, or with its country code. Without a +, up to seven digits are a short code.
    """
    key = digit_count = zero_count = 0
    has_plus = False
    for character in user:
        if character == 0x3B:  # ; begins the parameters
            break
        if character == 0x2B and not (digit_count or zero_count):
            has_plus = True
        elif character == 0x30 and not digit_count:
            zero_count += 1
        elif 0x30 <= character <= 0x39:
            digit_count += 1
            if digit_count <= _MAX_PREFIX_DIGITS:
                key = key << 4 | character - 0x2F
        elif character not in b"-.()":  # RFC 3966 §5.1.1
            return 0
    if zero_count not in (0, 2) or not (has_plus or zero_count or digit_count > _MAX_SHORT_CODE_DIGITS):
        return 0
    return key << 4 * max(_MAX_PREFIX_DIGITS - digit_count, 0)


def _remove_last_digit(key: int) -> int:
    """Return the key of a prefix that is one digit shorter. `key` is not 0."""
    shift = 0
    while not key >> shift & 0xF:
        shift += 4
    return key >> shift + 4 << shift + 4
