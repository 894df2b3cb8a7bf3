"""Imports users, aliases and rate decks from CSV files and workbooks, or previews what that would change."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Literal

from pydantic import BaseModel, ConfigDict
from sqlalchemy import Connection

from proxy.errors import SipherdError
from proxy.storage.provisioned import RATE_DECKS_TABLE
from workers.control.operations import access, records
from workers.control.operations.context import NO_DATABASE_TEXT, OperationContext
from workers.control.operations.parameters import CarrierName, Domain
from workers.control.operations.results import Result
from workers.provisioning.alias_csv import AliasImport
from workers.provisioning.csv_import import CsvImport, describe_first_edits
from workers.provisioning.decks import store as decks
from workers.provisioning.decks.options import DeckOptions, parse_exchange_rate, parse_time_zone
from workers.provisioning.problems import ApiProblem
from workers.provisioning.store import ChangedRecords
from workers.provisioning.table_files import TableFile
from workers.provisioning.user_csv import UserImport
from workers.system.clocks import wall_ms


class TableOptions(BaseModel):
    """What the command line's options say about any imported file."""

    model_config = ConfigDict(use_attribute_docstrings=True, str_max_length=1_000)

    dry_run: bool = False
    """Report what would change, and change nothing."""
    column: str = ""
    """Other headers, separated by commas, as in `username=Extension,password=PIN`."""
    sheet: str = ""
    """The workbook's sheet, if several have a header."""
    encoding: str = ""
    """The encoding, if it is not UTF-8, UTF-16 or Windows-1252."""

    def open(self, data: bytes) -> TableFile:
        """Return the file with these options. Raise SipherdError."""
        pairs = [each.partition("=") for each in self.column.split(",") if each.strip()]
        if not all(sign for _, sign, _ in pairs):
            raise SipherdError("--column needs NAME=HEADER, as in price=Rate")
        columns = {name.strip(): header.strip() for name, _, header in pairs}
        return TableFile(data, encoding=self.encoding or None, sheet=self.sheet or None, columns=columns)


class RateOptions(TableOptions):
    """The options of `sipherd db import-rates`."""

    scope: Literal["", "complete", "partial"] = ""
    """`partial` keeps the prefixes that the file lacks; `complete` removes them even if they are the majority."""
    increments: str = ""
    """For rows without any, such as 60/1. By default 60/60."""
    effective: str = ""
    """The date for rows without one. By default now."""
    time_zone: str = ""
    """Of the dates, such as Europe/Berlin. By default the file's, or else UTC."""
    date_order: Literal["", "dmy", "mdy"] = ""
    """For dates such as 01/02/2027."""
    decimal_mark: Literal["", ".", ","] = ""
    """For prices such as 1,234."""
    exchange_rate: str = ""
    """Multiplies all amounts, to convert their currency."""
    country_code: str = ""
    """For prefixes that lack it."""
    origin: str = ""
    """Use the prices for this caller ID."""
    join_digits: bool = False
    """Read 49 30 and 44-77 as one prefix each."""
    highest_duplicate: bool = False
    """If a prefix has two prices, use the higher."""

    def to_deck_options(self) -> DeckOptions:
        """Return the parsed options. Raise SipherdError."""
        texts = "scope", "country_code", "decimal_mark", "date_order", "effective", "increments", "origin"
        return DeckOptions(
            **self.model_dump(include={*texts}),
            joins_digits=self.join_digits,
            time_zone=parse_time_zone(self.time_zone) if self.time_zone else None,
            exchange_rate=parse_exchange_rate(self.exchange_rate) if self.exchange_rate else None,
            takes_highest_duplicate=self.highest_duplicate,
        )


class ImportReport(Result):
    """What an import has changed, or in a dry run would change."""

    counts: dict[str, int]
    """The rows or prefixes by outcome, such as `added`."""
    details: list[str]
    """The first changes, or the largest price increases."""
    warnings: list[str]


def import_users(context: OperationContext, domain: Domain, file: bytes, options: TableOptions) -> ImportReport:
    """Import users into a tenant. If any row is invalid, nothing changes."""
    return _import_accounts(context, UserImport, domain, file, options)


def import_aliases(context: OperationContext, domain: Domain, file: bytes, options: TableOptions) -> ImportReport:
    """Import further numbers of a tenant's users. If any row is invalid, nothing changes."""
    return _import_accounts(context, AliasImport, domain, file, options)


def _import_accounts(
    context: OperationContext, kind: type[UserImport | AliasImport], domain: str, file: bytes, options: TableOptions
) -> ImportReport:
    access.require_customer_changes(context.operator)
    access.require_visible(context.operator, domain.lower())
    if not context.has_database:
        raise ApiProblem(HTTPStatus.CONFLICT, NO_DATABASE_TEXT)
    with _rejecting_file():
        rows: CsvImport = kind(options.open(file), context.config, tenant=domain)

    def store(changes: ChangedRecords, connection: Connection) -> ImportReport:
        counts = rows.write(lambda each: records.write_in_transaction(context, each, changes, connection), changes)
        return ImportReport(counts=counts, details=[*describe_first_edits(changes.edits)], warnings=rows.warnings())

    if options.dry_run:
        return records.preview(context, rows.table_name, store)
    return records.commit(context, rows.table_name, store, is_import=True)[0]


def import_rates(context: OperationContext, name: CarrierName, file: bytes, options: RateOptions) -> ImportReport:
    """Import a carrier's rate deck. If any row is invalid or ambiguous, nothing changes."""
    access.require_server_changes(context.operator)
    with _rejecting_file():
        stored = context.read(lambda each: decks.read_stored_deck(each, context.config, name), RATE_DECKS_TABLE)
        prepared = decks.prepare_import(stored, options.open(file), options.to_deck_options(), wall_ms())
        if not options.dry_run:
            records.commit(context, RATE_DECKS_TABLE, lambda changes, each: decks.store_import(each, prepared, changes))
    details = [line.strip() for line in decks.describe_changes(name, prepared.changes)][1:]
    return ImportReport(counts=prepared.changes.counts, details=details, warnings=prepared.warnings)


def remove_rates(context: OperationContext, name: CarrierName) -> None:
    """Remove a carrier's rate deck."""
    access.require_server_changes(context.operator)
    now_ms = wall_ms()
    if not any(
        records.commit(context, RATE_DECKS_TABLE, lambda changes, x: decks.remove_deck(x, name, now_ms, changes))
    ):
        raise ApiProblem(HTTPStatus.NOT_FOUND, f"{name} has no rate deck.")


@contextmanager
def _rejecting_file() -> Iterator[None]:
    try:
        yield
    except SipherdError as error:
        raise ApiProblem(HTTPStatus.UNPROCESSABLE_ENTITY, str(error)) from None
