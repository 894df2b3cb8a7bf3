"""The demo's servers and the parties around them, in a loopback network of their own."""

from __future__ import annotations

import asyncio
import json
import secrets
import shutil
import time
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Any, Final

from proxy.cluster.peer_status import UP_TO_DATE_TEXT
from proxy.errors import SipherdError
from sipherd.demo.configuration import STAFF, NodeSetup
from sipherd.demo.node import DemoNode
from sipherd.demo.provider import Provider
from workers.clusterer.keys import generate_key_pair
from workers.settings.value_types import Endpoint

POLL_INTERVAL_S: Final = 0.05
STEP_TIMEOUT_S: Final = 15.0
_START_TIMEOUT_S: Final = 60.0
_SIP_PORT: Final = 15060  # a softphone may listen on port 5060 of all addresses


async def wait_until(condition: Callable[[], object], timeout_s: float = STEP_TIMEOUT_S) -> bool:
    """Return True once the condition holds, or False after the timeout. A thread checks it, so RTP is not delayed."""
    deadline = time.monotonic() + timeout_s
    while not await asyncio.to_thread(condition):
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(POLL_INTERVAL_S)
    return True


class Installation:
    """One node or a pair, with its provider. The first of `nodes` is the active one."""

    def __init__(self, setup: NodeSetup, nodes: list[DemoNode], provider: Provider) -> None:
        self.setup, self.nodes, self.provider = setup, nodes, provider

    @property
    def active(self) -> DemoNode:
        """The node that has the SIP address."""
        return self.nodes[0]

    @property
    def standby(self) -> DemoNode:
        """The other node of a pair."""
        return self.nodes[1]

    async def start(self) -> None:
        """Start the nodes, and return once the active one serves."""
        for node in self.nodes:
            node.start()
        await self._wait_until_ready()
        self.active.take_address()

    async def move_address(self) -> None:
        """Stop the active node if it still runs, and make the standby the active one."""
        self.active.close()
        await asyncio.to_thread(self.standby.take_address)
        self.nodes.reverse()

    async def restart_standby(self) -> None:
        """Start the node that has failed, and return once it is up to date."""
        self.standby.start()
        await self._wait_until_ready()

    def read_cdrs(self) -> list[dict[str, Any]]:
        """Return the CDRs that the nodes have written so far."""
        files = self.setup.directory.glob("*/cdr.jsonl")
        return [json.loads(line) for file in files for line in file.read_text().split("\n")[:-1]]

    async def _wait_until_ready(self) -> None:
        def is_ready(node: DemoNode) -> bool:
            if self.setup.is_pair:
                return UP_TO_DATE_TEXT in node.read_cluster_status().get("nodes", {}).values()
            return bool(node.poll("uptime"))

        if not await wait_until(lambda: all(map(is_ready, self.nodes)), _START_TIMEOUT_S):
            raise SipherdError(f"the nodes were not ready within {_START_TIMEOUT_S:.0f} s")


@asynccontextmanager
async def open_installation(directory: Path, is_pair: bool = True) -> AsyncIterator[Installation]:
    """Yield an installation that has not started, with its files in `directory`. Its processes end with the block."""
    network = f"127.{128 + secrets.randbelow(64)}.{secrets.randbelow(256)}"  # so that demos can run side by side
    sip = Endpoint(f"{network}.100", _SIP_PORT)
    with ExitStack() as stack:
        provider = Provider(network, sip, stack)
        await provider.open_gateways()
        generate_key_pair(directory / "cluster.key")
        setup = NodeSetup(
            directory=directory,
            is_pair=is_pair,
            network=network,
            sip=sip,
            carrier=provider.north.address,
            voicemail=provider.voicemail.address,
            secret=secrets.token_hex(32),
            portal_token=secrets.token_hex(32),
            passwords={account.name: secrets.token_hex(8) for account in STAFF},
            rtpengine=shutil.which("rtpengine") or "",
        )
        nodes = [stack.enter_context(closing(DemoNode(number, setup))) for number in setup.node_numbers]
        yield Installation(setup, nodes, provider)
