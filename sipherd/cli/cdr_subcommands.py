"""The arguments of the subcommands that query CDRs."""

from __future__ import annotations

import re
from argparse import ArgumentTypeError
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from proxy.errors import SipherdError
from sipherd.cli.quick_commands import format_result_lines
from sipherd.cli.script_output import JSON_ARGUMENT, print_json
from sipherd.cli.subcommands import CONFIG_ARGUMENT, Subcommand, add_subcommand, declare_argument

if TYPE_CHECKING:
    from proxy.numbers.home import Home
    from sipherd.cli.cdr_export import Report
    from workers.settings.sections import Config

CDR_SUBCOMMANDS: Final[list[Subcommand]] = []
register_subcommand = partial(add_subcommand, CDR_SUBCOMMANDS)

_EXIT_PROBLEMS: Final = 2  # as for `cluster status`


def parse_time_ms(text: str) -> int:
    """Return the Unix time in ms of an argument."""
    from workers.system import iso_times

    try:
        return iso_times.parse_time_ms(text)
    except ValueError as error:
        raise ArgumentTypeError(str(error)) from None


def parse_month_ms(text: str) -> tuple[int, int]:
    """Return the start of a month and of the next one, in local time, as Unix times in ms."""
    if not (match := re.fullmatch(r"([12][0-9]{3})-(0[1-9]|1[0-2])", text)):
        raise ArgumentTypeError("write the year and the month, such as 2026-12")
    year, month = int(match[1]), int(match[2])
    return parse_time_ms(f"{text}-01"), parse_time_ms(f"{year + month // 12}-{month % 12 + 1:02}-01")


def _load_config(config: Path) -> Config:
    from sipherd.cluster_admin.usable_config import load_usable_config
    from workers.settings.secret_values import NeededSecrets

    return load_usable_config(config, NeededSecrets.NONE).config


PERIOD_ARGUMENTS: Final = (
    declare_argument("--month", type=parse_month_ms, metavar="YYYY-MM", help="this month, in local time"),
    declare_argument(
        "--from", dest="from_ms", type=parse_time_ms, metavar="TIME", help="the period's start, such as 2026-12-01"
    ),
    declare_argument("--to", dest="to_ms", type=parse_time_ms, metavar="TIME", help="the first moment after it"),
)


REPORT_ARGUMENTS: Final = (
    declare_argument("--user", help="only the calls billed to or answered by USER@DOMAIN, USER, or a payer's address"),
    declare_argument("--tenant", metavar="DOMAIN", help="only the calls billed to or answered by this domain's users"),
    declare_argument("--direction", choices=("outgoing", "incoming"), help="only those billed to, or answered by them"),
    declare_argument("--number", help="only the calls from or to this number, in any notation"),
    declare_argument(
        "--carrier", metavar="GATEWAY", help="only the calls for which this gateway was the last one tried"
    ),
    declare_argument("--answered", action="store_true", help="only the answered calls"),
    declare_argument("--internal", action="store_true", help="with --user or --tenant, also show carriers and costs"),
    declare_argument(
        "--totals-by",
        choices=("user", "tenant", "carrier", "day"),
        help="print totals instead of calls",
    ),
    declare_argument(
        "--format", dest="file_format", choices=("json", "csv", "xlsx"), default="json", help="(default: %(default)s)"
    ),
)


def _parse_report(home: Home, default_domain: str, file_format: str, totals_by: str | None, **filters: Any) -> Report:
    """Return what `REPORT_ARGUMENTS` ask for."""
    from sipherd.cli.cdr_export import Report
    from workers.cdrs.selection import parse_selection
    from workers.system.iso_times import find_time_zone_error

    if (file_format != "json" or totals_by == "day") and (error := find_time_zone_error()):
        raise SipherdError(error)
    return Report(parse_selection(home, default_domain, **filters), file_format, totals_by)


