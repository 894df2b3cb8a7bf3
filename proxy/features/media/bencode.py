"""Bencode, the encoding of rtpengine's ng protocol: integers, strings, lists and dicts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from proxy.sip.grammar import as_bytes

BencodeValue = int | str | bytes | Sequence["BencodeValue"] | Mapping[str, "BencodeValue"]


def bencode_dumps(value: BencodeValue) -> bytes:
    """Encode a value as bencode."""
    if isinstance(value, int):
        return b"i%de" % value
    if isinstance(value, (str, bytes)):
        text = as_bytes(value)
        return b"%d:%b" % (len(text), text)
    if isinstance(value, Mapping):
        pairs = (bencode_dumps(name) + bencode_dumps(each) for name, each in value.items())
        return b"d" + b"".join(pairs) + b"e"
    return b"l" + b"".join(map(bencode_dumps, value)) + b"e"


def bencode_loads(data: bytes) -> Any:
    """Decode bencoded data, with strings as bytes; raise ValueError if it is invalid."""
    try:
        value, end = _decode_value(data, 0)
    except (IndexError, RecursionError, TypeError) as error:
        raise ValueError("invalid bencode") from error
    if end != len(data):
        raise ValueError("trailing data after the bencode value")
    return value


def _decode_value(data: bytes, at: int) -> tuple[Any, int]:
    kind = data[at : at + 1]
    if kind == b"i":
        end = data.index(b"e", at)
        return int(data[at + 1 : end]), end + 1
    if kind in (b"l", b"d"):
        found = []
        at += 1
        while data[at] != ord("e"):
            one, at = _decode_value(data, at)
            found.append(one)
        if kind == b"l":
            return found, at + 1
        return dict(zip(found[::2], found[1::2], strict=True)), at + 1
    colon = data.index(b":", at)
    if not data[at:colon].isdigit():
        raise ValueError("a bencode string has no length")
    end = colon + 1 + int(data[at:colon])
    if end > len(data):
        raise ValueError("a bencode string is truncated")
    return data[colon + 1 : end], end
