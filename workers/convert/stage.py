"""Plays the scenes to one server after the other, in a network where every address is here.

    unshare --map-root-user --net python -m workers.convert.stage PLAN.json

Nothing that a server sends can leave it: no carrier hears of the calls, no database is written.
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
from workers.convert.scenarios import EVE, NAMES, PORT, Datagram, Phones, Told, scenes

QUIET_S: Final = 0.35  # nothing more comes after this
LONGEST_S: Final = 3.0
START_S: Final = 20.0
END_S: Final = 10.0
BUFFER: Final = 65_535


class World:
    """Phones, gateways and whoever else has an address in the script."""

    def __init__(self, server: tuple[str, int], places: list[tuple[str, int]]) -> None:
        self.server = server
        self.sockets = {}
        for host, port in {*places, *((phone, PORT) for phone in NAMES)} - {server}:
            self.sockets[host, port] = made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            made.setblocking(False)
            made.bind((host, port))
        self.seen: set[bytes] = set()

    def send(self, source: str, data: bytes) -> None:
        """Send to the server from a phone."""
        self.sockets[source, PORT].sendto(data, self.server)

    def received(self) -> list[Datagram]:
        """What the server has sent since, without repetitions."""
        found: list[Datagram] = []
        last = time.monotonic() + QUIET_S + LONGEST_S
        while time.monotonic() < last:
            ready, _, _ = select.select(self.sockets.values(), [], [], QUIET_S)
            if not ready:
                break
            for (host, port), each in self.sockets.items():
                if each not in ready:
                    continue
                with suppress(ConnectionRefusedError):
                    data = each.recv(BUFFER)
                    if data not in self.seen and is_message(data):
                        self.seen.add(data)
                        found.append(Datagram(host, port, data))
        return found

    def close(self) -> None:
        """Let the ports go."""
        for each in self.sockets.values():
            each.close()


def is_message(data: bytes) -> bool:
    """Whether this is SIP, and no keep-alive."""
    try:
        parse(data)
    except BadMessage:
        return False
    return True


def play(plan: dict[str, Any], command: list[str], log: Path) -> list[Told] | str:
    """Start a server, play the scenes, end it; a sentence if it does not start."""
    server = (plan["host"], plan["port"])
    world = World(server, [(host, port) for host, port in plan["places"]])
    with log.open("wb") as out:
        process = subprocess.Popen(
            command, stdout=out, stderr=out, cwd=log.parent, start_new_session=True
        )
    try:
        if not _is_up(world, plan["domain"], process):
            return _last_words(log)
        phones = Phones(world, plan["domain"])
        return scenes(phones, plan["numbers"], plan["methods"])
    finally:
        process.terminate()
        try:
            process.wait(END_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        with suppress(ProcessLookupError):  # children that a frozen server leaves
            os.killpg(process.pid, signal.SIGKILL)
        world.close()


def _is_up(world: World, domain: str, process: subprocess.Popen[bytes]) -> bool:
    """Whether it answers anything: until it listens, the system refuses what is sent there."""
    hello = Phones(world, domain)
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline and process.poll() is None:
        world.send(EVE, hello.request("OPTIONS", f"sip:{domain}", EVE).data)
        if world.received():
            return True
    return process.poll() is None


def _last_words(log: Path) -> str:
    lines = log.read_text("utf-8", "replace").splitlines()
    errors = [line for line in lines if "ERROR" in line or "CRITICAL" in line] or lines
    return " / ".join(errors[:3])[:500] or "it exited without a message"


def main() -> None:
    """Read the plan, play it twice, write what was told."""
    file = Path(sys.argv[1])
    plan = json.loads(file.read_text())
    for command in ("link set lo up", "route add local 0.0.0.0/0 dev lo"):
        subprocess.run(["ip", *command.split()], check=True)
    told = {
        name: play(plan, command, file.parent / f"{name}.log")
        for name, command in plan["commands"].items()
    }
    (file.parent / "told.json").write_text(json.dumps(told))


if __name__ == "__main__":
    main()
