"""`sipherd db import` and `sipherd db export`: the table `subscriber` as CSV."""

from __future__ import annotations

import io
import re
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

from pydantic import ValidationError
from sqlalchemy import Connection, RowMapping

from proxy.errors import SipherdError
from proxy.features.auth.trunk_values import split_list
from proxy.features.auth.user_queries import USER_FLAGS
from proxy.features.auth.user_settings import InvalidSettings, SettingsSchema, SettingValues, decode_settings
from proxy.storage import schema
from workers.provisioning.csv_import import CsvImport, normalize_domain_text
from workers.provisioning.damaged_cells import check_password, check_setting, is_password_placeholder, without_null
from workers.provisioning.models import User
from workers.provisioning.problems import problem_from_validation_error
from workers.provisioning.public_numbers import TAKEN_NUMBER_REMEDY, find_taken_number
from workers.provisioning.settings_text import format_setting, load_settings_schema, parse_setting
from workers.provisioning.spreadsheet import CsvFileReader, CsvRow, write_csv
from workers.provisioning.store import ChangedRecords
from workers.settings.sections import Config
from workers.storage import subscribers
from workers.storage.aliases import UserAddress, aliases_of
from workers.storage.directory_rows import settings_text, write_settings
from workers.storage.query_handlers import ALL_SUBSCRIBERS_QUERY, read_user_flags
from workers.storage.setup import run_in_db_transaction
from workers.storage.subscribers import (
    DIGEST_HEX_LENGTH_BY_COLUMN,
    InvalidSubscriberError,
    SubscriberUpdate,
    SubscriberWriteResult,
)
from workers.storage.trunk_rows import TRUNK_COLUMNS, TrunkConflict, read_trunk_lists, write_trunk_lists

_USER_CSV_COLUMNS: Final = ("username", "domain", "password", *DIGEST_HEX_LENGTH_BY_COLUMN, *USER_FLAGS, *TRUNK_COLUMNS)
_SETTING_PREFIX: Final = "settings."
_MAX_HEADER_BYTES: Final = 65_536  # with the lines above it
_MAX_USERS_REVOKED_AT_ONCE: Final = 50  # each node finds the others by itself within seconds
_NO_CREDENTIALS_CELL_VALUE: Final = "none"  # in the column `ha1`: a user who cannot authenticate
_FLAG_BY_CELL: Final = {"1": True, "true": True, "yes": True, "0": False, "false": False, "no": False}

_HEX_PATTERN: Final = re.compile(r"[0-9a-fA-F]+")
_CONTROL_CHAR_PATTERN: Final = re.compile(r"[\x00-\x1f\x7f]")

ResultT = TypeVar("ResultT")


