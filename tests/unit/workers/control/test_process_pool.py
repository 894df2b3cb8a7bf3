"""The processes that serve provisioning requests."""

from __future__ import annotations

import asyncio
import os
import time
from types import SimpleNamespace

import pytest

from workers.control.child_processes import ForkedProcessRunner
from workers.control.process_pool import PoolLimits, PoolResult, ProcessPool


def serve(action: str, data: bytes = b"") -> PoolResult:
    if action == "crash":
        os._exit(1)
    if action == "hang":
        time.sleep(10)
    return PoolResult(data or b"%d" % os.getpid(), action != "fail")


def make_pool(**limits: float) -> ProcessPool:
    runner = ForkedProcessRunner(SimpleNamespace(disable_heartbeat=lambda: None))
    return ProcessPool(runner, serve, lambda: None, PoolLimits(**limits))


def test_process_is_reused_until_it_fails_or_the_configuration_changes():
    async def list_pids() -> list[bytes]:
        pool = make_pool()
        assert await pool.run(1, "ok", bytes(1_000_000)) == bytes(1_000_000)
        return [await pool.run(*each) for each in ((1, "ok"), (1, "fail"), (1, "ok"), (2, "ok"), (2, "ok"))]

    pids = asyncio.run(list_pids())
    assert [pids.index(pid) for pid in pids] == [0, 0, 2, 3, 3]


def test_crashed_or_cancelled_request_affects_no_other():
    async def run_after_failures() -> bytes:
        pool = make_pool()
        with pytest.raises(ChildProcessError):
            await pool.run(1, "crash")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(pool.run(1, "hang", b"alice's record"), 0.05)
        return await pool.run(1, "ok", b"bob's record")

    assert asyncio.run(run_after_failures()) == b"bob's record"


def test_only_one_process_waits_long_for_the_next_request(monkeypatch):
    async def count_idle_processes() -> list[int]:
        pool = make_pool(idle_s=600.0)
        pids = await asyncio.gather(*(pool.run(1, "ok") for _ in range(3)))
        await asyncio.sleep(0.01)
        return [len({*pids}), len(pool._idle)]

    monkeypatch.setattr("workers.control.process_pool._SPARE_IDLE_S", 0.0)
    assert asyncio.run(count_idle_processes()) == [3, 1]
