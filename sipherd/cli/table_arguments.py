"""The arguments of the commands that import a CSV file or a workbook."""

from __future__ import annotations

import sys
from contextlib import nullcontext
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from proxy.errors import SipherdError
from sipherd.cli.subcommands import declare_argument

if TYPE_CHECKING:
    from workers.provisioning.table_files import TableFile

TABLE_ARGUMENTS: Final = (
    declare_argument("file", help="a CSV file or a workbook (XLSX, XLS, ODS), or - for standard input"),
    declare_argument("--dry-run", action="store_true", help="show what would change, and change nothing"),
    declare_argument(
        "--column",
        action="append",
        metavar="NAME=HEADER",
        help="read the column NAME from the one with this header or letter, or from none; may be repeated",
    ),
    declare_argument("--no-header", action="store_true", help="the file has no header; give --column letters"),
    declare_argument("--sheet", metavar="NAME", help="the workbook's sheet, if several have a header"),
    declare_argument("--encoding", metavar="NAME", help="the encoding, if not UTF-8, UTF-16 or Windows-1252"),
)


def read_table_file(
    file: str, column: list[str] | None, no_header: bool, sheet: str | None, encoding: str | None
) -> TableFile:
    """Read the file that the arguments name."""
    from workers.provisioning.table_files import MAX_FILE_BYTES, TableFile

    pairs = [each.partition("=") for each in column or ()]
    if not all(sign for _, sign, _ in pairs):
        raise SipherdError("--column needs NAME=HEADER, as in --column price=Rate")
    with nullcontext(sys.stdin.buffer) if file == "-" else open(file, "rb") as stream:
        data = b"".join(islice(iter(partial(stream.read, 1 << 20), b""), (MAX_FILE_BYTES >> 20) + 1))
    columns = {name.strip(): header.strip() for name, _, header in pairs}
    return TableFile(data, file, encoding, sheet, columns, not no_header)
