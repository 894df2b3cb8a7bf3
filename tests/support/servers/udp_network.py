"""Connects automatic user agents to a real server over UDP."""

from __future__ import annotations

import select
import socket
import time
from collections.abc import Callable
from typing import Any

from tests.support.features.toll_fraud_agents import Agent
from tests.support.servers.process_harness import START_TIMEOUT_S


class UdpNetwork:
    """A socket for each agent. `server` may be changed, to send to another node."""

    def __init__(self, server: tuple[str, int]) -> None:
        self.server = server
        self.sockets: dict[Agent, socket.socket] = {}

    def attach(self, agent: Agent) -> None:
        """Open the agent's socket."""
        self.sockets[agent] = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.sockets[agent].bind((agent.host, int(agent.hostport.rpartition(":")[2])))

    def send(self, agent: Agent, data: bytes) -> None:
        """Send a message to the server."""
        self.sockets[agent].sendto(data, self.server)

    def until(self, condition: Callable[[], Any]) -> Any:
        """Deliver messages until `condition` returns something."""
        deadline = time.monotonic() + START_TIMEOUT_S
        while True:
            ready = select.select([*self.sockets.values()], [], [], 0.02)[0]
            for agent, sock in self.sockets.items():
                if sock in ready:
                    agent.receive(sock.recv(65_535))
            if not ready and (result := condition()):
                return result
            assert time.monotonic() < deadline

    def close(self) -> None:
        """Close all sockets."""
        for sock in self.sockets.values():
            sock.close()
