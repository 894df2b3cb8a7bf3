"""Kills all workers at a chosen point in a call."""

from __future__ import annotations

import os
import signal

from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.party import MESSAGE_WAIT_TIMEOUT_S, AutoReplyUserAgent
from loadtests.phones.wire import ReceivedSipMessage


class WorkerCrash:
    """Kills all workers when a party receives a request such as "INVITE" or "NOTIFY 200 OK"."""

    def __init__(self, server: Sipherd, party: AutoReplyUserAgent, when: str, trigger: str) -> None:
        self.server = server
        self.method, _, self.text = trigger.partition(" ")
        self.killed: list[int] = []
        setattr(party, f"{when}_response_callback", self.on_request)

    def on_request(self, request: ReceivedSipMessage) -> None:
        """Kill the workers at the first matching request."""
        if request.method == self.method and self.text in request.body and not self.killed:
            self.killed.extend(self.server.worker_pids())
            for pid in self.killed:
                os.kill(pid, signal.SIGKILL)

    def wait(self) -> None:
        """Wait until the workers have been killed, which happens after the request is recorded."""
        assert wait_until(lambda: self.killed, MESSAGE_WAIT_TIMEOUT_S)
