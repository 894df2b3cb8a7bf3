"""Scenarios of loadtests/sipp, run by SIPp against two workers."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from loadtests.nodes.servers import Server, Sipherd
from tests.e2e.sipp_runner import Sipp, Statistics

SippFactory = Callable[..., Sipp]


def call(
    sipp: SippFactory,
    uac: str,
    uas: str,
    *,
    calls: int = 5,
    rate: int = 20,
    local: str = "127.0.0.1",
    callee: str = "",
    uac_options: tuple[str, ...] = (),
    uas_options: tuple[str, ...] = (),
    timeout: int = 60,
) -> tuple[Statistics, Statistics]:
    """Register a callee, make `calls` calls, and return the UAC's and UAS's statistics."""
    user = callee or f"{uas}-{'six' if ':' in local else 'four'}"
    uas_process = sipp(uas, local, calls=calls, options=uas_options, timeout=timeout)
    uas_process.wait_listening()
    sipp("register_only", local, user=user, options=("-key", "target", uas_process.address)).wait().check(1)
    calling = sipp(uac, local, calls=calls, rate=rate, user=user, options=uac_options, timeout=timeout)
    return calling.wait(), uas_process.wait()


def test_register_refresh_fetch_unregister(sipp):
    sipp("register", calls=50, rate=50, user="many").wait().check(50)


def test_two_hundred_calls(server, sipp):
    before = wakeup_counts(server)
    caller, callee = call(sipp, "uac", "uas", calls=200, rate=50, uac_options=("-d", "200"))
    caller.check(200)
    callee.check(200)
    woken = [new_count - old_count for old_count, new_count in zip(before, wakeup_counts(server), strict=True)]
    assert all(times > 50 for times in woken), "both workers share the load of one trunk"


def wakeup_counts(server: Server) -> list[int]:
    """Return the number of times that each worker has woken up so far."""
    if not isinstance(server, Sipherd):
        return []
    workers = [row["PID"] for row in server.ctl("ps")["Processes"] if "worker" in row["Type"]]
    lines = [Path(f"/proc/{pid}/status").read_text().splitlines() for pid in workers]
    return [int(line.split()[1]) for each in lines for line in each if line.startswith("vol")]


@pytest.mark.parametrize("local", ["127.0.0.1", "::1"])
def test_call_over_ipv4_and_ipv6(sipp, local):
    caller, callee = call(sipp, "uac", "uas", local=local, uac_options=("-d", "100"))
    caller.check(5)
    callee.check(5)


def test_cancel(sipp):
    caller, callee = call(sipp, "uac_cancel", "uas_cancel", uac_options=("-d", "200"))
    caller.check(5)
    callee.check(5)


def test_busy(sipp):
    caller, callee = call(sipp, "uac_busy", "uas_busy")
    caller.check(5)
    callee.check(5)


def test_no_answer(sipp):
    caller, callee = call(sipp, "uac_no_answer", "uas_no_answer", uas_options=("-d", "1000"))
    caller.check(5)
    callee.check(5)


def test_reinvite(sipp):
    caller, callee = call(sipp, "uac_reinvite", "uas_reinvite", uac_options=("-d", "100"))
    caller.check(5)
    callee.check(5)


def test_calls_survive_lost_datagrams(sipp):
    """Retransmissions complete every call although a tenth of the datagrams is lost."""
    caller, callee = call(sipp, "uac_lossy", "uas_lossy", calls=40, rate=40, uac_options=("-d", "100"))
    caller.check(40)
    callee.check(40)
    assert caller.retransmissions > 0, "the run must include packet loss"


def test_options_as_keep_alive(sipp):
    sipp("keepalive", calls=20, rate=50, options=("-d", "50")).wait().check(20)


def test_unknown_callee_is_not_found(sipp):
    sipp("uac_not_found", user="nobody-here").wait().check(1)
