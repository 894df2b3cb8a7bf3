"""Measure `sipherd db import-rates`, and the lookup of a number in the deck.

    python -m loadtests.speed.rate_decks [--rows 30000,300000] [--databases sqlite]

Each size is imported from CSV, and then replaced from a workbook with other prices. Times include the start of the
command, and those of a lookup the Python loop around it. The exit status is 1 if a lookup finds a wrong price.
"""

from __future__ import annotations

import argparse
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import xlsxwriter

from loadtests.databases.empty_databases import empty_database_factory
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from proxy.gateways.rate_table import RateTable, pack_number
from workers.provisioning.account_commands import run_transaction
from workers.provisioning.spreadsheet import write_csv
from workers.storage.rate_decks import decode_deck, list_revisions, read_deck

_HEADER = ("Destination", "Dial code", "Rate (EUR)", "Billing", "Effective date")
_LOOKUP_COUNT = 200_000
# A child inherits its parent's peak memory, so a small process starts the command and reports for it.
_MEASURING_SCRIPT = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], stdout=subprocess.DEVNULL, check=True)
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
print(usage.ru_utime + usage.ru_stime, usage.ru_maxrss)
"""


def _draw_prices(row_count: int, seed: int) -> dict[str, int]:
    """Return prices in millionths. The prefixes depend only on their number."""
    prefixes, draw = random.Random(0).sample(range(20_000_000, 99_999_999), row_count), random.Random(seed).randrange
    return {str(prefix): 10 * draw(1, 20_000) for prefix in prefixes}


def _iter_rows(prices: dict[str, int]) -> Iterator[tuple[str, ...]]:
    yield _HEADER
    for prefix, price in prices.items():
        yield f"Zone {prefix[:3]}", prefix, f"0.{price:06}", "60/1", "2020-01-01"


def _write_deck(path: Path, prices: dict[str, int]) -> None:
    if path.suffix == ".csv":
        with path.open("w") as file:
            write_csv(file, _iter_rows(prices))
        return
    with xlsxwriter.Workbook(path, {"constant_memory": True, "strings_to_numbers": True}) as workbook:
        sheet = workbook.add_worksheet()
        for index, row in enumerate(_iter_rows(prices)):
            sheet.write_row(index, 0, row)


def _measure_import(config: Path, file: Path) -> LoadTestJsonReport:
    command = [sys.executable, "-m", "sipherd", "db", "import-rates", "north", str(file), "-c", str(config)]
    started_at = time.monotonic()
    cpu_s, peak_kib = subprocess.check_output([sys.executable, "-c", _MEASURING_SCRIPT, *command]).split()
    elapsed_s = round(time.monotonic() - started_at, 1)
    return {"elapsed_s": elapsed_s, "cpu_s": round(float(cpu_s), 1), "peak_mib": int(peak_kib) >> 10}


def _measure_lookups(url: str, prices: dict[str, int]) -> LoadTestJsonReport:
    revision = run_transaction(url, list_revisions)["north"]
    assert revision is not None
    table = RateTable.create(None, decode_deck(run_transaction(url, lambda each: read_deck(each, revision))))
    prefixes = random.Random(0).choices([*prices], k=_LOOKUP_COUNT)
    numbers, now = [f"+{prefix}1234".encode() for prefix in prefixes], int(time.time())
    started_at = time.process_time()
    for number in numbers:
        table.read_rate(table.find_row(pack_number(number), now))
    lookup_ns = round(1e9 * (time.process_time() - started_at) / _LOOKUP_COUNT)
    rates = (table.read_rate(table.find_row(pack_number(number), now)) for number in numbers)
    wrong = sum(rate is None or rate.per_minute != prices[prefix] for rate, prefix in zip(rates, prefixes, strict=True))
    return {"lookup_ns": lookup_ns, "table_kib": table.arena.size >> 10, "wrong_prices": wrong}


def run_rate_deck_benchmark(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Measure each size on each kind of database."""
    report: LoadTestJsonReport = {}
    config = directory / "sipherd.toml"
    for kind in args.databases.split(","):
        with empty_database_factory(kind, directory) as create_database:
            for row_count in map(int, args.rows.split(",")):
                url, figures = create_database(f"rates{row_count}"), {}
                settings = f'[node]\nruntime_dir = "var"\n[storage]\nurls = ["{url}"]\n'
                config.write_text(f'{settings}[gateways.carriers]\nmembers.north.uri = "sip:127.0.0.8"\n')
                for seed, suffix in enumerate(("csv", "xlsx")):
                    _write_deck(file := directory / f"deck.{suffix}", prices := _draw_prices(row_count, seed))
                    figures[suffix] = _measure_import(config, file)
                report[f"{kind}-{row_count}"] = figures | _measure_lookups(url, prices)
    return report, not any(each["wrong_prices"] for each in report.values())


if __name__ == "__main__":
    parser = build_option_parser(__doc__, rows="30000,300000", databases="sqlite")
    sys.exit(run_load_test_and_print_report(run_rate_deck_benchmark, parser.parse_args()))
