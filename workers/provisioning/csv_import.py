"""The shared parts of the imports of tenants, users and aliases: addresses, errors by line and warnings.

The command line and the console take the same steps, of which none prints anything:

    records = UserImport(TableFile(data, name), config, tenant="acme.example")  # or AliasImport; raises SipherdError
    warnings = records.warnings()
    changes = ChangedRecords(author=operator)
    counts = records.write(lambda each: write_records(connection, config, each, changes), changes)

The text of the SipherdError has a line for each error. For a preview, roll the transaction back; `describe_first_edits`
lists what changes. `ClusterProvisioner.apply_import` puts the import into effect.
"""

from __future__ import annotations

import re
import unicodedata
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from heapq import nsmallest
from typing import Final

from sqlalchemy import Connection, select

from proxy.errors import SipherdError
from proxy.registrar.domains import normalize_domain
from proxy.storage import schema
from workers.provisioning.account_names import read_existing_name, remove_spaces
from workers.provisioning.changes import WriteRequest, write_records
from workers.provisioning.damaged_cells import check_name, without_null
from workers.provisioning.edits import Edit
from workers.provisioning.models import HOST_REGEX
from workers.provisioning.problems import ApiProblem
from workers.provisioning.spreadsheet import TableReader, TableRow
from workers.provisioning.store import ApiWriteOperation, BodyT, ChangedRecords, make_repeated_id_error
from workers.settings.sections import Config
from workers.storage import subscribers
from workers.storage.aliases import UserAddress
from workers.storage.setup import (
    find_readable_database_url,
    open_database,
    read_database,
    report_database_errors,
)
from workers.storage.subscribers import (
    MAX_NAME_CHARS,
)
from workers.system.progress import report_progress

_MAX_REPORTED_PROBLEMS: Final = 20  # errors or unserved domains
_MAX_EDITS_SHOWN: Final = 20
ROWS_PER_REQUEST: Final = 2_000  # a row takes kilobytes while it is written

_HOST_PATTERN: Final = re.compile(HOST_REGEX)


class CellError(SipherdError):
    """The cell in a column of the current row is invalid or ambiguous."""

    def __init__(self, column: str, reason: str) -> None:
        super().__init__(reason)
        self.column = column


class RowErrors:
    """Collects the first errors of a file, and counts the others."""

    def __init__(self) -> None:
        self._messages: list[str] = []
        self._omitted_count = 0

    def add(self, message: str) -> None:
        """Add an error."""
        if len(self._messages) < _MAX_REPORTED_PROBLEMS:
            self._messages.append(message)
        else:
            self._omitted_count += 1

    def raise_if_any(self) -> None:
        """Raise one SipherdError that lists the errors."""
        more = [f"{self._omitted_count:,} more lines have errors"] if self._omitted_count else []
        if self._messages:
            raise SipherdError("\n".join(self._messages + more))


def parse_rows(sheet: TableReader, parse_row: Callable[[TableRow], None]) -> None:
    """Call `parse_row` for each row, and then raise one SipherdError that lists its errors by line."""
    errors = RowErrors()
    for record in sheet.records():
        report_progress("reading line", record.line_number, sheet.line_count)
        try:
            parse_row(record)
        except CellError as error:
            errors.add(f"line {record.line_number}, column {sheet.describe_column(error.column)}: {error}")
        except SipherdError as error:
            errors.add(f"line {record.line_number}: {error}")
    errors.raise_if_any()


