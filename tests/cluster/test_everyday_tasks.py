"""Follows docs/everyday-tasks.md on the tutorial's pair, at the standby, while one call lasts throughout."""

from __future__ import annotations

import re
import shutil
import ssl
from collections import Counter
from contextlib import ExitStack

import pytest

from loadtests.machine.namespaces import PHONES_IP, VIRTUAL_IP
from loadtests.nodes.servers import PROJECT_ROOT, wait_for
from loadtests.phones.credentials import Credentials
from loadtests.phones.party import AutoReplyUserAgent, SharedUdpTransport
from loadtests.phones.phone import Phone
from tests.support.servers.tutorial_pair import CARRIERS, tutorial_pair

PAGE = (PROJECT_ROOT / "docs/everyday-tasks.md").read_text()
SECTIONS = dict(re.findall(r"(?ms)^## (.*?)\n(.*?)(?=^## |\Z)", PAGE))
ALICE, BOB = "+4930555100", "+4930555101"
PASSWORDS = {ALICE: "secret-1", BOB: "secret-2"}
SERVER = VIRTUAL_IP, 5060


class Provider:
    """The pair with its carriers and two customers' phones."""

    def __init__(self, pair, stack):
        self.pair, self._stack = pair, stack
        self.carriers = {name: self._start_party(host, 5060) for name, host in CARRIERS.items()}
        self.handsets = {user: self._start_party(PHONES_IP, 0) for user in PASSWORDS}

    def _start_party(self, host, port):
        transport = SharedUdpTransport(SERVER, host, port)
        self._stack.callback(transport.close)
        return AutoReplyUserAgent("", transport)

    def send(self, user, method, number=""):
        """Send a request as a customer, and return the final status."""
        with Phone(user, SERVER, PHONES_IP) as phone:
            phone.contact = f"<sip:{user}@{self.handsets[user].hostport}>"
            return phone.send_request_with_digest_auth(method, number, Credentials(user, PASSWORDS[user])).status

    def call_in(self, number):
        """Call from a carrier, and return the dialog."""
        return self.carriers["south"].call(f"sip:{number}@{VIRTUAL_IP}")

    def count_invites(self):
        parties = self.carriers | self.handsets
        return Counter({name: len(party.received_requests("INVITE")) for name, party in parties.items()})


def commands(title):
    return re.findall(r"(?m)^    (\S.*)", SECTIONS[title])


def add_a_customer(provider, node, add, list_users):
    node.sipherd(add, "secret-3\n")
    assert add.split()[-1] in provider.pair.active.sipherd(list_users)


def block_a_customer(provider, node, suspend, show, resume):
    provider.call_in(BOB)
    node.sipherd(suspend)
    assert provider.send(BOB, "INVITE", "+4940123") == 403
    provider.handsets[BOB].expect("BYE")
    assert re.search(r"suspended +yes", node.sipherd(show))
    node.sipherd(resume)
    assert provider.send(BOB, "REGISTER") == 200


def add_a_number(provider, node, add):
    assert "warning" not in node.sipherd(add)
    before = provider.count_invites()
    provider.call_in(add.split()[-1])
    assert provider.count_invites() - before == {ALICE: 1}


def add_a_carrier(provider, node, apply, undo):
    def weights():
        return [re.findall(r"'weight': (\d+)", str(x.ctl("ds_list", full=1)))[:2] for x in provider.pair.nodes]

    original, block = node.config_path.read_text(), re.search(r"(?s)```toml\n(.*?)```", PAGE)[1]
    node.config_path.write_text(original.replace("[dialog]", "[dialog]\ncapacity = 5000"))
    assert "needs a restart for [dialog] capacity" in node.sipherd(apply, status=1)
    node.config_path.write_text(re.sub(r"(?s)\[gateways\.carriers\.members].*?\n\n", f"{block}\n", original))
    output = node.sipherd(apply)
    assert ("+ [gateways.carriers.members.west] uri" in output, '"secret"' in output, weights()) == (
        True,
        False,
        [["9", "1"]] * 2,
    )
    provider.pair.active.ctl("ds_set_state", state="i", group="carriers", address="north")
    assert provider.send(ALICE, "INVITE", "+4940123") == 200
    assert provider.count_invites()["west"] == 1, "it comes before the spare carrier"
    node.sipherd(undo)
    assert ({x.config_path.read_text() for x in provider.pair.nodes}, weights()) == ({original}, [["1", "1"]] * 2)


def maintain_a_node(provider, node, begin, end, switch_over):
    pair = provider.pair
    pair.wait_until_ready()
    assert f"Node {node.number} serves now" in node.sipherd(switch_over)
    assert (pair.active, provider.send(ALICE, "REGISTER")) == (node, 200)
    node.sipherd(begin)
    assert re.search(rf"{node.number} +maintenance", node.sipherd("sipherd cluster status", status=2))
    assert (pair.standby, provider.send(ALICE, "REGISTER")) == (node, 200)
    node.stop(), node.start()
    wait_for(lambda: pair.active.failover()["problems"] == [f"on node {node.number}, maintenance is on"])
    assert re.search(rf"{node.number} +maintenance", pair.active.sipherd("sipherd cluster status", status=2))
    assert "maintenance is on" in pair.active.sipherd(begin, status=1)
    assert "is the standby" in node.sipherd(end)


def renew_the_certificate(provider, node, apply):
    node.install_certificate()
    assert "PRIVATE" not in node.sipherd(apply)
    assert ssl.get_server_certificate((VIRTUAL_IP, 5061)) == (node.directory / "tls.crt").read_text()


def replace_a_machine(provider, node, join, start):
    node.kill_all_processes()
    shutil.rmtree(node.directory)
    node.runtime_dir.mkdir(parents=True)  # or `join` would choose the user of an installed package
    other = provider.pair.active
    assert "No route to host" in other.sipherd("sipherd cluster apply", status=1)
    other.sipherd("sipherd cluster apply --skip-unreachable")
    export, join = join.split(" | ")
    node.sipherd(join, other.sipherd(export.split(maxsplit=2)[2]))
    assert "sipherd" in start.split()
    node.start()
    provider.pair.wait_until_ready()
    node.sipherd("sipherd cluster apply")
    wait_for(lambda: '"+4930555200@example.com"' in node.sipherd(f"sipherd user show {ALICE} --json"))


TASKS = {
    "Add a customer": add_a_customer,
    "Block a customer": block_a_customer,
    "Give a customer a second number": add_a_number,
    "Send a tenth of the traffic to a new carrier": add_a_carrier,
    "Maintain a node": maintain_a_node,
    "Renew the TLS certificate": renew_the_certificate,
    "Replace a machine": replace_a_machine,
}


@pytest.mark.compiled
def test_every_task_works_and_harms_no_call(tmp_path):
    assert [*TASKS] == [*SECTIONS]
    with tutorial_pair(tmp_path, "\n[workers]\nudp = 1\ndrain_seconds = 1\n") as pair, ExitStack() as stack:
        provider = Provider(pair, stack)
        pair.start()
        assert [provider.send(user, "REGISTER") for user in PASSWORDS] == [200, 200]
        south, lasting_call = provider.carriers["south"], provider.call_in(ALICE)
        for title, task in TASKS.items():
            task(provider, pair.standby, *commands(title))
            assert south.request(lasting_call, "INFO").status == 200, title
        assert not any(node.count_tracebacks() for node in pair.nodes)
