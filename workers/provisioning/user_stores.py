"""Database access for the provisioning API's users and aliases. These tables can be large, so
searching and sorting are done in SQL instead of in memory.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from itertools import chain
from typing import Any, Final

from pydantic import Field
from sqlalchemy import (
    ColumnElement,
    Connection,
    RowMapping,
    Select,
    bindparam,
    delete,
    insert,
    or_,
    select,
    update,
)

from proxy.errors import SipherdError
from proxy.features.auth.directory_records import TenantRecord, is_public_number
from proxy.features.auth.user_queries import USER_FLAGS
from proxy.features.auth.user_settings import decode_settings
from proxy.registrar.domains import Domains, normalize_domain
from proxy.storage import schema
from workers.provisioning.account_fields import change_settings, parse_public_number, require_dialog_tracking
from workers.provisioning.account_names import read_existing_name, read_new_name, remove_spaces
from workers.provisioning.edits import FieldChanges, build_edit, compare_records
from workers.provisioning.models import Alias, User
from workers.provisioning.problems import ApiProblem, FieldPath, make_http_409_error, make_invalid_value_error
from workers.provisioning.public_numbers import TAKEN_NUMBER_REMEDY, find_taken_number
from workers.provisioning.store import (
    ApiWriteOperation,
    BodyT,
    ChangedRecords,
    ProvisioningRecordStore,
    RecordJson,
    RecordPage,
    make_repeated_id_error,
)
from workers.provisioning.tenant_store import read_tenant
from workers.settings.sections import Config
from workers.storage import subscribers
from workers.storage.aliases import (
    UserAddress,
    address_in_row,
    aliases_of,
    column_text,
    find_rows,
    is_same_address,
    owned_by,
    read_rows_by_name,
)
from workers.storage.directory_rows import choose_public_number, find_presented_number, read_display_name, settings_text
from workers.storage.password_fingerprints import compute_fingerprint, is_password_revoked
from workers.storage.query_handlers import (
    ALL_SUBSCRIBERS_QUERY,
    build_domain_condition,
    domain_patterns,
    in_tenant,
    read_user_flags,
)
from workers.storage.row_writer import split_into_write_chunks
from workers.storage.subscribers import (
    UNSERVED_DOMAIN_REMEDY,
    InvalidSubscriberError,
    SubscriberUpdate,
    SubscriberWriteResult,
)
from workers.storage.trunk_rows import TRUNK_COLUMNS, TrunkConflict, read_trunk_lists, require_unique_addresses

DIGEST_ALGORITHM_BY_COLUMN: Final = {"ha1": "MD5", "ha1_sha256": "SHA-256", "ha1_sha512t256": "SHA-512-256"}
_subscriber_table_columns, _dbaliases_table_columns = (schema.subscriber_table.c, schema.dbaliases_table.c)

_SQL_TYPE_BY_COLUMN: Final = {"display_name": "VARCHAR(64)", "public_number": "VARCHAR(64)"} | dict.fromkeys(
    USER_FLAGS, "SMALLINT"
)
_MEMBERS_SETTING: Final = "members"  # of the service's ring and hunt groups
_PLAIN_COLUMNS: Final = (*_SQL_TYPE_BY_COLUMN, *TRUNK_COLUMNS)
_SELECT_ALIAS: Final = select(schema.dbaliases_table).where(
    _dbaliases_table_columns.alias_username == bindparam("name"),
    build_domain_condition(_dbaliases_table_columns.alias_domain),
)

Row = Mapping[Any, Any]


class ImportedUser(User):
    """A user in a CSV file, which may have the hashes of all algorithms."""

    hashes: dict[str, str] = Field(default_factory=dict)  # by column


def _canonical_user(record_id: str, config: Config) -> str:
    try:
        name, domain = subscribers.parse_stored_user(
            remove_spaces(record_id, config), subscribers.local_domains(config)
        )
    except SipherdError as error:
        raise ValueError(str(error)) from None
    if len(domain) > subscribers.MAX_NAME_CHARS:
        raise ValueError(f"the domain exceeds {subscribers.MAX_NAME_CHARS} characters")
    if name.startswith("sip:"):  # the id that is returned would name another user
        raise ValueError("the username starts with sip:")
    return f"{name}@{domain}"


def _split_user_id(record_id: str) -> tuple[str, str]:
    name, _, domain = record_id.rpartition("@")
    return name, sys.intern(domain)  # an import keeps the pairs of all its rows


def _format_user_id(name: str, domain: str) -> str:
    return f"{name}@{normalize_domain(domain.encode()).decode()}"


def _describe_column(column: str, value: Any) -> Any:
    """Return the value of one of `_PLAIN_COLUMNS` for the change log."""
    if column in USER_FLAGS:
        return read_user_flags({column: value})[column]
    return column_text(value).split() if column in TRUNK_COLUMNS else column_text(value) or None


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


class _NamedRecordStore(ProvisioningRecordStore[BodyT]):
    """Users or aliases. An existing one keeps its name, and a new one gets that of `read_new_name`."""

    normalize_record_id = staticmethod(_canonical_user)

    def __init__(self, connection: Connection, config: Config, changed_records: ChangedRecords) -> None:
        super().__init__(connection, config, changed_records)
        self._tenant_by_domain: dict[str, TenantRecord] = {}

    def resolve_ids(self, entries: Sequence[ApiWriteOperation[BodyT]]) -> Sequence[ApiWriteOperation[BodyT]]:
        """Return the entries with each new number in E.164 format. Raise ApiProblem for a name that is rejected."""
        resolved: dict[str, ApiWriteOperation[BodyT]] = {}
        for entry in entries:
            stored = entry._replace(id=self._resolve_id(entry))
            if resolved.setdefault(stored.id, stored) is not stored:
                raise make_repeated_id_error(stored)
        return [*resolved.values()]

    def find(self, record_id: str) -> RecordJson | None:
        """Return the record with this id, or else with the same number in E.164 format; None if there is neither."""
        name, domain = _split_user_id(record_id)
        number = read_existing_name(name, self.config)
        return self.get(record_id) or (None if number == name else self.get(f"{number}@{domain}"))

    def _resolve_id(self, entry: ApiWriteOperation[Any]) -> str:
        name, domain = _split_user_id(entry.id)
        main_number = self._get_tenant(domain).number if name.isdigit() else ""
        try:
            new_name, reason = read_new_name(name, self.config, entry.body.force, main_number), ""
        except ValueError as error:
            new_name, reason = "", str(error)
        if new_name == name or self.get(entry.id) is not None:
            return entry.id
        if new_name and (getattr(entry.body, "ha1", "") or getattr(entry.body, "hashes", None)):
            reason = (
                f"{name} would be stored as {new_name}, for which its hash is not valid: give the password, or force it"
            )
        if reason:
            raise make_invalid_value_error((*entry.location_in_batch, "id"), reason)
        return f"{new_name}@{domain}"

    def _get_tenant(self, domain: str) -> TenantRecord:
        if domain not in self._tenant_by_domain:
            self._tenant_by_domain[domain] = read_tenant(self.connection, domain)
        return self._tenant_by_domain[domain]

    def _note_alias_edit(self, verb: str, alias: str, owner: str) -> None:
        """Note that a user gets or loses an alias. A move is one of each, so that no entry names another user."""
        owners = (None, owner) if verb == "add" else (owner, None)
        self.changed_records.edits.add(build_edit(verb, "alias", alias, owner, {"user": owners}))

    def _require_served_domain(self, entry: ApiWriteOperation[Any]) -> None:
        """Raise ApiProblem for a new record in a domain that is not served, because no request would reach it."""
        if self.checks_references and not entry.body.force:
            domain = _split_user_id(entry.id)[1]
            if not self._served_domains.is_local_host(domain.encode()):
                reason = f"domain {domain} is not served: correct it, or {UNSERVED_DOMAIN_REMEDY}, or force it"
                raise make_http_409_error((*entry.location_in_batch, "id"), reason)

    @cached_property
    def _served_domains(self) -> Domains:
        return subscribers.list_served_domains(self.connection, self.config)

    def _reject_other_notation(self, record_id: str, location: FieldPath) -> None:
        """Raise ApiProblem if a missing id stands for another. Deleting that would be unsafe to repeat."""
        if (record := self.find(record_id)) is not None:
            raise make_http_409_error(location, f"{record_id} is stored as {record['id']}: write it so")


class UserStore(_NamedRecordStore[User]):
    """Reads and writes users in the database table `subscriber`."""

    table_name = "subscriber"

    def __init__(self, connection: Connection, config: Config, changed_records: ChangedRecords) -> None:
        super().__init__(connection, config, changed_records)
        self._users_with_new_addresses: set[UserAddress] = set()
        self._number_by_id: dict[str, str] = {}  # the chosen ones
        self._revoked_users: list[UserAddress] = []
        self._new_members: list[tuple[ApiWriteOperation[User], list[str]]] = []

    def get(self, record_id: str) -> RecordJson | None:
        """Return a user without its credentials."""
        row = subscribers.find_user(self.connection, *_split_user_id(record_id))
        return None if row is None else self._render(row)

    def list_records(self, after: str, limit: int, **filters: str) -> RecordPage:
        """Return up to `limit` users that follow the id `after`, sorted by username and domain."""
        key = _subscriber_table_columns.username, _subscriber_table_columns.domain
        return _read_page(
            self,
            ALL_SUBSCRIBERS_QUERY.where(*in_tenant(key[1], filters.get("tenant"))),
            key,
            self._render,
            after,
            limit,
        )

    def put(self, entries: Sequence[ApiWriteOperation[User]]) -> int:
        """Create the given users, or change existing ones. Return how many were created."""
        users, auth = [self._build_user_write(entry) for entry in entries], self.config.auth
        edit_row = partial(self._edit_row, entries)
        try:
            outcomes = subscribers.write_users(self.connection, users, auth.calculate_ha1, auth.use_domain, edit_row)
            if self._users_with_new_addresses:
                require_unique_addresses(self.connection, self._users_with_new_addresses)
        except InvalidSubscriberError as error:
            problem = make_invalid_value_error if error.field == "password" else make_http_409_error
            raise problem((*entries[error.position_in_batch].location_in_batch, error.field), str(error)) from None
        except TrunkConflict as error:
            entry = next(each for each in entries if _split_user_id(each.id) == error.user)
            raise make_http_409_error((*entry.location_in_batch, "addresses"), str(error)) from None
        added = [each for each, result in zip(entries, outcomes, strict=True) if result == SubscriberWriteResult.ADDED]
        for entry in added:
            self._require_served_domain(entry)
        _reject_taken_numbers(self.connection, added)
        self._add_numbers(entries)
        self._require_members()
        self._note_effects(entries)
        return len(added)

    def _edit_row(self, entries: Sequence[ApiWriteOperation[User]], index: int, row: Row, credentials: Row) -> Row:
        """Return the columns that change besides the credentials, and note the edit."""
        entry = entries[index]
        user, location, is_new = _split_user_id(entry.id), entry.location_in_batch, row["id"] is None
        values = self._compute_columns(entry, row)
        fields: FieldChanges = {"password": None} if any(credentials.values()) or (credentials and not is_new) else {}
        for name, value in values.items():
            old_value = None if is_new else _describe_column(name, row.get(name))
            fields[name.removeprefix("public_")] = old_value, _describe_column(name, value)
        if entry.body.settings:
            stored, inherited = settings_text(row.get("settings")), self._get_tenant(user[1]).settings
            number = self._find_public_number(user, {**row, **values})
            settings, changed = change_settings(
                self.check_settings, stored, entry.body.settings, inherited, number, location
            )
            values |= {"settings": settings} if changed else {}
            fields |= changed
            if self.config.service.country and (members := changed.get(f"settings.{_MEMBERS_SETTING}")):
                self._new_members.append((entry, [each for each in members[1] or () if each not in (members[0] or ())]))
        if column := next((each for each in values if each not in row), None):
            reason = subscribers.describe_missing_column(column, _SQL_TYPE_BY_COLUMN.get(column, "TEXT"))
            raise make_http_409_error((*location, column.removeprefix("public_")), reason)
        if values.get("addresses"):
            self._users_with_new_addresses.add(user)
        if credentials and not is_new:
            old, new = (compute_fingerprint(each, self.config.auth) for each in (row, {**row, **credentials}))
            self._revoked_users += [user] if is_password_revoked(old, new) else []
        if is_new or fields:
            self.changed_records.edits.add(
                build_edit("add" if is_new else "change", "user", entry.id, entry.id, fields)
            )
        if is_new and "created_ms" in row:
            values["created_ms"] = self.now_ms
        return values

    def _find_public_number(self, user: UserAddress, row: Row) -> str:
        """Return the number that a user presents, or ""."""
        chosen = column_text(row.get("public_number"))  # it may become an alias only after this
        has_other = row["id"] and not chosen and not is_public_number(user[0])
        aliases = [name for name, _ in aliases_of(self.connection, user)] if has_other else [chosen]
        return find_presented_number(user[0], choose_public_number(user[0], row, aliases), self._get_tenant(user[1]))

    def _compute_columns(self, entry: ApiWriteOperation[User], row: Row) -> dict[str, Any]:
        """Return the new values of those plain columns that a request changes. Empty ones are NULL."""
        body, given = entry.body, entry.body.model_fields_set
        values: dict[str, Any] = {}
        for flag in given.intersection(USER_FLAGS):
            if getattr(body, flag) != read_user_flags(row)[flag]:
                values[flag] = 1 if getattr(body, flag) else None
        for column in given.intersection(TRUNK_COLUMNS):
            if getattr(body, column) != read_trunk_lists(row)[column]:
                values[column] = " ".join(getattr(body, column)) or None
        if "display_name" in given and body.display_name != column_text(row.get("display_name")):
            values["display_name"] = body.display_name or None
        if "number" in given:
            user = _split_user_id(entry.id)
            own = [user, *(aliases_of(self.connection, user) if row["id"] and body.number else ())]
            number = parse_public_number(body.number, dict(own), self.config, entry.location_in_batch)
            self._number_by_id[entry.id] = number
            if number != column_text(row.get("public_number")):
                values["public_number"] = number or None
        return dict(sorted(values.items()))

    def _add_numbers(self, entries: Sequence[ApiWriteOperation[User]]) -> None:
        """Make each chosen number an alias of its user, unless it is the user's name."""
        aliases: dict[str, ApiWriteOperation[Alias]] = {}
        for entry in entries:
            name, domain = _split_user_id(entry.id)
            if (number := self._number_by_id.get(entry.id, "")) not in ("", name):
                location = (*entry.location_in_batch, "number")
                alias = ApiWriteOperation(f"{number}@{domain}", Alias(user=entry.id, force=entry.body.force), location)
                if (first := aliases.setdefault(alias.id, alias)) is not alias:
                    raise make_http_409_error(location, f"{number} belongs to {first.body.user}")
        try:
            AliasStore(self.connection, self.config, self.changed_records).put([*aliases.values()])
        except ApiProblem as problem:
            field, reason = problem.errors[0]
            raise make_http_409_error((field.removesuffix(".id"),), reason) from None

    def _require_members(self) -> None:
        """Raise ApiProblem if a group has got a member that is no user or alias of its tenant."""
        aliases = AliasStore(self.connection, self.config, self.changed_records)
        for entry, names in self._new_members if self.checks_references else ():
            domain = _split_user_id(entry.id)[1]
            for name in () if entry.body.force else names:
                if not (self.find(f"{name}@{domain}") or aliases.find(f"{name}@{domain}")):
                    location = (*entry.location_in_batch, "settings", _MEMBERS_SETTING)
                    raise make_http_409_error(location, f"{name} is no extension of {domain}: add that user first")

    def _note_effects(self, entries: Sequence[ApiWriteOperation[User]]) -> None:
        """Note what the servers must do. That includes unchanged users, because a request may repeat a failed one."""
        changes = self.changed_records
        revoked = set(self._revoked_users)
        rows = read_rows_by_name(self.connection, _dbaliases_table_columns.username, (name for name, _ in revoked))
        aliases = (address_in_row(row, "alias_") for row in chain(*rows.values()) if address_in_row(row) in revoked)
        changes.revoked_addresses.update(revoked, aliases)
        for entry in entries:
            user = _split_user_id(entry.id)
            changes.changed_users_and_aliases.add(user)
            if entry.body.suspended:
                changes.released_addresses.update([user], aliases_of(self.connection, user))
            if entry.body.end_calls:
                require_dialog_tracking(self.config, entry.location_in_batch)
                changes.addresses_to_hang_up.update([user], aliases_of(self.connection, user))

    def delete(self, record_id: str, error_field_path: FieldPath) -> bool:
        """Delete a user with its aliases. Return False if the user does not exist."""
        user = _split_user_id(record_id)
        row: Row = subscribers.find_user(self.connection, *user) or {}
        addresses = subscribers.delete_user(self.connection, *user)
        # Also if the row is gone, because the request may repeat one that failed after its commit.
        self.changed_records.changed_users_and_aliases.add(user)
        if not addresses:
            self._reject_other_notation(record_id, error_field_path)
            return False
        self.changed_records.removed_users.add(user)
        # Without the policy's model, any of the settings may be a secret.
        old = {column.removeprefix("public_"): _describe_column(column, row.get(column)) for column in _PLAIN_COLUMNS}
        self.changed_records.edits.add(build_edit("remove", "user", record_id, record_id, compare_records(old, None)))
        for alias in addresses[1:]:
            self._note_alias_edit("remove", "@".join(alias), record_id)
        self.changed_records.changed_users_and_aliases.update(addresses)
        self.changed_records.released_addresses.update(addresses)
        return True

    def _build_user_write(self, entry: ApiWriteOperation[User]) -> SubscriberUpdate:
        name, domain = _split_user_id(entry.id)
        body, auth = entry.body, self.config.auth
        if body.password and body.ha1:
            raise make_invalid_value_error((*entry.location_in_batch, "ha1"), "give either password or ha1, not both")
        if body.no_password:
            if body.password or body.ha1:
                raise make_invalid_value_error((*entry.location_in_batch, "no_password"), "excludes password and ha1")
            return SubscriberUpdate(name, domain, dict.fromkeys(subscribers.CREDENTIAL_COLUMNS, ""))
        if isinstance(body, ImportedUser) and body.hashes:
            return SubscriberUpdate(name, domain, body.hashes)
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
        user, is_plaintext = _split_user_id(record_id), self.config.auth.calculate_ha1
        tenant, settings = self._get_tenant(user[1]), decode_settings(settings_text(row.get("settings")))
        is_name_presented = is_public_number(user[0]) and not row.get("public_number")
        aliases = [] if is_name_presented else aliases_of(self.connection, user)
        return {
            "id": record_id,
            "username": row["username"],
            "domain": user[1],
            "display_name": read_display_name(row.get("display_name")),
            "number": choose_public_number(user[0], row, (name for name, _ in aliases)),
            "algorithms": [
                algorithm
                for column, algorithm in DIGEST_ALGORITHM_BY_COLUMN.items()
                if row.get("password" if is_plaintext else column)
            ],
            **read_user_flags(row),
            **read_trunk_lists(row),
            "settings": settings,
            "inherited_settings": {
                x: each for x, each in decode_settings(tenant.settings).items() if x not in settings
            },
            "tenant_suspended": tenant.is_suspended,
            "created_at": created_ms if isinstance(created_ms := row.get("created_ms"), int) else 0,
        }


