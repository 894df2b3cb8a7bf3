"""Preservation of the data in a `dialog` row that only OpenSIPS uses.

This covers flag and route names, module flags, which variables are integers and which profiles are
shared. It is stored with the call in one dialog variable that policies cannot see, so OpenSIPS
finds the row as it left it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

KEPT: Final = b"_opensips"
SDPS: Final = (b"uCSDP", b"ucSDP")  # variables with the caller's and the callee's SDP
# Contacts advertised by OpenSIPS' topology hiding; must be present
CONTACTS: Final = (b"Cct", b"cct")
OWN: Final = frozenset((*SDPS, b"aCSDP", b"acSDP", *CONTACTS))  # OpenSIPS' internal variables
COLUMNS: Final = ("script_flags", "module_flags", "rt_on_answer", "rt_on_timeout", "rt_on_hangup")
NUMBERS: Final = b"numbers"
PROFILES: Final = b"profiles"
FLAGS: Final = b"flags"
PASSING: Final = 1 << 0 | 1 << 1 | 1 << 7 | 1 << 8 | 1 << 9  # transient flags, meaningless in a row

Typed = tuple[bytes, bytes, bytes]  # name, type, value


TEXT: Final = b"1"
NUMBER: Final = b"2"
_FIELD: Final = re.compile(rb"([^\\#|]*+(?:\\.[^\\#|]*+)*+)([#|])", re.DOTALL)
_ESCAPED: Final = re.compile(rb"\\(.)", re.DOTALL)
_SIGN: Final = re.compile(rb"[\\#|]")
_INTEGER: Final = re.compile(rb"-?[0-9]{1,10}")


def joined(pairs: Iterable[tuple[bytes, bytes]], numbers: Iterable[bytes] = ()) -> bytes:
    """Serialize name/value pairs in OpenSIPS' format, `name#type#value|`.

    `numbers` names the values to write with the integer type. A backslash escapes separators in
    names and values. Version 0.1.0 wrote `name#value|` without the type; the escaping keeps the two
    formats distinguishable.
    """
    pieces = []
    for name, value in pairs:
        kind = NUMBER if name in numbers and _INTEGER.fullmatch(value) else TEXT
        pieces.append(b"%b#%b#%b|" % (_escaped(name), kind, _escaped(value)))
    return b"".join(pieces)


def split(blob: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Parse an OpenSIPS list into (name, value) pairs, dropping a truncated last entry."""
    return ((name, value) for name, _, value in typed(blob))


def typed(blob: bytes) -> Iterator[tuple[bytes, bytes, bytes]]:
    """Parse an OpenSIPS list into (name, type, value) tuples."""
    fields: list[bytes] = []
    at = 0
    while found := _FIELD.match(blob, at):
        at = found.end()
        fields.append(found[1])
        if found[2] == b"|":
            name, value = _plain(fields[0]), _plain(fields[-1])
            if name and len(fields) == 2:
                yield name, TEXT, value
            elif name and len(fields) == 3 and fields[1] in (TEXT, NUMBER):
                yield name, fields[1], value
            fields.clear()


def _escaped(text: bytes) -> bytes:
    return _SIGN.sub(rb"\\\g<0>", text)


def _plain(text: bytes) -> bytes:
    return _ESCAPED.sub(rb"\1", text) if b"\\" in text else text


def kept_of(
    row: Mapping[str, Any], ours: int, variables: Sequence[Typed], profiles: bytes
) -> bytes:
    """Serialize the OpenSIPS-only data of a row; `ours` masks the flags that sipherd uses."""
    found = [(name.encode(), str(row[name] or "").encode()) for name in COLUMNS]
    found = [(name, value) for name, value in found if value not in (b"", b"0")]
    flags = _whole(row["flags"]) & ~(ours | PASSING)
    if flags:
        found.append((FLAGS, b"%d" % flags))
    numbers = sorted(name for name, kind, _ in variables if kind == NUMBER)
    if numbers:
        found.append((NUMBERS, joined((name, b"") for name in numbers)))
    shared = dict(name.split(b"/", 1) for name, _ in split(profiles) if b"/" in name)
    if shared:
        found.append((PROFILES, joined(sorted(shared.items()))))
    found += [(name, value) for name, _, value in variables if name in CONTACTS and value]
    return joined(found)


def numbers_in(kept: bytes) -> frozenset[bytes]:
    """Return the names of the variables that OpenSIPS stores as integers."""
    return frozenset(name for name, _ in split(dict(split(kept)).get(NUMBERS, b"")))


def contacts_in(kept: bytes) -> list[tuple[bytes, bytes]]:
    """Return the Contact variables that OpenSIPS requires in every row."""
    found = dict(split(kept)) if kept else {}
    return [(name, found.get(name, b"")) for name in CONTACTS]


def added(row: dict[str, Any], kept: bytes, profiles: Sequence[tuple[bytes, bytes]]) -> None:
    """Write the preserved OpenSIPS-only data back into a row."""
    found = dict(split(kept))
    for name in COLUMNS:
        value = found.get(name.encode())
        if value is not None:
            row[name] = _whole(value) if name == "module_flags" else value.decode(errors="replace")
    row["flags"] |= _whole(found.get(FLAGS))
    shared = dict(split(found.get(PROFILES, b"")))
    if shared and profiles:
        pairs = [
            (b"%b/%b" % (name, shared[name]) if name in shared else name, value)
            for name, value in profiles
        ]
        row["profiles"] = joined(pairs).decode("utf-8", "replace")


def _whole(value: Any) -> int:
    try:
        return min(max(int(value or 0), 0), 0xFFFF_FFFF)
    except (ValueError, TypeError, OverflowError):
        return 0