class UserImport(CsvImport):
    """An import of users with their credentials, settings, source addresses and fixed contacts."""

    record_kind = "users"

    def __init__(self, data: bytes, encoding: str | None, config: Config, is_forced: bool = False) -> None:
        self._is_forced = is_forced
        self._users: dict[UserAddress, SubscriberUpdate] = {}
        self._flags: dict[tuple[UserAddress, str], bool] = {}
        self._settings: dict[UserAddress, SettingValues] = {}
        self._trunk_lists: dict[UserAddress, dict[str, list[str]]] = {}
        # Only such a file needs the policy. The NUL bytes are those of UTF-16.
        may_have_settings = b"settings" in data[:_MAX_HEADER_BYTES].replace(b"\0", b"").lower()
        self._schema = load_settings_schema(config) if may_have_settings else None
        names = {_SETTING_PREFIX + name: name for name in (self._schema.field_names if self._schema else ())}
        sheet = CsvFileReader(data, (*_USER_CSV_COLUMNS, *names), encoding)
        self._setting_by_column = {column: name for column, name in names.items() if column in sheet.columns}
        self._has_credentials = bool({"password", *DIGEST_HEX_LENGTH_BY_COLUMN} & {*sheet.columns})
        self._trunk_columns = [column for column in TRUNK_COLUMNS if column in sheet.columns]
        if not (self._has_credentials or self._setting_by_column or self._trunk_columns):
            raise SipherdError("the header has no column password or ha1")
        super().__init__(sheet, config)

    def write_to_database(self, url: str, changes: ChangedRecords) -> Counter[SubscriberWriteResult]:
        """Add the users or change their credentials, and set their flags and settings."""
        auth, released, revoked = self._config.auth, set[UserAddress](), set[UserAddress]()
        users = list(self._users.values())
        outcomes: list[SubscriberWriteResult] = []
        with_new_values: set[UserAddress] = set()

        def show_progress(done: int, total: int) -> None:
            self._progress.show("Writing users", done, total)

        def transaction(connection: Connection) -> list[str]:
            for user in subscribers.list_revoked_users(connection, users, auth)[:_MAX_USERS_REVOKED_AT_ONCE]:
                revoked.update([user], aliases_of(connection, user))
            outcomes.extend(
                subscribers.write_users(connection, users, auth.calculate_ha1, show_progress, auth.use_domain)
            )
            self._reject_taken_numbers(connection, outcomes)
            for (user, flag), is_set in self._flags.items():
                if not subscribers.set_user_flag(connection, user, flag, is_set) and is_set:
                    raise SipherdError(subscribers.describe_missing_column(flag))
                if is_set and flag == "suspended":
                    released.update([user], aliases_of(connection, user))
            with_new_values.update(write_trunk_lists(connection, self._trunk_lists), self._write_settings(connection))
            return []

        try:
            run_in_db_transaction(url, transaction)
        except InvalidSubscriberError as error:
            user = users[error.position_in_batch]
            raise SipherdError(f"line {self._line_number_by_address[user.name, user.domain]}: {error}") from None
        except TrunkConflict as error:
            raise SipherdError(f"line {self._line_number_by_address[error.user]}: {error}") from None
        finally:
            self._progress.clear()
        for index, key in enumerate(self._users):
            if key in with_new_values and outcomes[index] == SubscriberWriteResult.UNCHANGED:
                outcomes[index] = SubscriberWriteResult.CHANGED
        results = zip(self._users, outcomes, strict=True)
        written = [key for key, outcome in results if outcome != SubscriberWriteResult.UNCHANGED]
        changes.changed_users_and_aliases.update(written, (user for user, _ in self._flags))
        changes.released_addresses |= released
        changes.revoked_addresses |= revoked
        return Counter(outcomes)

    def _reject_taken_numbers(self, connection: Connection, outcomes: list[SubscriberWriteResult]) -> None:
        added = [user for user, each in zip(self._users, outcomes, strict=True) if each == SubscriberWriteResult.ADDED]
        if not self._is_forced and (taken := find_taken_number(connection, added)):
            raise SipherdError(f"line {self._line_number_by_address[taken[0]]}: {taken[1]}: {TAKEN_NUMBER_REMEDY}")

    def _write_settings(self, connection: Connection) -> list[UserAddress]:
        """Store the settings, and return the users for whom they have changed."""
        if (schema := self._schema) is None:
            return []
        checked_count = 0

        def check(user: UserAddress, stored: str) -> None:
            nonlocal checked_count
            self._progress.show("Writing settings", checked_count := checked_count + 1, len(self._settings))
            try:
                schema.check_changes(stored, self._settings[user])
            except InvalidSettings as error:
                raise SipherdError(f"line {self._line_number_by_address[user]}: {error}") from None

        return [user for user, (old, new) in write_settings(connection, self._settings, check).items() if old != new]

    def _parse_settings(self, record: CsvRow, schema: SettingsSchema) -> SettingValues:
        values = {}
        for column, name in self._setting_by_column.items():
            check_setting(cell := without_null(record.cells[column]), column)
            try:
                values[name] = parse_setting(schema, name, cell)
            except InvalidSettings as error:
                raise SipherdError(f"{_SETTING_PREFIX}{error}") from None
        return values

    def _add_record(self, record: CsvRow) -> UserAddress:
        key = self._parse_address(record, "username", "domain")
        lists = self._parse_trunk_lists(record)
        if lists and self._trunk_lists.setdefault(key, lists) != lists:
            line = self._line_number_by_address[key]
            raise SipherdError(f"line {line} has the same user: put all its addresses or contacts into one cell")
        is_trunk = any(lists.values())
        user = SubscriberUpdate(*key, {}, is_trunk)
        if self._has_credentials and not (is_trunk and self._has_empty_credentials(record)):
            user = self._parse_credentials(record, *key)
        if self._schema is not None and self._setting_by_column:
            settings = self._parse_settings(record, self._schema)
            if self._settings.setdefault(key, settings) != settings:
                raise SipherdError(f"line {self._line_number_by_address[key]} has the same user with other settings")
        for flag in USER_FLAGS:
            if cell := without_null(record.cells.get(flag, "")).lower():
                if cell not in _FLAG_BY_CELL:
                    raise SipherdError(f"{flag} must be 1, 0 or empty")
                self._flags[key, flag] = _FLAG_BY_CELL[cell]
        if self._users.setdefault(key, user) != user:
            raise SipherdError(f"line {self._line_number_by_address[key]} has the same user with other credentials")
        return key

    def _parse_trunk_lists(self, record: CsvRow) -> dict[str, list[str]]:
        cells = {column: split_list(without_null(record.cells[column])) for column in self._trunk_columns}
        try:
            return User.model_validate(cells).model_dump(include=set(cells)) if cells else {}
        except ValidationError as error:
            raise SipherdError(str(problem_from_validation_error(error))) from None

    @staticmethod
    def _has_empty_credentials(record: CsvRow) -> bool:
        columns = ("password", *DIGEST_HEX_LENGTH_BY_COLUMN)
        return not any(without_null(record.cells.get(column, "")).strip() for column in columns)

    def _parse_credentials(self, record: CsvRow, name: str, domain: str) -> SubscriberUpdate:
        """Return the `SubscriberUpdate` for the user `name`@`domain`, with the credentials from the CSV row `record`.

        The password column is used if it is filled, and otherwise the hash columns such as `ha1`.
        Raise SipherdError if the credentials are missing or invalid.
        """
        auth, password = self._config.auth, record.cells.get("password", "")
        if password.strip() and not is_password_placeholder(password):
            self._add_warning(check_password(password), record)
            self._warn_of_unusual_characters(record, "password")
            if _CONTROL_CHAR_PATTERN.search(password):
                raise SipherdError("the password contains a line break or control character")
            if password != password.strip():
                self._add_warning("the password starts or ends with a space, which is kept", record)
            realm = auth.realm or domain or self._configured_domains[0]
            return subscribers.build_password_update(name, domain, realm, password, auth.calculate_ha1)
        hashes = {
            column: value
            for column in DIGEST_HEX_LENGTH_BY_COLUMN
            if (value := without_null(record.cells.get(column, "")).lower())
        }
        if hashes == {"ha1": _NO_CREDENTIALS_CELL_VALUE}:
            return SubscriberUpdate(name, domain, dict.fromkeys(("password", *DIGEST_HEX_LENGTH_BY_COLUMN), ""))
        if not hashes:
            state = "a placeholder such as NULL or #NAME?," if password.strip() else "empty"
            raise SipherdError(f"the password is {state} and there is no ha1")
        for column, value in hashes.items():
            if not _is_hash(column, value):
                raise SipherdError(f"{column} must have {DIGEST_HEX_LENGTH_BY_COLUMN[column]} hexadecimal digits")
        return SubscriberUpdate(name, domain, hashes)


