"""What a row of `dialog` says to OpenSIPS alone, kept so that it finds everything as it left it.

Names of flags and routes, the bits of modules, which variables are numbers, which profiles are
shared: all that travels with the call as one variable of its own, which no policy is shown.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

KEPT: Final = b"_opensips"
SDPS: Final = (b"uCSDP", b"ucSDP")  # what caller and callee have sent
CONTACTS: Final = (b"Cct", b"cct")  # as a topology hiding OpenSIPS has shown them; must be there
OWN: Final = frozenset((*SDPS, b"aCSDP", b"acSDP", *CONTACTS))  # variables of OpenSIPS itself
COLUMNS: Final = ("script_flags", "module_flags", "rt_on_answer", "rt_on_timeout", "rt_on_hangup")
NUMBERS: Final = b"numbers"
PROFILES: Final = b"profiles"
FLAGS: Final = b"flags"
PASSING: Final = 1 << 0 | 1 << 1 | 1 << 7 | 1 << 8 | 1 << 9  # mean nothing in a row

Typed = tuple[bytes, bytes, bytes]  # name, type, value


TEXT: Final = b"1"
NUMBER: Final = b"2"
_FIELD: Final = re.compile(rb"([^\\#|]*+(?:\\.[^\\#|]*+)*+)([#|])", re.DOTALL)
_ESCAPED: Final = re.compile(rb"\\(.)", re.DOTALL)
_SIGN: Final = re.compile(rb"[\\#|]")
_INTEGER: Final = re.compile(rb"-?[0-9]{1,10}")


def joined(pairs: Iterable[tuple[bytes, bytes]], numbers: Iterable[bytes] = ()) -> bytes:
    """Names and values as OpenSIPS writes them; `numbers` are names whose values are none.

    A backslash stands before each of these signs that belongs to a name or a text. 0.1.0 wrote
    lists without the type, `name#text|`: a text never has a sign that is not escaped, so both can
    be told.
    """
    pieces = []
    for name, value in pairs:
        kind = NUMBER if name in numbers and _INTEGER.fullmatch(value) else TEXT
        pieces.append(b"%b#%b#%b|" % (_escaped(name), kind, _escaped(value)))
    return b"".join(pieces)


def split(blob: bytes) -> Iterator[tuple[bytes, bytes]]:
    """The opposite of `joined`; what is cut off at the end is left out."""
    return ((name, value) for name, _, value in typed(blob))


def typed(blob: bytes) -> Iterator[tuple[bytes, bytes, bytes]]:
    """Names, types and values."""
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
    """What has to be kept of a row; `ours` are the bits of `flags` that mean something here."""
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
    """The variables that are numbers to OpenSIPS."""
    return frozenset(name for name, _ in split(dict(split(kept)).get(NUMBERS, b"")))


def contacts_in(kept: bytes) -> list[tuple[bytes, bytes]]:
    """OpenSIPS' variables without which it complains."""
    found = dict(split(kept)) if kept else {}
    return [(name, found.get(name, b"")) for name in CONTACTS]


def added(row: dict[str, Any], kept: bytes, profiles: Sequence[tuple[bytes, bytes]]) -> None:
    """Put what was kept back into a row."""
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
