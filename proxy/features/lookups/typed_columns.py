"""SQL column values with a one-letter type prefix, as in the result of a `TYPED_QUERY`."""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from typing import Final

_PREFIX_BY_TYPE: Final[dict[type, bytes]] = {bool: b"t", int: b"i", float: b"f", Decimal: b"d"}
_DECODER_BY_PREFIX: Final[dict[bytes, Callable[[str], object]]] = {
    b"t": lambda text: text == "True",
    b"i": int,
    b"f": float,
    b"d": Decimal,
    b"s": str,
}


def column_to_typed_field(value: object) -> bytes | None:
    """Encode an SQL column value as bytes with a one-letter type prefix, such as `i42` for 42.

    A type without a prefix of its own, such as a date, becomes text. None stays None.
    """
    if value is None:
        return None
    if isinstance(value, (bytes, memoryview)):
        return b"b" + bytes(value)
    return _PREFIX_BY_TYPE.get(type(value), b"s") + str(value).encode("utf-8", "replace")


def typed_field_to_column(field: bytes | None) -> object:
    """Decode bytes with a one-letter type prefix, such as `i42`, back into an SQL column value."""
    if field is None:
        return None
    prefix, data = field[:1], field[1:]
    return data if prefix == b"b" else _DECODER_BY_PREFIX[prefix](data.decode())
