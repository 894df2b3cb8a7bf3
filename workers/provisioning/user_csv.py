"""`sipherd db import`: users from CSV."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from operator import itemgetter
from typing import Any, Final

import orjson

from proxy.errors import SipherdError
from proxy.features.auth.trunk_values import split_list
from proxy.features.auth.user_queries import USER_FLAGS
from proxy.limits.bounds import MAX_PASSWORD_BYTES
from workers.provisioning.account_cells import AccountCells, validate_fields
from workers.provisioning.changes import WriteRequest
from workers.provisioning.csv_import import ROWS_PER_REQUEST, CsvImport
from workers.provisioning.damaged_cells import check_password, is_password_placeholder, without_null
from workers.provisioning.models import User
from workers.provisioning.spreadsheet import TableRow
from workers.provisioning.table_files import TableFile
from workers.provisioning.user_export import HASH_PATTERN_BY_COLUMN, NO_CREDENTIALS_CELL, TEXT_COLUMNS, USER_CSV_COLUMNS
from workers.provisioning.user_stores import ImportedUser, UserStore
from workers.settings.sections import Config
from workers.storage.aliases import UserAddress
from workers.storage.row_writer import split_into_write_chunks
from workers.storage.subscribers import (
    CREDENTIAL_COLUMNS,
    DIGEST_HEX_LENGTH_BY_COLUMN,
)
from workers.storage.trunk_rows import TRUNK_COLUMNS

_CONTROL_CHAR_PATTERN: Final = re.compile(r"[\x00-\x1f\x7f]")


class UserImport(CsvImport):
    """An import of users with their credentials, settings, source addresses and fixed contacts."""

    record_kind = "users"
    table_name = UserStore.table_name

    def __init__(
        self,
        file: TableFile,
        config: Config,
        is_forced: bool = False,
        tenant: str = "",
    ) -> None:
        self._is_forced = is_forced
        self._fields_by_user: dict[UserAddress, str] = {}  # as JSON, which takes a tenth of a model's memory
        self._users_with_addresses: set[UserAddress] = set()
        self._cells = AccountCells(config, TEXT_COLUMNS, USER_FLAGS)
        sheet = self._cells.open_table(file, USER_CSV_COLUMNS)
        self._has_credentials = not set(CREDENTIAL_COLUMNS).isdisjoint(sheet.columns)
        self._trunk_columns = [column for column in TRUNK_COLUMNS if column in sheet.columns]
        if {*CREDENTIAL_COLUMNS, *TEXT_COLUMNS, *TRUNK_COLUMNS, *self._cells.setting_columns}.isdisjoint(sheet.columns):
            raise SipherdError("the header has no column password or ha1")
        super().__init__(sheet, config, tenant)

    def _split_rows(self) -> Iterator[Sequence[UserAddress]]:
        users = sorted(self._fields_by_user, key=itemgetter(1))  # each request reads its tenants
        yield from split_into_write_chunks([x for x in users if x not in self._users_with_addresses], ROWS_PER_REQUEST)
        # These may take over the addresses that the others, or they themselves, give up.
        if self._users_with_addresses:
            yield [each for each in users if each in self._users_with_addresses]

    def _load_user(self, address: UserAddress) -> ImportedUser:
        return validate_fields(ImportedUser, orjson.loads(self._fields_by_user[address]))

    def _build_request(self, addresses: Sequence[UserAddress]) -> WriteRequest:
        entries = [self._build_entry(each, self._load_user(each)) for each in addresses]
        return WriteRequest(UserStore, entries, check_settings=self._cells.check_settings)

    def _add_record(self, record: TableRow) -> UserAddress:
        key = self._parse_address(record, "username", "domain")
        lists = {column: split_list(without_null(record.cells[column])) for column in self._trunk_columns}
        fields = {**lists, **self._cells.parse(record), "force": self._is_forced}
        if self._has_credentials and not (any(lists.values()) and self._has_empty_credentials(record)):
            fields |= self._parse_credentials(record)
        user = validate_fields(ImportedUser, fields)
        if user.addresses:
            self._users_with_addresses.add(key)
        if key not in self._fields_by_user:
            self._fields_by_user[key] = orjson.dumps(fields).decode()
        elif (first := self._load_user(key)) != user:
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
        if hashes == {"ha1": NO_CREDENTIALS_CELL}:
            return {"no_password": True}
        if not hashes:
            state = "a placeholder such as NULL or #NAME?," if password.strip() else "empty"
            raise SipherdError(f"the password is {state} and there is no ha1")
        for column, value in hashes.items():
            if not HASH_PATTERN_BY_COLUMN[column].fullmatch(value):
                raise SipherdError(f"{column} must have {DIGEST_HEX_LENGTH_BY_COLUMN[column]} hexadecimal digits")
        return {"hashes": hashes}


def _describe_difference(first: User, second: User) -> str:
    differing = {name for name, value in first if getattr(second, name) != value}
    if differing.intersection(TRUNK_COLUMNS):
        return ": put all its addresses or contacts into one cell"
    return f" with other {'credentials' if differing & {'password', 'hashes', 'no_password'} else min(differing)}"