class CsvImport(ABC):
    """An import from a CSV file. The constructor parses and validates all rows, and raises SipherdError if any is
    invalid. With a `tenant`, bare names belong to that domain, and a row of another domain is invalid.
    """

    record_kind: str  # in the plural
    table_name: str

    def __init__(self, sheet: TableReader, config: Config, tenant: str = "") -> None:
        self._csv_sheet = sheet
        self._config = config
        self._tenant = normalize_domain_text(tenant)
        self._configured_domains = subscribers.local_domains(config)
        url = find_readable_database_url(config.storage.sql_urls)
        self._served_domains = subscribers.read_served_domains(config, url)
        self._users_without_domain: set[str] = set()  # existing users whose row has an empty domain
        # the lines that each warning applies to
        self._line_numbers_by_warning: dict[str, list[int]] = {}
        self._line_number_by_address: dict[UserAddress, int] = {}
        if not tenant:
            read_database(url, self._read_domainless_users)
        parse_rows(sheet, self._parse_row)

    def warnings(self) -> list[str]:
        """Return warnings about CSV rows that can be imported but may contain an error, such as an empty domain."""
        warnings = [*self._csv_sheet.warnings]
        if not self._line_number_by_address:
            warnings.append(f"the file has a header but no {self.record_kind}")
        for warning, lines in self._line_numbers_by_warning.items():
            more_lines = f" and {len(lines) - 1:,} more" if lines[1:] else ""
            warnings.append(f"line {lines[0]}{more_lines}: {warning}")
        counts = Counter(domain for name, domain in self._line_number_by_address if name and domain)
        unserved = [item for item in counts if not self._served_domains.is_local_host(item.encode())]
        warnings += [
            f"domain {item} is not served ({self.record_kind}: {counts[item]:,}); {subscribers.UNSERVED_DOMAIN_REMEDY}"
            for item in unserved[:_MAX_REPORTED_PROBLEMS]
        ]
        if omitted := len(unserved[_MAX_REPORTED_PROBLEMS:]):
            warnings.append(f"{omitted:,} more domains are not served")
        return warnings

    def write(self, store: Callable[[WriteRequest], object], changes: ChangedRecords) -> dict[str, int]:
        """Write all rows, and return how many were "added", "changed" and "unchanged".

        `store` gets them in several requests, must write these in one transaction, and note their edits in `changes`.
        Domains and group members may be added later. Raise ApiProblem with the line of a row that is rejected.
        """
        stored_ids: set[str] = set()
        try:
            for addresses in self._split_rows():
                report_progress("writing row", len(stored_ids), len(self._line_number_by_address))
                request = self._build_request(addresses)
                request.checks_references = False
                store(request)
                for entry in request.records_to_put:
                    if entry.id in stored_ids:  # in another notation
                        raise make_repeated_id_error(entry)
                    stored_ids.add(entry.id)
        except ApiProblem as problem:
            raise ApiProblem(problem.status, _describe_problem(problem)) from None
        return _count_outcomes(stored_ids, changes.edits)

    def write_to_database(self, url: str, changes: ChangedRecords, is_dry_run: bool = False) -> dict[str, int]:
        """Write all records in one transaction, add those that have changed to `changes`, and count the outcomes.

        If a record is rejected, raise a SipherdError with its line number. A dry run rolls the transaction back.
        """
        try:
            with open_database(url) as engine, report_database_errors(engine), engine.begin() as connection:
                counts = self.write(lambda each: write_records(connection, self._config, each, changes), changes)
                if is_dry_run:
                    connection.rollback()
        except ApiProblem as problem:
            raise SipherdError(str(problem)) from None
        return counts

    @abstractmethod
    def _split_rows(self) -> Iterable[Sequence[UserAddress]]:
        """Return the addresses of the rows for each request. Rows that are valid only together must share one."""

    @abstractmethod
    def _build_request(self, addresses: Sequence[UserAddress]) -> WriteRequest:
        """Return the write of some parsed rows."""

    def _build_entry(self, address: UserAddress, body: BodyT) -> ApiWriteOperation[BodyT]:
        """Return the write of one row, whose errors name its line."""
        record_id = "@".join(address) if address[0] else address[1]
        return ApiWriteOperation(record_id, body, (f"line {self._line_number_by_address[address]}",))

    @abstractmethod
    def _add_record(self, record: TableRow) -> UserAddress:
        """Parse a row and return its address, or raise SipherdError."""

    def _read_domainless_users(self, connection: Connection) -> None:
        """Load the names of the users that are stored without a domain."""
        user = schema.subscriber_table.c
        names = connection.scalars(select(user.username).where(user.domain == ""))
        self._users_without_domain = set(names)

    def _parse_row(self, record: TableRow) -> None:
        # The messages quote no cell: if the columns are shifted, any cell may be a password.
        if self._csv_sheet.is_total(record):
            self._add_warning("the row looks like a total and is skipped; to import it, write NAME@DOMAIN", record)
            return
        if record.is_commented_out:
            if self._csv_sheet.first_column != "password":
                self._add_warning("the row is commented out and skipped; a ' in front imports it as it is", record)
                return
            self._add_warning("the row starts like a comment, but that is taken as part of the password", record)
        if record.has_extra_cells:
            raise SipherdError("more cells than the header; quote values that contain the delimiter")
        self._line_number_by_address.setdefault(self._add_record(record), record.line_number)

    def _parse_address(
        self, record: TableRow, column: str, domain_column: str, default_domain: str = ""
    ) -> UserAddress:
        """Return the address in `column`, which is NAME@DOMAIN or a name whose domain is in `domain_column`."""
        name, domain = without_null(record.cells[column]), without_null(record.cells.get(domain_column, ""))
        if not name:
            raise SipherdError(f"the {column} is empty")
        name = remove_spaces(name, self._config)
        warning = check_name(local_part := name.partition("@")[0], column)
        self._add_warning(warning if read_existing_name(local_part, self._config) == local_part else "", record)
        self._warn_of_unusual_characters(record, column)
        if not domain and column == "username" and name in self._users_without_domain:
            return name, ""
        local_part, at_sign, own_domain = name.rpartition("@")
        if at_sign and (not domain or normalize_domain_text(own_domain) == normalize_domain_text(domain)):
            name, domain = local_part, own_domain
        if not domain:
            domain = default_domain or self._tenant or self._configured_domains[0]
            if domain_column in record.cells and not self._tenant:
                self._add_warning(f"the domain is empty, so {domain} is used", record)
        if not _HOST_PATTERN.fullmatch(domain):
            raise SipherdError("the domain is not a host name such as example.com")
        if "@" in name:
            raise SipherdError(f"the {column} includes another domain than the column {domain_column}")
        if max(len(name), len(domain)) > MAX_NAME_CHARS:
            raise SipherdError(f"the {column} or domain is too long: {MAX_NAME_CHARS} characters fit")
        try:
            address = subscribers.parse_user_at_domain(f"{name}@{domain}", self._configured_domains)
        except SipherdError:
            reason = f"the {column} contains a space, quote or control character"
            raise SipherdError(reason) from None
        if self._tenant and address[1] != self._tenant:
            raise SipherdError(f"the {column} is not in the domain {self._tenant}")
        return address

    def _warn_of_unusual_characters(self, record: TableRow, column: str) -> None:
        if not unicodedata.is_normalized("NFC", record.cells.get(column, "")):
            self._add_warning(f"the {column} has combining accents, which phones may not send that way", record)
        elif not unicodedata.is_normalized("NFKC", record.cells.get(column, "").strip()):
            self._add_warning(f"the {column} has look-alike characters, such as wide digits or no-break spaces", record)

    def _add_warning(self, text: str, record: TableRow) -> None:
        if text:
            self._line_numbers_by_warning.setdefault(text, []).append(record.line_number)


