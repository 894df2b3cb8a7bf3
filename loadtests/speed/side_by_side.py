"""Compare the cost per operation of sipherd and Kamailio on the same machine.

    python -m loadtests.speed.side_by_side [--setup lean] [--rounds 5] [--seconds 3] [--json FILE]
    python -m loadtests.speed.side_by_side --setup all --chart side-by-side.png
    python -m loadtests.speed.side_by_side --opensips /usr/sbin/opensips [--rounds 5]

Each round restarts both servers. They get alternating closed-loop runs of each operation, so that
variations in machine speed affect both. The tables show medians, with minimum and maximum in
brackets; ratios compare adjacent runs. Kamailio's shared memory is preallocated and its passwords
are in memory, as sipherd's are in its cache.

Both servers then get an open-loop load at half of Kamailio's rate, and the medians of the
per-second p99 are compared. The p99 of a longer run would only reflect occasional 50 ms stalls of
the machine. The setups are:

- `lean`: register and relay only, with 16, 64 and 256 calls in flight.
- `dialogs`: also track every dialog.
- `auth`: digest authentication of REGISTER with SHA-256.
- `streams`: phones on TCP and TLS.
- `all`: each of these in turn.

With --opensips, OpenSIPS replaces Kamailio (`lean` only) and every ratio limit is 1. OpenSIPS pays
for each new page of shared memory, so it is warmed up with 15 seconds of calls.

Exit status: 1 if a limit is exceeded.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import sys
import tempfile
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, field, replace
from datetime import date
from pathlib import Path
from statistics import median
from textwrap import wrap
from typing import Any, Final

from loadtests.databases.subscribers import PASSWORD, SubscriberDatabase, run_subscriber_database
from loadtests.machine.certificates import generate_certificate
from loadtests.machine.ports import free_port
from loadtests.nodes.opensips import OpenSips
from loadtests.nodes.servers import Kamailio, Server, Sipherd
from loadtests.phones.generating import run_load_generator
from loadtests.phones.streaming import run_stream_benchmark
from loadtests.results.command import build_option_parser

Modes = dict[str, tuple[str, float, tuple[object, ...]]]
Runs = dict[str, dict[str, list[dict[str, Any]]]]

TITLES: Final = {"sipherd": "sipherd", "kamailio": "Kamailio", "opensips": "OpenSIPS"}
WARMUP_OPTIONS: Final = ("-w", 64, "-u", 1_000, "-d", 15)


@dataclass(frozen=True)
class BenchmarkSetup:
    """The configuration of both servers and the operations to measure."""

    # mode -> (title, limit as a fraction of Kamailio's cost, generator options). A mode with a
    # number suffix runs only in the closed loop.
    modes: Modes
    sipherd_settings: str = ""  # extra sipherd settings
    kamailio_defines: tuple[str, ...] = ()  # defines for kamailio.cfg
    auth_user_count: int = 0  # number of users with digest authentication
    uses_tcp_and_tls: bool = False  # use TCP and TLS
    opensips: str = ""  # OpenSIPS binary to use instead of Kamailio

    def create_server(self, name: str, directory: Path, users: SubscriberDatabase | None) -> Server:
        """Create a new server in its own directory."""
        directory.mkdir()
        port = free_port(2) if self.uses_tcp_and_tls else 0
        if port:
            generate_certificate(directory)
        server: Server
        if name == "sipherd":
            settings = self.sipherd_settings + (users.auth_settings_toml() if users else "")
            listen = {"tcp": [f"127.0.0.1:{port}"], "tls": [f"127.0.0.1:{port + 1}"]}
            streams = listen if port else None
            server = Sipherd(directory, capacity=20_000, settings=settings, streams=streams)
        elif name == OpenSips.name:
            server = OpenSips(directory, self.opensips)
        else:
            server = Kamailio(directory)
            server.defines = self.kamailio_defines
            server.password = PASSWORD if users else ""
        server.streams_port = port
        return server

    def run(
        self, server: Server, mode: str, extra: tuple[object, ...], strict: bool
    ) -> dict[str, Any]:
        """Run the load generator once and return its result."""
        if self.uses_tcp_and_tls:
            seconds = float(str(extra[-1]))
            try:
                return run_stream_benchmark(server, mode, seconds)
            except TimeoutError:
                if strict:
                    raise
                # Kamailio occasionally loses a message
                return run_stream_benchmark(server, mode, seconds)
        return run_load_generator(server, mode.split()[0], *extra, strict=strict)

    def subscriber_database(self) -> AbstractContextManager[SubscriberDatabase | None]:
        """Return a context manager for the subscriber database, if the setup needs one."""
        return (
            run_subscriber_database(self.auth_user_count) if self.auth_user_count else nullcontext()
        )


SETUPS = {
    "lean": BenchmarkSetup(
        {
            "options": ("OPTIONS answered", 0.40, ("-w", 128)),
            "refresh": ("REGISTER refresh, 10 000 users", 0.40, ("-w", 128, "-u", 10_000)),
            "call": ("call, record-routed", 0.52, ("-w", 64, "-u", 1_000)),
            "call 16": ("the same, 16 in flight", 1.00, ("-w", 16, "-u", 1_000)),
            "call 256": ("the same, 256 in flight", 0.52, ("-w", 256, "-u", 1_000)),
        }
    ),
    "dialogs": BenchmarkSetup(
        {"call": ("call with its dialog", 0.52, ("-w", 64, "-u", 1_000))},
        "[dialog]\nenabled = true\ncapacity = 200_000\n",  # otherwise some calls are untracked
        ("DIALOGS",),
    ),
    "auth": BenchmarkSetup(
        {
            "refresh": (
                "REGISTER with digest, 10 000 users",
                0.45,
                ("-w", 128, "-u", 10_000, "-a", PASSWORD),
            )
        },
        kamailio_defines=("AUTH",),
        auth_user_count=10_000,
    ),
    "streams": BenchmarkSetup(
        {
            "tls memory": ("idle phone on TLS, kB", 0.50, ()),
            "tcp refresh": ("REGISTER refresh by TCP", 0.75, ()),
            "tls refresh": ("REGISTER refresh by TLS", 0.75, ()),
            "tcp call": ("call by TCP", 0.75, ()),
            "tls call": ("call by TLS", 0.75, ()),
            "tls connect": ("new TLS connection", 1.00, ()),
            "tls return": ("phone comes back by TLS 1.2", 1.00, ()),
        },
        '[tls]\ncertificate = "server.crt"\nkey = "server.key"\n[streams]\n'
        'trusted = ["127.0.0.0/8"]\n',
        ("STREAMS",),
        uses_tcp_and_tls=True,
    ),
}


def measure_alternating_runs(
    setup: BenchmarkSetup,
    users: SubscriberDatabase | None,
    names: list[str],
    rounds: int,
    folder: Path,
    options: dict[str, tuple[object, ...]],
    label: str,
    repeats: int = 1,
) -> Runs:
    """Run each mode `rounds` times `repeats` times, alternating between the servers.

    In the closed loop any sipherd failure is an error. At a fixed rate, a server that cannot keep
    up is a valid result.
    """
    runs: Runs = {name: {mode: [] for mode in options} for name in names}
    for number in range(rounds):
        with ExitStack() as started:
            servers = {}
            for name in names:
                place = folder / f"{label}-{number}-{name}".replace(" ", "-")
                servers[name] = started.enter_context(setup.create_server(name, place, users))
                if name == OpenSips.name:
                    run_load_generator(servers[name], "call", *WARMUP_OPTIONS, strict=False)
            for mode, extra in options.items():
                # warm up buffers, caches and branch predictors
                for name, server in servers.items():
                    setup.run(server, mode, (*setup.modes[mode][2], "-d", 0.5), name == "sipherd")
                for turn in range(number, number + repeats):
                    for name in names if turn % 2 == 0 else reversed(names):
                        strict = "-r" not in extra and name == "sipherd"
                        runs[name][mode].append(setup.run(servers[name], mode, extra, strict))
        figure = "server_cpu_us" if label.endswith("cost") else "p99_ms"
        for name in names:
            last = {
                mode: median(run[figure] for run in runs[name][mode][-repeats:]) for mode in options
            }
            print(f"{label} round {number + 1} {name}: {last}", file=sys.stderr, flush=True)
    return runs


def cost_rows(runs: Runs, modes: Modes) -> list[dict[str, Any]]:
    """Return one row per mode with both costs, the ratio of adjacent runs and the limit."""
    rows = []
    ours, peer = names = tuple(runs)
    for mode, (title, own_bar, _) in modes.items():
        bar = own_bar if peer == Kamailio.name else 1.0
        costs = {name: [run["server_cpu_us"] for run in runs[name][mode]] for name in names}
        ratios = [own / theirs for own, theirs in zip(*costs.values(), strict=True)]
        rows.append(
            {
                "what": title,
                f"{ours}_us": median(costs[ours]),
                f"{peer}_us": median(costs[peer]),
                "ratio": median(ratios),
                "bar": bar,
                "met": median(ratios) <= bar,
                "ratio_range": min_and_max(ratios),
                f"{ours}_range": min_and_max(costs[ours]),
                f"{peer}_range": min_and_max(costs[peer]),
                f"{ours}_per_second": median(r["per_second"] for r in runs[ours][mode]),
                f"{peer}_per_second": median(r["per_second"] for r in runs[peer][mode]),
            }
        )
    return rows


def latency_rows(runs: Runs, modes: Modes, rates: dict[str, int]) -> list[dict[str, Any]]:
    """Return one row per mode with both servers' per-second p99 at the same rate."""
    rows = []
    for mode, rate in rates.items():
        row: dict[str, Any] = {"what": modes[mode][0], "rate": rate}
        for name, found in runs.items():
            row[f"{name}_p99_ms"] = median(run["p99_ms"] for run in found[mode])
            row[f"{name}_range"] = min_and_max([run["p99_ms"] for run in found[mode]])
            row[f"{name}_p50_ms"] = median(run["p50_ms"] for run in found[mode])
            row[f"{name}_resent"] = sum(run["resent"] for run in found[mode])
        ours, theirs = (row[f"{name}_p99_ms"] for name in runs)
        rows.append({**row, "met": ours <= theirs})
    return rows


