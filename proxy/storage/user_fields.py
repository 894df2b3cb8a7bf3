"""Merges two nodes' copies of a user field by field, so that a star code on one cannot undo a suspension.

A field is a column of the table `subscriber`, one of the user's settings, or all credential columns together. Each has
the version of the record in which it last changed. Only the node with the older record merges; if it keeps a field, the
result becomes the newest version, which the other node then adopts.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Any, Final

import orjson

CREATION: Final = ""  # in place of a field's name: the version of all fields that have not changed since
_CREDENTIALS: Final = "credentials"
_CREDENTIAL_COLUMNS: Final = frozenset(("password", "ha1", "ha1b", "ha1_sha256", "ha1_sha512t256"))
_SETTINGS_COLUMN: Final = "settings"
_SETTING_PREFIX: Final = "settings."

UserRow = Mapping[str, Any]
FieldVersions = dict[str, int]
FieldChecksums = dict[str, int]


def compute_field_checksums(row: UserRow) -> FieldChecksums:
    """Return a checksum for each field that is not empty."""
    checksums: FieldChecksums = {}
    for column, value in sorted(row.items()):
        if column == _SETTINGS_COLUMN:
            for name, setting in _decode_settings(value).items():
                checksums[_SETTING_PREFIX + name] = zlib.crc32(orjson.dumps(setting, option=orjson.OPT_SORT_KEYS))
        elif value is not None and value != "":
            field = _CREDENTIALS if column in _CREDENTIAL_COLUMNS else column
            checksums[field] = zlib.crc32(str(value).encode("utf-8", "replace"), checksums.get(field, 0))
    return checksums


def list_differing_fields(first: FieldChecksums, second: FieldChecksums) -> set[str]:
    """Return the fields that two copies of a user do not have in common."""
    return {name for name, _ in first.items() ^ second.items()}


def version_of(versions: FieldVersions, field: str) -> int:
    """Return the version in which a field has last changed."""
    return versions.get(field, versions[CREATION])


def merge_versions(local: FieldVersions, peer: FieldVersions) -> FieldVersions:
    """Return the later version of each field."""
    return {name: max(version_of(local, name), version_of(peer, name)) for name in local | peer}


def keep_newer_fields(
    local: UserRow, local_versions: FieldVersions, peer: UserRow, peer_versions: FieldVersions
) -> dict[str, Any] | None:
    """Return the peer's row with the fields that have changed later on this node; None if there is none."""
    common = {column: local[column] for column in peer if column in local}
    differing = list_differing_fields(compute_field_checksums(common), compute_field_checksums(peer))
    kept = {name for name in differing if version_of(local_versions, name) > version_of(peer_versions, name)}
    if not kept:
        return None
    merged = dict(peer)
    merged |= {x: common[x] for x in common if (_CREDENTIALS if x in _CREDENTIAL_COLUMNS else x) in kept}
    if names := {name.removeprefix(_SETTING_PREFIX) for name in kept if name.startswith(_SETTING_PREFIX)}:
        settings = {name: each for name, each in _decode_settings(peer[_SETTINGS_COLUMN]).items() if name not in names}
        settings |= {
            name: each for name, each in _decode_settings(local.get(_SETTINGS_COLUMN)).items() if name in names
        }
        merged[_SETTINGS_COLUMN] = orjson.dumps(settings, option=orjson.OPT_SORT_KEYS).decode() if settings else None
    return merged


def _decode_settings(value: object) -> dict[str, Any]:
    try:
        settings = orjson.loads(value) if isinstance(value, str) else value
    except orjson.JSONDecodeError:
        return {}
    return settings if isinstance(settings, dict) else {}
