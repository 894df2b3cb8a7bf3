"""Subscriber accounts and settings for servers that require digest authentication."""

from __future__ import annotations

from loadtests.nodes.servers import DOMAIN, Sipherd
from workers.storage.setup import create_tables, open_database, report_database_errors
from workers.storage.subscribers import (
    SubscriberWriteResult,
    UserAddress,
    build_password_update,
    delete_user,
    write_users,
)

PASSWORD = "correct-horse"
USERS = ("alice", "bob")
# SIPp gives up on an algorithm that it does not know.
SETTINGS = '[auth]\nenabled = true\nalgorithms = ["MD5"]\n[storage]\nurls = ["sqlite:///users.db"]\n'


def add_user(
    url: str, name: str, domain: str, realm: str, password: str, store_plaintext: bool = False
) -> SubscriberWriteResult:
    """Add a user to a database, or change its password, without telling any server."""
    user = build_password_update(name, domain, realm, password, store_plaintext)
    with open_database(url) as engine, report_database_errors(engine), engine.begin() as connection:
        return write_users(connection, [user], store_plaintext)[0]


def remove_user(url: str, name: str, domain: str) -> list[UserAddress]:
    """Delete a user from a database, without telling any server. Return the user and its aliases."""
    with open_database(url) as engine, report_database_errors(engine), engine.begin() as connection:
        return delete_user(connection, name, domain)


def add_users(server: Sipherd) -> None:
    """Create the server's subscriber database with the test users."""
    url = f"sqlite:///{server.config_path.parent}/users.db"
    create_tables(url)
    for user in USERS:
        add_user(url, user, DOMAIN, DOMAIN, PASSWORD)
