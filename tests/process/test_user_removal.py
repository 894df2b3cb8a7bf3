"""Removing a user or changing a password takes effect on every node of a cluster."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone
from tests.process import cluster_harness
from tests.process.cluster_harness import Pair, clusterer, has_binding, peer_of, start_both
from tests.support.servers.process_harness import SOURCES, Server, frozen, wait_for
from workers.control.client import send_command
from workers.storage.setup import create_tables
from workers.storage.subscribers import add_user, list_subscribers, remove_user

pytestmark = pytest.mark.compiled

ACCEPTED = (200, 404)  # REGISTER, and an INVITE to a user who is not registered
CHALLENGED = (401, 407)


def start_cluster(pair: Pair, urls: list[str], more: str = "") -> tuple[Server, Server]:
    """Start two nodes, on one database or two, with alice's credentials cached on both."""
    for url in set(urls):
        create_tables(url)
        add_user(url, "alice", "example.com", "example.com", "secret")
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


def run_db_command(server: Server, command: str, password: str = "") -> None:
    arguments = ["-m", "workers", "db", command, "alice@example.com", "-c", str(server.config_path)]
    subprocess.run([sys.executable, *arguments], cwd=SOURCES, input=password, text=True, check=True)


def is_cached(server: Server) -> bool:
    response = send_command(server.runtime_dir, "auth_show", ["alice", "example.com"])
    return response.get("result", {}).get("state") == "known"


def assert_alice_is_gone(*nodes: Server) -> None:
    for node in nodes:
        wait_for(lambda node=node: not is_cached(node) and not has_binding(node, "alice"))
        assert attempts(node) == CHALLENGED


def test_remove_user_with_a_shared_database(pair, shared_url):
    one, other = start_cluster(pair, [shared_url] * 2)
    run_db_command(one, "remove-user")
    assert_alice_is_gone(one, other)


def test_removed_user_is_denied_before_the_row_is_replicated(pair, tmp_path):
    urls = [f"sqlite:///{tmp_path}/{name}.db" for name in ("one", "other")]
    one, other = start_cluster(pair, urls, "provisioned = true")
    wait_for(lambda: "provisioned" in (tmp_path / "one.db").read_text("latin-1"))
    storage = one.children()["storage"]
    os.kill(storage, signal.SIGSTOP)  # holds the deleted row back from the other database
    with ThreadPoolExecutor() as pool:
        removal = pool.submit(run_db_command, one, "remove-user")
        try:
            assert_alice_is_gone(other)
            assert list_subscribers(urls[1]) == ["alice@example.com"]
        finally:
            os.kill(storage, signal.SIGCONT)
        removal.result()
    assert list_subscribers(urls[1]) == [], "the command waits for the row"
    assert_alice_is_gone(one, other)

    run_db_command(one, "add-user", "new")
    wait_for(lambda: attempts(other, "new") == ACCEPTED)


def test_old_password_is_rejected_on_all_nodes(pair, shared_url):
    one, other = start_cluster(pair, [shared_url] * 2)
    run_db_command(one, "add-user", "new")
    wait_for(lambda: attempts(other) == CHALLENGED)  # the cache may already hold the new password, for outages
    for node in (one, other):
        assert attempts(node) == CHALLENGED
        assert attempts(node, "new") == ACCEPTED


@pytest.mark.parametrize("arguments", [("alice", "example.com"), ()], ids=["one user", "all users"])
def test_user_deleted_by_sql_is_rejected_after_auth_drop(pair, shared_url, arguments):
    one, other = start_cluster(pair, [shared_url] * 2)
    assert remove_user(shared_url, "alice", "example.com")
    assert attempts(one) == attempts(other) == ACCEPTED, "the credentials are still cached"
    assert one.ctl("auth_drop", *arguments) == "OK"
    one.ctl("ul_rm", "location", "alice@example.com")
    assert_alice_is_gone(one, other)


def test_unreachable_node_gets_the_removal_when_it_returns(pair, shared_url, monkeypatch):
    # On a busy machine, the supervisor would replace the frozen processes before the command ends.
    settings = cluster_harness.SETTINGS.replace("hang_seconds = 10", "hang_seconds = 120")
    monkeypatch.setattr(cluster_harness, "SETTINGS", settings)
    one, other = start_cluster(pair, [shared_url] * 2)
    with frozen(other.children()["storage"]):  # a standby's storage process also notices the missing row
        with frozen(clusterer(other)):
            wait_for(lambda: peer_of(one)["link_state"] != "Up")
            run_db_command(one, "remove-user")
            assert is_cached(other)
        wait_for(lambda: not is_cached(other))
    assert_alice_is_gone(one, other)
