"""Tests for the `Server` API, which a policy uses outside a request."""

from __future__ import annotations

import textwrap
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.api.background_task import PolicyBackgroundTask
from proxy.api.periodic_tasks import PeriodicJobs
from proxy.api.public.server import create_public_server_api
from proxy.core.async_operations import AsyncOperation
from proxy.features.lookups.http_lookup import HttpLookupClient, HttpResult
from proxy.features.policy_tools.services import PolicyServices
from proxy.shm.named_integers import NamedSharedIntegers
from proxy.shm.periodic_task_runs import PeriodicTaskCoordinator
from sipherd import Server
from sipherd.testing.fake_worker import address
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls import policies
from tests.support.calls.bench import server_of
from tests.support.calls.world import use_policy
from tests.support.decorated_policies import invite_handler, write_policy
from tests.support.policy_text import EVERY_REQUEST
from workers.policy.policy_script import load_policy


@pytest.fixture
def kit(tmp_path: Path) -> PolicyKit:
    script = tmp_path / "routing.py"
    script.write_text(f"{EVERY_REQUEST}    request.reply(404)\n")
    return PolicyKit(script, profiles=["trunk"])


def run(kit: PolicyKit, work: Callable[[Server], Awaitable[object]]) -> list[object]:
    """Start `work` and return a list that receives its result when it finishes."""
    results: list[object] = []

    async def run_and_store(task: PolicyBackgroundTask) -> None:
        results.append(await work(create_public_server_api(task)))

    PolicyBackgroundTask(kit.world.worker).start(run_and_store)
    return results


def test_task_can_sleep_and_run_sql_and_http_queries(kit):
    kit.database.script("CREATE TABLE banned (host TEXT); INSERT INTO banned VALUES ('192.0.2.9')")
    kit.web.answers["http://192.0.2.80/bans"] = (200, b'["192.0.2.8"]')

    async def work(server: Server) -> object:
        await server.sleep(2)
        rows = (await server.sql_query("SELECT host FROM banned")).rows
        return rows, (await server.http_get("http://192.0.2.80/bans")).json()

    results = run(kit, work)
    assert results == []
    kit.advance(2)
    assert results == [([{"host": "192.0.2.9"}], ["192.0.2.8"])]


def test_http_get_fails_when_lookups_are_disabled(kit):
    kit.world.worker.features[HttpLookupClient] = None

    async def work(server: Server) -> object:
        return await server.http_get("http://192.0.2.80/bans")

    assert run(kit, work) == [HttpResult(failure="[lookups] enabled is false")]


def test_server_exposes_lookup_profiles_and_pipes(kit):
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")

    async def work(server: Server) -> object:
        phones = [phone.uri for phone in server.lookup("sip:bob@example.com")]
        passed = [server.rate_limit("mails", 1, "SBT") for _ in range(2)]
        server.count("mails", 0)
        return phones, server.lookup("sip:carol@example.com"), passed, server.profile_size("trunk")

    assert run(kit, work) == [(["sip:bob@192.0.2.2:5060"], [], [True, False], 0)]


def test_server_lookup_includes_phones_that_do_not_allow_invite(kit):
    bob = ScriptedPhone("bob", address("192.0.2.2:5060"))
    use_policy(kit.world, policies.with_registrar(policies.no_response))
    kit.world.deliver(bob.register(headers="Allow: MESSAGE"), bob.at)
    assert len(server_of(kit.world).lookup("sip:bob@example.com")) == 1


def test_server_log_lines_have_no_call_id(kit):
    async def work(server: Server) -> None:
        server.log("bans fetched", count=3)

    run(kit, work)
    assert kit.log == ["bans fetched {'count': 3}"]


def test_two_tasks_cannot_await_same_pending(kit):
    shared = AsyncOperation()
    kit.world.worker.pending_policy_operations.try_add_with_timeout(shared, 2.0, kit.world.now)

    async def work(server: Server) -> object:
        return await shared

    first, second = run(kit, work), run(kit, work)
    shared.finish(7)
    assert (first, second) == ([7], [])
    assert "an object that sipherd cannot complete" in kit.log[-1]


def test_awaiting_unstarted_pending_is_an_error(kit):
    async def work(server: Server) -> object:
        return await AsyncOperation()

    assert run(kit, work) == []
    assert "an object that sipherd cannot complete" in kit.log[-1]


def test_task_for_another_node_does_not_block_other_tasks(kit, tmp_path):
    jobs = """
        @sipherd.every(1, tag="vip")
        async def remote_task(server):
            server.count("theirs")

        @sipherd.every(2.5)
        async def local_task(server):
            server.count("ours", 2)
        """
    script = load_policy(write_policy(tmp_path, textwrap.dedent(jobs) + invite_handler("request.drop()")))
    runs = PeriodicTaskCoordinator(NamedSharedIntegers.create(None, 4), 1)
    works = PeriodicJobs(kit.world.worker, runs, lambda row: True, lambda tag: False)
    works.set_jobs(script.periodic_tasks)
    for passed, counted in ((2.4, 2), (0.2, 2), (0, 4)):
        works.run_due_jobs()
        assert kit.world.worker.features[PolicyServices].custom_counters == {"ours": counted}
        kit.advance(passed)


def test_task_errors_are_logged(kit):
    async def unfinished(server: Server) -> None:
        server.sleep(1)

    async def wrong(server: Server) -> None:
        server.lookup("tel")

    assert run(kit, unfinished) == [None]
    assert run(kit, wrong) == []
    first, second = kit.log
    assert "missing await for sleep()" in first
    assert f"'at': '{__file__}:" in second, "the error names the task's location, not where it was detected"
    assert kit.count("sipherd:policy_errors") == 2
