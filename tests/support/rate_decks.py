"""Imports rate decks without a database, and builds workbooks."""

from __future__ import annotations

import io
from collections.abc import Sequence
from datetime import UTC, datetime

import xlsxwriter

from proxy.dialog.billing.rate import format_amount
from proxy.gateways.deck import pack_prefix
from proxy.gateways.rate_table import RateTable
from workers.provisioning.decks.options import DeckOptions
from workers.provisioning.decks.store import DeckImport, StoredDeck, iter_export_rows, prepare_import
from workers.provisioning.table_files import TableFile
from workers.storage.rate_decks import decode_deck

TODAY = "2030-01-15"


def to_unix_time(text: str) -> int:
    return int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp())


def import_deck(
    content: str | bytes | TableFile, previous: DeckImport | None = None, at: str = TODAY, **options
) -> DeckImport:
    data = content.encode() if isinstance(content, str) else content
    file = data if isinstance(data, TableFile) else TableFile(data)
    stored = StoredDeck("north", previous.encoded if previous else None, [])
    return prepare_import(stored, file, DeckOptions(**options), 1_000 * to_unix_time(at))


def export_deck(imported: DeckImport) -> list[tuple[str, ...]]:
    return [*iter_export_rows(StoredDeck("north", imported.encoded, []))]


def list_prefixes(imported: DeckImport) -> str:
    return " ".join(dict.fromkeys(row.prefix for row in decode_deck(imported.encoded)))


def look_up(imported: DeckImport, number: str, at: str = TODAY) -> str | None:
    """Return the price, the increments and any fee, as a worker finds them."""
    table = RateTable.create(None, decode_deck(imported.encoded))
    rate = table.read_rate(table.find_row(pack_prefix(number), to_unix_time(at)))
    table.arena.close()
    if rate is None:
        return None
    fee = f" +{format_amount(rate.connection_fee)}" if rate.connection_fee else ""
    return f"{format_amount(rate.per_minute)} {rate.first_increment_s}/{rate.increment_s}{fee}"


def build_workbook(**rows_by_sheet: Sequence[Sequence[object]]) -> bytes:
    """Return an XLSX file. A cell that is None is merged with the one above it."""
    output = io.BytesIO()
    with xlsxwriter.Workbook(output, {"in_memory": True, "default_date_format": "dd/mm/yyyy"}) as workbook:
        workbook.set_properties({"created": datetime(2027, 1, 1, tzinfo=UTC)})  # test IDs contain the file's size
        for name, rows in rows_by_sheet.items():
            sheet = workbook.add_worksheet(name)
            for y, row in enumerate(rows):
                for x, value in enumerate(row):
                    if value is None:
                        sheet.merge_range(y - 1, x, y, x, rows[y - 1][x])
                    else:
                        sheet.write(y, x, value)
    return output.getvalue()
