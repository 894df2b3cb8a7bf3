"""User settings on a pair whose nodes each have their own database."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.api_client import ApiClient, build_control_section_toml
from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import wait_for
from tests.support.servers.forked_starts import forked_starts
from tests.support.servers.user_settings import PASSWORD, POLICY, ask
from workers.control.api.responses import PENDING_HEADER

ALICE, NUMBER = "alice@example.com", "+4989777777"
SETTINGS = """provisioned = true
[storage]
urls = ["sqlite:///{directory}/{number}.db"]
[routing]
script = "{directory}/policy.py"
[auth]
enabled = true
cache = 1000
"""


def run(node, *words):
    result = node.run_command(*words, "-c", str(node.config_path), stdin_text=PASSWORD)
    assert result.returncode == 0, result.stderr
    return result.stderr


def is_ready(node):
    return node.ctl("cluster_status").get("Failover", {}).get("ready")


@pytest.fixture
def pair(tmp_path):
    api = ApiClient(find_free_port())
    (tmp_path / "policy.py").write_text(POLICY)
    settings = [SETTINGS.format(directory=tmp_path, number=number) for number in (1, 2)]
    nodes = make_cluster_pair(tmp_path, 1_000, [settings[0], settings[1] + build_control_section_toml(api.port)])
    with forked_starts(), ExitStack() as stack:
        for node in nodes:
            run(node, "db", "create")
            stack.enter_context(node)
        wait_for(lambda: all(map(is_ready, nodes)), 30)
        yield *nodes, api


def test_change_is_in_effect_on_both_nodes_when_it_returns_and_reaches_a_node_that_was_down(pair):
    first, second, api = pair

    def on_both():
        (answer,) = {ask(node, NUMBER) for node in (second, first)}
        return answer.removeprefix(f"{ALICE} ")

    assert run(first, "user", "add", ALICE) == run(first, "user", "add-number", ALICE, NUMBER) == ""
    assert on_both() == "{}"
    assert run(first, "user", "set", ALICE, "channels=3") == ""
    assert on_both() == '{"channels":3}'
    assert PENDING_HEADER not in api.request("PUT", f"users/{ALICE}", {"settings": {"channels": 4}}).headers
    assert on_both() == '{"channels":4}'
    ask(first, "*5")
    assert on_both() == '{"channels":5}'
    assert run(first, "tenant", "add", "example.com") == run(first, "tenant", "set", "example.com", "pin=12") == ""
    assert on_both() == '{"channels":5,"pin":"12"}'
    assert run(first, "tenant", "suspend", "example.com") == ""
    assert (ask(second, "*"), ask(first, "*")) == ("403", "403")
    assert (
        PENDING_HEADER
        not in api.request("PUT", "tenants/example.com", {"suspended": False, "settings": {"pin": None}}).headers
    )
    second.kill_all_processes()
    assert ask(first, "*6") == ALICE + ' {"channels":6}'
    second.start()
    wait_for(lambda: ask(second, NUMBER) == ALICE + ' {"channels":6}' and is_ready(first), 30)
    assert run(second, "user", "remove", ALICE) == ""
    assert on_both() == "404"
