"""`sipherd db import` and `sipherd db export`: the table `subscriber` as CSV."""

from __future__ import annotations

import io
import re
import sys
import time
import unicodedata
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from sqlalchemy import Connection, inspect, select

from proxy.errors import SipherdError
from proxy.registrar.domains import Domains, normalize_domain
from proxy.storage import schema
from workers.provisioning.models import HOST_REGEX
from workers.provisioning.spreadsheet import CsvFileReader, CsvRow, write_csv
from workers.settings.sections import Config
from workers.storage import subscribers
from workers.storage.query_handlers import ALL_SUBSCRIBERS_QUERY, build_domains_query, row_to_fields
from workers.storage.setup import run_in_db_transaction
from workers.storage.subscribers import (
    DIGEST_HEX_LENGTH_BY_COLUMN,
    MAX_NAME_CHARS,
    InvalidSubscriberError,
    SubscriberUpdate,
    SubscriberWriteResult,
)

_USER_CSV_COLUMNS: Final = ("username", "domain", "password", *DIGEST_HEX_LENGTH_BY_COLUMN)
_NO_CREDENTIALS_CELL_VALUE: Final = "none"  # in the column `ha1`: a user who cannot authenticate
_MAX_REPORTED_PROBLEMS: Final = 20  # errors or unserved domains
_PROGRESS_INTERVAL_S: Final = 0.1

_HOST_PATTERN: Final = re.compile(HOST_REGEX)
_HEX_PATTERN: Final = re.compile(r"[0-9a-fA-F]+")
_CONTROL_CHAR_PATTERN: Final = re.compile(r"[\x00-\x1f\x7f]")
_SCIENTIFIC_NOTATION_PATTERN: Final = re.compile(r"[0-9][.,][0-9]+E\+[0-9]+")  # such as 4.93012E+11


