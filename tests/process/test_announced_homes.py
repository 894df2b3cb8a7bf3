"""Nodes announce their SIP addresses, check `[cluster] homes`, and are ready only if their peers know them."""

from __future__ import annotations

import urllib.error
import urllib.request

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN
from loadtests.phones.phone import Phone, make_two_calls
from tests.process.cluster_harness import Pair, has_binding, start_both
from tests.support.servers.process_harness import Server, wait_for
from tests.support.servers.stream_phone import StreamPhone

pytestmark = pytest.mark.compiled


class Cluster:
    """Nodes with a TCP listener and a metrics port. In `more`, AT1 stands for the SIP address of node 1."""

    def __init__(self, make_server, peers_by_node: dict[int, list[int]], more: str = "") -> None:
        pair = Pair(make_server)
        more = f"insecure = true\n{more}\n[dialog]\nenabled = true\n"
        self.nodes = {n: pair.node(n, ", ".join(map(pair.url, peers)), more) for n, peers in peers_by_node.items()}
        self.tcp_ports = {number: find_free_port() for number in self.nodes}
        self.metrics_ports = {number: find_free_port() for number in self.nodes}
        for number, server in self.nodes.items():
            text = server.config_path.read_text().replace("example.com", DOMAIN)
            text = text.replace("receive_buffer", f'tcp = ["127.0.0.1:{self.tcp_ports[number]}"]\nreceive_buffer')
            for other, each in self.nodes.items():
                text = text.replace(f"AT{other}", f"127.0.0.1:{each.port}")
            server.config_path.write_text(f'{text}[metrics]\nlisten = "127.0.0.1:{self.metrics_ports[number]}"\n')

    def obstacle(self, number: int) -> str:
        """Return why a node is not ready; empty if it is."""
        try:
            urllib.request.urlopen(f"http://127.0.0.1:{self.metrics_ports[number]}/ready").close()
        except urllib.error.HTTPError as error:
            with error:
                return error.read().decode()
        except OSError as error:
            return str(error)
        return ""


def list_home_warnings(server: Server) -> list[str]:
    return [text for text in server.ctl("warnings")["Warnings"] if "homes" in text]


def test_phone_on_a_connection_is_called_through_its_announced_home(make_server):
    cluster = Cluster(make_server, {1: [2], 2: [1]})
    one, two = start_both(*cluster.nodes.values())
    wait_for(lambda: all(node.log.count("routing through home nodes") == len(node.workers()) for node in (one, two)))
    with (
        Phone("caller", ("127.0.0.1", one.port)) as caller,
        Phone("public", ("127.0.0.1", two.port)) as public,
        StreamPhone("mobile", ("127.0.0.1", cluster.tcp_ports[2])) as mobile,
    ):
        for phone in (mobile, public):
            phone.register()
            wait_for(lambda phone=phone: has_binding(one, phone.user))
        wait_for(lambda: not cluster.obstacle(1) and not cluster.obstacle(2))
        make_two_calls(caller, mobile)
        public.server = caller.server
        public.sock.connect(public.server)  # a call that worked without the other node still does
        make_two_calls(caller, public)
    assert list_home_warnings(one) == list_home_warnings(two) == []
    two.kill()
    wait_for(lambda: not one.ctl("cluster_status")["Clusters"][0]["peers"][0]["next_hop"])
    assert cluster.obstacle(1) == ""


@pytest.mark.parametrize(
    ("homes", "wrong_nodes"),
    [('"AT1" = [1], "AT2" = [2]', []), ('"AT1" = [2], "AT2" = [1]', [1, 2]), ('"AT1" = [1]', [2])],
    ids=["right", "swapped", "incomplete"],
)
def test_homes_is_checked_against_the_announced_addresses(make_server, homes, wrong_nodes):
    cluster = Cluster(make_server, {1: [2], 2: [1]}, f"homes = {{ {homes} }}")
    nodes = start_both(*cluster.nodes.values())
    wait_for(lambda: all("peer's SIP address" in node.log for node in nodes))
    for number, node in cluster.nodes.items():
        wait_for(lambda node=node: len(list_home_warnings(node)) == len(wrong_nodes))
        if number in wrong_nodes:
            assert f"node {number}, which listens on 127.0.0.1:{node.port}" in cluster.obstacle(number)
        else:
            wait_for(lambda number=number: not cluster.obstacle(number))


def test_node_that_its_running_peer_does_not_list_is_not_ready(make_server):
    cluster = Cluster(make_server, {1: [2], 3: [1]})
    cluster.nodes[3].start()
    wait_for(lambda: not cluster.obstacle(3))  # its peer is down
    cluster.nodes[1].start()
    wait_for(lambda: "node 1 is running, but does not know this node" in cluster.obstacle(3))
    wait_for(lambda: not cluster.obstacle(1))
