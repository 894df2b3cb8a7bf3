"""Sets up each layout from its page of the manual, adds a second pair, and applies a change."""

from __future__ import annotations

import json
import re
import shlex
import signal
import subprocess
import sys
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from loadtests.machine.certificates import generate_certificate
from loadtests.machine.namespaces import NamespaceNetwork, NamespacesNotPermitted
from loadtests.nodes.servers import PROJECT_ROOT, wait_for
from loadtests.nodes.tutorial import tutorial_policy
from loadtests.reliability.layouts.definitions import LAYOUTS, format_toml, read_page_settings
from tests.support.servers.forked_starts import forked_starts
from tests.support.servers.tutorial_pair import TutorialNode
from workers.settings.file import load_config

pytestmark = pytest.mark.compiled

POLICY = "import sipherd\n\n@sipherd.on_request\nasync def reject(request):\n    request.reply(403)\n"
SMALL = "\n[workers]\nudp = 1\ndrain_seconds = 1\n"
PAIR, SITE_B = ["10.0.0.1", "10.0.0.2"], ["10.1.0.1", "10.1.0.2"]
# HOST sipherd cluster agent -c FILE
SSH = """#!/bin/sh
cd {sources} && exec ip netns exec {prefix}-$(readlink {directory}/$1) {python} -m sipherd $3 $4 \\
    -c {directory}/$(readlink {directory}/$1)/sipherd.toml
"""


def read_page(link):
    """Return a page of the manual, or for `PAGE#HEADING` its text from that heading on."""
    name, _, heading = link.partition("#")
    text = (PROJECT_ROOT / "docs" / name).read_text()
    return text[text.index(f"# {heading}") :]


def localise(config):
    return re.sub(r"mysql://[^\"]*", "sqlite:///var/users.db", config.replace("/var/lib/sipherd", "var"))


def read_toml(link):
    return localise(textwrap.dedent(re.search(r"(?s)```toml\n(.*?)```", read_page(link))[1]))


def read_layout(name):
    """Return a layout's configuration, which may be that of its page with the additions of a section."""
    settings = read_page_settings(LAYOUTS[name].page)
    return localise("".join(f"[{title}]\n{format_toml(section)}" for title, section in settings.items()))


def find_commands(name, word):
    """Return a page's commands that contain a word, from its code blocks and its prose."""
    found = re.findall(r"(?m)^ {4,}((?:ssh|sipherd) .*)|`((?:ssh|sipherd) [^`]*)`", read_page(name))
    return [command for block, inline in found if word in (command := block or inline)]


class Machines:
    """Nodes in network namespaces, which have the manual's addresses."""

    def __init__(self, network, directory, addresses):
        self.by_address = {}
        self._ssh = directory / "ssh"
        self._ssh.write_text(
            SSH.format(
                sources=PROJECT_ROOT, prefix=network.namespace_prefix, python=sys.executable, directory=directory
            )
        )
        self._ssh.chmod(0o755)
        for number, address in enumerate(addresses, 1):
            node = self.by_address[address] = TutorialNode(network, directory / str(number), number)
            node.runtime_dir.mkdir(exist_ok=True)  # or the commands would choose the user of an installed package
            network.run_ip_command(number, "addr", "add", f"{address}/8", "dev", "eth0")
            (directory / address).symlink_to(str(number))
        self.nodes = list(self.by_address.values())

    def run(self, node, line):
        """Run a command line of the manual on a node, and return its output."""
        export, _, line = line.rpartition(" | ")
        text = self.run(self.by_address[export.split()[1]], export.split(maxsplit=2)[2]) if export else ""
        words = shlex.split(line)[1:]
        if words[1] in ("init", "join"):
            words += ["--keepalived", f"{node.directory}.keepalived"]
        words += ["--ssh", str(self._ssh)] * (words[1] == "apply")
        with node.network.enter_namespace(node.number):
            result = node.run_command(*words, "-c", str(node.config_path), timeout=600, stdin_text=text)
        assert result.returncode == 0, (line, result.stdout, result.stderr)
        return result.stdout

    def start(self, peer_count):
        for node in self.nodes:
            node.start()
        for node in self.nodes if peer_count else ():
            wait_for(lambda node=node: len(list_reachable_peers(node)) == peer_count, 60)

    def apply_a_change(self, pair, command="sipherd cluster apply"):
        """Change the policy on a pair's second node. That must reach the first one, and no other."""
        policy = pair[1].directory / "routing.py"
        policy.write_text(f"{policy.read_text()}CHANGED_ON = {pair[1].number}\n")
        result = json.loads(self.run(pair[1], f"{command} --json"))
        assert {(x["node"], x["action"]) for x in result["nodes"]} == {(node.number, "reload") for node in pair}
        assert [x for x in self.nodes if (x.directory / "routing.py").read_text() == policy.read_text()] == pair
        assert sum("reloaded" in line for line in result["messages"]) == 2


