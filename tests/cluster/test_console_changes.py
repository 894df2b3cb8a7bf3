"""A change through the console's forms on either node of a real pair is in effect on both when the page returns."""

from __future__ import annotations

import re
from contextlib import ExitStack
from itertools import count

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import wait_for
from loadtests.phones.phone import Phone
from tests.support.servers.console_site import ACME, OUTSIDE, PASSWORD, RESIDENT, ConsoleSite, build_settings
from tests.support.servers.forked_starts import forked_starts

# With the default `silence_ms`, a node that other tests keep from the CPU would count as down.
CLUSTER_SETTINGS = 'provisioned = true\nsilence_ms = 10_000\ntags = { vip = "backup" }\n'
CONTENTS = ("location", "dialogs", "destinations", "tables")
PENDING = "Not yet in effect"
_extensions = count(200)


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """The active node and the standby. Each has its own database, its own console and a phone of `RESIDENT`."""
    directory, ports = tmp_path_factory.mktemp("pair"), [find_free_port(), find_free_port()]
    with forked_starts(), ExitStack() as stack:
        carrier = stack.enter_context(Phone("+12025550177", ("127.0.0.1", 0), "127.0.0.50"))
        carrier.aor = "sip:+12025550177@carrier.example"
        settings = [CLUSTER_SETTINGS + build_settings(x, carrier.address, directory / f"{x}.db") for x in ports]
        nodes = make_cluster_pair(directory, 1_000, settings, CONTENTS)
        for node in nodes:
            node.run_command("db", "create", "-c", str(node.config_path)).check_returncode()
            stack.enter_context(node)
        nodes[0].ctl("clusterer_shtag_set_active", tag="vip")
        wait_for(lambda: nodes[1].ctl("cluster_status")["Failover"]["members"][0]["role"] == "active")
        wait_for(lambda: all(node.cluster_status()["synced"] for node in nodes))
        sites = [ConsoleSite(node, port, carrier, stack) for node, port in zip(nodes, ports, strict=True)]
        wait_for(lambda: all(site.api.is_up() for site in sites))
        sites[0].populate()
        assert [site.register(RESIDENT) for site in sites] == [200, 200]
        yield sites


class Desk:
    """An administrator at one node's console, with a new customer who has no phone."""

    def __init__(self, site: ConsoleSite, peer: ConsoleSite, extension: str) -> None:
        self.sites = (peer, site)  # the peer is checked first, so that it gets no time to catch up
        self.staff = site.log_in("admin")
        self.user, self.number = f"{extension}@{ACME}", f"+13125550{extension}"
        self.url = f"/customers/{self.user}"
        self.submit(f"/tenants/{ACME}", "/customers/add", id=extension, password=PASSWORD, number=self.number)

    def submit(self, *arguments, **fields) -> str:
        page = self.staff.submit(*arguments, **fields)
        assert (page.status, PENDING in page.text) == (200, False), page.text
        return page.text

    def register(self, password: str = PASSWORD) -> list[int]:
        """Return the status of the customer's REGISTER on each node."""
        return [site.register(self.user, password) for site in self.sites]

    def call(self, number: str, carrier_status: int = 0) -> list[int]:
        """Return the status of a call on each node. With `carrier_status`, it must reach the carrier."""
        statuses = []
        for site in self.sites:
            invite, caller = site.dial(RESIDENT, number), site.phones[RESIDENT]
            site.carrier.server = caller.server
            if carrier_status:
                site.carrier.respond(site.carrier.expect(method="INVITE"), carrier_status, "Rejected")
                site.carrier.expect(method="ACK")
            caller.send_ack_for_failure(invite, response := caller.receive_final_response("INVITE"))
            statuses.append(response.status)
        return statuses


@pytest.fixture(params=["active", "standby"])
def desk(request, pair):
    return Desk(*(pair if request.param == "active" else pair[::-1]), str(next(_extensions)))


def test_new_number_and_setting(desk):
    number = desk.number.replace("5550", "5551")
    assert desk.call(number) == [404, 404]
    desk.submit(desk.url, "/numbers", id=number)
    assert desk.call(number) == [480, 480]
    desk.submit(desk.url, "/settings", {"settings.forward_always": OUTSIDE})
    assert desk.call(number, carrier_status=480) == [480, 480]


def test_password_and_suspension(desk):
    assert desk.register() == [200, 200]
    password = re.search(r"The password is (\w+)", desk.submit(desk.url, "/password"))[1]
    assert desk.register() + desk.register(password) == [401, 401, 200, 200]
    desk.submit(desk.url, "/suspend")
    assert desk.register(password) == [403, 403]
    desk.submit(desk.url, "/resume")
    assert desk.register(password) == [200, 200]


def test_disabled_carrier(desk):
    desk.submit("/carriers/north", "/disable")
    assert desk.call(OUTSIDE) == [503, 503]
    desk.submit("/carriers/north", "/enable")
    assert desk.call(OUTSIDE, carrier_status=486) == [486, 486]


def test_ended_call(pair, desk):
    active, caller = pair[0], pair[0].phones[RESIDENT]
    active.carrier.server = caller.server
    active.answer(caller, active.dial(RESIDENT, OUTSIDE), active.carrier)

    def count_calls():
        return [site.api.request("GET", "calls").body["total"] for site in desk.sites]

    wait_for(lambda: count_calls() == [1, 1])
    desk.submit("/calls", "/call/end")
    assert count_calls() == [0, 0]
    for party in (caller, active.carrier):
        party.respond(party.expect(method="BYE"), 200, "OK")


def test_page_names_the_stopped_peer_which_then_catches_up(pair):
    active, standby = pair
    desk = Desk(active, standby, "300")
    assert desk.register() == [200, 200]
    standby.server.stop()
    for page, action in ((desk.url, "/suspend"), ("/carriers/north", "/disable")):
        assert re.search(f"{PENDING}[^.]*node 2", text := desk.staff.submit(page, action).text), text
    assert active.register(desk.user) == 403
    standby.server.start()
    wait_for(lambda: standby.server.cluster_status()["synced"])
    wait_for(lambda: standby.register(desk.user) == 403)
    wait_for(lambda: standby.api.request("GET", "carriers/north").body["state"] == "disabled")
    desk.staff.submit("/carriers/north", "/enable")