def min_and_max(values: list[float]) -> list[float]:
    """Return the minimum and the maximum."""
    return [min(values), max(values)]


def print_tables(costs: list[dict[str, Any]], latencies: list[dict[str, Any]], peer: str) -> None:
    """Print the cost and latency tables."""
    heads = f"{'sipherd':>22} {TITLES[peer]:>22}"
    print(f"{'µs of processor time':34} {heads} {'ratio':>18} {'bar':>5}")
    for row in costs:
        ours, theirs = (
            format_median(row, "sipherd_us", "{:.1f}"),
            format_median(row, f"{peer}_us", "{:.1f}"),
        )
        print(
            f"{row['what']:34} {ours:>22} {theirs:>22} {format_median(row, 'ratio', '{:.2f}'):>18} "
            f"{row['bar']:5.2f} {'met' if row['met'] else 'NOT MET'}"
        )
    if not latencies:
        return
    half = f"p99 at half of {TITLES[peer]}’s rate, ms"
    print(f"\n{half:34} {heads} {'per s':>18}")
    for row in latencies:
        ours, theirs = (
            format_median(row, "sipherd_p99_ms", "{:.2f}"),
            format_median(row, f"{peer}_p99_ms", "{:.2f}"),
        )
        print(
            f"{row['what']:34} {ours:>22} {theirs:>22} {row['rate']:18} "
            f"{'met' if row['met'] else 'NOT MET'}"
        )