def read_all_users(url: str, convert: Callable[[RowMapping], ResultT]) -> list[ResultT]:
    """Return the result of `convert` for each row of the table `subscriber`."""
    users: list[ResultT] = []

    def read_users(connection: Connection) -> list[str]:
        # Read in pages, because the database ends a transaction that is idle for some seconds.
        row_id, last_id = schema.subscriber_table.c.id, -1
        page = ALL_SUBSCRIBERS_QUERY.order_by(row_id).limit(subscribers.ROWS_PER_STATEMENT)
        while rows := connection.execute(page.where(row_id > last_id)).mappings().all():
            users.extend(map(convert, rows))
            last_id = rows[-1]["id"]
        return []

    run_in_db_transaction(url, read_users)
    return users


def export_users(url: str, config: Config) -> str:
    """Return all users as CSV, sorted by domain and username, in a form that imports again."""
    users = read_all_users(url, lambda row: _exported_cells(row, config.auth.calculate_ha1))
    users.sort(key=lambda cells: (cells["domain"], cells["username"]))
    used_columns = {"username", "domain", "password" if config.auth.calculate_ha1 else "ha1"}.union(*users)
    header = [column for column in _USER_CSV_COLUMNS if column in used_columns]
    header += sorted(used_columns.difference(header))  # the settings
    file = io.StringIO()
    write_csv(file, [header])
    write_csv(file, ([cells.get(column, "") for column in header] for cells in users))
    return file.getvalue()


def _exported_cells(row: Mapping[Any, Any], calculate_ha1: bool) -> dict[str, str]:
    """Convert a `subscriber` row to CSV cells, by column name.

    The credentials are normally exported as hashes. A stored plaintext password is exported instead
    if the user has no hash, or if `calculate_ha1` (the `[auth]` setting that computes hashes from
    passwords) is True.
    """
    hashes = {
        column: value
        for column in DIGEST_HEX_LENGTH_BY_COLUMN
        if _is_hash(column, value := str(row.get(column) or "").strip().lower())
    }
    credentials = hashes or {"ha1": _NO_CREDENTIALS_CELL_VALUE}
    if row.get("password") and (calculate_ha1 or not hashes):
        credentials = {"password": row["password"]}
    credentials |= {flag: "1" for flag, is_set in read_user_flags(row).items() if is_set}
    credentials |= {column: " ".join(items) for column, items in read_trunk_lists(row).items() if items}
    values = decode_settings(settings_text(row.get("settings")))
    settings = {_SETTING_PREFIX + name: format_setting(value) for name, value in values.items()}
    return {"username": row["username"], "domain": normalize_domain_text(row["domain"]), **credentials, **settings}


def _is_hash(column: str, value: str) -> bool:
    return len(value) == DIGEST_HEX_LENGTH_BY_COLUMN[column] and _HEX_PATTERN.fullmatch(value) is not None