def list_reachable_peers(node):
    clusters = node.ctl("clusterer_list")["Clusters"] if node.failover() else ()
    return {peer["node_id"] for cluster in clusters for peer in cluster["Nodes"] if peer["link_state"] == "Up"}


@pytest.fixture
def create_machines(tmp_path):
    def create(addresses):
        try:
            network = stack.enter_context(NamespaceNetwork(len(addresses)))
        except (NamespacesNotPermitted, subprocess.CalledProcessError) as error:
            pytest.skip(str(error))
        machines = Machines(network, tmp_path, addresses)
        for node in machines.nodes:
            stack.callback(node.kill_all_processes)
        return machines

    with ExitStack() as stack:
        stack.enter_context(forked_starts())
        stack.callback(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM))
        yield create


def write_files(node, config):
    node.config_path.write_text(f'{config}{SMALL}[routing]\nscript = "routing.py"\n')
    (node.directory / "routing.py").write_text(POLICY)


def set_up_first_pair(machines, config):
    first, second = machines.nodes[:2]
    write_files(first, config)
    machines.run(first, next(x for x in find_commands("cluster.md", "init") if x.endswith("init")))
    machines.run(second, find_commands("cluster.md", "| sipherd")[0].replace(PAIR[0], next(iter(machines.by_address))))


@pytest.mark.parametrize(
    ("layout", "addresses"),
    [("pair", PAIR), ("own-database", PAIR), ("shared-database", PAIR), ("anycast", SITE_B)],
)
def test_printed_configuration_serves_both_nodes(create_machines, tmp_path, layout, addresses):
    machines, config = create_machines(addresses), read_layout(layout)
    if layout == "shared-database":
        config = config.replace("sqlite:///var", f"sqlite:///{tmp_path}")
    set_up_first_pair(machines, config)
    if layout == "shared-database":
        machines.run(machines.nodes[0], "sipherd db create")
    machines.start(peer_count=1)
    machines.apply_a_change(machines.nodes)


def test_cold_standby_needs_no_cluster_link(create_machines, tmp_path):
    page = "ha-virtual-ip.md#Cold standby"
    config = re.sub(r"(?s)\[cluster].*?(?=\n\[)|sharing_tag[^\n]*", "", read_layout("cold-standby"))
    machines = create_machines(PAIR)
    first, second = machines.nodes
    write_files(first, config.replace("sqlite:///var", f"sqlite:///{tmp_path}"))
    init, join = find_commands(page, "--node")
    machines.run(first, init), machines.run(second, join.replace("NODE1", PAIR[0]))
    machines.run(first, "sipherd db create")
    first.start()
    (first.directory / "routing.py").write_text(f"{POLICY}CHANGED = 1\n")
    output = machines.run(first, find_commands(page, "--peer")[0])
    assert ("Node 1: reloaded" in output, "Node 2: the server is not running" in output) == (True, True)
    assert "CHANGED" in (second.directory / "routing.py").read_text()


