"""`GET /ready` waits for the first contact with the database, and ignores later outages."""

import os
import signal
from contextlib import closing
from http.client import HTTPConnection

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import wait_for
from workers.storage.setup import create_tables


def test_node_is_ready_once_it_has_reached_its_database(make_node, tmp_path):
    def probe(path):
        with closing(HTTPConnection("127.0.0.1", port)) as client:
            client.request("GET", path)
            return client.getresponse().status

    def crash_storage():
        os.kill(pid := node.storage_pid(), signal.SIGKILL)
        wait_for(lambda: node.storage_pid() not in (0, pid))
        wait_for(lambda: f"storage[{node.storage_pid()}]: database is down" in node.log)

    port, directory = find_free_port(), tmp_path / "database"
    url = f"sqlite:///{directory}/sipherd.db"
    directory.touch()  # not a directory yet
    storage = f'urls = ["{url}"]\nmode = "single-instance-sql-write-through"'
    node = make_node(storage, f'[metrics]\nlisten = "127.0.0.1:{port}"').start()
    wait_for(lambda: probe("/live") == 200)
    assert probe("/ready") == 503
    directory.unlink()
    directory.mkdir()
    create_tables(url)
    wait_for(lambda: probe("/ready") == 200)
    directory.rename(tmp_path / "gone")
    directory.touch()
    crash_storage()
    wait_for(lambda: probe("/live") == 200)
    assert probe("/ready") == 200
