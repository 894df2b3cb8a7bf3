"""Converts the AoR keys that release 0.1.0 has stored, which kept the port and the escapes of the To URI."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.errors import BadMessage
from proxy.registrar.edit import LocationEditor
from proxy.shm import layout
from proxy.shm.batch_scan import iter_batches
from proxy.sip.uri import aor_key, parse_uri

_IS_MIGRATED_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 1_208
_RECORDS_PER_BATCH: Final = 200


def convert_aor_key(key: bytes) -> bytes:
    """Return a stored key in today's format. One that has that format is returned unchanged."""
    user, _, host = key.rpartition(b"@")
    has_port = b":" in host.rpartition(b"]")[2]
    if not user or not (has_port or b"%" in user):
        return key
    try:
        return aor_key(parse_uri(b"sip:" + key))
    except BadMessage:
        return key


def migrate_aor_keys(editor: LocationEditor, now_ms: int, pause: Callable[[], object]) -> None:
    """Move each binding to its converted key, unless that has been done for this table file.

    `pause` is called between batches. After a `ShmError`, another call completes the migration.
    """
    table = editor.table
    if table.arena.u64(_IS_MIGRATED_OFFSET):
        return
    for records in iter_batches(table.scan, _RECORDS_PER_BATCH) if table.count else ():
        for key, _ in records:
            if (converted := convert_aor_key(key)) != key:
                editor.move_bindings(key, converted, now_ms // 1_000, now_ms)
        pause()
    table.arena.put_u64(_IS_MIGRATED_OFFSET, 1)