def check_two_pairs(machines, virtual_ips):
    configs = [load_config(node.config_path) for node in machines.nodes]
    assert [(x.node.id, x.cluster.id, *x.cluster.peers) for x in configs] == [
        (1, 1, 2),
        (2, 1, 1),
        (3, 2, 4),
        (4, 2, 3),
    ]
    for node, config, address in zip(machines.nodes, configs, sorted(virtual_ips * 2), strict=True):
        assert {*config.listen.hosts, config.cluster.tags["vip"].address} == {address}
        assert f"{address}/" in node.directory.with_suffix(".keepalived").read_text()
    machines.start(peer_count=3)
    machines.apply_a_change(machines.nodes[2:])
    machines.apply_a_change(machines.nodes[:2])


def test_second_data_centre_joins_through_the_first(create_machines):
    machines = create_machines(PAIR + SITE_B)
    set_up_first_pair(machines, read_toml("ha-data-centres.md"))
    join = find_commands("ha-data-centres.md", "| sipherd")[0]
    machines.run(machines.nodes[2], join), machines.run(machines.nodes[3], join.replace(PAIR[0], SITE_B[0]))
    check_two_pairs(machines, ["10.0.0.10", "10.1.0.10"])


def test_tutorials_pair_grows_by_a_second_one(create_machines):
    """The servers start afterwards, because `--restart` needs systemd."""
    machines = create_machines([f"192.0.2.{host}" for host in range(10, 14)])
    first, second, third, fourth = machines.nodes
    first.config_path.write_text(f'{read_toml("provider.md")}{SMALL}[routing]\nscript = "routing.py"\n')
    (first.directory / "routing.py").write_text(tutorial_policy())
    generate_certificate(first.directory)
    for suffix in ("crt", "key"):
        (first.directory / f"server.{suffix}").replace(first.directory / f"tls.{suffix}")
    machines.run(first, "sipherd db create")
    machines.run(first, find_commands("provider.md", "cluster init")[0])
    machines.run(second, find_commands("provider.md", "| sipherd")[0])
    steps = "ha-data-centres.md#Add a pair"
    first.config_path.write_text(f"{first.config_path.read_text()}\n{read_toml(steps)}")
    for node, command in zip((first, third, fourth), find_commands(steps, "sipherd cluster"), strict=False):
        machines.run(node, command)
    check_two_pairs(machines, ["192.0.2.100", "192.0.2.200"])


def test_switchover_spreads_two_virtual_ips(create_machines):
    machines = create_machines(PAIR)
    first, second = machines.nodes
    config = read_toml("ha-virtual-ip.md").replace(
        '"10.0.0.10" } }', '"10.0.0.10" }, other = { address = "10.0.0.11" } }'
    )
    config = config.replace("[dialog]", '[dialog]\nsharing_tag = "vip"')  # with two tags, one must be named
    set_up_first_pair(machines, config)
    machines.start(peer_count=1)
    owners, is_done = {}, threading.Event()

    def follow_leases():
        """Keep each address on a node that may have it, as keepalived does."""
        while not is_done.wait(0.1):
            leases = [(node, lease) for node in machines.nodes for lease in node.failover().get("leases", ())]
            for address in {lease["address"] for _, lease in leases}:
                allowed = [node for node, x in leases if x["address"] == address and x["may_have_address"]]
                if address in owners and owners[address] not in allowed:
                    first.network.run_ip_command(
                        owners.pop(address).number, "addr", "del", f"{address}/32", "dev", "eth0"
                    )
                if allowed and address not in owners:
                    first.network.run_ip_command(allowed[0].number, "addr", "add", f"{address}/32", "dev", "eth0")
                    owners[address] = allowed[0]

    with ThreadPoolExecutor(1) as pool:
        pool.submit(follow_leases)
        try:
            wait_for(lambda: all(node.failover().get("ready") for node in machines.nodes), 60)
            machines.run(second, "sipherd cluster switchover --to 1")
            machines.run(second, "sipherd cluster switchover --tag other --to 2")
            assert owners == {"10.0.0.10": first, "10.0.0.11": second}
            machines.run(first, "sipherd cluster switchover --tag other")
            assert owners == {"10.0.0.10": first, "10.0.0.11": first}
        finally:
            is_done.set()
