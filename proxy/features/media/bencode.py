"""Bencode, the encoding of rtpengine's ng protocol: integers, strings, lists and dicts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import cython

from proxy.sip.bytes_builder import BytesBuilder

if not cython.compiled:
    from proxy.sip.grammar import slice_equals

BencodeValue = int | str | bytes | Sequence["BencodeValue"] | dict[str, "BencodeValue"]
_MAX_NESTING_DEPTH = 32  # rtpengine's statistics nest eight levels deep
_KEY_HASH_MASK = 0xFF
_MAX_SMALL_INTEGER_DIGITS = 18  # they fit into 64 bits
# The value under this key is the result of `encode_pairs_once`, and stands for those pairs.
ENCODED_PAIRS = "encoded pairs"


def encode_pairs_once(pairs: dict[str, BencodeValue]) -> bytes:
    """Encode pairs that many dicts share, for the key `ENCODED_PAIRS`."""
    return bencode_dumps(pairs)[1:-1]


def bencode_dumps(value: BencodeValue) -> bytes:
    """Encode a value as bencode."""
    builder = BytesBuilder()
    add_bencoded(builder, value)
    return builder.to_bytes()


def add_bencoded(builder: BytesBuilder, value: Any) -> None:
    """Append the bencode of a value to `builder`."""
    if isinstance(value, str):
        text = value
        value = text.encode("utf-8", "surrogateescape")
    if isinstance(value, bytes):
        data = value
        builder.add_number(len(data))
        builder.add(b":")
        builder.add(data)
        return
    if isinstance(value, int):
        builder.add(b"i%d" % value)
    elif isinstance(value, dict):
        builder.add(b"d")
        pairs = value
        for name, item in pairs.items():
            if name is ENCODED_PAIRS:
                builder.add(item)
            else:
                add_bencoded(builder, name)
                add_bencoded(builder, item)
    else:
        builder.add(b"l")
        for item in value:
            add_bencoded(builder, item)
    builder.add(b"e")


class KeyFilter:
    """The dictionary keys to decode. The dictionary under one of `open_keys` is decoded with all its own keys."""

    def __init__(self, keys: Sequence[bytes], open_keys: Sequence[bytes]) -> None:
        self.open_keys = frozenset(open_keys)
        self.keys_by_hash: list[list[bytes]] = [[] for _ in range(_KEY_HASH_MASK + 1)]
        for key in (*keys, *open_keys):
            self.keys_by_hash[_hash_key(key, 0, len(key))].append(key)

    def find_key(self, data: bytes, start: int, end: int) -> bytes | None:
        """Return the key that equals `data[start:end]`, or None if its value is to be skipped."""
        keys = self.keys_by_hash[_hash_key(data, start, end)]
        for key in keys:
            if slice_equals(data, start, end, key):
                return key
        return None


def _hash_key(data: bytes, start: int, end: int) -> int:
    return (31 * (end - start) + 7 * data[start] + data[end - 1]) & _KEY_HASH_MASK if end > start else 0


def bencode_loads(data: bytes, key_filter: KeyFilter | None = None) -> Any:
    """Decode bencoded data, with strings as bytes; raise ValueError if it is invalid."""
    reader = BencodeReader(data, key_filter)
    value = reader.read_value(0, False)
    if reader.offset != len(data):
        raise ValueError("trailing data after the bencode value")
    return value


class BencodeReader:
    """A bencode parser, which holds the data and the current read offset."""

    def __init__(self, data: bytes, key_filter: KeyFilter | None) -> None:
        self.data = data  # a pointer if compiled, so the caller must keep its reference
        self.size = len(data)
        self.key_filter = key_filter
        self.offset = 0

    def read_value(self, depth: int, has_open_keys: bool) -> Any:
        """Decode the value at the current offset. `depth` is the number of lists and dictionaries that enclose it."""
        kind = self._peek()
        if kind == ord("i"):
            return self._read_integer()
        if kind != ord("l") and kind != ord("d"):
            return self._read_string()
        if depth >= _MAX_NESTING_DEPTH:
            raise ValueError("bencode is nested too deeply")
        self.offset += 1
        if kind == ord("l"):
            items = []
            while not self._skip_end_marker():
                items.append(self.read_value(depth + 1, False))
            return items
        pairs = {}
        while not self._skip_end_marker():
            if self.key_filter is None or has_open_keys:
                name = self._read_string()
                pairs[name] = self.read_value(depth + 1, False)
                continue
            start = self._skip_string()
            key = self.key_filter.find_key(self.data, start, self.offset)
            if key is None:
                self._skip_value()
            else:
                pairs[key] = self.read_value(depth + 1, self._peek() == ord("d") and key in self.key_filter.open_keys)
        return pairs

    def _skip_value(self) -> None:
        depth = 0
        while True:
            kind = self._peek()
            if kind == ord("l") or kind == ord("d") or (depth and kind == ord("e")):
                depth += -1 if kind == ord("e") else 1
                self.offset += 1
            elif kind == ord("i"):
                self._skip_integer()
            else:
                self._skip_string()
            if not depth:
                return

    def _skip_integer(self) -> int:
        """Move past an integer, and return the offset of its digits."""
        start = self.offset + 1
        end = start
        while end < self.size and self.data[end] != ord("e"):
            end += 1
        if end == self.size:
            raise ValueError("bencode is truncated")
        self.offset = end + 1
        return start

    def _peek(self) -> int:
        """Return the byte at the current offset, or 0 at the end, which every caller then rejects as a string."""
        return self.data[self.offset] if self.offset < self.size else 0

    def _skip_end_marker(self) -> bool:
        """Move past the "e" that ends a list or dictionary; return False if there is none."""
        if self._peek() != ord("e"):
            return False
        self.offset += 1
        return True

    def _read_integer(self) -> int:
        p, start = self.data, self._skip_integer()
        offset, end, number = start, self.offset - 1, 0
        while ord("0") <= p[offset] <= ord("9") and offset - start < _MAX_SMALL_INTEGER_DIGITS:
            number = 10 * number + p[offset] - ord("0")
            offset += 1
        if start < offset == end:
            return number
        return int(p[start:end])

    def _read_string(self) -> bytes:
        p = self.data
        start = self._skip_string()
        return p[start : self.offset]

    def _skip_string(self) -> int:
        """Move past a string, and return the offset of its text."""
        p, size = self.data, self.size
        offset, length = self.offset, 0
        while offset < size and ord("0") <= p[offset] <= ord("9") and length <= size:
            length = 10 * length + p[offset] - ord("0")
            offset += 1
        if offset == self.offset or offset == size or p[offset] != ord(":"):
            raise ValueError("a bencode string has no valid length")
        self.offset = offset + 1 + length
        if self.offset > size:
            raise ValueError("a bencode string is truncated")
        return offset + 1