def select_period(month: tuple[int, int] | None, from_ms: int | None, to_ms: int | None) -> tuple[int, int | None]:
    """Return the start and the end of the period that `PERIOD_ARGUMENTS` name. The end is None if it is open."""
    if month is not None and (from_ms is not None or to_ms is not None):
        raise SipherdError("Give either --month, or --from and --to.")
    return month or (from_ms or 0, to_ms)


@register_subcommand(
    "cdr export",
    *PERIOD_ARGUMENTS,
    *REPORT_ARGUMENTS,
    declare_argument(
        "--wait", type=int, default=60, metavar="SECONDS", help="for CDRs that are on their way (default: %(default)s)"
    ),
    CONFIG_ARGUMENT,
)
def cdr_export(
    month: tuple[int, int] | None, from_ms: int | None, to_ms: int | None, wait: int, config: Path, **report: Any
) -> int:
    """Print the calls that ended in a period, one CDR each, or their totals. In a cluster, those of all nodes.

    Exit status 1 if some may be missing. Standard error then says why.
    """
    from sipherd.cli.cdr_export import export_period

    period, settings = select_period(month, from_ms, to_ms), _load_config(config)
    default_domain = next(iter(settings.node.domains), "")
    return export_period(settings, *period, wait, _parse_report(settings.service.home, default_domain, **report))


@register_subcommand(
    "cdr merge",
    declare_argument("files", nargs="+", metavar="FILE", help="a CDR file, also compressed; - is standard input"),
    declare_argument("--encoding", metavar="NAME", help="the files' encoding, if not UTF-8 or UTF-16"),
    declare_argument("--country", metavar="CODE", help="the country of numbers without a +, such as GB"),
    *PERIOD_ARGUMENTS,
    *REPORT_ARGUMENTS,
)
def cdr_merge(
    files: list[str],
    encoding: str | None,
    country: str | None,
    month: tuple[int, int] | None,
    from_ms: int | None,
    to_ms: int | None,
    **report: Any,
) -> int:
    """Print one CDR per call from the CDR files of all nodes, with the filters and formats of `cdr export`.

    Duplicate and superseded CDRs are left out. Exit status 1 if a part of a file is unreadable.
    """
    from proxy.numbers.home import Home
    from sipherd.cli.cdr_merge import merge_files

    try:
        home = Home((country or "").upper())
    except ValueError as error:
        raise SipherdError(str(error)) from None
    return merge_files(files, encoding, *select_period(month, from_ms, to_ms), _parse_report(home, "", **report))


@register_subcommand("cdr status", JSON_ARGUMENT, CONFIG_ARGUMENT)
def cdr_status(as_json: bool, config: Path) -> int:
    """Show up to when this node has each node's CDRs, and whether its disk lasts. Exit status 2 for any problem."""
    from workers.cdrs.copies import CdrCopies

    status = CdrCopies(_load_config(config)).read_status()
    if as_json:
        print_json(status)
    else:
        since = f" of the CDRs since {status['kept_since']}" if status["kept_since"] else ""
        size = f"{status['directory']} has {status['bytes']:,} bytes{since}; {status['bytes_to_fetch']:,} are to come."
        problems = [f"  {text}" for text in status["problems"]]
        print(*format_result_lines(status["nodes"]), size, "Problems:" if problems else "No problems.", sep="\n")
        for line in problems:
            print(line)
    return _EXIT_PROBLEMS if status["problems"] else 0


@register_subcommand("cdr forget-gaps", CONFIG_ARGUMENT)
def cdr_forget_gaps(config: Path) -> None:
    """Accept the gaps that `cdr status` lists, so that no node reports them and `cdr export` succeeds again."""
    from workers.cdrs.copies import CdrCopies

    gaps = CdrCopies(_load_config(config)).forget_gaps()
    print(*(f"Accepted: {gap.describe()}." for gap in gaps) if gaps else ["There is no gap."], sep="\n")
