"""The rtpengine on a node of a `NamespaceNetwork`, with its faults."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import NamespaceNetwork
from loadtests.nodes.rtpengine import RotatingRtpengine

NG_PORT: Final = 2223
_CUT_RULES: Final = f"""table ip cut {{
    chain input {{ type filter hook input priority 0; udp dport {NG_PORT} drop; }}
}}"""


class NodeRelay:
    """A relay that takes RTP on `media_ip` and commands on `control_ip`."""

    def __init__(self, network: NamespaceNetwork, node: int, directory: Path, media_ip: str, control_ip: str) -> None:
        self._network, self._node = network, node
        options = ("--delete-delay=30", "--log-level=4")  # the first is rtpengine's default
        self._engine = RotatingRtpengine(directory, control_ip, {"default": media_ip}, options, NG_PORT)
        self.address = self._engine.address

    def start(self) -> None:
        """Start the relay unless it is running, and wait until it responds."""
        if self._engine.process is None:
            with self._network.enter_namespace(self._node):
                self._engine.start()

    def kill(self) -> None:
        """End the relay without warning, if it is running."""
        if (process := self._engine.process) is not None:
            process.kill()
            process.wait()
            self._engine.process = None

    def set_control_link(self, is_up: bool) -> None:
        """Drop or admit the commands of all nodes. RTP flows in both cases."""
        command = self._network.command_in_namespace(self._node, ["nft", "-f", "-"])
        subprocess.run(command, input="delete table ip cut" if is_up else _CUT_RULES, text=True, check=True)
