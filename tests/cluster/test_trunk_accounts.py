"""A trunk customer on a pair whose nodes each have their own database."""

from __future__ import annotations

from contextlib import ExitStack, closing

from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import wait_for
from tests.support.servers.forked_starts import forked_starts
from tests.support.servers.trunks import ACME, BLOCK, PBX, POLICY, TrunkNetwork

SETTINGS = """provisioned = true
[storage]
urls = ["sqlite:///{directory}/{number}.db"]
[routing]
script = "{directory}/policy.py"
"""


def run(node, *words):
    result = node.run_command(*words, "-c", str(node.config_path))
    assert (result.returncode, result.stderr) == (0, "")


def is_ready(node):
    return node.ctl("cluster_status").get("Failover", {}).get("ready")


def test_change_is_in_effect_on_both_nodes_when_it_returns_and_reaches_a_node_that_was_down(tmp_path):
    (tmp_path / "policy.py").write_text(POLICY)
    with forked_starts(), ExitStack() as stack:
        network = stack.enter_context(closing(TrunkNetwork(("", 0))))
        settings = [SETTINGS.format(directory=tmp_path, number=number) + network.settings for number in (1, 2)]
        first, second = nodes = make_cluster_pair(tmp_path, 1_000, settings, ("location", "dialogs"))
        for node in nodes:
            run(node, "db", "create")
            stack.enter_context(node)
        wait_for(lambda: all(map(is_ready, nodes)), 30)

        def try_calls(node):
            network.server = (node.host, node.port)
            return network.try_calls()

        run(first, "user", "add", ACME, "--pbx", "--no-password")
        for command, value in (("add-contact", network.contact), ("add-number", BLOCK), ("add-address", PBX)):
            run(first, "user", command, ACME, value)
        assert try_calls(second) == try_calls(first) == (200, 200)
        run(second, "user", "suspend", ACME)
        assert try_calls(first) == try_calls(second) == (403, 480)
        second.kill_all_processes()
        first.run_command("user", "resume", ACME, "-c", str(first.config_path))
        second.start()
        wait_for(lambda: try_calls(second) == (200, 200) and is_ready(first), 30)
        run(first, "user", "remove", ACME)
        assert try_calls(second) == try_calls(first) == (407, 480)
