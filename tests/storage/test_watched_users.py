"""What SQL changes in the table `subscriber` takes effect within seconds, with every kind of database."""

from __future__ import annotations

from sqlalchemy import text

from loadtests.nodes.servers import wait_for
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone
from sipherd.cli.command_line import run_command
from tests.storage.conftest import only_on
from tests.support.servers.subscribers import add_user
from workers.settings.phones import AuthSettings
from workers.storage.setup import read_database
from workers.storage.user_scanner import FINGERPRINT_FILE, UserTableScanner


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


@only_on("mariadb", "postgresql")
def test_user_of_a_long_transaction_is_found_after_a_later_one(engine, url, tmp_path):
    """Both transactions begin in one second, which is all that MariaDB records of a table's last change."""
    scanner = UserTableScanner(AuthSettings(), tmp_path)
    insert = text("INSERT INTO subscriber (username, domain) VALUES (:name, 'example.com')")

    def scan() -> list[list[str]]:
        with engine.begin() as connection:
            if engine.name != "postgresql":
                connection.execute(text("SET timestamp = UNIX_TIMESTAMP() + 60"))  # a minute later
            return scanner.scan(connection, 0.0).keys_by_table.get("subscriber", [])

    scan()
    with engine.connect() as slow, engine.connect() as quick:
        slow.execute(insert, {"name": "slow"})
        quick.execute(insert, {"name": "quick"})
        quick.commit()
        assert scan() == [["quick", "example.com"]]
        slow.commit()
    assert scan() == [["slow", "example.com"]]


@only_on("sqlite")
def test_node_and_commands_read_while_another_program_writes(url, engine, make_node, capsys):
    add_user(url, "alice", "example.com", "example.com", "secret")
    storage = f'urls = ["{url}"]\nmode = "single-instance-sql-write-back"\ninterval_seconds = 1'
    node = make_node(storage, '[auth]\nenabled = true\nalgorithms = ["MD5"]\n').start()
    wait_for(lambda: "rows loaded" in node.log)
    with engine.begin(), Phone("alice", ("127.0.0.1", node.port)) as phone:  # this takes the write lock
        assert phone.send_request_with_digest_auth("REGISTER", "", Credentials("alice", "secret")).status == 200
        wait_for(lambda: "writes wait for another program's lock" in node.log)
        for words in ("health", "user show alice", "user list", "tenant list", "db export", "db check", "db rows"):
            assert not run_command([*words.split(), "-c", str(node.config_path)]), capsys.readouterr()
        assert node.ctl("db_status")["databases"][0]["state"] == "up"
    wait_for(lambda: read_database(url, lambda connection: connection.scalar(text("SELECT count(*) FROM location"))))
    assert "database is down" not in node.log
