"""The code paths in ARCHITECTURE.md list functions that really run, in that order."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from proxy.core import proxy_core
from sipherd.testing.policy_kit import PolicyKit
from tests.support.code_paths import CODE_PATHS, FAILOVER_PATH, assert_path_is_followed
from tests.support.features.fake_media_relay import MediaProxy, sdp
from tests.support.workers.child_fixtures import context, lines, log  # noqa: F401 - fixtures
from tests.support.workers.reload_supervisor import NEW, NEW_CODE
from tests.support.workers.reload_supervisor import World as Supervisor
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateway_reloads import GatewayReload
from workers.runtime.gateways import GatewayDefinitionSource, build_gateways
from workers.runtime.revision import ConfigRevision
from workers.settings.sections import Config
from workers.storage.database import Database
from workers.storage.gateway_tables import GatewayTableLoader
from workers.storage.setup import create_tables, run_in_db_transaction

ROOT = Path(__file__).resolve().parents[2]

pytestmark = pytest.mark.skipif(
    not proxy_core.__file__.endswith(".py"), reason="compiled functions cannot be followed: --pure"
)


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return Config.model_validate(
        {
            "node": {"runtime_dir": tmp_path},
            "location": {"capacity": 1_000},
            "storage": {"urls": [f"sqlite:///{tmp_path}/rows.db"]},
            "gateways": {"carriers": {"table": "dispatcher"}},
        }
    )


def registers(context: ChildProcessContext) -> None:  # noqa: F811
    kit = PolicyKit(ROOT / "conf/routing.py", users={"alice": "x"})
    contact = {"Contact": "<sip:alice@192.0.2.1>"}
    (response,) = kit.request("REGISTER", ALICE, caller=ALICE, password="x", headers=contact)
    assert response.line == "200 OK"


def calls(context: ChildProcessContext) -> None:  # noqa: F811
    kit = PolicyKit(ROOT / "conf/routing.py", profiles=[])
    kit.register(ALICE, "sip:alice@192.0.2.2:5060")
    *_, invite = kit.request("INVITE", ALICE, caller="sip:bob@example.com")
    *_, answer = kit.answer(invite, 200)
    (bye,) = kit.follow_up(answer, "BYE")
    assert bye.line.startswith("BYE")


def anchors_a_call(context: ChildProcessContext) -> None:  # noqa: F811
    (directory := context.config.node.runtime_dir / "anchored").mkdir()
    proxy = MediaProxy(directory)
    alice, bob = proxy.phone("alice", 1), proxy.phone("bob", 2)
    content_type = "Content-Type: application/sdp"
    proxy.send(alice, alice.request("INVITE", "sip:bob@example.com", headers=content_type, body=sdp(4_000)))
    proxy.send(bob, bob.reply(200, "INVITE", headers=content_type, body=sdp(5_000)))
    assert b"m=audio 15000 " in alice.received[-1].body


def reloads(context: ChildProcessContext) -> None:  # noqa: F811
    supervisor = Supervisor()
    supervisor.request_reload(ConfigRevision(NEW, NEW_CODE))
    for _ in range(2):
        for process in supervisor.children:
            process.poll()
        supervisor.tick()
    assert supervisor.config == NEW


def reads_a_row(context: ChildProcessContext) -> None:  # noqa: F811
    (url,) = context.config.storage.urls
    create_tables(url)
    row = "INSERT INTO dispatcher (setid, destination) VALUES (1, 'sip:192.0.2.50')"
    run_in_db_transaction(url, lambda connection: [str(connection.exec_driver_sql(row).rowcount)])
    tables = GatewayTableLoader(context, [Database(url, context.log)])
    tables.on_reload_requested(GatewayReload().to_query())
    tables.start_load_if_due(0.0)
    assert tables._thread is not None
    tables._thread.join()
    source = GatewayDefinitionSource(context.config.node.runtime_dir, context.tables.gateways)
    assert source.reload_if_changed(context.config.gateways)
    assert "carriers:1" in build_gateways(source, context.tables.gateways).sets


ALICE = "sip:alice@example.com"
SCENARIOS: dict[str, Callable[[ChildProcessContext], None]] = {
    "A REGISTER with a password": registers,
    "A call from INVITE to BYE": calls,
    "An anchored INVITE": anchors_a_call,
    "A reload": reloads,
    "A new gateway row": reads_a_row,
}


def test_every_documented_code_path_has_a_scenario():
    assert re.findall(r"^### (.+)$", CODE_PATHS, re.MULTILINE) == [*SCENARIOS, FAILOVER_PATH]


@pytest.mark.parametrize("title", SCENARIOS)
def test_documented_functions_are_called_in_order(title, context):  # noqa: F811
    assert_path_is_followed(title, partial(SCENARIOS[title], context))
