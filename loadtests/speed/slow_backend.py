"""Measure the call rate with one Redis GET per call, when Redis takes 100 ms to respond.

    python -m loadtests.speed.slow_backend

sipherd gets `--rate` calls per second, and must lose none. Kamailio gets as many as its blocking workers can take.
"""

from __future__ import annotations

import argparse
import asyncio
import socket
import sys
import threading
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from loadtests.comparison.cases import ALL_CASES
from loadtests.comparison.deployment import BenchmarkHelperServices, KamailioDeployment, SipherdDeployment
from loadtests.comparison.rounds import count_failures
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_KAMAILIO_CALLS_IN_FLIGHT = 4  # keeps both workers busy without causing retransmissions


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float) -> None:
    with closing(writer), suppress(ConnectionError):
        while data := await reader.read(65_536):
            asyncio.get_running_loop().call_later(delay_s if b"\nGET\r" in data else 0, writer.write, data)


async def _delay_gets(listener: socket.socket, redis_port: int, delay_s: float) -> None:
    """Relay connections to Redis, and delay each GET."""

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        redis_reader, redis_writer = await asyncio.open_connection("127.0.0.1", redis_port)
        await asyncio.gather(_copy(reader, redis_writer, delay_s), _copy(redis_reader, writer, 0))

    await (await asyncio.start_server(relay, sock=listener, backlog=2_048)).serve_forever()


def measure(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    case, report = ALL_CASES["redis"], {}
    with ExitStack() as cleanup:
        services = BenchmarkHelperServices(case, directory, cleanup)
        listener = socket.create_server(("127.0.0.1", 0))
        relay = _delay_gets(listener, services.redis_port, args.delay)
        threading.Thread(target=asyncio.run, args=(relay,), daemon=True).start()
        services.redis_port = listener.getsockname()[1]
        loads = {SipherdDeployment: ("-r", args.rate), KamailioDeployment: ("-w", _KAMAILIO_CALLS_IN_FLIGHT)}
        for kind, options in loads.items():
            deployment = kind(case, services, directory / kind.title)
            deployment.start(cleanup)
            deployment.run_load(2, *options)  # opens the connections
            run = deployment.run_load(args.seconds, *options)
            figures = {name: run[name] for name in ("per_second", "resent", "setup_p50_ms", "setup_p99_ms")}
            report[kind.title] = {**figures, "failed": count_failures(run)}
            deployment.stop()
    return report, not report[SipherdDeployment.title]["failed"]


if __name__ == "__main__":
    parser = build_option_parser(__doc__, rate=2_000, seconds=20.0, delay=(0.1, "seconds per GET"))
    sys.exit(run_load_test_and_print_report(measure, parser.parse_args()))
