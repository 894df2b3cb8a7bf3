"""The one function that changes records. The command line, the imports, the API and `User.change` all call it."""

from __future__ import annotations

import textwrap
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection

from workers.provisioning.problems import ApiProblem, FieldPath
from workers.provisioning.store import (
    AccountEdit,
    ApiWriteOperation,
    ChangedRecords,
    ProgressCallback,
    ProvisioningRecordStore,
    SettingsCheck,
)
from workers.settings.sections import Config

_MAX_AUDITED_ID_CHARS: Final = 1_000  # in one line


@dataclass
class WriteRequest:
    """Changes of one kind of record, each with a distinct id."""

    store_class: type[ProvisioningRecordStore[Any]]
    records_to_put: Sequence[ApiWriteOperation[Any]] = ()
    ids_to_delete: Sequence[tuple[str, FieldPath]] = ()  # with their locations in the request
    is_create_only: bool = False
    check_settings: SettingsCheck | None = None  # needed if a record has settings
    on_progress: ProgressCallback | None = None


class WriteCounts(NamedTuple):
    """The number of records that a write has created and deleted."""

    created: int
    deleted: int


def write_records(connection: Connection, config: Config, write: WriteRequest, changes: ChangedRecords) -> WriteCounts:
    """Validate and store changes, and note in `changes` what the servers must apply and audit after the commit.

    The ids in `write` become the stored ones. Raise ApiProblem if a record is rejected; the caller must then roll back.
    """
    store = write.store_class(connection, config, changes)
    store.check_settings, store.on_progress = write.check_settings, write.on_progress
    write.records_to_put = store.resolve_ids(write.records_to_put)
    for entry in write.records_to_put if write.is_create_only else ():
        if store.get(entry.id) is not None:
            detail = f"{entry.id} already exists."
            errors = [((*entry.location_in_batch, "id"), detail)] if entry.location_in_batch else []
            raise ApiProblem(HTTPStatus.PRECONDITION_FAILED, "" if errors else detail, errors)
    deleted = sum(store.delete(*item) for item in write.ids_to_delete)
    return WriteCounts(store.put(write.records_to_put), deleted)


def describe_edits(edits: Iterable[AccountEdit]) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield the action and the parameters of each audit line. Accounts with the same change share a line."""
    ids_by_change = defaultdict(list)
    for edit in sorted(edits):
        ids_by_change[edit.action, ",".join(edit.fields)].append(edit.id)
    for (action, fields), ids in ids_by_change.items():
        for portion in textwrap.wrap(" ".join(ids), _MAX_AUDITED_ID_CHARS, break_on_hyphens=False):
            yield action, {"fields": fields, "account": portion} if fields else {"account": portion}
