"""Thousands of TLS phones during reloads, upgrades, storms and stalled connections.

    python -m loadtests.reliability.connections reloads [--phones 10000] [--times 1000]
        [--minutes 30]
    python -m loadtests.reliability.connections storm [--phones 20000]
    python -m loadtests.reliability.connections slow [--phones 10000]
    python -m loadtests.reliability.connections silent

reloads: Each phone registers and stays connected. The server is reloaded repeatedly, sometimes with
a new certificate, and finally upgraded. No connection may close, and the memory of the process that
handles TLS must not grow.

storm: All phones connect at once, and half of them retry every 0.5 s. All must register within 1.5
times the duration of sequential handshakes, and none may be reset.

slow: Unauthenticated clients stall, half after the first TLS byte and half within the ClientHello.
Phones must register as fast as before.

silent: Every second the server pings 25 trunks that drop all connection attempts. Phones must
register as fast as before, over TLS and UDP.

Exit status: 1 if a check fails.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import multiprocessing
import resource
import signal
import socket
import ssl
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from loadtests.machine import processes
from loadtests.machine.certificates import generate_certificate
from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Sipherd
from loadtests.phones.tcp_tls_phones import insecure_tls_context
from loadtests.phones.wire import build_register, build_register_for_transport
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from workers.settings.streams import FDS_RESERVED_BESIDES_CONNECTIONS

SETTINGS = """
[tls]
certificate = "server.crt"
key = "server.key"
[streams]
trusted = ["127.0.0.0/8"]
"""
WAIT_TIMEOUT_S = 120.0
_CONCURRENT_HANDSHAKES = 60  # concurrent handshakes, except in the storm
_RELOADS_PER_CERTIFICATE_RENEWAL = 100  # reloads between certificate renewals
_MAX_MEMORY_GROWTH_FACTOR = 1.1
_P99_LATENCY_TOLERANCE_S = 0.005  # allowance for other load on the machine at the 99th percentile
# processes for the storm's phones; one cannot open enough connections
_CONNECTION_STORM_PROCESS_COUNT = 2
# concurrent handshakes per process; real phones each have their own CPU
_CONCURRENT_HANDSHAKES_PER_PROCESS = 100
_UNRESPONSIVE_TRUNK_COUNT = 25
_LATENCY_SAMPLE_COUNT = 3_000  # each has one REGISTER over TLS and one over UDP
_connection_storm_phones: list[_TlsPhone] = []  # this process's phones, connected until it exits


class _TlsPhone:
    """A phone with one TLS connection that can tell when the connection has closed."""

    def __init__(self, phone_index: int, port: int) -> None:
        self.phone_index, self.port = phone_index, port
        self.address = f"s{phone_index}.invalid"
        self.local_address = f"127.0.{1 + phone_index // 10_000}.1"
        self.reader: asyncio.StreamReader | None = None
        self.writer: asyncio.StreamWriter | None = None
        self.cseq = 0
        self.connection_reset_count = 0

    async def connect(self, context: ssl.SSLContext | None) -> None:
        self.reader, self.writer = await asyncio.open_connection(
            "127.0.0.1", self.port, ssl=context, local_addr=(self.local_address, 0), limit=8_192
        )

    async def register(self) -> float:
        """Register and return the response time in seconds."""
        assert self.reader is not None
        assert self.writer is not None
        self.cseq += 1
        started_at = time.perf_counter()
        self.writer.write(build_register_for_transport(self, f"s{self.phone_index}", "TLS", self.cseq).encode())
        response = await asyncio.wait_for(self.reader.readuntil(b"\r\n\r\n"), WAIT_TIMEOUT_S)
        if not response.startswith(b"SIP/2.0 200"):
            raise AssertionError(response.decode(errors="replace"))
        return time.perf_counter() - started_at

    async def register_with_retries(
        self, context: ssl.SSLContext, retry_interval_s: float, concurrency_limit: asyncio.Semaphore | None = None
    ) -> None:
        """Connect and register, retrying until it succeeds."""
        while True:
            try:
                async with concurrency_limit or contextlib.nullcontext():
                    await self.connect(context)
                await self.register()
                return
            except ConnectionResetError:
                self.connection_reset_count += 1
            except (OSError, asyncio.IncompleteReadError, TimeoutError):
                pass
            await asyncio.sleep(retry_interval_s)

    @property
    def is_connected(self) -> bool:
        return self.reader is not None and not self.reader.at_eof()

    def close(self) -> None:
        if self.writer is not None:
            self.writer.transport.abort()


async def _connect_and_register(phones: list[_TlsPhone]) -> None:
    """Connect and register all phones, with a limited number of TLS handshakes in progress at once."""
    context, semaphore = insecure_tls_context(), asyncio.Semaphore(_CONCURRENT_HANDSHAKES)

    async def connect_one(phone: _TlsPhone) -> None:
        async with semaphore:
            await phone.connect(context)
            await phone.register()

    await asyncio.gather(*map(connect_one, phones))


def _stream_process_memory_bytes(server: Sipherd) -> int:
    """Return the memory (PSS) in bytes of the server processes that handle TCP and TLS connections."""
    return sum(map(processes.pss_bytes, processes.child_pids_by_role(server.pid)["streams"]))


async def _wait_for_count(server: Sipherd, read_count: Callable[[], int], min_count: int) -> None:
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while (count := read_count()) < min_count:
        if time.monotonic() > deadline:
            raise AssertionError(f"{count} came, not {min_count}:\n{server.log[-2_000:]}")
        await asyncio.sleep(0.02)


async def _run_reload_test(server: Sipherd, port: int, args: argparse.Namespace) -> LoadTestJsonReport:
    phones = [_TlsPhone(number, port) for number in range(args.phones)]
    await _connect_and_register(phones)
    idle_memory = _stream_process_memory_bytes(server)

    def read_counter(name: str) -> int:  # uses counters, because the log is rate-limited
        return server.statistics(name)[f"sipherd:{name}"]

    memory_before = 0
    started_at = time.monotonic()
    cpu_before = processes.tree_cpu_seconds(server.pid)
    number = 0
    while number < args.times and time.monotonic() - started_at < 60 * args.minutes:
        number += 1
        if number % _RELOADS_PER_CERTIFICATE_RENEWAL == 0:
            generate_certificate(server.directory)
        server.process.send_signal(signal.SIGHUP)  # type: ignore[union-attr]
        await _wait_for_count(server, partial(read_counter, "reloads"), number)
        # measure after the first reload, whose memory is never freed
        memory_before = memory_before or _stream_process_memory_bytes(server)
    elapsed_s = time.monotonic() - started_at
    cpu_s = processes.tree_cpu_seconds(server.pid) - cpu_before
    memory_after = _stream_process_memory_bytes(server)
    server.process.send_signal(signal.SIGUSR2)  # type: ignore[union-attr]
    await _wait_for_count(server, partial(read_counter, "upgrades"), 1)
    await asyncio.sleep(1)
    closed_count = sum(not phone.is_connected for phone in phones)
    response_times = await asyncio.gather(*(phone.register() for phone in phones[:: args.phones // 100]))
    return {
        "connections": args.phones,
        "reloads": number,
        "ms_per_reload": round(1_000 * elapsed_s / number),
        "processor_ms_per_reload": round(1_000 * cpu_s / number),
        "closed": closed_count,
        "answered_after_upgrade": len(response_times),
        "bytes_per_phone": idle_memory // args.phones,
        "memory_grew": round(memory_after / max(memory_before, 1), 3),
        "ok": closed_count == 0 and memory_after <= memory_before * _MAX_MEMORY_GROWTH_FACTOR,
    }


def _run_connection_storm_phones(port: int, first_phone_number: int, count: int) -> int:
    """Connect and register a share of the connection storm's TLS phones in this process; return the
    number of connection resets.
    """
    retry_delays = itertools.cycle((0.5, 5.0))

    async def connect_one() -> None:
        context = insecure_tls_context()
        semaphore = asyncio.Semaphore(_CONCURRENT_HANDSHAKES_PER_PROCESS)
        await asyncio.gather(
            *(phone.register_with_retries(context, next(retry_delays), semaphore) for phone in _connection_storm_phones)
        )

    _connection_storm_phones.extend(_TlsPhone(first_phone_number + number, port) for number in range(count))
    asyncio.run(connect_one())
    return sum(phone.connection_reset_count for phone in _connection_storm_phones)


async def _run_connection_storm_test(server: Sipherd, port: int, args: argparse.Namespace) -> LoadTestJsonReport:
    probe_phones = [_TlsPhone(args.phones + number, port) for number in range(500)]
    started_at = time.monotonic()
    await _connect_and_register(probe_phones)
    rate = len(probe_phones) / (time.monotonic() - started_at)
    phones_per_process = args.phones // _CONNECTION_STORM_PROCESS_COUNT
    loop = asyncio.get_running_loop()
    with ProcessPoolExecutor(_CONNECTION_STORM_PROCESS_COUNT, multiprocessing.get_context("spawn")) as pool:
        started_at = time.monotonic()
        resets = sum(
            await asyncio.gather(
                *(
                    loop.run_in_executor(
                        pool, _run_connection_storm_phones, port, phones_per_process * number, phones_per_process
                    )
                    for number in range(_CONNECTION_STORM_PROCESS_COUNT)
                )
            )
        )
        elapsed_s = time.monotonic() - started_at
    return {
        "phones": phones_per_process * _CONNECTION_STORM_PROCESS_COUNT,
        "seconds": round(elapsed_s, 1),
        "handshakes_per_second_before": round(rate),
        "resets": resets,
        "ok": resets == 0 and elapsed_s <= 1.5 * args.phones / rate,
    }


async def _run_slow_client_test(server: Sipherd, port: int, args: argparse.Namespace) -> LoadTestJsonReport:
    phones = [_TlsPhone(args.phones + number, port) for number in range(200)]
    await _connect_and_register(phones)
    quiet_latencies = sorted([await phone.register() for phone in phones])
    tls_phones = [_TlsPhone(number, port) for number in range(args.phones)]
    partial_client_hello = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"
    for number, tls_phone in enumerate(tls_phones):
        await tls_phone.connect(None)
        assert tls_phone.writer is not None
        tls_phone.writer.write(partial_client_hello if number % 2 else partial_client_hello[:1])
    started_at = time.monotonic()
    busy_latencies = sorted([await phone.register() for phone in phones for _ in range(5)])
    newcomer = _TlsPhone(2 * args.phones, port)
    await newcomer.register_with_retries(insecure_tls_context(), 0.5)
    return {
        "strangers": args.phones,
        "median_ms_before": round(1_000 * quiet_latencies[len(quiet_latencies) // 2], 2),
        "median_ms": round(1_000 * busy_latencies[len(busy_latencies) // 2], 2),
        "p99_ms": round(1_000 * busy_latencies[len(busy_latencies) * 99 // 100], 2),
        "newcomer_s": round(time.monotonic() - started_at, 1),
        "ok": busy_latencies[len(busy_latencies) // 2] < 2 * quiet_latencies[len(quiet_latencies) // 2] + 0.002,
    }


async def _run_unresponsive_trunk_test(server: Sipherd, port: int, _args: argparse.Namespace) -> LoadTestJsonReport:
    phones = [_TlsPhone(number, port) for number in range(_CONCURRENT_HANDSHAKES)]
    await _connect_and_register(phones)
    baseline = await _measure_register_latency(server, phones)
    with contextlib.ExitStack() as stack:
        trunks = [stack.enter_context(blackhole_listener()) for _ in range(_UNRESPONSIVE_TRUNK_COUNT)]
        members = "".join(f't{port} = {{ uri = "sip:127.0.0.1:{port};transport=tcp" }}\n' for port in trunks)
        server.config_path.write_text(
            f"{server.config_path.read_text()}[gateways.silent]\nprobe = 1\n[gateways.silent.members]\n{members}"
        )
        server.process.send_signal(signal.SIGHUP)  # type: ignore[union-attr]
        await _wait_for_count(server, lambda: server.log.count("gateway is down"), _UNRESPONSIVE_TRUNK_COUNT)
        loaded = await _measure_register_latency(server, phones)
    is_fast = all(
        loaded_s < 2 * baseline_s + _P99_LATENCY_TOLERANCE_S
        for baseline_s, loaded_s in zip(baseline, loaded, strict=True)
    )
    keys = ("tls_median_ms", "tls_p99_ms", "udp_median_ms", "udp_p99_ms")
    return {
        "trunks": _UNRESPONSIVE_TRUNK_COUNT,
        "before": {word: round(1_000 * item, 2) for word, item in zip(keys, baseline, strict=True)},
        "meanwhile": {word: round(1_000 * item, 2) for word, item in zip(keys, loaded, strict=True)},
        "ok": is_fast,
    }


@contextlib.contextmanager
def blackhole_listener() -> Iterator[int]:
    """Yield the port of a listener with a full backlog, so that the kernel drops each SYN."""
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        port = listener.getsockname()[1]
        for _ in range(2):
            backlog_filler = stack.enter_context(socket.socket())
            backlog_filler.setblocking(False)
            backlog_filler.connect_ex(("127.0.0.1", port))
        yield port


async def _measure_register_latency(server: Sipherd, phones: list[_TlsPhone]) -> tuple[float, float, float, float]:
    """Return the median and 99th percentile of the REGISTER latency over TLS and over UDP."""
    latencies: list[list[float]] = [[], []]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect((server.host, server.port))
        sock.setblocking(False)
        loop, local_port = asyncio.get_running_loop(), sock.getsockname()[1]
        for number in range(_LATENCY_SAMPLE_COUNT):
            latencies[0].append(await phones[number % len(phones)].register())
            started_at = time.perf_counter()
            sock.send(build_register("by-udp", local_port, cseq=number + 1))
            response = await asyncio.wait_for(loop.sock_recv(sock, 4_096), WAIT_TIMEOUT_S)
            assert response.startswith(b"SIP/2.0 200"), response
            latencies[1].append(time.perf_counter() - started_at)
            await asyncio.sleep(0.001)
    tls, udp = map(sorted, latencies)
    p99_index = _LATENCY_SAMPLE_COUNT * 99 // 100
    return (tls[_LATENCY_SAMPLE_COUNT // 2], tls[p99_index], udp[_LATENCY_SAMPLE_COUNT // 2], udp[p99_index])


_TEST_BY_NAME = {
    "reloads": _run_reload_test,
    "storm": _run_connection_storm_test,
    "slow": _run_slow_client_test,
    "silent": _run_unresponsive_trunk_test,
}


def run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Start a server and run the TLS connection test named on the command line. Return the report
    and whether it passed.
    """
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    generate_certificate(directory)
    port = find_free_port()
    listen = {"tls": [f"127.0.0.1:{port}"]}
    limits = "connections = 100_000\n"
    if args.run == "storm":  # more connections than one process has descriptors for
        max_connections = hard_limit - FDS_RESERVED_BESIDES_CONNECTIONS
        limits = f"connections = {max_connections}\nprocesses = {1 + args.phones // max_connections}\n"
    server = Sipherd(directory, stream_listen_addresses=listen, settings=SETTINGS + limits, capacity=3 * args.phones)
    server.start()
    try:
        report = asyncio.run(_TEST_BY_NAME[args.run](server, port, args))
    finally:
        server.kill_all_processes()
    return report, report.pop("ok")


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__, phones=10_000, times=(1_000, "reloads"), minutes=(30.0, "stop reloading after this many minutes")
    )
    parser.add_argument("run", choices=_TEST_BY_NAME)
    sys.exit(run_load_test_and_print_report(run, parser.parse_args()))
