"""Tests for periodic policy tasks (`@every`): run at their interval and never concurrently."""

from __future__ import annotations

import pytest

from proxy.api.periodic_tasks import PeriodicJobs
from proxy.errors import ConfigError
from proxy.features.policy_tools.services import PolicyServices
from proxy.shm.named_integers import NamedSharedIntegers
from proxy.shm.periodic_task_runs import PeriodicTaskCoordinator
from sipherd.testing.policy_kit import PolicyKit
from tests.support.policy_text import EVERY_REQUEST
from tests.support.shm.processes import killed_at
from workers.policy.policy_script import load_policy

SCRIPT = """
import sipherd

@sipherd.every(300)
async def fetch_bans(server):
    server.table("begun").increment("runs")
    for address in (await server.http_get("http://192.0.2.80/bans")).json([]):
        server.ban(address, seconds=900)

@sipherd.every(10, tag="vip")
async def slow(server):
    server.table("begun").increment("slow")
    await server.sleep(25)
    raise ValueError("at its end")

@sipherd.on_every_request
async def route(request):
    request.reply(404)
"""


@pytest.fixture
def kit(tmp_path):
    (tmp_path / "policy.py").write_text(SCRIPT)
    return PolicyKit(tmp_path / "policy.py")


def test_task_runs_at_its_interval(kit):
    kit.web.answers["http://192.0.2.80/bans"] = (200, b'["192.0.2.9"]')
    assert kit.banned == {}
    kit.advance(1)
    assert kit.banned == {"192.0.2.9": 900}
    runs = kit.world.worker.features[PolicyServices].tables["begun"]
    kit.advance(299)
    assert runs.get("runs") == 1
    kit.advance(1)
    assert runs.get("runs") == 2


def test_only_node_active_for_tag_runs_task(kit, tmp_path):
    tags = set()
    worker, runs = kit.world.worker, PeriodicTaskCoordinator(NamedSharedIntegers.create(None, 4), 1)
    works = PeriodicJobs(worker, runs, lambda row: True, tags.__contains__)
    works.set_jobs(load_policy(tmp_path / "policy.py").periodic_tasks)
    run_table = worker.features[PolicyServices].tables["begun"]
    works.run_due_jobs()
    assert (run_table.get("runs"), run_table.get("slow")) == (1, None)
    tags.add("vip")
    works.run_due_jobs()
    assert (run_table.get("runs"), run_table.get("slow")) == (1, 1)


def test_task_of_crashed_worker_is_rerun_until_removed_from_policy(kit, tmp_path):
    worker, shared_integers, running_rows = (kit.world.worker, NamedSharedIntegers.create(None, 4), {1, 2})
    both = [
        PeriodicJobs(worker, PeriodicTaskCoordinator(shared_integers, row), running_rows.__contains__, bool)
        for row in (1, 2)
    ]
    for works in both:
        works.set_jobs(load_policy(tmp_path / "policy.py").periodic_tasks)
    both[0].run_due_jobs()
    running_rows.remove(1)
    worker.set_time(worker.now + 10, worker.wall_ms)
    both[1].run_due_jobs()
    assert kit.count("sipherd:timed_runs") == 3, "both tasks ran, and the slow one ran again"
    both[1].set_jobs(())
    worker.set_time(worker.now + 300, worker.wall_ms)
    both[1].run_due_jobs()
    assert kit.count("sipherd:timed_runs") == 3


def test_task_never_runs_concurrently(kit):
    kit.advance(80)
    assert kit.world.worker.features[PolicyServices].tables["begun"].get("slow") == 4  # at 1, 26, 51 and 76
    assert kit.log[0].startswith("policy failed")
    assert "'work': 'slow'" in kit.log[0]
    assert kit.count("sipherd:timed_runs") == 5


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("@sipherd.every(0.9)\nasync def x(server): pass", "takes 1 to 2592000 seconds, not 0.9"),
        ("@sipherd.every(2592001)\nasync def x(server): pass", "takes 1 to"),
        ("@sipherd.every(5)\ndef x(server): pass", "must decorate `async def"),
        ("\n".join(f"@sipherd.every(5)\nasync def x{n}(s): pass" for n in range(33)), "more than 32"),
    ],
)
def test_invalid_task_definition_is_rejected(tmp_path, text, error):
    file = tmp_path / "policy.py"
    file.write_text(f"import sipherd\n{text}\n{EVERY_REQUEST}    pass\n")
    with pytest.raises(ConfigError, match=error):
        load_policy(file)


def test_running_task_is_released_when_its_process_exits():
    shared_integers, running_rows = NamedSharedIntegers.create(None, 4), {1, 2}
    runs = {row: PeriodicTaskCoordinator(shared_integers, row) for row in running_rows}

    def try_begin(row, now_ms, name=b"x"):
        return runs[row].try_begin_task_run(name, 1_000, now_ms, running_rows.__contains__)

    assert [try_begin(1, 5_000), try_begin(2, 5_000), try_begin(2, 7_000)] == [True, False, False]
    assert try_begin(2, 5_000, b"y")
    running_rows.remove(1)
    assert [try_begin(2, 5_999), try_begin(2, 7_000), try_begin(2, 9_000)] == [False, True, False]
    runs[2] = PeriodicTaskCoordinator(shared_integers, 2)  # the replacement process
    assert try_begin(2, 9_000)
    runs[1].end_run(b"x")
    assert not try_begin(1, 11_000)
    runs[2].end_run(b"x")
    assert try_begin(1, 11_000)
    assert all(try_begin(1, 20_000 + 2_000 * number, b"%d" % number) for number in range(9))
    assert try_begin(1, 36_999, b"7"), "the oldest entry was evicted, not the newest"


def test_crash_at_any_memory_write_starts_run_atomically():
    store, survived = 0, False
    while not survived:
        store += 1
        shared_integers = NamedSharedIntegers.create(None, 4)
        dying, survivor = (PeriodicTaskCoordinator(shared_integers, 1), PeriodicTaskCoordinator(shared_integers, 2))
        survived = not killed_at(store, dying.try_begin_task_run, b"x", 1_000, 5_000, lambda row: True)
        has_begun = not survivor.try_begin_task_run(b"x", 1_000, 5_001, lambda row: False)
        assert has_begun >= survived
        assert survivor.try_begin_task_run(b"x", 1_000, 7_000, lambda row: False)
    assert store > 1


@pytest.mark.parametrize(
    ("loop", "done", "errors"),
    [
        ("for _ in range(150): await server.sleep(0.1)", 1, 0),
        ("for _ in range(150): await server.send_request('NOTIFY', 'sip:x@example.com')", 1, 0),
        ("while True: await server.send_request('NOTIFY', 'sip:x@example.com')", None, 1),
    ],
)
def test_job_may_serve_many_phones_but_not_block_the_worker(tmp_path, loop, done, errors):
    job = f"@sipherd.every(300)\nasync def job(server):\n    {loop}\n    server.table('t').increment('n')\n"
    (tmp_path / "policy.py").write_text(SCRIPT.replace("@sipherd.every", "# ") + job)
    kit = PolicyKit(tmp_path / "policy.py")
    kit.advance(60)
    assert kit.world.worker.features[PolicyServices].tables["t"].get("n") == done
    assert kit.count("sipherd:policy_errors") == errors, kit.log
