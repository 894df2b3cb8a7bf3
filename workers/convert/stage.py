"""Plays the comparison scenarios to each server in turn, in an isolated network namespace.

`unshare --map-root-user --net python -m workers.convert.stage PLAN.json`

Every address is local there and no packet can leave, so no carrier is called and no real database
is written.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from proxy.errors import BadMessage
from proxy.sip.message import parse
from workers.convert.scenarios import (
    EVE,
    NAMES,
    PORT,
    CapturedDatagram,
    ScenarioPlayer,
    StepResult,
    play_scenarios,
)

QUIET_S: Final = 0.35  # silence after which no more messages are expected
MAX_RECEIVE_S: Final = 3.0
START_TIMEOUT_S: Final = 20.0
STOP_TIMEOUT_S: Final = 10.0
BUFFER: Final = 65_535


class SimulatedNetwork:
    """UDP sockets for the simulated phones, gateways and other addresses in the script."""

    def __init__(self, server: tuple[str, int], places: list[tuple[str, int]]) -> None:
        self.server = server
        self.sockets = {}
        for host, port in {*places, *((phone, PORT) for phone in NAMES)} - {server}:
            self.sockets[host, port] = made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            made.setblocking(False)
            made.bind((host, port))
        self.seen: set[bytes] = set()

    def send(self, source: str, data: bytes) -> None:
        """Send a datagram to the server from the phone at `source`."""
        self.sockets[source, PORT].sendto(data, self.server)

    def collect_datagrams(self) -> list[CapturedDatagram]:
        """Return the SIP messages sent by the server since the last call, without
        retransmissions.
        """
        found: list[CapturedDatagram] = []
        last = time.monotonic() + QUIET_S + MAX_RECEIVE_S
        while time.monotonic() < last:
            ready, _, _ = select.select(self.sockets.values(), [], [], QUIET_S)
            if not ready:
                break
            for (host, port), each in self.sockets.items():
                if each not in ready:
                    continue
                with suppress(ConnectionRefusedError):
                    data = each.recv(BUFFER)
                    if data not in self.seen and is_sip_message(data):
                        self.seen.add(data)
                        found.append(CapturedDatagram(host, port, data))
        return found

    def close(self) -> None:
        """Close all sockets."""
        for each in self.sockets.values():
            each.close()


def is_sip_message(data: bytes) -> bool:
    """Return True if a datagram is a SIP message rather than a keepalive."""
    try:
        parse(data)
    except BadMessage:
        return False
    return True


def run_against_server(
    plan: dict[str, Any], command: list[str], log: Path
) -> list[StepResult] | str:
    """Start a server, play the scenarios and stop it; return an error message if it fails to
    start.
    """
    server = (plan["host"], plan["port"])
    world = SimulatedNetwork(server, [(host, port) for host, port in plan["places"]])
    with log.open("wb") as out:
        process = subprocess.Popen(
            command, stdout=out, stderr=out, cwd=log.parent, start_new_session=True
        )
    try:
        if not _is_up(world, plan["domain"], process):
            return _error_summary(log)
        phones = ScenarioPlayer(world, plan["domain"])
        return play_scenarios(phones, plan["numbers"], plan["methods"])
    finally:
        process.terminate()
        try:
            process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        with suppress(ProcessLookupError):  # children left behind by a hung server
            os.killpg(process.pid, signal.SIGKILL)
        world.close()


def _is_up(world: SimulatedNetwork, domain: str, process: subprocess.Popen[bytes]) -> bool:
    """Wait for the server to respond to OPTIONS; return False if its process has exited."""
    hello = ScenarioPlayer(world, domain)
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline and process.poll() is None:
        world.send(EVE, hello.build_request("OPTIONS", f"sip:{domain}", EVE).data)
        if world.collect_datagrams():
            return True
    return process.poll() is None


def _error_summary(log: Path) -> str:
    lines = log.read_text("utf-8", "replace").splitlines()
    errors = [line for line in lines if "ERROR" in line or "CRITICAL" in line] or lines
    return " / ".join(errors[:3])[:500] or "it exited without a message"


def main() -> None:
    """Read the test plan, play it against both servers and write the results to told.json."""
    file = Path(sys.argv[1])
    plan = json.loads(file.read_text())
    for command in ("link set lo up", "route add local 0.0.0.0/0 dev lo"):
        subprocess.run(["ip", *command.split()], check=True)
    told = {
        name: run_against_server(plan, command, file.parent / f"{name}.log")
        for name, command in plan["commands"].items()
    }
    (file.parent / "told.json").write_text(json.dumps(told))


if __name__ == "__main__":
    main()
