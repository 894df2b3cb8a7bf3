"""With all servers of a Galera cluster listed, commands and the API write once, also while the first is down.

One server under two URLs stands for the cluster. `loadtests.reliability.galera` has several.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from loadtests.databases.sql_server import SqlServer
from loadtests.machine.ports import find_free_port
from loadtests.reliability.galera import GaleraNode, find_galera_library
from sipherd.cli.command_line import run_command
from tests.storage.conftest import session_server
from tests.support.servers.api_node import SECRET, start_api_node
from workers.storage.setup import read_database

pytestmark = pytest.mark.skipif(not find_galera_library(), reason="Galera is not installed")


class FirstNode(GaleraNode):
    def __init__(self, directory):
        super().__init__(directory, "127.0.0.11")
        self.set_cluster_peers([])


@pytest.fixture(scope="module")
def galera() -> Iterator[SqlServer]:
    yield from session_server(FirstNode)


def test_commands_and_the_api_use_one_server_that_is_up(galera, make_node, capsys, tmp_path):
    url, node = galera.url("sip"), make_node("")
    urls = [url.replace(f":{galera.port}/", f":{find_free_port()}/"), url, f"{url}?connect_timeout=9"]
    node.configure(f"urls = {urls!r}")

    def run(*words: str) -> list[str]:
        assert not run_command([*words, "-c", str(node.config_path)])
        return capsys.readouterr().out.splitlines()

    assert run("db", "create")[0] == run("db", "upgrade")[0] == "database 0: skipped, because the server is down."
    (file := tmp_path / "users.csv").write_text("username,password\nalice@example.com,secret\n")
    assert run("db", "import", str(file)) == ["database 1: 1 added, 0 changed, 0 unchanged."]
    api = start_api_node(node, urls)
    api.request_and_assert_status(201, "PUT", "users/bob@example.com", {"password": SECRET})
    run("user", "remove", "alice@example.com")
    assert run("user", "list") == ["bob@example.com"]


def test_connection_waits_for_the_commits_of_other_servers(galera):
    query = "SELECT @@session.wsrep_sync_wait"
    assert read_database(galera.url("sip"), lambda connection: connection.exec_driver_sql(query).scalar()) == 7
