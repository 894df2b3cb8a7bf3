"""`sipherd db export`: the table `subscriber` as CSV. It is converted by column, because most columns are empty."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from itertools import repeat
from operator import itemgetter
from typing import Any, Final, TextIO

from sqlalchemy import Connection

from proxy.features.auth.trunk_values import split_list
from proxy.features.auth.user_queries import USER_FLAGS
from proxy.features.auth.user_settings import decode_settings
from proxy.registrar.domains import normalize_domain
from proxy.storage import schema
from workers.provisioning.account_cells import format_settings, order_columns
from workers.provisioning.spreadsheet import write_csv
from workers.settings.sections import Config
from workers.storage.aliases import column_text
from workers.storage.directory_rows import settings_text
from workers.storage.query_handlers import ALL_SUBSCRIBERS_QUERY, read_user_flags
from workers.storage.row_writer import split_into_write_chunks
from workers.storage.setup import read_database
from workers.storage.subscribers import CREDENTIAL_COLUMNS, DIGEST_HEX_LENGTH_BY_COLUMN, ROWS_PER_STATEMENT
from workers.storage.trunk_rows import TRUNK_COLUMNS
from workers.system.progress import report_progress

TEXT_COLUMNS: Final = ("display_name", "number")
USER_CSV_COLUMNS: Final = ("username", "domain", *CREDENTIAL_COLUMNS, *TEXT_COLUMNS, *USER_FLAGS, *TRUNK_COLUMNS)
NO_CREDENTIALS_CELL: Final = "none"  # in the column `ha1`: a user who cannot authenticate
HASH_PATTERN_BY_COLUMN: Final = {x: re.compile(f"[0-9a-f]{{{n}}}") for x, n in DIGEST_HEX_LENGTH_BY_COLUMN.items()}

Columns = Mapping[str, Sequence[Any]]  # the values of some rows, by column


def read_all_users(url: str, on_page: Callable[[Columns], None]) -> None:
    """Pass the rows of the table `subscriber` to `on_page`. A column that the table lacks has None for each row."""

    def read_users(connection: Connection) -> None:
        # Read in pages, because the database ends a transaction that is idle for some seconds.
        row_id, last_id, count = schema.subscriber_table.c.id, -1, 0
        query = ALL_SUBSCRIBERS_QUERY.order_by(row_id).limit(ROWS_PER_STATEMENT)
        while rows := connection.execute(query.where(row_id > last_id)).all():
            page: Columns = defaultdict(
                ([None] * len(rows)).copy, zip(rows[0]._fields, zip(*rows, strict=True), strict=True)
            )
            on_page(page)
            last_id = page["id"][-1]
            count += len(rows)
            report_progress("reading user", count)

    read_database(url, read_users)


def export_users(url: str, config: Config, file: TextIO) -> None:
    """Write all users as CSV, sorted by domain and username, in a form that imports again."""
    pages: list[Columns] = []
    read_all_users(url, lambda page: pages.append(_convert_page(page, config.auth.calculate_ha1)))
    required = "username", "domain", "password" if config.auth.calculate_ha1 else "ha1"
    header = order_columns(set(required).union(*pages), USER_CSV_COLUMNS)
    rows: list[Sequence[str]] = []
    while pages:
        page = pages.pop(0)
        rows += zip(*(page.get(column) or repeat("") for column in header), strict=False)
    rows.sort(key=itemgetter(0))
    rows.sort(key=itemgetter(1))
    write_csv(file, [header])
    for number, chunk in enumerate(split_into_write_chunks(rows, ROWS_PER_STATEMENT)):
        report_progress("writing user", number * ROWS_PER_STATEMENT, len(rows))
        write_csv(file, chunk)


def _convert_page(page: Columns, calculate_ha1: bool) -> Columns:
    """Return the CSV cells of some users, without the columns in which all are empty."""

    def convert(column: str, function: Callable[[Any], str]) -> list[str]:
        return [function(value) if value else "" for value in page[column]]

    cells = _convert_credentials(page, calculate_ha1)
    cells["display_name"] = convert("display_name", column_text)
    cells["number"] = convert("public_number", column_text)
    for flag in USER_FLAGS:
        cells[flag] = ["1" if value and read_user_flags({flag: value})[flag] else "" for value in page[flag]]
    for column in TRUNK_COLUMNS:
        cells[column] = convert(column, lambda value: " ".join(split_list(column_text(value))))
    texts = convert("settings", settings_text)
    cells_by_text = {text: format_settings(decode_settings(text)) for text in set(texts)}
    for column in set[str]().union(*cells_by_text.values()):
        cells[column] = [cells_by_text[text].get(column, "") for text in texts]
    domains = convert("domain", cache(lambda text: normalize_domain(text.encode()).decode()))
    return {"username": page["username"], "domain": domains} | {x: each for x, each in cells.items() if any(each)}


def _convert_credentials(page: Columns, calculate_ha1: bool) -> dict[str, list[str]]:
    """Return the cells with the valid hashes.

    A stored plaintext password is exported instead if the user has no hash, or with `[auth] calculate_ha1`.
    """
    cells = {}
    for column, pattern in HASH_PATTERN_BY_COLUMN.items():
        texts = [str(value).strip().lower() if value else "" for value in page[column]]
        cells[column] = [text if text and pattern.fullmatch(text) else "" for text in texts]
    has_hashes = [*map(any, zip(*cells.values(), strict=True))]
    passwords = [""] * len(has_hashes)
    for index, (password, has_hash) in enumerate(zip(page["password"], has_hashes, strict=True)):
        if password and (calculate_ha1 or not has_hash):
            passwords[index] = password
            for hashes in cells.values():
                hashes[index] = ""
        elif not has_hash:
            cells["ha1"][index] = NO_CREDENTIALS_CELL
    return cells | {"password": passwords}
