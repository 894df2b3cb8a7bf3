"""Preservation of the data in a `location` row that only OpenSIPS uses."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import orjson

Row = dict[str, Any]

NAT: Final = "NAT"
OWN_FLAGS: Final = "_fl"
# The kv_store keys that rows.py writes, apart from those for text too long for its column.
OURS: Final = frozenset({"_v", "_rc", "_q", "_ri", "_on", "_st", "_la", OWN_FLAGS})


class Kept(NamedTuple):
    """OpenSIPS-only data of a contact: attr, branch flag names, flags and foreign kv_store keys."""

    attr: str | None
    names: tuple[str, ...]
    flags: int
    keys: dict[str, Any]


NOTHING: Final = Kept(None, (), 0, {})


def kept_of(row: Mapping[str, Any]) -> Kept:
    """Extract the OpenSIPS-only data from a `location` row."""
    texts = _parsed(row["kv_store"]) if row["kv_store"] else {}
    keys = {
        name: value
        for name, value in texts.items()
        if name not in OURS and not (name[:1] == "_" and name[1:] in row)
    }
    names = tuple(name for name in str(row["cflags"] or "").split() if name != NAT)
    flags = row["flags"] if isinstance(row["flags"], int) else 0
    if "_v" in texts and OWN_FLAGS not in texts:
        flags = 0  # version 0.1.0 stored its own flags in this column
    return Kept(row["attr"] or None, names, flags, keys)


def put_back(row: Row, kept: Kept) -> None:
    """Write preserved OpenSIPS-only data back into a row that sipherd has built."""
    row["attr"] = kept.attr
    if kept.names:
        row["cflags"] = " ".join(filter(None, (row["cflags"], *kept.names)))
    keys = dict(kept.keys)
    if kept.flags:
        row["flags"] = kept.flags
        if f'"{OWN_FLAGS}"' not in row["kv_store"]:
            keys[OWN_FLAGS] = "0"
    if keys:
        # escapes non-ASCII characters, which the column may reject
        more = json.dumps(keys, separators=(",", ":"))
        row["kv_store"] = f"{row['kv_store'][:-1]},{more[1:]}"


class KeptParts:
    """Preserved OpenSIPS-only data, by AoR and the text of the `contact` column."""

    def __init__(self) -> None:
        self._parts: dict[bytes, dict[str, Kept]] = {}

    def note(self, aor: bytes, row: Mapping[str, Any]) -> None:
        """Store the OpenSIPS-only data of a row."""
        kept = kept_of(row)
        if kept != NOTHING:
            self._parts.setdefault(aor, {})[str(row["contact"])] = kept
        elif aor in self._parts:  # drop what was stored earlier
            self._parts[aor].pop(str(row["contact"]), None)

    def restore(self, aor: bytes, rows: list[Row]) -> None:
        """Add the preserved data to an AoR's rows before they are written."""
        parts = self._parts.get(aor, {})
        for row in rows:
            if row["contact"] in parts:
                put_back(row, parts[row["contact"]])

    def forget(self, aor: bytes) -> None:
        """Discard the preserved data of an AoR that has no contacts left."""
        self._parts.pop(aor, None)


def _parsed(kv_store: Any) -> dict[str, Any]:
    try:
        parsed = orjson.loads(kv_store)
    except (ValueError, TypeError):
        return {}
    return parsed if isinstance(parsed, dict) else {}
