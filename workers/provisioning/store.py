"""The interface between the provisioning API and a database table."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Generic, NamedTuple, TypeVar

from sqlalchemy import Connection

from workers.provisioning.edits import UNKNOWN_AUTHOR, Author, Edit
from workers.provisioning.models import EMPTY_ROUTE_PREFIX_IN_URL, RequestBody
from workers.provisioning.problems import ApiProblem, FieldPath, make_invalid_value_error
from workers.runtime.gateway_reloads import (
    DR_RULES_TABLE,
)
from workers.settings.sections import Config

RecordJson = dict[str, Any]  # a record as the API returns it
# Takes the stored settings, the changes and the tenant's settings, and may raise InvalidSettings.
SettingsCheck = Callable[[str, Mapping[str, Any], str, str], Mapping[str, Any]]
BodyT = TypeVar("BodyT", bound=RequestBody)


class ApiWriteOperation(NamedTuple, Generic[BodyT]):
    """A record to write. `location_in_batch` is its position in a PATCH batch, for error messages,
    and is empty for a PUT.
    """

    id: str
    body: BodyT
    location_in_batch: FieldPath = ()


def make_repeated_id_error(entry: ApiWriteOperation[Any]) -> ApiProblem:
    """Return the rejection of an entry that names the same record as an earlier one."""
    return make_invalid_value_error((*entry.location_in_batch, "id"), f"{entry.id} occurs more than once")


class RecordPage(NamedTuple):
    """One page of the records returned by a list request. `next` is the `after` parameter that
    fetches the next page, or None on the last page.
    """

    items: list[RecordJson]
    next: str | None


def read_route_prefix(record_id: str) -> str:
    """Return the prefix in a route's id; "" for the default route."""
    return record_id.partition("/")[2].removeprefix(EMPTY_ROUTE_PREFIX_IN_URL)


@dataclass
class ChangedRecords:
    """The records that a write has changed, so that the running server can update its caches."""

    # users and aliases, with domains
    changed_users_and_aliases: set[tuple[str, str]] = field(default_factory=set)
    removed_users: set[tuple[str, str]] = field(default_factory=set)
    # addresses whose registrations end, because their owner was deleted or suspended or has lost them
    released_addresses: set[tuple[str, str]] = field(default_factory=set)
    revoked_addresses: set[tuple[str, str]] = field(default_factory=set)  # their owner has a new password
    addresses_to_hang_up: set[tuple[str, str]] = field(default_factory=set)
    table: str = ""  # a table that the server keeps in memory as a whole
    record_ids: set[str] = field(default_factory=set)  # those that an API request has named
    tenants: set[str] = field(default_factory=set)  # their domains
    edits: set[Edit] = field(default_factory=set)  # empty if all records were as requested already
    erased_users: set[tuple[str, str]] = field(default_factory=set)  # their history must be erased too
    has_all_ids: bool = False  # whether `record_ids` is more than a sample
    author: Author = UNKNOWN_AUTHOR  # for the change log; a writer must set it

    def list_route_prefixes(self) -> set[str] | None:
        """Return the prefixes whose routing rules may have changed; None if they are not known."""
        if self.table != DR_RULES_TABLE:
            return set()
        return {*map(read_route_prefix, self.record_ids)} if self.has_all_ids else None


class ProvisioningRecordStore(ABC, Generic[BodyT]):
    """Base class that reads and writes one kind of provisioning API record, such as users, within
    one database transaction.

    The methods raise `ApiProblem` to reject a request, which rolls the transaction back.
    """

    table_name: ClassVar[str]
    check_settings: SettingsCheck | None = None  # None if the policy declares no settings
    checks_references = True
    now_ms = 0  # the time of a write

    def __init__(self, connection: Connection, config: Config, changed_records: ChangedRecords) -> None:
        self.connection = connection
        self.config = config
        self.changed_records = changed_records

    @staticmethod
    def normalize_record_id(record_id: str, config: Config) -> str:
        """Return a record id in the normalized form in which it is stored, such as a domain in
        lower case. Raise ValueError if the id is invalid.
        """
        return record_id

    def resolve_ids(self, entries: Sequence[ApiWriteOperation[BodyT]]) -> Sequence[ApiWriteOperation[BodyT]]:
        """Return the entries with the ids under which they are to be stored."""
        return entries

    def find(self, record_id: str) -> RecordJson | None:
        """Return the record that a write with this id would change, or None."""
        return self.get(record_id)

    @abstractmethod
    def get(self, record_id: str) -> RecordJson | None:
        """Return a record, or None if it does not exist."""

    @abstractmethod
    def list_records(self, after: str, limit: int, **filters: str) -> RecordPage:
        """Return up to `limit` records that follow the id `after` and match the resource's `filters`."""

    @abstractmethod
    def put(self, entries: Sequence[ApiWriteOperation[BodyT]]) -> int:
        """Create or replace records with distinct ids, and return how many were created."""

    @abstractmethod
    def delete(self, record_id: str, error_field_path: FieldPath) -> bool:
        """Delete a record, and return False if it does not exist. `error_field_path` is the id's
        position in a batch request, for error messages.
        """
