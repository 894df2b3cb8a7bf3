"""`sipherd db import` and `sipherd db export`: the table `subscriber` as CSV."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

from sqlalchemy import Connection, RowMapping

from proxy.errors import SipherdError
from proxy.features.auth.trunk_values import split_list
from proxy.features.auth.user_queries import USER_FLAGS
from proxy.features.auth.user_settings import decode_settings
from proxy.limits.bounds import MAX_PASSWORD_BYTES
from proxy.storage import schema
from workers.provisioning.account_cells import AccountCells, format_settings, format_table, validate_fields
from workers.provisioning.changes import WriteRequest
from workers.provisioning.csv_import import CsvImport, normalize_domain_text
from workers.provisioning.damaged_cells import check_password, is_password_placeholder, without_null
from workers.provisioning.models import User
from workers.provisioning.spreadsheet import TableRow
from workers.provisioning.table_files import TableFile
from workers.provisioning.user_stores import ImportedUser, UserStore
from workers.settings.sections import Config
from workers.storage import subscribers
from workers.storage.aliases import UserAddress, column_text
from workers.storage.directory_rows import settings_text
from workers.storage.query_handlers import ALL_SUBSCRIBERS_QUERY, read_user_flags
from workers.storage.setup import read_database
from workers.storage.subscribers import (
    CREDENTIAL_COLUMNS,
    DIGEST_HEX_LENGTH_BY_COLUMN,
)
from workers.storage.trunk_rows import TRUNK_COLUMNS, read_trunk_lists

_TEXT_COLUMNS: Final = ("display_name", "number")
_USER_CSV_COLUMNS: Final = ("username", "domain", *CREDENTIAL_COLUMNS, *_TEXT_COLUMNS, *USER_FLAGS, *TRUNK_COLUMNS)
_NO_CREDENTIALS_CELL_VALUE: Final = "none"  # in the column `ha1`: a user who cannot authenticate

_HEX_PATTERN: Final = re.compile(r"[0-9a-fA-F]+")
_CONTROL_CHAR_PATTERN: Final = re.compile(r"[\x00-\x1f\x7f]")

ResultT = TypeVar("ResultT")


class UserImport(CsvImport):
    """An import of users with their credentials, settings, source addresses and fixed contacts."""

    record_kind = "users"

    def __init__(
        self,
        file: TableFile,
        config: Config,
        is_forced: bool = False,
        tenant: str = "",
    ) -> None:
        self._is_forced = is_forced
        self._users: dict[UserAddress, ImportedUser] = {}
        self._cells = AccountCells(config, _TEXT_COLUMNS, USER_FLAGS)
        sheet = self._cells.open_table(file, _USER_CSV_COLUMNS)
        self._has_credentials = not set(CREDENTIAL_COLUMNS).isdisjoint(sheet.columns)
        self._trunk_columns = [column for column in TRUNK_COLUMNS if column in sheet.columns]
        if {*CREDENTIAL_COLUMNS, *_TEXT_COLUMNS, *TRUNK_COLUMNS, *self._cells.setting_columns}.isdisjoint(
            sheet.columns
        ):
            raise SipherdError("the header has no column password or ha1")
        super().__init__(sheet, config, tenant)

    def _build_request(self) -> WriteRequest:
        entries = [self._build_entry(*each) for each in self._users.items()]
        return WriteRequest(UserStore, entries, check_settings=self._cells.check_settings)

    def _add_record(self, record: TableRow) -> UserAddress:
        key = self._parse_address(record, "username", "domain")
        lists = {column: split_list(without_null(record.cells[column])) for column in self._trunk_columns}
        fields = {**lists, **self._cells.parse(record), "force": self._is_forced}
        if self._has_credentials and not (any(lists.values()) and self._has_empty_credentials(record)):
            fields |= self._parse_credentials(record)
        user = validate_fields(ImportedUser, fields)
        if (first := self._users.setdefault(key, user)) is not user and first != user:
            raise SipherdError(
                f"line {self._line_number_by_address[key]} has the same user{_describe_difference(first, user)}"
            )
        return key

    @staticmethod
    def _has_empty_credentials(record: TableRow) -> bool:
        return not any(without_null(record.cells.get(column, "")).strip() for column in CREDENTIAL_COLUMNS)

    def _parse_credentials(self, record: TableRow) -> dict[str, Any]:
        """Return the field for a row's password, or else for its hashes. Raise SipherdError if neither is valid."""
        password = record.cells.get("password", "")
        if password.strip() and not is_password_placeholder(password):
            self._add_warning(check_password(password), record)
            self._warn_of_unusual_characters(record, "password")
            if _CONTROL_CHAR_PATTERN.search(password):
                raise SipherdError("the password contains a line break or control character")
            if password != password.strip():
                self._add_warning("the password starts or ends with a space, which is kept", record)
            if len(password.encode()) > MAX_PASSWORD_BYTES:
                raise SipherdError(f"a password must have 1 to {MAX_PASSWORD_BYTES} bytes")
            return {"password": password}
        hashes = {
            column: value
            for column in DIGEST_HEX_LENGTH_BY_COLUMN
            if (value := without_null(record.cells.get(column, "")).lower())
        }
        if hashes == {"ha1": _NO_CREDENTIALS_CELL_VALUE}:
            return {"no_password": True}
        if not hashes:
            state = "a placeholder such as NULL or #NAME?," if password.strip() else "empty"
            raise SipherdError(f"the password is {state} and there is no ha1")
        for column, value in hashes.items():
            if not _is_hash(column, value):
                raise SipherdError(f"{column} must have {DIGEST_HEX_LENGTH_BY_COLUMN[column]} hexadecimal digits")
        return {"hashes": hashes}


