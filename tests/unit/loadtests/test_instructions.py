"""Instruction counts per message, so that no change causes an unnoticed regression."""

from __future__ import annotations

import operator
import platform
import shutil
from pathlib import Path

import pytest

import proxy.sip.message
from loadtests.speed.footprint import measure_footprints
from loadtests.speed.instructions import (
    BENCHMARK_OPERATIONS,
    PROFILED_BATCH_COUNT,
    count_uncompiled_function_calls,
    instructions_per_operation,
    run_profiler,
)
from proxy.constants import TCP
from tests.support.sizes import IS_FULL_SIZE

pytestmark = pytest.mark.slow

# Instructions per operation: 2 % above the measured count, slightly more for calls. If a change
# needs more for something every message requires, raise the limit and give the reason in the
# commit. TLS has no limit because OpenSSL does most of the work.
INSTRUCTION_LIMITS = {
    "options": 14_600,
    "register": 31_500,
    "digest": 62_700,
    "yealink": 62_300,
    "call@2": 169_800,
    "between": 603_200,
    "provider-carrier": 445_300,
    "service-carrier": 744_100,
    "tcp-call": 233_000,
}
if IS_FULL_SIZE:  # these mostly run the same code as those above
    INSTRUCTION_LIMITS |= {
        "restarted": 47_700,
        "zoiper": 63_400,
        "call": 147_100,
        "tracked": 216_500,
        "hidden": 478_200,
        "provider-phone": 408_700,
        "service-phone": 580_000,
        "media": 980_700,
        "trunk": 356_900,
        "tcp-refresh": 37_500,
    }
if IS_FULL_SIZE and shutil.which("rtpengine"):
    INSTRUCTION_LIMITS["moved-call"] = 4_840_000


# For single messages. Cache lines are 3 % above the measured count, and the others are exact.
FOOTPRINT_COLUMNS = ("code_lines", "data_lines", "encodings", "writes", "wakeups", "system_calls")
FOOTPRINT_LIMITS = {
    "call": (41_490, 30_760, 17, 15, 19, 59),
    "ping": (4_280, 2_680, 2, 2, 4, 4),
    "keepalive": (3_630, 2_810, 0, 0, 3, 4),
}


def needs_reference_platform(test):
    """Skip a test where the counts cannot be taken, or would differ."""
    for reason, is_met in {
        "needs the compiled modules": not proxy.sip.message.__file__.endswith(".py"),
        "Debian's package valgrind is missing": shutil.which("valgrind"),
        "counted with Debian 12's Python on x86-64": (platform.machine(), platform.python_version())
        == ("x86_64", "3.11.2"),
        "libc copies differently without AVX2": "avx2" in Path("/proc/cpuinfo").read_text(),
    }.items():
        test = pytest.mark.skipif(not is_met, reason=reason)(test)
    return pytest.mark.optimised(test)


@pytest.fixture(scope="module")
def costs(tmp_path_factory):
    """Return the instruction count of one operation of each kind."""
    profiles = run_profiler(tuple(INSTRUCTION_LIMITS), 1, tmp_path_factory.mktemp("profiles"))
    return {operation: instructions_per_operation(profile, 1) for operation, profile in profiles.items()}


@needs_reference_platform
@pytest.mark.parametrize("operation", INSTRUCTION_LIMITS)
def test_no_operation_exceeds_its_instruction_limit(operation, costs, tmp_path):
    cost = costs[operation]
    for run in (1, 2, 3):  # retry, because memory layout alone changes the count by about 1 %
        if cost > INSTRUCTION_LIMITS[operation]:
            again = run_profiler([operation], PROFILED_BATCH_COUNT, tmp_path, 1_000 * run)
            cost = min(cost, instructions_per_operation(again[operation]))
    assert cost <= INSTRUCTION_LIMITS[operation]


@needs_reference_platform
def test_no_single_message_exceeds_its_footprint_limits(tmp_path):
    excessive = dict.fromkeys(FOOTPRINT_LIMITS)
    for heap_layout in range(6):  # in some, collisions in Python's method cache add up to 4 % to the lines
        if excessive:
            excessive = {
                operation: counts
                for operation, (counts, *_) in measure_footprints([*excessive], tmp_path, heap_layout).items()
                if any(map(operator.gt, map(counts.get, FOOTPRINT_COLUMNS), FOOTPRINT_LIMITS[operation]))
                or not counts["code_lines"]
            }
    assert not excessive


# The message path is compiled: of the project's code, only the policy is interpreted.


@pytest.mark.compiled
@pytest.mark.parametrize("operation", [*BENCHMARK_OPERATIONS, "hidden"])
def test_no_project_code_is_interpreted_on_the_message_path(operation, tmp_path):
    assert count_uncompiled_function_calls(operation, tmp_path, 4) == {}


# The TCP benchmark scenario runs to completion, here without counting instructions.


@pytest.mark.compiled
@pytest.mark.parametrize("mode", ["refresh", "call"])
def test_phones_on_tcp_are_served(mode, tmp_path, monkeypatch):
    from loadtests.nodes import tcp_tls_benchmark
    from loadtests.nodes.worker_benchmark import ValgrindInstructionCounter

    counts: list[int] = []
    monkeypatch.setattr(
        ValgrindInstructionCounter, "send_request_to_valgrind", lambda _, request: counts.append(request)
    )
    world = tcp_tls_benchmark.TcpTlsBenchmark(tmp_path, TCP, 2)
    try:
        tcp_tls_benchmark.run_batches(world, mode, 1)
    finally:
        world.close()
    assert counts[-1] == ValgrindInstructionCounter.STOP_INSTRUMENTATION_REQUEST
    assert counts.count(ValgrindInstructionCounter.TOGGLE_COLLECT_REQUEST) % 2 == 0
