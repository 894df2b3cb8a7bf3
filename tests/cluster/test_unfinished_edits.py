"""The tutorial's pair with edits on its disks that are unfinished or wrong."""

import sqlite3
import ssl
import tarfile
from contextlib import closing

import pytest

from loadtests.machine.namespaces import VIRTUAL_IP
from loadtests.nodes.servers import wait_for
from tests.support.servers.tutorial_pair import tutorial_pair


def list_problems(node):
    return [text for text in node.ctl("cluster_status")["Failover"]["problems"] if "would not start again" in text]


@pytest.mark.compiled
def test_renewal_ignores_them_and_a_typing_error_is_reported_and_undone(tmp_path):
    with tutorial_pair(tmp_path, "\n[workers]\nudp = 1\ndrain_seconds = 1\n") as pair:
        pair.start()
        node = pair.standby
        policy = node.directory / "routing.py"
        finished = policy.read_text()
        policy.write_text(f"{finished}\nUNFINISHED = 1\n")
        node.install_certificate()
        assert "reloaded" not in node.sipherd("sipherd cluster apply --certificates")
        wait_for(lambda: ssl.get_server_certificate((VIRTUAL_IP, 5061)) == (node.directory / "tls.crt").read_text())
        assert (pair.active.directory / "routing.py").read_text() == finished
        pair.wait_until_ready()  # the false alarm: a valid edit is no problem

        policy.write_text(finished)
        for each in pair.nodes:
            with (each.directory / "sipherd.toml").open("a") as file:
                file.write("lisen = 1\n")
        wait_for(lambda: len(list_problems(node)) == 2)
        assert "service: on node 1" in node.sipherd("sipherd cluster status", status=2)
        archive = tmp_path / "backup.tar.gz"
        for syntax_error in ("", "[unfinished\n"):
            for each in pair.nodes:
                with each.config_path.open("a") as file:
                    file.write(syntax_error)
            for command in ("user suspend +4930555101", "user list", f"backup {archive}"):
                assert "The last applied version is used instead" in node.sipherd(f"sipherd {command}")
            assert "since the last version: sipherd.toml." in node.sipherd("sipherd cluster versions")
            with tarfile.open(archive) as files:
                saved = files.extractfile("config/0-sipherd.toml").read()
            assert b"[cluster]" in saved
            assert b"lisen" not in saved
        node.sipherd("sipherd cluster apply --undo")
        pair.wait_until_ready()
        assert not any(each.count_tracebacks() for each in pair.nodes)


@pytest.mark.compiled
def test_replicated_table_is_added_node_by_node_once_both_have_it(tmp_path):
    def list_kinds():
        return {each["kind"] for each in pair.active.failover()["problem_details"]}

    with tutorial_pair(tmp_path, "\n[workers]\nudp = 1\ndrain_seconds = 1\n") as pair:
        pair.start()
        node, path = pair.standby, pair.standby.config_path
        path.write_text(path.read_text().replace("provisioned = true", 'provisioned = ["+routes"]'))
        assert "lacks the table routes" in node.sipherd("sipherd cluster apply --restart", status=1)
        for each in pair.nodes:
            with closing(sqlite3.connect(each.directory / "var/sipherd.db")) as database:
                database.execute("CREATE TABLE routes (prefix VARCHAR(16) PRIMARY KEY)")
        node.stop()
        node.start()
        # `apply --restart` passes a difference, and nothing else.
        wait_for(lambda: "has a different [cluster] provisioned" in str(pair.active.failover()["problems"]), 30)
        wait_for(lambda: list_kinds() == {"difference"}, 30)
        pair.active.sipherd("sipherd cluster switchover --ignore difference")
