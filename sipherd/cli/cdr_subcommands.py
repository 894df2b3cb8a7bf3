"""The arguments of the subcommands that read the CDR copies."""

from __future__ import annotations

import re
from argparse import ArgumentTypeError
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from proxy.errors import SipherdError
from sipherd.cli.quick_commands import format_result_lines
from sipherd.cli.script_output import JSON_ARGUMENT, print_json
from sipherd.cli.subcommands import CONFIG_ARGUMENT, Subcommand, add_subcommand, declare_argument

if TYPE_CHECKING:
    from workers.settings.sections import Config

CDR_SUBCOMMANDS: Final[list[Subcommand]] = []
register_subcommand = partial(add_subcommand, CDR_SUBCOMMANDS)

_EXIT_PROBLEMS: Final = 2  # as for `cluster status`


def parse_time_ms(text: str) -> int:
    """Return the Unix time in ms of a Unix time, or of an ISO 8601 date or time, which by default is local."""
    from workers.system.iso_times import find_time_zone_error, parse_iso_time

    if re.fullmatch(r"[0-9]{9,10}(\.[0-9]+)?", text):
        return round(float(text) * 1_000)
    try:
        moment = parse_iso_time(text)
        if moment.tzinfo is None and (error := find_time_zone_error()):
            raise ArgumentTypeError(error)
        return max(round(moment.timestamp() * 1_000), 0)
    except (ValueError, OverflowError):
        raise ArgumentTypeError("write 2026-12-01, 2026-12-01T08:30, 2026-12-01T08:30Z or a Unix time") from None


def parse_month_ms(text: str) -> tuple[int, int]:
    """Return the start of a month and of the next one, in local time, as Unix times in ms."""
    if not (match := re.fullmatch(r"([12][0-9]{3})-(0[1-9]|1[0-2])", text)):
        raise ArgumentTypeError("write the year and the month, such as 2026-12")
    year, month = int(match[1]), int(match[2])
    return parse_time_ms(f"{text}-01"), parse_time_ms(f"{year + month // 12}-{month % 12 + 1:02}-01")


def _load_config(config: Path) -> Config:
    from sipherd.cluster_admin.history import load_usable_config
    from workers.settings.secret_values import NeededSecrets

    return load_usable_config(config, NeededSecrets.NONE).config


PERIOD_ARGUMENTS: Final = (
    declare_argument("--month", type=parse_month_ms, metavar="YYYY-MM", help="this month, in local time"),
    declare_argument(
        "--from", dest="from_ms", type=parse_time_ms, metavar="TIME", help="the period's start, such as 2026-12-01"
    ),
    declare_argument("--to", dest="to_ms", type=parse_time_ms, metavar="TIME", help="the first moment after it"),
)


def select_period(month: tuple[int, int] | None, from_ms: int | None, to_ms: int | None) -> tuple[int, int | None]:
    """Return the start and the end of the period that `PERIOD_ARGUMENTS` name. The end is None if it is open."""
    if month is not None and (from_ms is not None or to_ms is not None):
        raise SipherdError("Give either --month, or --from and --to.")
    return month or (from_ms or 0, to_ms)


@register_subcommand(
    "cdr export",
    *PERIOD_ARGUMENTS,
    declare_argument(
        "--wait", type=int, default=60, metavar="SECONDS", help="for CDRs that are on their way (default: %(default)s)"
    ),
    CONFIG_ARGUMENT,
)
def cdr_export(month: tuple[int, int] | None, from_ms: int | None, to_ms: int | None, wait: int, config: Path) -> int:
    """Print the CDRs of all cluster nodes for the calls that ended in a period, one per call.

    Exit status 1 if some may be missing. Standard error then says why.
    """
    from sipherd.cli.cdr_export import export_period

    period = select_period(month, from_ms, to_ms)
    return export_period(_load_config(config), *period, wait)


@register_subcommand("cdr status", JSON_ARGUMENT, CONFIG_ARGUMENT)
def cdr_status(as_json: bool, config: Path) -> int:
    """Show up to when this node has the CDRs of each cluster node. Exit status 2 if there is any problem."""
    from sipherd.cli.cdr_export import read_status

    status = read_status(_load_config(config))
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
    from sipherd.cli.cdr_export import forget_gaps

    forget_gaps(_load_config(config))
