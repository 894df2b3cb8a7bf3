"""Bencode, the encoding of rtpengine's ng protocol: integers, strings, lists and dicts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from proxy.sip.bytes_builder import BytesBuilder

BencodeValue = int | str | bytes | Sequence["BencodeValue"] | dict[str, "BencodeValue"]
_MAX_NESTING_DEPTH = 32  # rtpengine's statistics nest eight levels deep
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


def bencode_loads(data: bytes) -> Any:
    """Decode bencoded data, with strings as bytes; raise ValueError if it is invalid."""
    reader = BencodeReader(data)
    value = reader.read_value(0)
    if reader.offset != len(data):
        raise ValueError("trailing data after the bencode value")
    return value


class BencodeReader:
    """A bencode parser, which holds the data and the current read offset."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.offset = 0

    def read_value(self, depth: int) -> Any:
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
                items.append(self.read_value(depth + 1))
            return items
        pairs = {}
        while not self._skip_end_marker():
            name = self._read_string()
            pairs[name] = self.read_value(depth + 1)
        return pairs

    def _peek(self) -> int:
        if self.offset >= len(self.data):
            raise ValueError("bencode is truncated")
        p = self.data
        return p[self.offset]

    def _skip_end_marker(self) -> bool:
        """Move past the "e" that ends a list or dictionary; return False if there is none."""
        if self._peek() != ord("e"):
            return False
        self.offset += 1
        return True

    def _read_integer(self) -> int:
        start = self.offset + 1
        while not self._skip_end_marker():
            self.offset += 1
        p = self.data
        if self.offset == start + 2 and ord("0") <= p[start] <= ord("9"):
            return p[start] - ord("0")
        return int(p[start : self.offset - 1])

    def _read_string(self) -> bytes:
        start, length = self.offset, 0
        byte = self._peek()
        while ord("0") <= byte <= ord("9") and length <= len(self.data):
            length = 10 * length + byte - ord("0")
            self.offset += 1
            byte = self._peek()
        if self.offset == start or byte != ord(":"):
            raise ValueError("a bencode string has no valid length")
        start = self.offset + 1
        self.offset = start + length
        if self.offset > len(self.data):
            raise ValueError("a bencode string is truncated")
        p = self.data
        return p[start : self.offset]
