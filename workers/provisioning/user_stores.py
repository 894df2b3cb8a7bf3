"""Database access for the provisioning API's users and aliases. These tables can be large, so
searching and sorting are done in SQL instead of in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final

from sqlalchemy import ColumnElement, Connection, RowMapping, Select, and_, delete, insert, or_, select, update

from proxy.errors import SipherdError
from proxy.features.auth.user_queries import USER_FLAGS
from proxy.features.auth.user_settings import InvalidSettings, decode_settings
from proxy.registrar.domains import normalize_domain
from proxy.storage import schema
from workers.provisioning.models import Alias, User
from workers.provisioning.problems import ApiProblem, FieldPath, make_http_409_error, make_invalid_value_error
from workers.provisioning.public_numbers import TAKEN_NUMBER_REMEDY, find_taken_number
from workers.provisioning.settings_text import NO_SETTINGS_TEXT
from workers.provisioning.store import ApiWriteOperation, ProvisioningRecordStore, RecordJson, RecordPage
from workers.settings.sections import Config
from workers.storage import subscribers
from workers.storage.aliases import (
    UserAddress,
    address_in_row,
    aliases_of,
    is_same_address,
    owned_by,
    read_rows_by_name,
)
from workers.storage.directory_rows import MissingSettingsColumn, settings_text, write_settings
from workers.storage.query_handlers import ALL_SUBSCRIBERS_QUERY, domain_sql_condition, read_user_flags
from workers.storage.row_writer import split_into_write_chunks
from workers.storage.subscribers import InvalidSubscriberError, SubscriberUpdate, SubscriberWriteResult
from workers.storage.trunk_rows import TRUNK_COLUMNS, TrunkConflict, read_trunk_lists, write_trunk_lists

DIGEST_ALGORITHM_BY_COLUMN: Final = {"ha1": "MD5", "ha1_sha256": "SHA-256", "ha1_sha512t256": "SHA-512-256"}
_subscriber_table_columns, _dbaliases_table_columns = (schema.subscriber_table.c, schema.dbaliases_table.c)

Row = Mapping[Any, Any]


def _canonical_user(record_id: str, config: Config) -> str:
    try:
        name, domain = subscribers.parse_stored_user(record_id, subscribers.local_domains(config))
    except SipherdError as error:
        raise ValueError(str(error)) from None
    if len(domain) > subscribers.MAX_NAME_CHARS:
        raise ValueError(f"the domain exceeds {subscribers.MAX_NAME_CHARS} characters")
    if name.startswith("sip:"):  # the id that is returned would name another user
        raise ValueError("the username starts with sip:")
    return f"{name}@{domain}"


def _split_user_id(record_id: str) -> tuple[str, str]:
    name, _, domain = record_id.rpartition("@")
    return name, domain


def _format_user_id(name: str, domain: str) -> str:
    return f"{name}@{normalize_domain(domain.encode()).decode()}"


def _read_page(
    store: ProvisioningRecordStore[Any],
    query: Select[Any],
    key: tuple[ColumnElement[str], ColumnElement[str]],
    render: Callable[[Row], RecordJson],
    after: str,
    limit: int,
) -> RecordPage:
    """Read one page of users or aliases for a list request of the provisioning API.

    Args:
        query: The SELECT statement for all records.
        key: The name and domain columns, by which the records are sorted.
        render: Converts a row to its API record.
        after: The id of the previous page's last record, or "" for the first page.
        limit: The maximum number of records on the page.
    """
    name, domain = key
    if after:
        last_name, last_domain = _split_user_id(after) if "@" in after else (after, "")
        query = query.where(name >= last_name, or_(name > last_name, domain > last_domain))
    rows = store.connection.execute(query.order_by(*key).limit(limit + 1)).mappings().all()
    cursor = None
    if len(rows) > limit:
        cursor = "@".join(rows[limit - 1][str(column.key)] for column in key)
    return RecordPage([render(row) for row in rows[:limit]], cursor)


def _reject_taken_numbers(connection: Connection, entries: Iterable[ApiWriteOperation[Any]]) -> None:
    """Raise a 409 if one of the records that were just added has another tenant's public number."""
    checked = {_split_user_id(entry.id): entry for entry in entries if not entry.body.force}
    if taken := find_taken_number(connection, checked):
        raise make_http_409_error((*checked[taken[0]].location_in_batch, "id"), f"{taken[1]}: {TAKEN_NUMBER_REMEDY}")