def format_median(row: dict[str, Any], name: str, form: str) -> str:
    """Format a median followed by its range in brackets."""
    low, high = (form.format(each) for each in row[f"{name.partition('_')[0]}_range"])
    return f"{form.format(row[name])} ({low}-{high})"


def draw_chart(
    costs: list[dict[str, Any]], latencies: list[dict[str, Any]], peer: str, path: Path
) -> None:
    """Draw a PNG bar chart of both servers' CPU time per operation and p99 latency."""
    from matplotlib.figure import Figure  # from the `load` extra; needed only here

    figure = Figure(figsize=(13, 4.5), layout="constrained")
    left, right = figure.subplots(1, 2)
    halves = (
        (left, costs, "us", "processor time, µs per operation"),
        (right, latencies, "p99_ms", f"p99, ms, at half of {TITLES[peer]}’s rate"),
    )
    for axes, rows, unit, label in halves:
        for shift, name in ((-0.2, "sipherd"), (0.2, peer)):
            values = [row[f"{name}_{unit}"] for row in rows]
            at = [number + shift for number in range(len(rows))]
            bars = axes.bar(at, values, width=0.4, label=TITLES[name])
            axes.bar_label(bars, fmt="%.3g", fontsize=8)
        axes.set_xticks(range(len(rows)), ["\n".join(wrap(row["what"], 18)) for row in rows])
        axes.set_ylabel(label)
        axes.tick_params(axis="x", labelsize=8)
        axes.legend()
        axes.margins(y=0.15)
        axes.grid(axis="y", alpha=0.3)
    right.set_yscale("log")
    figure.suptitle(f"{platform.system()}, {os.cpu_count()} processors, {date.today()}")
    figure.savefig(path, dpi=100)


