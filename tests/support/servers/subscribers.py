"""Subscriber accounts and settings for servers that require digest authentication."""

from __future__ import annotations

from loadtests.nodes.servers import DOMAIN, Sipherd
from workers.storage.setup import create_tables
from workers.storage.subscribers import add_user

PASSWORD = "correct-horse"
USERS = ("alice", "bob")
# SIPp gives up on an algorithm that it does not know.
SETTINGS = '[auth]\nenabled = true\nalgorithms = ["MD5"]\n[storage]\nurls = ["sqlite:///users.db"]\n'


def add_users(server: Sipherd) -> None:
    """Create the server's subscriber database with the test users."""
    url = f"sqlite:///{server.config_path.parent}/users.db"
    create_tables(url)
    for user in USERS:
        add_user(url, user, DOMAIN, DOMAIN, PASSWORD)
