"""Preservation of the data in a `dialog` row that only OpenSIPS uses.

This data consists of flag names, route names, module flags, the list of integer variables and the
list of shared profiles. sipherd keeps it with the call, in one dialog variable that policies cannot
see. When sipherd writes the row again, OpenSIPS finds its data unchanged.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

VARIABLE_NAME_FOR_OPENSIPS_DATA: Final = b"_opensips"
OPENSIPS_SDP_VARIABLE_NAMES: Final = (b"uCSDP", b"ucSDP")  # variables with the caller's and the callee's SDP
# Contacts advertised by OpenSIPS' topology hiding; must be present
_TOPOLOGY_HIDING_CONTACT_VARIABLES: Final = (b"Cct", b"cct")
# OpenSIPS' internal variables
OPENSIPS_INTERNAL_VARIABLES: Final = frozenset(
    (*OPENSIPS_SDP_VARIABLE_NAMES, b"aCSDP", b"acSDP", *_TOPOLOGY_HIDING_CONTACT_VARIABLES)
)
OPENSIPS_ONLY_COLUMNS: Final = ("script_flags", "module_flags", "rt_on_answer", "rt_on_timeout", "rt_on_hangup")
OPENSIPS_DATA_KEY_FOR_INTEGER_NAMES: Final = b"numbers"
OPENSIPS_DATA_KEY_FOR_PROFILES: Final = b"profiles"
OPENSIPS_DATA_KEY_FOR_DIALOG_FLAGS: Final = b"flags"
# transient flags, meaningless in a row
OPENSIPS_RUNTIME_ONLY_FLAGS: Final = 1 << 0 | 1 << 1 | 1 << 7 | 1 << 8 | 1 << 9

TypedVariable = tuple[bytes, bytes, bytes]  # name, type, value


_VARIABLE_TYPE_STRING: Final = b"1"
_VARIABLE_TYPE_INTEGER: Final = b"2"
_LIST_FIELD_PATTERN: Final = re.compile(rb"([^\\#|]*+(?:\\.[^\\#|]*+)*+)([#|])", re.DOTALL)
_ESCAPE_PATTERN: Final = re.compile(rb"\\(.)", re.DOTALL)
_SEPARATOR_PATTERN: Final = re.compile(rb"[\\#|]")
_INTEGER_PATTERN: Final = re.compile(rb"-?[0-9]{1,10}")


def encode_opensips_name_value_pairs(
    pairs: Iterable[tuple[bytes, bytes]], names_of_integer_values: Iterable[bytes] = ()
) -> bytes:
    """Serialize name/value pairs in OpenSIPS' format, `name#type#value|`.

    `names_of_integer_values` names the values to write with the integer type. A backslash escapes
    separators in names and values. Version 0.1.0 wrote `name#value|` without the type; the escaping
    keeps the two formats distinguishable.
    """
    pieces = []
    for name, value in pairs:
        kind = (
            _VARIABLE_TYPE_INTEGER
            if name in names_of_integer_values and _INTEGER_PATTERN.fullmatch(value)
            else _VARIABLE_TYPE_STRING
        )
        pieces.append(b"%b#%b#%b|" % (_escape_separators(name), kind, _escape_separators(value)))
    return b"".join(pieces)


def parse_opensips_list(blob: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Parse a list in the format that OpenSIPS uses in the `vars` and `profiles` columns of its
    `dialog` table. Return (name, value) pairs, without a truncated last entry.
    """
    return ((name, value) for name, _, value in parse_opensips_dialog_variables(blob))


def parse_opensips_dialog_variables(blob: bytes) -> Iterator[tuple[bytes, bytes, bytes]]:
    """Parse a list in the `name#type#value|` format that OpenSIPS uses for dialog variables in its
    database. Return (name, type, value) tuples.
    """
    fields: list[bytes] = []
    offset = 0
    while match := _LIST_FIELD_PATTERN.match(blob, offset):
        offset = match.end()
        fields.append(match[1])
        if match[2] == b"|":
            name, value = _unescape(fields[0]), _unescape(fields[-1])
            if name and len(fields) == 2:
                yield name, _VARIABLE_TYPE_STRING, value
            elif name and len(fields) == 3 and fields[1] in (_VARIABLE_TYPE_STRING, _VARIABLE_TYPE_INTEGER):
                yield name, fields[1], value
            fields.clear()


