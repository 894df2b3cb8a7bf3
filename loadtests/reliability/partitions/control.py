"""Measures for how long the service is gone, and the same for a second address that plain keepalived moves."""

from __future__ import annotations

import shutil
import socket
import subprocess
import threading
import time
from contextlib import suppress
from itertools import pairwise
from typing import Final

from loadtests.machine import processes
from loadtests.reliability.ledger.pair import HighAvailabilityNode
from loadtests.reliability.ledger.traffic import PHONES_IP, VIRTUAL_IP

_CONTROL_IP: Final = "192.0.2.101"
_INTERVAL_S: Final = 0.1
_ELECTION_S: Final = 1.5
_STUN_BINDING_REQUEST: Final = bytes.fromhex("000100002112a442") + bytes(12)
_ICMP_ECHO_REQUEST: Final = bytes.fromhex("0800f7ff00000000")
_ICMP_ECHO_REPLY: Final = 0
_IP_HEADER_BYTES: Final = 20
_CONFIG: Final = f"""global_defs {{
  vrrp_version 3
}}
vrrp_instance control {{
  state BACKUP
  nopreempt
  interface eth0
  virtual_router_id 78
  advert_int 0.15
  virtual_ipaddress {{
    {_CONTROL_IP}/24 dev eth0
  }}
}}
"""


class AddressProbe:
    """Sends a request to an address ten times a second, and notes the times of the responses."""

    def __init__(self, sender: socket.socket, request: bytes, address: str) -> None:
        self._socket = sender
        self._request = request
        self._address = address
        self._response_times: list[float] = []
        self._is_closed = threading.Event()
        sender.bind((PHONES_IP, 0))
        sender.setblocking(False)
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def measure_gap_s(self, start: float, end: float) -> float:
        """Return the longest time without a response within a period of monotonic time."""
        times = [start, *(each for each in self._response_times if start < each < end), end]
        return round(max(later - earlier for earlier, later in pairwise(times)), 1)

    def close(self) -> None:
        """Stop probing."""
        self._is_closed.set()
        self._thread.join()
        self._socket.close()

    def _run(self) -> None:
        while not self._is_closed.wait(_INTERVAL_S):
            with suppress(OSError):
                while True:
                    data, (host, _) = self._socket.recvfrom(1_500)
                    is_response = self._socket.type != socket.SOCK_RAW or data[_IP_HEADER_BYTES] == _ICMP_ECHO_REPLY
                    if host == self._address and is_response:
                        self._response_times.append(time.monotonic())
            with suppress(OSError):
                self._socket.sendto(self._request, (self._address, 5060))


class Control:
    """keepalived without a health check or a lease, on the same nodes. Create it in the phones' namespace."""

    def __init__(self) -> None:
        self.service = AddressProbe(socket.socket(type=socket.SOCK_DGRAM), _STUN_BINDING_REQUEST, VIRTUAL_IP)
        icmp = socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_ICMP)
        self.plain_keepalived = AddressProbe(icmp, _ICMP_ECHO_REQUEST, _CONTROL_IP)
        self._processes: list[subprocess.Popen[bytes]] = []

    def restart(self, active: HighAvailabilityNode, standby: HighAvailabilityNode) -> None:
        """Start keepalived afresh, so that its address is on the active node, and the next fault hits both alike."""
        self._stop_keepalived()
        for node in (active, standby):
            self._processes.append(_start_keepalived(node))
            time.sleep(_ELECTION_S)

    def close(self) -> None:
        """Stop the probes and keepalived."""
        self.service.close()
        self.plain_keepalived.close()
        self._stop_keepalived()

    def _stop_keepalived(self) -> None:
        while self._processes:
            process = self._processes.pop()
            processes.kill_tree(process.pid)
            process.wait()


def _start_keepalived(node: HighAvailabilityNode) -> subprocess.Popen[bytes]:
    directory = node.directory / "control"
    shutil.rmtree(directory, ignore_errors=True)  # with the PID files of the previous run
    directory.mkdir()
    (directory / "keepalived.conf").write_text(_CONFIG)
    command = [
        *("keepalived", "--vrrp", "--dont-fork", "--no-syslog", f"--use-file={directory}/keepalived.conf"),
        *(f"--pid={directory}/keepalived.pid", f"--vrrp_pid={directory}/vrrp.pid"),
    ]
    return subprocess.Popen(node.network.command_in_namespace(node.node_number, command))
