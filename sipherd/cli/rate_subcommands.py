"""The subcommands for carriers' rate decks."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, Final, Literal

from sipherd.cli.subcommands import CONFIG_ARGUMENT, Subcommand, add_subcommand, declare_argument
from sipherd.cli.table_arguments import TABLE_ARGUMENTS, read_table_file
from sipherd.cli.user_subcommands import load_config_with_sql, send_if_running

RATE_SUBCOMMANDS: Final[list[Subcommand]] = []
register_subcommand: Final = partial(add_subcommand, RATE_SUBCOMMANDS)
_CARRIER_ARGUMENT: Final = declare_argument("carrier", help="the name of a gateway, of its carrier, or of its set")
_SCOPE: Final[dict[str, Any]] = {"dest": "scope", "action": "store_const", "default": ""}


@register_subcommand(
    "db import-rates",
    _CARRIER_ARGUMENT,
    *TABLE_ARGUMENTS,
    declare_argument("--partial", const="partial", **_SCOPE, help="keep the prefixes that the file lacks"),
    declare_argument("--complete", const="complete", **_SCOPE, help="remove them, even if they are the majority"),
    declare_argument("--increments", default="", metavar="60/1", help="for rows without any (default: 60/60)"),
    declare_argument("--effective", default="", metavar="DATE", help="for rows without a date (default: now)"),
    declare_argument("--time-zone", metavar="NAME", help="of the dates (default: the file's, or else UTC)"),
    declare_argument("--date-order", default="", choices=("dmy", "mdy"), help="for dates such as 01/02/2027"),
    declare_argument("--decimal-mark", default="", choices=(".", ","), metavar="MARK", help="for prices such as 1,234"),
    declare_argument("--exchange-rate", metavar="FACTOR", help="multiply all amounts, to convert their currency"),
    declare_argument("--country-code", default="", metavar="DIGITS", help="for prefixes that lack it"),
    declare_argument("--join-digits", action="store_true", help="read 49 30 and 44-77 as one prefix each"),
    declare_argument("--origin", default="", metavar="NUMBER", help="use the prices for this caller ID"),
    declare_argument("--highest-duplicate", action="store_true", help="if a prefix has two prices, use the higher"),
    CONFIG_ARGUMENT,
)
def db_import_rates(
    carrier: str,
    dry_run: bool,
    scope: Literal["", "complete", "partial"],
    increments: str,
    effective: str,
    time_zone: str | None,
    date_order: str,
    decimal_mark: str,
    exchange_rate: str | None,
    country_code: str,
    join_digits: bool,
    origin: str,
    highest_duplicate: bool,
    config: Path,
    **table: Any,
) -> None:
    """Import a carrier's rate deck, so that calls go to the cheapest carrier.

    If any row is invalid or ambiguous, nothing changes.
    """
    from workers.provisioning.decks.commands import import_rates
    from workers.provisioning.decks.options import DeckOptions, parse_exchange_rate, parse_time_zone

    options = DeckOptions(
        scope=scope,
        country_code=country_code,
        joins_digits=join_digits,
        decimal_mark=decimal_mark,
        date_order=date_order,
        time_zone=None if time_zone is None else parse_time_zone(time_zone),
        effective=effective,
        increments=increments,
        origin=origin,
        exchange_rate=None if exchange_rate is None else parse_exchange_rate(exchange_rate),
        takes_highest_duplicate=highest_duplicate,
    )
    import_rates(load_config_with_sql(config), send_if_running, carrier, read_table_file(**table), options, dry_run)


@register_subcommand("db rates", CONFIG_ARGUMENT)
def db_rates(config: Path) -> None:
    """List the rate decks."""
    from workers.provisioning.decks.commands import list_rates

    list_rates(load_config_with_sql(config))


@register_subcommand("db export-rates", _CARRIER_ARGUMENT, CONFIG_ARGUMENT)
def db_export_rates(carrier: str, config: Path) -> None:
    """Write a carrier's rate deck to standard output as CSV."""
    from workers.provisioning.decks.commands import export_rates

    export_rates(load_config_with_sql(config), carrier)


@register_subcommand("db remove-rates", _CARRIER_ARGUMENT, CONFIG_ARGUMENT)
def db_remove_rates(carrier: str, config: Path) -> None:
    """Remove a carrier's rate deck."""
    from workers.provisioning.decks.commands import remove_rates

    remove_rates(load_config_with_sql(config), send_if_running, carrier)
