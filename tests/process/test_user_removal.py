"""Removing a user or changing a password takes effect on every node of a cluster."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import pytest

from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone
from tests.process.cluster_harness import Pair, clusterer, has_binding, peer_of, start_both
from tests.support.servers.process_harness import SOURCES, Server, frozen, wait_for
from tests.support.servers.subscribers import add_user, remove_user
from workers.control.client import send_command
from workers.storage.setup import create_tables
from workers.storage.subscribers import list_subscribers

pytestmark = pytest.mark.compiled

ACCEPTED = (200, 404)  # REGISTER, and an INVITE to a user who is not registered
CHALLENGED = (401, 407)


def start_cluster(pair: Pair, urls: list[str]) -> tuple[Server, Server]:
    """Start two nodes, on one database or two, with alice's credentials cached on both."""
    for url in set(urls):
        create_tables(url)
        add_user(url, "alice", "example.com", "example.com", "secret")
    more = "provisioned = false" * (urls[0] == urls[1])
    one, other = (
        pair.node(
            number,
            pair.url(3 - number),
            f'insecure = true\n{more}\n[storage]\nurls = ["{url}"]\n[auth]\nenabled = true',
        )
        for number, url in enumerate(urls, 1)
    )
    start_both(one, other)
    assert attempts(one) == attempts(other) == ACCEPTED
    return one, other


@pytest.fixture
def shared_url(tmp_path):
    return f"sqlite:///{tmp_path}/shared.db"


def attempts(server: Server, password: str = "secret") -> tuple[int, int]:
    """Return the final statuses of alice's REGISTER and INVITE."""
    with Phone("alice", ("127.0.0.1", server.port)) as phone:
        register = phone.send_request_with_digest_auth("REGISTER", "", Credentials("alice", password))
        return register.status, phone.send_request_with_digest_auth(
            "INVITE", "bob", Credentials("alice", password)
        ).status


def run_user_command(server: Server, command: str, password: str = "", check: bool = True) -> None:
    arguments = ["-m", "sipherd", "user", command, "alice@example.com", "-c", str(server.config_path)]
    subprocess.run([sys.executable, *arguments], cwd=SOURCES, input=password, text=True, check=check)


def is_cached(server: Server) -> bool:
    response = send_command(server.runtime_dir, "auth_show", ["alice", "example.com"])
    return response.get("result", {}).get("state") == "known"


def assert_alice_is_gone(*nodes: Server) -> None:
    for node in nodes:
        wait_for(lambda node=node: not is_cached(node) and not has_binding(node, "alice"))
        assert attempts(node) == CHALLENGED


def test_remove_user_with_a_shared_database(pair, shared_url):
    one, other = start_cluster(pair, [shared_url] * 2)
    run_user_command(one, "remove")
    assert_alice_is_gone(one, other)


def test_removed_user_is_denied_before_the_row_is_replicated(pair, tmp_path):
    urls = [f"sqlite:///{tmp_path}/{name}.db" for name in ("one", "other")]
    one, other = start_cluster(pair, urls)
    wait_for(lambda: "provisioned" in (tmp_path / "one.db").read_text("latin-1"))
    storage = one.children()["storage"]
    os.kill(storage, signal.SIGSTOP)  # holds the deleted row back from the other database
    with ThreadPoolExecutor() as pool:
        removal = pool.submit(run_user_command, one, "remove")
        try:
            assert_alice_is_gone(other)
            assert list_subscribers(urls[1]) == ["alice@example.com"]
        finally:
            os.kill(storage, signal.SIGCONT)
        removal.result()
    assert list_subscribers(urls[1]) == [], "the command waits for the row"
    assert_alice_is_gone(one, other)

    run_user_command(one, "add", "new")
    wait_for(lambda: attempts(other, "new") == ACCEPTED)


def test_old_password_is_rejected_on_all_nodes(pair, shared_url):
    one, other = start_cluster(pair, [shared_url] * 2)
    run_user_command(one, "set-password", "new")
    wait_for(lambda: attempts(other) == CHALLENGED)  # the cache may already hold the new password, for outages
    for node in (one, other):
        assert attempts(node) == CHALLENGED
        assert attempts(node, "new") == ACCEPTED


def test_user_deleted_by_sql_is_rejected_within_seconds(pair, shared_url):
    one, other = start_cluster(pair, [shared_url] * 2)
    assert remove_user(shared_url, "alice", "example.com")
    for node in (one, other):  # in turn, because further attempts at the first node would be throttled
        wait_for(lambda node=node: attempts(node) == CHALLENGED, 5)
    assert_alice_is_gone(one, other)


def register(server: Server, password: str) -> int:
    """Register a further phone of alice, and return its port."""
    with Phone("alice", ("127.0.0.1", server.port)) as phone:
        assert phone.send_request_with_digest_auth("REGISTER", "", Credentials("alice", password)).status == 200
        return int(phone.port)


def list_ports(server: Server) -> set[int]:
    response = send_command(server.runtime_dir, "ul_show_contact", ["location", "alice@example.com"])
    contacts = response.get("result", {}).get("Contacts", ())
    return {int(re.findall(r":(\d+)", each["Contact"])[0]) for each in contacts}


def write_password(interface: str, server: Server, url: str, password: str) -> None:
    if interface == "command":
        run_user_command(server, "set-password", password)
    elif interface == "SQL":
        add_user(url, "alice", "example.com", "example.com", password)
    else:
        arguments = ["-m", "sipherd", "db", "import", "-", "-c", str(server.config_path)]
        rows = f"username,password\nalice,{password}\n"
        subprocess.run([sys.executable, *arguments], cwd=SOURCES, input=rows, text=True, check=True)


@pytest.mark.parametrize("databases", [("one", "other"), ("shared", "shared")], ids=["replicated", "shared"])
def test_new_password_ends_only_the_registrations_of_the_old_one(pair, tmp_path, databases):
    urls = [f"sqlite:///{tmp_path}/{name}.db" for name in databases]
    nodes = one, other = start_cluster(pair, urls)
    one.ctl("ul_add", "location", "alice@example.com", "sip:pbx@127.0.0.1:9", "0")
    for old, interface in pairwise(("secret", "command", "CSV", "SQL")):
        thieves = {register(one, old), register(other, old)}
        write_password(interface, one, urls[0], old)
        time.sleep(3.5)  # three scans; after that, a wrong password makes a node read the user again
        assert all(thieves <= list_ports(node) for node in nodes), "the same password drops nobody"
        write_password(interface, one, urls[0], interface)
        if interface != "SQL":
            assert not thieves & list_ports(one)
        owner = register(one, interface)  # before the next scan
        wait_for(lambda owner=owner: list_ports(one) == list_ports(other) == {owner, 9}, 10)
        time.sleep(2.5)
        assert list_ports(one) == list_ports(other) == {owner, 9}


def test_suspension_reaches_a_peer_with_its_own_database(pair, tmp_path):
    one, other = start_cluster(pair, [f"sqlite:///{tmp_path}/{name}.db" for name in ("one", "other")])
    run_user_command(one, "suspend")
    assert attempts(other) == (403, 403)


def test_unreachable_node_gets_the_removal_when_it_returns(pair, shared_url):
    one, other = start_cluster(pair, [shared_url] * 2)
    with frozen(other.children()["storage"]):  # a standby's storage process also notices the missing row
        with frozen(clusterer(other)):
            wait_for(lambda: peer_of(one)["link_state"] != "Up")
            run_user_command(one, "remove", check=False)  # a standby fails without its peer's confirmation
            assert is_cached(other)
        wait_for(lambda: not is_cached(other))
    assert_alice_is_gone(one, other)