def _count_outcomes(ids: set[str], edits: Iterable[Edit]) -> dict[str, int]:
    is_added: dict[str, bool] = {}
    for edit in edits:
        if edit.id in ids:  # an alias that moves is removed and added
            is_added[edit.id] = is_added.get(edit.id, True) and edit.action.startswith("add")
    added_count = sum(is_added.values())
    return {"added": added_count, "changed": len(is_added) - added_count, "unchanged": len(ids) - len(is_added)}


def describe_first_edits(edits: Collection[Edit]) -> Iterator[str]:
    """Yield a line for each of the first edits. Changes come before additions, because they can do more harm."""
    for edit in nsmallest(_MAX_EDITS_SHOWN, edits, key=lambda each: (each.action.startswith("add"), each)):
        details = edit.account if edit.kind == "alias" else ", ".join(edit.fields)
        yield f"{edit.action} {edit.id}" + (f": {details}" if details else "")
    if len(edits) > _MAX_EDITS_SHOWN:
        yield f"and {len(edits) - _MAX_EDITS_SHOWN:,} more"


def _describe_problem(problem: ApiProblem) -> str:
    """Return why the write of an import has rejected a row, with the row's line."""
    if not problem.errors:
        return str(problem)
    location, reason = problem.errors[0]
    line, _, field = location.partition(".")
    return "".join(f"{each}: " for each in (line, field) if each.startswith(("line", "settings"))) + reason


def normalize_domain_text(domain: str) -> str:
    """Return a domain in lower case and without a trailing dot."""
    return normalize_domain(domain.encode()).decode()