@dataclass
class Comparison:
    """The accumulated results of all setups."""

    costs: list[dict[str, Any]] = field(default_factory=list)
    latencies: list[dict[str, Any]] = field(default_factory=list)
    runs: dict[str, dict[str, Runs]] = field(default_factory=dict)
    opensips: str = ""

    def measure_setup(
        self, name: str, names: list[str], rounds: int, seconds: float, folder: Path
    ) -> None:
        """Measure one setup. With a single server, only the raw runs are stored."""
        setup = replace(SETUPS[name], opensips=self.opensips)
        with setup.subscriber_database() as users:
            closed = {mode: (*extra, "-d", seconds) for mode, (_, _, extra) in setup.modes.items()}
            runs = measure_alternating_runs(
                setup, users, names, rounds, folder, closed, f"{name} cost"
            )
            self.runs[name] = {"closed": runs}
            if len(names) < 2:
                return
            costs = cost_rows(runs, setup.modes)
            if setup.uses_tcp_and_tls:
                self.costs += costs
                return
            rates = {
                mode: max(1, int(row[f"{names[1]}_per_second"] / 2))
                for mode, row in zip(setup.modes, costs, strict=True)
                if " " not in mode
            }
            opened = {
                mode: (*extra, "-d", 1, "-r", rates[mode])
                for mode, (_, _, extra) in setup.modes.items()
                if mode in rates
            }
            label, repeats = f"{name} latency", max(1, round(seconds))
            paced = measure_alternating_runs(
                setup, users, names, rounds, folder, opened, label, repeats
            )
        self.runs[name]["open"] = paced
        self.costs += costs
        self.latencies += latency_rows(paced, setup.modes, rates)


def main() -> int:
    parser = build_option_parser(
        __doc__, rounds=5, seconds=3.0, servers=("sipherd,kamailio", argparse.SUPPRESS)
    )
    parser.add_argument("--setup", choices=(*SETUPS, "all"), default="lean")
    parser.add_argument("--json", type=Path, help="write everything measured to this file")
    parser.add_argument("--chart", type=Path, help="draw the comparison here (PNG)")
    parser.add_argument("--opensips", default="", metavar="PROGRAM", help="beside this OpenSIPS")
    parser.add_argument("--quick", action="store_true", help="one short round: does it run at all")
    args = parser.parse_args()
    rounds, seconds = (1, 1.0) if args.quick else (args.rounds, args.seconds)
    names = args.servers.split(",")
    if args.opensips:
        if args.setup != "lean":
            parser.error("--opensips goes with --setup lean alone")
        names = ["sipherd", OpenSips.name]
    found = Comparison(opensips=args.opensips)
    with tempfile.TemporaryDirectory(prefix="side-by-side-") as folder:
        for name in SETUPS if args.setup == "all" else (args.setup,):
            found.measure_setup(name, names, rounds, seconds, Path(folder))
    if len(names) < 2:
        print(json.dumps(found.runs))
        return 0
    print_tables(found.costs, found.latencies, names[1])
    if args.chart:
        draw_chart(found.costs, found.latencies, names[1], args.chart)
    if args.json:
        args.json.write_text(
            json.dumps(
                {
                    "machine": {"cpus": os.cpu_count(), "system": platform.platform()},
                    "rounds": rounds,
                    "seconds": seconds,
                    "cost": found.costs,
                    "latency": found.latencies,
                    "runs": found.runs,
                },
                indent=1,
            )
        )
    return 0 if all(row["met"] for row in found.costs + found.latencies) else 1


if __name__ == "__main__":
    sys.exit(main())
