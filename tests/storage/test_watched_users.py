"""What SQL changes in the table `subscriber` takes effect within seconds, with every kind of database."""

from __future__ import annotations

from sqlalchemy import text

from loadtests.nodes.servers import wait_for
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone
from tests.support.servers.subscribers import add_user
from workers.storage.user_scanner import FINGERPRINT_FILE


def test_new_password_and_deletion_take_effect(url, engine, make_node):
    for name in ("alice", "bob", "carol"):
        add_user(url, name, "example.com", "example.com", "secret")
    node = make_node(f'urls = ["{url}"]', '[auth]\nenabled = true\nalgorithms = ["MD5"]\n').start()

    def register(name: str) -> int:
        with Phone(name, ("127.0.0.1", node.port)) as phone:
            return phone.send_request_with_digest_auth("REGISTER", "", Credentials(name, "secret")).status

    assert [*map(register, ("alice", "bob", "carol"))] == [200, 200, 200]
    wait_for((node.runtime_dir / FINGERPRINT_FILE).exists)
    with engine.begin() as connection:
        connection.execute(text(f"UPDATE subscriber SET ha1 = '{'0' * 32}' WHERE username = 'alice'"))
        connection.execute(text("DELETE FROM subscriber WHERE username = 'bob'"))
    wait_for(lambda: not node.is_registered("alice") and register("bob") == 401, 5)
    assert (register("alice"), node.is_registered("carol")) == (401, True)