class UserStore(ProvisioningRecordStore[User]):
    """Reads and writes users in the database table `subscriber`."""

    table_name = "subscriber"
    normalize_record_id = staticmethod(_canonical_user)

    def get(self, record_id: str) -> RecordJson | None:
        """Return a user without its credentials."""
        row = subscribers.find_user(self.connection, *_split_user_id(record_id))
        return None if row is None else self._render(row)

    def list_records(self, after: str, limit: int, **filters: str) -> RecordPage:
        """Return up to `limit` users that follow the id `after`, sorted by username and domain."""
        key = _subscriber_table_columns.username, _subscriber_table_columns.domain
        return _read_page(self, ALL_SUBSCRIBERS_QUERY, key, self._render, after, limit)

    def put(self, entries: Sequence[ApiWriteOperation[User]]) -> int:
        """Create the given users, or change existing ones. Return how many were created."""
        users, auth = [self._build_user_write(entry) for entry in entries], self.config.auth
        for user in subscribers.list_revoked_users(self.connection, users, auth):
            self.changed_records.revoked_addresses.update([user], aliases_of(self.connection, user))
        try:
            outcomes = subscribers.write_users(self.connection, users, auth.calculate_ha1, use_domain=auth.use_domain)
        except InvalidSubscriberError as error:
            problem = make_invalid_value_error if error.field == "password" else make_http_409_error
            raise problem((*entries[error.position_in_batch].location_in_batch, error.field), str(error)) from None
        results = zip(entries, outcomes, strict=True)
        _reject_taken_numbers(
            self.connection, (each for each, result in results if result == SubscriberWriteResult.ADDED)
        )
        self.changed_records.changed_users_and_aliases.update((user.name, user.domain) for user in users)
        for entry in entries:
            self._apply_flags(entry)
        self._apply_trunk_lists({_split_user_id(entry.id): entry for entry in entries})
        self._apply_settings({_split_user_id(entry.id): entry for entry in entries if entry.body.settings})
        return outcomes.count(SubscriberWriteResult.ADDED)

    def _apply_trunk_lists(self, entries: Mapping[UserAddress, ApiWriteOperation[User]]) -> None:
        lists = {
            user: given
            for user, entry in entries.items()
            if (given := entry.body.model_dump(include=set(TRUNK_COLUMNS), exclude_unset=True))
        }
        try:
            write_trunk_lists(self.connection, lists)
        except TrunkConflict as error:
            raise make_http_409_error((*entries[error.user].location_in_batch, error.column), str(error)) from None

    def _apply_settings(self, entries: Mapping[UserAddress, ApiWriteOperation[User]]) -> None:
        location: FieldPath = ()

        def check(user: UserAddress, stored: str) -> None:
            nonlocal location
            location = (*entries[user].location_in_batch, "settings")
            if self.settings_schema is None:
                raise make_http_409_error(location, NO_SETTINGS_TEXT)
            self.settings_schema.check_changes(stored, entries[user].body.settings)

        try:
            write_settings(self.connection, {user: entry.body.settings for user, entry in entries.items()}, check)
        except InvalidSettings as error:
            errors = [((*location, *problem.path), problem.reason) for problem in error.problems]
            raise ApiProblem(HTTPStatus.UNPROCESSABLE_ENTITY, errors=errors) from None
        except MissingSettingsColumn as error:
            raise make_http_409_error(location, str(error)) from None

    def _apply_flags(self, entry: ApiWriteOperation[User]) -> None:
        user, body = _split_user_id(entry.id), entry.body
        for flag, is_set in body.model_dump(include=set(USER_FLAGS), exclude_unset=True).items():
            if not subscribers.set_user_flag(self.connection, user, flag, is_set) and is_set:
                raise make_http_409_error((*entry.location_in_batch, flag), subscribers.describe_missing_column(flag))
        if body.suspended:
            self.changed_records.released_addresses.update([user], aliases_of(self.connection, user))
        if body.end_calls:
            if not self.config.dialog.enabled:
                raise make_http_409_error((*entry.location_in_batch, "end_calls"), "needs [dialog] enabled")
            self.changed_records.addresses_to_hang_up.update([user], aliases_of(self.connection, user))

    def delete(self, record_id: str, error_field_path: FieldPath) -> bool:
        """Delete the user with the id `record_id`, and that user's aliases.

        Return False if the user does not exist. `error_field_path` is part of the base class's
        interface and is not used.
        """
        user = _split_user_id(record_id)
        addresses = subscribers.delete_user(self.connection, *user)
        # Also if the row is gone, because the request may repeat one that failed after its commit.
        self.changed_records.changed_users_and_aliases.add(user)
        if not addresses:
            return False
        self.changed_records.removed_users.add(user)
        self.changed_records.changed_users_and_aliases.update(addresses)
        self.changed_records.released_addresses.update(addresses)
        return True

    def _build_user_write(self, entry: ApiWriteOperation[User]) -> SubscriberUpdate:
        name, domain = _split_user_id(entry.id)
        body, auth = entry.body, self.config.auth
        if body.password and body.ha1:
            raise make_invalid_value_error((*entry.location_in_batch, "ha1"), "give either password or ha1, not both")
        if not body.password:
            is_trunk = not body.model_fields_set.isdisjoint(TRUNK_COLUMNS)
            return SubscriberUpdate(name, domain, {"ha1": body.ha1.lower()} if body.ha1 else {}, is_trunk)
        try:
            return subscribers.build_password_update(
                name,
                domain,
                auth.realm or domain or subscribers.local_domains(self.config)[0],
                body.password,
                auth.calculate_ha1,
            )
        except SipherdError as error:
            raise make_invalid_value_error((*entry.location_in_batch, "password"), str(error)) from None

    def _render(self, row: Row) -> RecordJson:
        record_id = _format_user_id(row["username"], row["domain"])
        is_plaintext = self.config.auth.calculate_ha1
        return {
            "id": record_id,
            "username": row["username"],
            "domain": _split_user_id(record_id)[1],
            "algorithms": [
                algorithm
                for column, algorithm in DIGEST_ALGORITHM_BY_COLUMN.items()
                if row.get("password" if is_plaintext else column)
            ],
            **read_user_flags(row),
            **read_trunk_lists(row),
            "settings": decode_settings(settings_text(row.get("settings"))),
        }


