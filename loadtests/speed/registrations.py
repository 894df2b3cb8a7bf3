"""Compare the CPU time per REGISTER of sipherd and Kamailio, with many phones that each register rarely.

    python -m loadtests.speed.registrations [--rows first,refresh,sqlite,mariadb] [--phones 100000] [--rate 2500]

- `first`, `refresh`: the default policy, without authentication. The phones are new, or are registered already.
- `sqlite`, `mariadb`: the provider set-up, and Kamailio with `auth_db` on the same database. Every REGISTER is
  challenged. `[auth] cache_ttl` is a quarter of the time until a phone's next turn, and stands for 600 s with hourly
  registrations.
- `sqlite-miss`, `mariadb-miss`: the same with a directory that is too small for the users, so that most REGISTERs
  need a query.

The servers get the load in alternating rounds. A server's cost is all CPU time of its processes from the first round
to the last, because a median of the rounds would leave out periodic work.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from contextlib import ExitStack
from hashlib import md5
from pathlib import Path
from typing import Any, Final

from sqlalchemy import insert

from loadtests.databases.mariadb import MariaDb
from loadtests.machine import processes
from loadtests.nodes.servers import DOMAIN, PASSWORD, PROJECT_ROOT, Kamailio, Server, Sipherd
from loadtests.nodes.setups import settings
from loadtests.phones.load_generator import run_load_generator
from loadtests.results.command import build_option_parser, run_load_test_and_print_report
from proxy.storage import schema
from workers.storage.setup import create_tables, open_database

_ROUND_S: Final = 2
_ROWS: Final = ("first", "refresh", "sqlite", "mariadb", "sqlite-miss", "mariadb-miss")
_GATEWAY: Final = "127.0.0.2:5060"  # gets no traffic
_DIGEST_OPTIONS: Final = ("-U", settings.SUBSCRIBER_NUMBER_PREFIX, "-a", PASSWORD, "-N", "-C")


def _create_users(row: str, phones: int, directory: Path, cleanup: ExitStack) -> str:
    """Create a database with a user for each phone, and return a URL that both servers accept."""
    url = f"sqlite:///{directory}/users.db"
    if row.startswith("mariadb"):
        server = MariaDb(directory)
        cleanup.callback(server.stop)
        server.start()
        server.create_database("users")
        server.execute_sql(f"GRANT ALL ON users.* TO 'load'@'127.0.0.1' IDENTIFIED BY '{PASSWORD}'")
        url = f"mysql://load:{PASSWORD}@127.0.0.1:{server.port}/users"
    create_tables(url)
    users = [
        {"username": name, "domain": DOMAIN, "ha1": md5(f"{name}:{DOMAIN}:{PASSWORD}".encode()).hexdigest()}
        for name in (f"{settings.SUBSCRIBER_NUMBER_PREFIX}{number}" for number in range(phones))
    ]
    with open_database(url) as engine, engine.begin() as connection:
        connection.execute(insert(schema.subscriber_table), users)
    return url


def _create_servers(row: str, url: str, args: argparse.Namespace, directory: Path) -> tuple[Sipherd, Kamailio]:
    """Configure both servers. `url` is their user database, or "" for no authentication."""
    toml = "[nat]\nping = 0\n"  # Kamailio's script sends no keepalives either
    if url:
        turn_s = 2 * args.phones // args.rate
        auth = f"cache_ttl = {max(turn_s // 4, 1)}\nnonces = 2_000_000\n"
        if row.endswith("-miss"):
            auth += f"cache = {args.phones * 3 // 4}\n"
        toml += f'[routing]\nscript = "routing.py"\n[storage]\nurls = ["{url}"]\n'
        toml += settings.build_provider_benchmark_toml(_GATEWAY, 20_000, auth)
        (directory / "routing.py").write_text(settings.example_provider_policy_source())
        (directory / "gateways.list").write_text(f"1 sip:{_GATEWAY}\n")
    sipherd, kamailio = Sipherd(directory, capacity=args.phones * 6 // 5, settings=toml), Kamailio(directory)
    sipherd.source_root = args.source
    kamailio.memory_mb = 512
    kamailio.config_template_path = settings.SETUPS_DIR / "kamailio.cfg"
    kamailio.preprocessor_defines = ("PROVIDER", "AUTH_DB") if url else ("PLAIN",)
    kamailio.template_substitutions = {"DIRECTORY": str(directory), "DATABASE": url}
    return sipherd, kamailio


def _cpu_microseconds(server: Server) -> Counter[str]:
    """Return the CPU time that a server has used, by process role."""
    used: Counter[str] = Counter()
    for pid in processes.process_tree_pids(server.pid):
        role = processes.process_title(pid).removeprefix("sipherd: ").partition(" ")[0]
        used[role] += round(1e6 * processes.process_cpu_seconds(pid))
    return used


def _measure_row(row: str, args: argparse.Namespace, directory: Path, cleanup: ExitStack) -> dict[str, Any]:
    url = "" if row in ("first", "refresh") else _create_users(row, args.phones, directory, cleanup)
    sipherd, kamailio = servers = _create_servers(row, url, args, directory)
    options = ("-u", args.phones, *(_DIGEST_OPTIONS if url else ()))
    per_round = args.rate * _ROUND_S
    rounds = args.rounds if url else args.rounds // 2  # only the credential cache has a long cycle
    # New phones complete the population. Misses are for phones that are not in the cache yet.
    has_new_phones = row == "first" or row.endswith("-miss")
    registered = max(args.phones - (rounds + 1) * per_round, 1) if has_new_phones else args.phones
    for server in reversed(servers):
        cleanup.callback(server.kill_all_processes)
        server.start()
        run_load_generator(server, "fill", *options, "-u", registered, "-S", 0)

    def run_round(number: int) -> None:
        pace = ("-r", args.rate, "-d", _ROUND_S, "-S", registered + number * per_round)
        for server in servers:
            run_load_generator(server, "refresh", "-K", *options, *pace)

    def count_queries() -> int:
        return sum(sipherd.statistics("sipherd:auth_fetches").values())

    run_round(0)  # meanwhile, the servers finish the work that the fill has left
    queries_before = count_queries()
    ours, theirs = map(_cpu_microseconds, servers)
    for number in range(1, rounds + 1):
        run_round(number)
    ours, theirs = _cpu_microseconds(sipherd) - ours, _cpu_microseconds(kamailio) - theirs
    registers = rounds * per_round
    return {
        "ratio": round(ours.total() / theirs.total(), 2),
        "sipherd_us": round(ours.total() / registers, 1),
        "kamailio_us": round(theirs.total() / registers, 1),
        "sipherd_us_by_role": {role: round(used / registers, 1) for role, used in ours.most_common()},
        "cache_miss_share": round((count_queries() - queries_before) / registers, 3),
    }


def run(args: argparse.Namespace, directory: Path) -> tuple[dict[str, Any], bool]:
    """Measure the rows; return the report and True."""
    report = {}
    for row in args.rows:
        (directory / row).mkdir()
        with ExitStack() as cleanup:
            report[row] = _measure_row(row, args, directory / row, cleanup)
    return report, True


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        rows=",".join(_ROWS[:4]),
        phones=100_000,
        rate=2_500,
        rounds=(10, f"rounds of {_ROUND_S} s; half as many without authentication"),
        source=(PROJECT_ROOT, "the source tree to run"),
    )
    arguments = parser.parse_args()
    arguments.rows = arguments.rows.split(",")
    if unknown := set(arguments.rows) - set(_ROWS):
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
    sys.exit(run_load_test_and_print_report(run, arguments))
