"""Bencode, the encoding of rtpengine's ng protocol: integers, strings, lists and dicts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from proxy.sip.grammar import as_bytes

Value = int | str | bytes | Sequence["Value"] | Mapping[str, "Value"]


def encoded(value: Value) -> bytes:
    """Encode a value as bencode."""
    if isinstance(value, int):
        return b"i%de" % value
    if isinstance(value, (str, bytes)):
        text = as_bytes(value)
        return b"%d:%b" % (len(text), text)
    if isinstance(value, Mapping):
        pairs = (encoded(name) + encoded(each) for name, each in value.items())
        return b"d" + b"".join(pairs) + b"e"
    return b"l" + b"".join(map(encoded, value)) + b"e"


def decoded(data: bytes) -> Any:
    """Decode bencoded data, with strings as bytes; raise ValueError if it is invalid."""
    try:
        value, end = _value(data, 0)
    except (IndexError, RecursionError, TypeError) as error:
        raise ValueError("invalid bencode") from error
    if end != len(data):
        raise ValueError("trailing data after the bencode value")
    return value


def _value(data: bytes, at: int) -> tuple[Any, int]:
    kind = data[at : at + 1]
    if kind == b"i":
        end = data.index(b"e", at)
        return int(data[at + 1 : end]), end + 1
    if kind in (b"l", b"d"):
        found = []
        at += 1
        while data[at] != ord("e"):
            one, at = _value(data, at)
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