class AliasStore(ProvisioningRecordStore[Alias]):
    """Reads and writes aliases in the database table `dbaliases`."""

    table_name = "dbaliases"
    normalize_record_id = staticmethod(_canonical_user)

    def get(self, record_id: str) -> RecordJson | None:
        """Return the API record of the alias with the id `record_id`, or None if it does not exist."""
        name, _ = _split_user_id(record_id)
        rows = [row for row in self._matching_rows(record_id) if row["alias_username"] == name]
        return self._render(rows[0]) if rows else None

    def list_records(self, after: str, limit: int, **filters: str) -> RecordPage:
        """Return up to `limit` aliases that follow the id `after`, sorted by name and domain."""
        key = _dbaliases_table_columns.alias_username, _dbaliases_table_columns.alias_domain
        query = select(schema.dbaliases_table)
        if "user" in filters:
            query = query.where(owned_by(self._parse_owner(filters["user"], ())))
        return _read_page(self, query, key, self._render, after, limit)

    def put(self, entries: Sequence[ApiWriteOperation[Alias]]) -> int:
        """Create the given aliases, or point existing ones to other users. Return how many were created."""
        return sum(map(self._put_chunk, split_into_write_chunks(entries)))

    def delete(self, record_id: str, error_field_path: FieldPath) -> bool:
        """Delete the alias with the id `record_id`, or return False if it does not exist.

        `error_field_path` is part of the base class's interface and is not used.
        """
        self.changed_records.changed_users_and_aliases.add(_split_user_id(record_id))
        if (record := self.get(record_id)) is None:
            return False
        if record["user"] != record_id:
            self.changed_records.released_addresses.add(_split_user_id(record_id))
        ids = [row["id"] for row in self._matching_rows(record_id)]
        self.connection.execute(delete(schema.dbaliases_table).where(_dbaliases_table_columns.id.in_(ids)))
        return True

    def _put_chunk(self, entries: Sequence[ApiWriteOperation[Alias]]) -> int:
        aliases = [_split_user_id(entry.id) for entry in entries]
        owners = [self._parse_owner(entry.body.user, entry.location_in_batch) for entry in entries]
        users = read_rows_by_name(self.connection, _subscriber_table_columns.username, dict(aliases + owners))
        stored = read_rows_by_name(self.connection, _dbaliases_table_columns.alias_username, dict(aliases))
        new_rows, written = [], []
        for entry, alias, owner in zip(entries, aliases, owners, strict=True):
            if owner not in map(address_in_row, users.get(owner[0].casefold(), ())):
                raise make_http_409_error((*entry.location_in_batch, "user"), f"user {'@'.join(owner)} does not exist")
            self.changed_records.changed_users_and_aliases.add(alias)
            similar = stored.get(alias[0].casefold(), [])
            rows = [row for row in similar if address_in_row(row, "alias_") == alias]
            if rows and all(address_in_row(row) == owner for row in rows):
                continue
            if reason := self._find_conflict(entry, owner, users.get(alias[0].casefold(), []), bool(similar)):
                raise make_http_409_error((*entry.location_in_batch, "id"), reason)
            written.append(entry)
            values = {"username": owner[0], "domain": owner[1]}
            if rows:
                is_existing_row = _dbaliases_table_columns.id.in_([row["id"] for row in rows])
                self.connection.execute(update(schema.dbaliases_table).where(is_existing_row), values)
                self.changed_records.released_addresses.add(alias)
            else:
                new_rows.append(values | {"alias_username": alias[0], "alias_domain": alias[1]})
        if new_rows:
            self.connection.execute(insert(schema.dbaliases_table), new_rows)
        _reject_taken_numbers(self.connection, written)
        return len(new_rows)

    def _find_conflict(
        self, entry: ApiWriteOperation[Alias], owner: UserAddress, users: list[RowMapping], may_exist: bool
    ) -> str:
        """Return why `owner` cannot be given an alias, or "". `users` are those with a name like the alias's."""
        alias = _split_user_id(entry.id)
        for user in map(address_in_row, users):
            if user != owner and is_same_address(user, alias, self.config.auth.use_domain):
                return f"{'@'.join(user)} is a user"
        for row in self._matching_rows("@".join(alias)) if may_exist else ():
            record = self._render(row)
            if row["alias_username"] != alias[0]:
                return f"the database cannot distinguish it from {record['id']}"
            if not entry.body.move:
                return f"{record['id']} belongs to {record['user']}"
        return "" if alias[1] else "an alias needs a domain"

    def _parse_owner(self, user: str, location: FieldPath) -> UserAddress:
        try:
            return _split_user_id(_canonical_user(user, self.config))
        except ValueError as error:
            raise make_invalid_value_error((*location, "user"), str(error)) from None

    def _matching_rows(self, record_id: str) -> Sequence[Row]:
        """Return the `dbaliases` rows for the alias `record_id`. On MySQL, this includes rows whose
        alias differs from it only in letter case.
        """
        name, domain = _split_user_id(record_id)
        match = and_(
            _dbaliases_table_columns.alias_username == name,
            domain_sql_condition(_dbaliases_table_columns.alias_domain, domain),
        )
        return self.connection.execute(select(schema.dbaliases_table).where(match)).mappings().all()

    @staticmethod
    def _render(row: Row) -> RecordJson:
        return {
            "id": _format_user_id(row["alias_username"], row["alias_domain"]),
            "user": _format_user_id(row["username"], row["domain"]),
        }