def _escape_separators(text: bytes) -> bytes:
    return _SEPARATOR_PATTERN.sub(rb"\\\g<0>", text)


def _unescape(text: bytes) -> bytes:
    return _ESCAPE_PATTERN.sub(rb"\1", text) if b"\\" in text else text


def extract_opensips_data(
    row: Mapping[str, Any], handled_flags: int, variables: Sequence[TypedVariable], profiles: bytes
) -> bytes:
    """Serialize the data in a `dialog` table row that only OpenSIPS uses, so that it can be kept.

    `handled_flags` is the bitmask of the flags that sipherd handles itself, which are left out.
    """
    pairs = [(name.encode(), str(row[name] or "").encode()) for name in OPENSIPS_ONLY_COLUMNS]
    pairs = [(name, value) for name, value in pairs if value not in (b"", b"0")]
    flags = _to_u32(row["flags"]) & ~(handled_flags | OPENSIPS_RUNTIME_ONLY_FLAGS)
    if flags:
        pairs.append((OPENSIPS_DATA_KEY_FOR_DIALOG_FLAGS, b"%d" % flags))
    numbers = sorted(name for name, kind, _ in variables if kind == _VARIABLE_TYPE_INTEGER)
    if numbers:
        pairs.append(
            (OPENSIPS_DATA_KEY_FOR_INTEGER_NAMES, encode_opensips_name_value_pairs((name, b"") for name in numbers))
        )
    shared = dict(name.split(b"/", 1) for name, _ in parse_opensips_list(profiles) if b"/" in name)
    if shared:
        pairs.append((OPENSIPS_DATA_KEY_FOR_PROFILES, encode_opensips_name_value_pairs(sorted(shared.items()))))
    pairs += [(name, value) for name, _, value in variables if name in _TOPOLOGY_HIDING_CONTACT_VARIABLES and value]
    return encode_opensips_name_value_pairs(pairs)


def integer_variable_names(opensips_data: bytes) -> frozenset[bytes]:
    """Return the names of the variables that OpenSIPS stores as integers."""
    return frozenset(
        name
        for name, _ in parse_opensips_list(
            dict(parse_opensips_list(opensips_data)).get(OPENSIPS_DATA_KEY_FOR_INTEGER_NAMES, b"")
        )
    )


def contact_variables_for_topology_hiding(opensips_data: bytes) -> list[tuple[bytes, bytes]]:
    """Return the two dialog variables in which OpenSIPS' topology hiding stores the parties'
    Contacts, as (name, value) pairs. OpenSIPS requires them in each `dialog` row, so a missing one
    gets an empty value.
    """
    preserved = dict(parse_opensips_list(opensips_data)) if opensips_data else {}
    return [(name, preserved.get(name, b"")) for name in _TOPOLOGY_HIDING_CONTACT_VARIABLES]


def restore_opensips_only_fields_in_row(
    row: dict[str, Any], saved_opensips_fields: bytes, profiles: Sequence[tuple[bytes, bytes]]
) -> None:
    """Put back into a `dialog` table row the data that only OpenSIPS uses. `saved_opensips_fields`
    is what `extract_opensips_data` saved when the row was loaded.
    """
    preserved = dict(parse_opensips_list(saved_opensips_fields))
    for name in OPENSIPS_ONLY_COLUMNS:
        value = preserved.get(name.encode())
        if value is not None:
            row[name] = _to_u32(value) if name == "module_flags" else value.decode(errors="replace")
    row["flags"] |= _to_u32(preserved.get(OPENSIPS_DATA_KEY_FOR_DIALOG_FLAGS))
    shared = dict(parse_opensips_list(preserved.get(OPENSIPS_DATA_KEY_FOR_PROFILES, b"")))
    if shared and profiles:
        pairs = [(b"%b/%b" % (name, shared[name]) if name in shared else name, value) for name, value in profiles]
        row["profiles"] = encode_opensips_name_value_pairs(pairs).decode("utf-8", "replace")


def _to_u32(value: Any) -> int:
    try:
        return min(max(int(value or 0), 0), 0xFFFF_FFFF)
    except (ValueError, TypeError, OverflowError):
        return 0