class _TerminalProgressLine:
    """A progress line on standard error, shown only if that is a terminal."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._next_update_at = 0.0

    def show(self, activity: str, completed: int, total: int) -> None:
        """Update the progress line on the terminal, at most ten times a second."""
        if self._is_terminal and (now := time.monotonic()) >= self._next_update_at:
            self._next_update_at = now + _PROGRESS_INTERVAL_S
            percent = 100 * completed // max(total, 1)
            line = f"\r\x1b[K{activity}: {completed:,} of {total:,} ({percent}%)"
            print(line, end="", file=sys.stderr, flush=True)

    def clear(self) -> None:
        """Erase the progress line from the terminal."""
        if self._is_terminal:
            self._next_update_at = 0.0
            print("\r\x1b[K", end="", file=sys.stderr, flush=True)


class UserImport:
    """An import of SIP users from a CSV file. The constructor parses and validates all rows, and
    raises SipherdError if any is invalid. `write_to_database` then stores the users in a database.
    """

    def __init__(self, data: bytes, encoding: str | None, config: Config) -> None:
        self._config, self._progress = config, _TerminalProgressLine()
        self._configured_domains = subscribers.local_domains(config)
        self._served_domains = Domains(own_domain.encode() for own_domain in self._configured_domains)
        self._users_without_domain: set[str] = set()  # existing users whose row has an empty domain
        # the lines that each warning applies to
        self._line_numbers_by_warning: dict[str, list[int]] = {}
        self._line_number_by_user: dict[tuple[str, str], int] = {}
        self._users: dict[tuple[str, str], SubscriberUpdate] = {}
        self._csv_sheet = CsvFileReader(data, _USER_CSV_COLUMNS, encoding)
        if not {"password", *DIGEST_HEX_LENGTH_BY_COLUMN} & {*self._csv_sheet.columns}:
            raise SipherdError("the header has no column password or ha1")
        run_in_db_transaction(config.storage.sql_urls[0], self._read_domains_and_domainless_users)
        try:
            self._parse_all_csv_records()
        finally:
            self._progress.clear()

    def warnings(self) -> list[str]:
        """Return warnings about CSV rows that can be imported but may contain an error, such as an empty domain."""
        warnings = [*self._csv_sheet.warnings]
        if not self._users:
            warnings.append("the file has a header but no users")
        for warning, lines in self._line_numbers_by_warning.items():
            more_lines = f" and {len(lines) - 1:,} more" if lines[1:] else ""
            warnings.append(f"line {lines[0]}{more_lines}: {warning}")
        counts = Counter(domain for _, domain in self._users if domain)
        unserved = [item for item in counts if not self._served_domains.is_local_host(item.encode())]
        warnings += [
            f"domain {item} is not served (users: {counts[item]:,}); add it to [node] domains or to the table domain"
            for item in unserved[:_MAX_REPORTED_PROBLEMS]
        ]
        if omitted := len(unserved[_MAX_REPORTED_PROBLEMS:]):
            warnings.append(f"{omitted:,} more domains are not served")
        return warnings

    def write_to_database(self, url: str) -> dict[tuple[str, str], SubscriberWriteResult]:
        """Write all imported users to the database at `url` in one transaction.

        Return the `SubscriberWriteResult` of each user, by (username, domain). If a user is
        rejected, raise a SipherdError with the CSV line number.
        """
        users = list(self._users.values())
        outcomes: list[SubscriberWriteResult] = []

        def show_progress(done: int, total: int) -> None:
            self._progress.show("Writing users", done, total)

        def transaction(connection: Connection) -> list[str]:
            plaintext = self._config.auth.calculate_ha1
            outcomes.extend(subscribers.write_users(connection, users, plaintext, show_progress))
            return []

        try:
            run_in_db_transaction(url, transaction)
        except InvalidSubscriberError as error:
            user = users[error.position_in_batch]
            raise SipherdError(f"line {self._line_number_by_user[user.name, user.domain]}: {error}") from None
        finally:
            self._progress.clear()
        return dict(zip(self._users, outcomes, strict=True))

    def _read_domains_and_domainless_users(self, connection: Connection) -> list[str]:
        """Load the database contents that are needed to interpret the CSV rows.

        These are the server's SIP domains and the names of the users that are stored without a
        domain. Both are saved in this object; the returned list of messages is always empty.
        """
        if inspect(connection).has_table(schema.domain_table.name):
            rows = [row_to_fields(row) for row in connection.execute(build_domains_query([]))]
            self._served_domains.load_rows(rows)
        user = schema.subscriber_table.c
        names = connection.scalars(select(user.username).where(user.domain == ""))
        self._users_without_domain = set(names)
        return []

    def _parse_all_csv_records(self) -> None:
        errors = []
        for record in self._csv_sheet.records():
            self._progress.show("Reading lines", record.line_number, self._csv_sheet.line_count)
            try:
                self._add_user_record(record)
            except SipherdError as error:
                errors.append(f"line {record.line_number}: {error}")
        if omitted := len(errors[_MAX_REPORTED_PROBLEMS:]):
            errors[_MAX_REPORTED_PROBLEMS:] = [f"{omitted:,} more lines have errors"]
        if errors:
            raise SipherdError("\n".join(errors))

    def _add_user_record(self, record: CsvRow) -> None:
        # The messages quote no cell: if the columns are shifted, any cell may be a password.
        if record.has_extra_cells:
            raise SipherdError("more cells than the header; quote values that contain the delimiter")
        for column in ("username", "password"):
            if _SCIENTIFIC_NOTATION_PATTERN.fullmatch(record.cells.get(column, "").strip()):
                raise SipherdError(
                    f"the {column} is a number that a spreadsheet has rounded; "
                    "format the column as text and enter it again"
                )
        key = self._parse_username_and_domain(record)
        for column in ("username", "password"):
            if not unicodedata.is_normalized("NFC", record.cells.get(column, "")):
                warning = f"the {column} has combining accents, which phones may not send that way"
                self._add_warning(warning, record)
        if "<" in key[0]:
            self._add_warning("the username contains <, which looks like markup", record)
        user = self._parse_credentials(record, *key)
        if self._users.setdefault(key, user) != user:
            raise SipherdError(f"line {self._line_number_by_user[key]} has the same user with other credentials")
        self._line_number_by_user.setdefault(key, record.line_number)

    def _parse_username_and_domain(self, record: CsvRow) -> tuple[str, str]:
        name, domain = record.cells["username"].strip(), record.cells.get("domain", "").strip()
        if not name:
            raise SipherdError("the username is empty")
        if not domain and name in self._users_without_domain:
            return name, ""
        local_part, at_sign, own_domain = name.rpartition("@")
        if at_sign and (not domain or _normalize_domain_text(own_domain) == _normalize_domain_text(domain)):
            name, domain = local_part, own_domain
        if not domain:
            domain = self._configured_domains[0]
            if "domain" in record.cells:
                self._add_warning(f"the domain is empty, so {domain} is used", record)
        if not _HOST_PATTERN.fullmatch(domain):
            raise SipherdError("the domain is not a host name such as example.com")
        if "@" in name:
            raise SipherdError("the username includes another domain than the column domain")
        if max(len(name), len(domain)) > MAX_NAME_CHARS:
            raise SipherdError(f"the username or domain is too long: {MAX_NAME_CHARS} characters fit")
        try:
            return subscribers.parse_user_at_domain(f"{name}@{domain}", self._configured_domains)
        except SipherdError:
            reason = "the username contains a space, quote or control character"
            raise SipherdError(reason) from None

    def _parse_credentials(self, record: CsvRow, name: str, domain: str) -> SubscriberUpdate:
        """Return the `SubscriberUpdate` for the user `name`@`domain`, with the credentials from the CSV row `record`.

        The password column is used if it is filled, and otherwise the hash columns such as `ha1`.
        Raise SipherdError if the credentials are missing or invalid.
        """
        auth, password = self._config.auth, record.cells.get("password", "")
        if password.strip():
            if _CONTROL_CHAR_PATTERN.search(password):
                raise SipherdError("the password contains a line break or control character")
            if password != password.strip():
                self._add_warning("the password starts or ends with a space, which is kept", record)
            realm = auth.realm or domain or self._configured_domains[0]
            return subscribers.build_password_update(name, domain, realm, password, auth.calculate_ha1)
        hashes = {
            column: value
            for column in DIGEST_HEX_LENGTH_BY_COLUMN
            if (value := record.cells.get(column, "").strip().lower())
        }
        if hashes == {"ha1": _NO_CREDENTIALS_CELL_VALUE}:
            return SubscriberUpdate(name, domain, dict.fromkeys(("password", *DIGEST_HEX_LENGTH_BY_COLUMN), ""))
        if not hashes:
            raise SipherdError("the password is empty and there is no ha1")
        for column, value in hashes.items():
            if not _is_hash(column, value):
                raise SipherdError(f"{column} must have {DIGEST_HEX_LENGTH_BY_COLUMN[column]} hexadecimal digits")
        return SubscriberUpdate(name, domain, hashes)

    def _add_warning(self, text: str, record: CsvRow) -> None:
        self._line_numbers_by_warning.setdefault(text, []).append(record.line_number)


def export_users(url: str, config: Config) -> str:
    """Return all users as CSV, sorted by domain and username, in a form that imports again."""
    users: list[dict[str, str]] = []

    def read_users(connection: Connection) -> list[str]:
        # Read in pages, because the database ends a transaction that is idle for some seconds.
        row_id, last_id = schema.subscriber_table.c.id, -1
        page = ALL_SUBSCRIBERS_QUERY.order_by(row_id).limit(subscribers.ROWS_PER_STATEMENT)
        while rows := connection.execute(page.where(row_id > last_id)).mappings().all():
            users.extend(_exported_cells(row, config.auth.calculate_ha1) for row in rows)
            last_id = rows[-1]["id"]
        return []

    run_in_db_transaction(url, read_users)
    users.sort(key=lambda cells: (cells["domain"], cells["username"]))
    used_columns = {"username", "domain", "password" if config.auth.calculate_ha1 else "ha1"}.union(*users)
    header = [column for column in _USER_CSV_COLUMNS if column in used_columns]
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
    return {"username": row["username"], "domain": _normalize_domain_text(row["domain"]), **credentials}


def _is_hash(column: str, value: str) -> bool:
    return len(value) == DIGEST_HEX_LENGTH_BY_COLUMN[column] and _HEX_PATTERN.fullmatch(value) is not None


def _normalize_domain_text(domain: str) -> str:
    return normalize_domain(domain.encode()).decode()