class AliasStore(_NamedRecordStore[Alias]):
    """Reads and writes aliases in the database table `dbaliases`."""

    table_name = "dbaliases"

    def get(self, record_id: str) -> RecordJson | None:
        """Return the API record of the alias with the id `record_id`, or None if it does not exist."""
        name, _ = _split_user_id(record_id)
        rows = [row for row in self._matching_rows(record_id) if row["alias_username"] == name]
        return self._render(rows[0]) if rows else None

    def get_many(self, aliases: Iterable[UserAddress]) -> dict[UserAddress, RecordJson]:
        """Return the API records of those aliases that exist."""
        rows = find_rows(self.connection, schema.dbaliases_table, aliases, "alias_")
        return {alias: self._render(row) for alias, row in rows.items()}

    def list_records(self, after: str, limit: int, **filters: str) -> RecordPage:
        """Return up to `limit` aliases that follow the id `after`, sorted by name and domain."""
        key = _dbaliases_table_columns.alias_username, _dbaliases_table_columns.alias_domain
        query = select(schema.dbaliases_table).where(*in_tenant(_dbaliases_table_columns.domain, filters.get("tenant")))
        if "user" in filters:
            query = query.where(owned_by(self._parse_owner(filters["user"], ())))
        return _read_page(self, query, key, self._render, after, limit)

    def put(self, entries: Sequence[ApiWriteOperation[Alias]]) -> int:
        """Create the given aliases, or point existing ones to other users. Return how many were created."""
        return sum(map(self._put_chunk, split_into_write_chunks(entries)))

    def delete(self, record_id: str, error_field_path: FieldPath) -> bool:
        """Delete the alias with the id `record_id`, or return False if it does not exist."""
        self.changed_records.changed_users_and_aliases.add(_split_user_id(record_id))
        if (record := self.get(record_id)) is None:
            self._reject_other_notation(record_id, error_field_path)
            return False
        if record["user"] != record_id:
            self.changed_records.released_addresses.add(_split_user_id(record_id))
        ids = [row["id"] for row in self._matching_rows(record_id)]
        self.connection.execute(delete(schema.dbaliases_table).where(_dbaliases_table_columns.id.in_(ids)))
        self._note_alias_edit("remove", record_id, record["user"])
        self._withdraw_number(_split_user_id(record["user"]), _split_user_id(record_id)[0])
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
            if not rows and alias[1] != owner[1]:
                self._require_served_domain(entry)
            written.append(entry)
            self._note_alias_edit("add", entry.id, "@".join(owner))
            values = {"username": owner[0], "domain": owner[1]}
            if rows:
                is_existing_row = _dbaliases_table_columns.id.in_([row["id"] for row in rows])
                self.connection.execute(update(schema.dbaliases_table).where(is_existing_row), values)
                self.changed_records.released_addresses.add(alias)
                self._note_alias_edit("remove", entry.id, "@".join(address_in_row(rows[0])))
                self._withdraw_number(address_in_row(rows[0]), alias[0])
            else:
                new_rows.append(values | {"alias_username": alias[0], "alias_domain": alias[1]})
        if new_rows:
            self.connection.execute(insert(schema.dbaliases_table), new_rows)
        _reject_taken_numbers(self.connection, written)
        return len(new_rows)

    def _withdraw_number(self, user: UserAddress, number: str) -> None:
        """Stop presenting a number that a user has lost."""
        row = subscribers.find_user(self.connection, *user)
        if row is not None and row.get("public_number") == number:
            statement = update(schema.subscriber_table).where(_subscriber_table_columns.id == row["id"])
            self.connection.execute(statement, {"public_number": None})
            self.changed_records.changed_users_and_aliases.add(user)
            aor = "@".join(user)
            self.changed_records.edits.add(build_edit("change", "user", aor, aor, {"number": (number, None)}))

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
            name, domain = _split_user_id(_canonical_user(user, self.config))
        except ValueError as error:
            raise make_invalid_value_error((*location, "user"), str(error)) from None
        number = read_existing_name(name, self.config)
        return (name if number == name or subscribers.find_user(self.connection, name, domain) else number), domain

    def _matching_rows(self, record_id: str) -> Sequence[Row]:
        """Return the `dbaliases` rows for the alias `record_id`. On MySQL, this includes rows whose
        alias differs from it only in letter case.
        """
        name, domain = _split_user_id(record_id)
        return self.connection.execute(_SELECT_ALIAS, {"name": name, **domain_patterns(domain)}).mappings().all()

    @staticmethod
    def _render(row: Row) -> RecordJson:
        return {
            "id": _format_user_id(row["alias_username"], row["alias_domain"]),
            "user": _format_user_id(row["username"], row["domain"]),
        }
