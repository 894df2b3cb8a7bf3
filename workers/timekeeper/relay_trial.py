"""Lets a cluster node prove that its own media relay can open a session, because a standby's calls never try that.

A relay also responds to pings if it cannot bind a port, as with an `interface` that the machine lacks.
"""

from __future__ import annotations

import secrets
import socket
import threading
from collections.abc import Callable
from typing import Final

from proxy.features.media.bencode import BencodeValue, bencode_dumps
from proxy.features.media.relays import NgResponse, parse_ng_response
from proxy.shm.named_integers import NamedSharedIntegers
from proxy.shm.node_health import RELAY_REJECTS_SESSIONS_KEY, RELAY_UNTRIED_KEY, publish_health_value

_INTERVAL_S: Final = 60.0  # rtpengine logs each session
_RETRY_INTERVAL_S: Final = 5.0
_RESPONSE_TIMEOUT_S: Final = 2.0
# The stream is inactive, so the relay sends nothing to this address.
_OFFER: Final = (
    "v=0\r\no=- 1 1 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\nm=audio 9 RTP/AVP 0\r\na=inactive\r\n"
)


def can_open_session(control_address: str) -> bool | None:
    """Return whether a relay accepts an offer; None if it does not respond."""
    host, _, port = control_address.rpartition(":")
    session: dict[str, BencodeValue] = {"call-id": f"sipherd-trial-{secrets.token_hex(8)}", "from-tag": "trial"}
    try:
        family, *_, address = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as connection:
            connection.settimeout(_RESPONSE_TIMEOUT_S)
            connection.connect(address)
            try:
                return b"sdp" in _run_command(connection, {"command": "offer", "sdp": _OFFER, **session})
            finally:
                _run_command(connection, {"command": "delete", "delete-delay": 0, **session})
    except OSError:
        return None


def _run_command(connection: socket.socket, command: dict[str, BencodeValue]) -> NgResponse:
    connection.send(secrets.token_hex(8).encode() + b" " + bencode_dumps(command))
    return parse_ng_response(connection.recv(65_535).partition(b" ")[2], False)


class RelayTrial:
    """Runs the trials in a thread, one at a time, and publishes their results for the health check."""

    def __init__(self, conditions: NamedSharedIntegers, trial: Callable[[str], bool | None] = can_open_session) -> None:
        self._conditions, self._trial = conditions, trial
        self._started_at = -_INTERVAL_S
        self._result: bool | None = True
        self.thread: threading.Thread | None = None

    def tick(self, now: float, find_relay: Callable[[], str]) -> None:
        """Publish the last result, and start a trial if one is due. `find_relay` returns "" if there is none to try."""
        if self.thread is not None and self.thread.is_alive():
            return
        if self._started_at > -_INTERVAL_S:  # after a restart of this process, the former result holds until then
            publish_health_value(self._conditions, RELAY_UNTRIED_KEY, self._result is None)
            if self._result is not None:
                publish_health_value(self._conditions, RELAY_REJECTS_SESSIONS_KEY, not self._result)
        if now >= self._started_at + (_INTERVAL_S if self._result else _RETRY_INTERVAL_S):
            self._started_at, self._result = now, True
            if relay := find_relay():
                self.thread = threading.Thread(target=self._run, args=[relay], daemon=True)
                self.thread.start()

    def _run(self, relay: str) -> None:
        self._result = self._trial(relay)
