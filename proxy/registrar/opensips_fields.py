"""What a row of `location` says to OpenSIPS alone: kept, so that it finds it as it left it."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import orjson

Row = dict[str, Any]

NAT: Final = "NAT"
OWN_FLAGS: Final = "_fl"
# What rows.py has in kv_store, beside texts that are too much for their columns.
OURS: Final = frozenset({"_v", "_rc", "_q", "_ri", "_on", "_st", "_la", OWN_FLAGS})


class Kept(NamedTuple):
    """What means nothing here: attributes, names of branch flags, flags, other people's keys."""

    attr: str | None
    names: tuple[str, ...]
    flags: int
    keys: dict[str, Any]


NOTHING: Final = Kept(None, (), 0, {})


def kept_of(row: Mapping[str, Any]) -> Kept:
    """What has to be kept of a row."""
    texts = _parsed(row["kv_store"]) if row["kv_store"] else {}
    keys = {
        name: value
        for name, value in texts.items()
        if name not in OURS and not (name[:1] == "_" and name[1:] in row)
    }
    names = tuple(name for name in str(row["cflags"] or "").split() if name != NAT)
    flags = row["flags"] if isinstance(row["flags"], int) else 0
    if "_v" in texts and OWN_FLAGS not in texts:
        flags = 0  # 0.1.0 had our own there
    return Kept(row["attr"] or None, names, flags, keys)


def put_back(row: Row, kept: Kept) -> None:
    """Put it into a row of ours."""
    row["attr"] = kept.attr
    if kept.names:
        row["cflags"] = " ".join(filter(None, (row["cflags"], *kept.names)))
    keys = dict(kept.keys)
    if kept.flags:
        row["flags"] = kept.flags
        if f'"{OWN_FLAGS}"' not in row["kv_store"]:
            keys[OWN_FLAGS] = "0"
    if keys:
        more = json.dumps(keys, separators=(",", ":"))  # a column may have no other letters
        row["kv_store"] = f"{row['kv_store'][:-1]},{more[1:]}"


class KeptParts:
    """What is kept for the contacts of each user, by the text of the column `contact`."""

    def __init__(self) -> None:
        self._parts: dict[bytes, dict[str, Kept]] = {}

    def note(self, aor: bytes, row: Mapping[str, Any]) -> None:
        """Remember what a row says."""
        kept = kept_of(row)
        if kept != NOTHING:
            self._parts.setdefault(aor, {})[str(row["contact"])] = kept
        elif aor in self._parts:  # nor what it said before
            self._parts[aor].pop(str(row["contact"]), None)

    def restore(self, aor: bytes, rows: list[Row]) -> None:
        """Put it into the rows of a user that are about to be written."""
        parts = self._parts.get(aor, {})
        for row in rows:
            if row["contact"] in parts:
                put_back(row, parts[row["contact"]])

    def forget(self, aor: bytes) -> None:
        """The user has no contact any more."""
        self._parts.pop(aor, None)


def _parsed(kv_store: Any) -> dict[str, Any]:
    try:
        parsed = orjson.loads(kv_store)
    except (ValueError, TypeError):
        return {}
    return parsed if isinstance(parsed, dict) else {}
