"""The one function that changes records. The command line, the imports, the API and `User.change` all call it."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, NamedTuple

from sqlalchemy import Connection

from workers.provisioning.change_log import NS_PER_MS, record_edits, record_erasure
from workers.provisioning.problems import ApiProblem, FieldPath, make_invalid_value_error
from workers.provisioning.store import (
    ApiWriteOperation,
    ChangedRecords,
    ProvisioningRecordStore,
    SettingsCheck,
)
from workers.provisioning.user_stores import UserStore
from workers.settings.sections import Config


@dataclass
class WriteRequest:
    """Changes of one kind of record, each with a distinct id."""

    store_class: type[ProvisioningRecordStore[Any]]
    records_to_put: Sequence[ApiWriteOperation[Any]] = ()
    ids_to_delete: Sequence[tuple[str, FieldPath]] = ()  # with their locations in the request
    is_create_only: bool = False
    check_settings: SettingsCheck | None = None  # needed if a record has settings
    erases: bool = False  # also erase the history and the logged values of the deleted users, even of earlier ones
    checks_references: bool = True  # False accepts domains that are not served, and group members that do not exist


class WriteCounts(NamedTuple):
    """The number of records that a write has created and deleted."""

    created: int
    deleted: int


def write_records(connection: Connection, config: Config, write: WriteRequest, changes: ChangedRecords) -> WriteCounts:
    """Validate and store changes, and note in `changes` what the servers must apply and audit after the commit.

    The change log gets its entries in the same transaction, in the name of `changes.author`. The ids in `write` become
    the stored ones. Raise ApiProblem if a record is rejected; the caller must then roll back.
    """
    if write.erases and write.store_class is not UserStore:
        raise make_invalid_value_error(("erase",), "applies only to users")
    with recording_edits(connection, changes) as now_ms:
        store = write.store_class(connection, config, changes)
        store.check_settings = write.check_settings
        store.checks_references = write.checks_references
        store.now_ms = now_ms
        write.records_to_put = store.resolve_ids(write.records_to_put)
        if write.is_create_only:
            _reject_existing(store, write.records_to_put)
        deleted = sum(store.delete(*item) for item in write.ids_to_delete)
        created = store.put(write.records_to_put)
    for record_id, _ in write.ids_to_delete if write.erases else ():
        record_erasure(connection, changes.author, record_id, time.time_ns())
        name, _, domain = record_id.rpartition("@")
        changes.erased_users.add((name, domain))
    return WriteCounts(created, deleted)


def _reject_existing(store: ProvisioningRecordStore[Any], entries: Sequence[ApiWriteOperation[Any]]) -> None:
    for entry in entries:
        if store.get(entry.id) is not None:
            detail = f"{entry.id} already exists."
            errors = [((*entry.location_in_batch, "id"), detail)] if entry.location_in_batch else []
            raise ApiProblem(HTTPStatus.PRECONDITION_FAILED, "" if errors else detail, errors)


@contextmanager
def recording_edits(connection: Connection, changes: ChangedRecords) -> Iterator[int]:
    """Add the edits that the block notes in `changes` to the change log. Yield their Unix time in milliseconds."""
    earlier, now_ns = changes.edits, time.time_ns()  # those of another database, or of another attempt
    changes.edits = set()
    try:
        yield now_ns // NS_PER_MS
        # A user comes before its numbers, and a number leaves one user before it reaches the next.
        edits = sorted(changes.edits, key=lambda each: (each.kind == "alias", each.action.startswith("add"), each.id))
        record_edits(connection, changes.author, edits, now_ns)
        earlier |= changes.edits
    finally:
        changes.edits = earlier
