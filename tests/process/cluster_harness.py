"""Helpers that run real servers as cluster nodes and query their state."""

from __future__ import annotations

from typing import Any

from loadtests.machine.ports import find_free_port
from loadtests.phones.phone import Phone
from tests.support.servers.process_harness import SETTINGS, Server, ServerFactory, is_alive, wait_for
from workers.control.client import send_command

NODE_SETTINGS = """
[node]
id = NODE
secret = "0123456789abcdef"
domains = ["example.com"]
"""
CLUSTER = """
[cluster]
bind = "tcp://127.0.0.NODE:CLUSTER_PORT"
beat_ms = 50
silence_ms = 1500
seed_fallback_interval = 0
tags = { vip = "backup" }
"""


class Pair:
    """A factory of nodes for one cluster; `more` adds [cluster] settings."""

    def __init__(self, make: ServerFactory) -> None:
        self.make = make
        self.port = find_free_port(2)  # data and heartbeat ports
        self.secret = "0123456789abcdef"

    def node(self, number: int, peers: str, more: str = "insecure = true") -> Server:
        text = SETTINGS.replace('[node]\nruntime_dir = "var"', NODE_SETTINGS.strip())
        text = text.replace("0123456789abcdef", self.secret)
        text += CLUSTER + f"peers = {{ {peers} }}\nseed = {str(number == 1).lower()}\n{more}\n"
        text = text.replace("CLUSTER_PORT", str(self.port)).replace("NODE", str(number))
        return self.make(text, "sip")

    def url(self, number: int) -> str:
        return f'{number} = "tcp://127.0.0.{number}:{self.port}"'


def start_both(one: Server, other: Server) -> tuple[Server, Server]:
    one.start()
    other.start()
    wait_for(lambda: status(one)["synced"] and status(other)["synced"])
    return one, other


def status(server: Server) -> dict[str, Any]:
    clusters: list[dict[str, Any]] = server.ctl("cluster_status")["Clusters"]
    return clusters[0] if clusters else {"synced": False, "digest": "", "records": 0}


def peer_of(server: Server) -> dict[str, Any]:
    """Return a node's clusterer_list entry for its first peer."""
    peer: dict[str, Any] = server.ctl("clusterer_list")["Clusters"][0]["Nodes"][0]
    return peer


def statistic(server: Server, name: str) -> int:
    return int(server.ctl("get_statistics", [f"sipherd:cluster_{name}"])[f"sipherd:cluster_{name}"])


def register(server: Server, user: str, cseq: int = 1, expires: int = 600) -> None:
    with Phone(user, ("127.0.0.1", server.port)) as phone:
        phone.cseq = cseq - 1
        phone.register(expires, f"<sip:{user}@127.0.0.1:5999>", user)


def has_binding(server: Server, user: str) -> bool:
    """Return True if a user is registered, using a command that is cheap enough to poll."""
    response = send_command(server.runtime_dir, "ul_show_contact", ["location", user])
    assert "result" in response or response["error"]["message"] == "AOR not found", response
    return "result" in response


def phones(server: Server) -> list[dict[str, Any]]:
    domains = server.ctl("ul_dump")["Domains"]
    return [row for domain in domains for row in domain["AORs"]]


def are_equal(one: Server, other: Server) -> bool:
    first, second = status(one), status(other)
    return bool(first["digest"] == second["digest"] and first["synced"] and second["synced"])


def clusterer(server: Server) -> int:
    """Return the clusterer's PID, waiting until a killed one has been replaced."""

    def live_pid() -> int:
        pid = server.children().get("clusterer", 0)
        return pid if pid and is_alive(pid) else 0

    return int(wait_for(live_pid))
