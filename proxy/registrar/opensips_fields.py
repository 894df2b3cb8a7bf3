"""Preservation of the data in a `location` row that only OpenSIPS uses."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import orjson

LocationRow = dict[str, Any]

NAT_FLAG_NAME: Final = "NAT"
SIPHERD_FLAGS_KV_KEY: Final = "_fl"
# The kv_store keys that rows.py writes, apart from those for text too long for its column.
_SIPHERD_KV_STORE_KEYS: Final = frozenset({"_v", "_rc", "_q", "_ri", "_on", "_st", "_la", SIPHERD_FLAGS_KV_KEY})


class OpensipsContactData(NamedTuple):
    """The data in a `location` row that only OpenSIPS uses, and that sipherd must preserve."""

    attr_column: str | None
    branch_flags: tuple[str, ...]
    flags_column: int
    kv_store_entries: dict[str, Any]


NO_OPENSIPS_DATA: Final = OpensipsContactData(None, (), 0, {})


def extract_opensips_data(row: Mapping[str, Any]) -> OpensipsContactData:
    """Extract the OpenSIPS-only data from a `location` row."""
    texts = _parse_kv_store(row["kv_store"]) if row["kv_store"] else {}
    has_other_columns = row["attr"] or row["flags"] or row["cflags"] not in (None, NAT_FLAG_NAME)
    if not has_other_columns and _SIPHERD_KV_STORE_KEYS.issuperset(texts):
        return NO_OPENSIPS_DATA
    keys = {
        name: value
        for name, value in texts.items()
        if name not in _SIPHERD_KV_STORE_KEYS and not (name[:1] == "_" and name[1:] in row)
    }
    names = [name for name in str(row["cflags"] or "").split() if name != NAT_FLAG_NAME]
    flags = row["flags"] if isinstance(row["flags"], int) else 0
    if "_v" in texts and SIPHERD_FLAGS_KV_KEY not in texts:
        flags = 0  # version 0.1.0 stored its own flags in this column
    return OpensipsContactData(row["attr"] or None, tuple(names), flags, keys)


def _restore_opensips_data(row: LocationRow, opensips_data: OpensipsContactData) -> None:
    """Write preserved OpenSIPS-only data back into a row that sipherd has built."""
    row["attr"] = opensips_data.attr_column
    if opensips_data.branch_flags:
        row["cflags"] = " ".join(filter(None, (row["cflags"], *opensips_data.branch_flags)))
    keys = dict(opensips_data.kv_store_entries)
    if opensips_data.flags_column:
        row["flags"] = opensips_data.flags_column
        if f'"{SIPHERD_FLAGS_KV_KEY}"' not in row["kv_store"]:
            keys[SIPHERD_FLAGS_KV_KEY] = "0"
    if keys:
        # escapes non-ASCII characters, which the column may reject
        encoded_keys = json.dumps(keys, separators=(",", ":"))
        row["kv_store"] = f"{row['kv_store'][:-1]},{encoded_keys[1:]}"


class OpensipsColumnCache:
    """A cache of the data in `location` rows that only OpenSIPS uses.

    The data is put back when sipherd updates a row in the database, so that it is not lost. Entries
    are keyed by AoR and by the text of the `contact` column.
    """

    def __init__(self) -> None:
        self._data_by_aor: dict[bytes, dict[str, OpensipsContactData]] = {}

    def cache_opensips_only_columns(self, aor: bytes, binding_to_location_row: Mapping[str, Any]) -> None:
        """Cache the fields of a `location` row that only OpenSIPS uses, so that they can be put
        back when sipherd rewrites the row.
        """
        opensips_data = extract_opensips_data(binding_to_location_row)
        if opensips_data != NO_OPENSIPS_DATA:
            self._data_by_aor.setdefault(aor, {})[str(binding_to_location_row["contact"])] = opensips_data
        elif aor in self._data_by_aor:  # drop what was stored earlier
            self._data_by_aor[aor].pop(str(binding_to_location_row["contact"]), None)

    def restore_rows(self, aor: bytes, rows: list[LocationRow]) -> None:
        """Put back the data that only OpenSIPS uses into an AoR's `location` rows.

        Call this before the rows are written to the database. The data was cached by
        `cache_opensips_only_columns`, and would otherwise be lost because sipherd builds the rows
        from its own bindings.
        """
        parts = self._data_by_aor.get(aor, {})
        for row in rows:
            if row["contact"] in parts:
                _restore_opensips_data(row, parts[row["contact"]])

    def discard_aor(self, aor: bytes) -> None:
        """Discard the cached OpenSIPS-only data of an AoR that has no contacts left."""
        self._data_by_aor.pop(aor, None)


def _parse_kv_store(kv_store: Any) -> dict[str, Any]:
    try:
        parsed = orjson.loads(kv_store)
    except (ValueError, TypeError):
        return {}
    return parsed if isinstance(parsed, dict) else {}
