"""Encodes the result rows of a policy's SQL query for sending them to the worker. In a typed query,
each value has a one-letter prefix that gives its type.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from typing import Final

from proxy.limits.bounds import MAX_SQL_RESULT_BYTES, MAX_SQL_ROWS
from proxy.storage.queries import FieldValues, encode_column_value, encoded_fields_size

_TYPE_LETTER_BY_PYTHON_TYPE: Final[dict[type, bytes]] = {bool: b"t", int: b"i", float: b"f", Decimal: b"d"}
_VALUE_DECODER_BY_TYPE_LETTER: Final[dict[bytes, Callable[[str], object]]] = {
    b"t": lambda text: text == "True",
    b"i": int,
    b"f": float,
    b"d": Decimal,
    b"s": str,
}


def encode_sql_value_with_type(value: object) -> bytes | None:
    """Encode an SQL column value as bytes with a one-letter type prefix, such as `i42` for 42.

    A type without a prefix of its own, such as a date, becomes text. None stays None.
    """
    if value is None:
        return None
    if isinstance(value, (bytes, memoryview)):
        return b"b" + bytes(value)
    return _TYPE_LETTER_BY_PYTHON_TYPE.get(type(value), b"s") + str(value).encode("utf-8", "replace")


def decode_sql_value_with_type(field: bytes | None) -> object:
    """Decode bytes with a one-letter type prefix, such as `i42`, back into an SQL column value."""
    if field is None:
        return None
    prefix, data = field[:1], field[1:]
    return data if prefix == b"b" else _VALUE_DECODER_BY_TYPE_LETTER[prefix](data.decode())


def encode_result_rows(
    names: Sequence[str], rows: Iterable[Sequence[object]], is_typed: bool
) -> list[FieldValues] | None:
    """Encode an SQL result for the worker that sent the query: the column `names` first, then the rows.

    With `is_typed`, each value gets a one-letter prefix that gives its type. Return None if the
    result has too many rows or bytes.
    """
    encoded: list[FieldValues] = [[encode_column_value(name) for name in names]]
    size = encoded_fields_size(encoded[0])
    for row in rows:
        fields = [encode_sql_value_with_type(value) if is_typed else encode_column_value(value) for value in row]
        encoded.append(fields)
        size += encoded_fields_size(fields)
        if len(encoded) > MAX_SQL_ROWS + 1 or size > MAX_SQL_RESULT_BYTES:
            return None
    return encoded