def _describe_difference(first: User, second: User) -> str:
    differing = {name for name, value in first if getattr(second, name) != value}
    if differing.intersection(TRUNK_COLUMNS):
        return ": put all its addresses or contacts into one cell"
    return f" with other {'credentials' if differing & {'password', 'hashes', 'no_password'} else min(differing)}"


def read_all_users(url: str, convert: Callable[[RowMapping], ResultT]) -> list[ResultT]:
    """Return the result of `convert` for each row of the table `subscriber`."""
    users: list[ResultT] = []

    def read_users(connection: Connection) -> None:
        # Read in pages, because the database ends a transaction that is idle for some seconds.
        row_id, last_id = schema.subscriber_table.c.id, -1
        page = ALL_SUBSCRIBERS_QUERY.order_by(row_id).limit(subscribers.ROWS_PER_STATEMENT)
        while rows := connection.execute(page.where(row_id > last_id)).mappings().all():
            users.extend(map(convert, rows))
            last_id = rows[-1]["id"]

    read_database(url, read_users)
    return users


def export_users(url: str, config: Config) -> str:
    """Return all users as CSV, sorted by domain and username, in a form that imports again."""
    users = read_all_users(url, lambda row: _exported_cells(row, config.auth.calculate_ha1))
    users.sort(key=lambda cells: (cells["domain"], cells["username"]))
    required = "username", "domain", "password" if config.auth.calculate_ha1 else "ha1"
    return format_table(users, required, _USER_CSV_COLUMNS)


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
    texts = {"display_name": row.get("display_name"), "number": row.get("public_number")}
    credentials |= {column: column_text(text) for column, text in texts.items() if text}
    settings = format_settings(decode_settings(settings_text(row.get("settings"))))
    return {"username": row["username"], "domain": normalize_domain_text(row["domain"]), **credentials, **settings}


def _is_hash(column: str, value: str) -> bool:
    return len(value) == DIGEST_HEX_LENGTH_BY_COLUMN[column] and _HEX_PATTERN.fullmatch(value) is not None
