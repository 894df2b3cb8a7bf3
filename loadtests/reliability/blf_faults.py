"""How long busy lamps are wrong when processes die under calls, and when the address moves.

    python -m loadtests.reliability.blf_faults [--phones 200] [--watchers 3] [--rate 8] [--bar 5]
        [--only node]

Two nodes in network namespaces (root only) listen on one address, which the first of them has. Its
processes are killed (-9) one after the other, its supervisor as well, and started again; then all
of them, and the address moves. The phones call each other meanwhile, and nobody subscribes again.
They only keep silent for a moment before a node dies, for what it alone knew is lost with it.
A lamp is wrong from the moment a phone sends what changes a call until its last watcher has the
NOTIFY that says so.
Exit status 1: a lamp was wrong for longer than `--bar` seconds, or in the end, or a call failed;
77: this process may not make namespaces.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import HERE, PHONES, VIRTUAL, Network
from loadtests.nodes.servers import ROOT, ServerFailed, wait_until
from loadtests.phones.wire import Line, Packet
from loadtests.reliability.failover import Node
from loadtests.results.command import Report, measure, options
from loadtests.speed import blf

SHARED_S: Final = 0.3  # the other node knows by then, and no phone repeats itself yet
SETTLED_S: Final = 40.0  # a phone repeats what it says for 32 s


class Lamps(blf.Lamps):
    """A lamp that was wrong already when the call changed again has been wrong since then."""

    def change(self, phone: int, state: str) -> None:
        _, since = self.wrong.get(phone, ("", time.monotonic()))
        self.wrong[phone] = (state, since)
        self.look(phone)

    def longest_s(self, first: int) -> float:
        """The longest time since number `first`, with what is wrong now."""
        now = time.monotonic()
        lasting = [now - since for _, since in self.wrong.values()]
        return max([ms / 1_000 for ms in self.took_ms[first:]] + lasting, default=0.0)


class Run(blf.Run):
    """Phones that call each other, and what befalls their server."""

    ring_s, talk_s = 1.5, 2.5
    kind = Lamps

    def __init__(self, network: Network, nodes: list[Node], args: argparse.Namespace) -> None:
        super().__init__(nodes[0], args, VIRTUAL, HERE)
        self.network, self.nodes = network, nodes
        self.heard: dict[str, int] = {}  # the last CSeq of each subscription
        self.longest_s: dict[str, float] = {}  # by what has happened
        self.over = False

    async def play(self) -> None:
        await self.register()
        await self.subscribe()
        calls = asyncio.ensure_future(self.make_calls(lambda _: not self.over))
        processes = await asyncio.to_thread(self.nodes[0].ctl, "ps")
        deaths: list[tuple[str, Callable[[], None]]] = [
            (row["Type"], partial(os.kill, row["PID"], signal.SIGKILL))
            for row in processes["Processes"][1:]
        ]
        deaths += [("supervisor", self.restart), ("node", partial(self.network.move_to, 2))]
        await asyncio.sleep(self.ring_s + self.talk_s)  # until calls begin and end all the time
        for name, die in deaths:
            if self.args.only in ("", name):
                await self.suffer(name, die)
        self.over = True
        await asyncio.wait_for(calls, SETTLED_S)

    def notified(self, line: Line, packet: Packet) -> None:
        """As telephones do, ignore what is older than the last."""
        call, number = packet.get("call-id"), int(packet.get("cseq").split()[0])
        if packet.status or number >= self.heard.get(call, 0):
            self.heard[call] = number
            super().notified(line, packet)

    async def suffer(self, what: str, happen: Callable[[], None]) -> None:
        """Let something happen, and see for a while how the lamps do."""
        first = len(self.lamps.took_ms)
        if what == "node":
            time.sleep(SHARED_S)  # in this thread, so that no phone does anything until it is dead
            self.nodes[0].kill_everything()
        await asyncio.to_thread(happen)
        await asyncio.sleep(self.args.pause)
        self.longest_s[what] = round(self.lamps.longest_s(first), 2)

    def restart(self) -> None:
        """The supervisor dies, the kernel ends its children, and somebody starts it again."""
        first = self.nodes[0]
        first.kill_everything()
        first.start()


def perform(args: argparse.Namespace, folder: Path) -> tuple[Report, bool]:
    """Measure two nodes of our own."""
    with Network() as network:
        nodes = []
        for number in (1, 2):
            (folder / str(number)).mkdir()
            node = Node(network, folder / str(number), number, args.phones * args.watchers, 60)
            (node.directory / "policy.py").write_text((ROOT / "conf/routing.py").read_text())
            nodes.append(node)
        network.move_to(1)
        with nodes[0], nodes[1]:
            for node in nodes:
                if not wait_until(node.is_whole, 20.0, 0.1):
                    raise ServerFailed(f"node {node.number} is not synced:\n{node.log[-4000:]}")
            with network.entered(PHONES):
                run = Run(network, nodes, args)
                asyncio.run(run.play())
            internal = sum(node.log.count("internal error") for node in nodes)
    lit = sum(state != blf.DARK for state in run.lamps.shown)
    failures = run.tally.failures
    report = {
        "calls": run.tally.answered,
        "notified": run.lamps.notified,
        "longest_s": run.longest_s,
        "lit": lit,
        "wrong": len(run.lamps.wrong),
        "internal_errors": internal,
        "failures": failures[:10],
    }
    late = max(run.longest_s.values()) > args.bar
    return report, not (late or lit or run.lamps.wrong or internal or failures)


if __name__ == "__main__":
    parser = options(
        __doc__,
        phones=200,
        watchers=(3, "of each phone"),
        rate=(8.0, "calls a second"),
        pause=(5.0, "seconds after each death"),
        only=("", "one death: node, supervisor, or a process as `ps` names it"),
        bar=(5.0, "seconds that a lamp may be wrong"),
    )
    sys.exit(measure(perform, parser.parse_args()))
