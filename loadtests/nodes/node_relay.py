"""The rtpengine on a node of a `NamespaceNetwork`, with its faults."""

from __future__ import annotations

import signal
import subprocess
import time
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import NamespaceNetwork
from loadtests.nodes.rtpengine import RotatingRtpengine

NG_PORT: Final = 2223
_DROP_RULES: Final = "table ip cut {{ chain {hook} {{ type filter hook {hook} priority 0; {match} drop; }}; }}"
_RTP_PORTS: Final = "30000-59999"


class NodeRelay:
    """A relay that takes RTP on `media_ip` and commands on `control_ip`. `delete_delay_s` has rtpengine's default."""

    def __init__(
        self,
        network: NamespaceNetwork,
        node: int,
        directory: Path,
        media_ip: str,
        control_ip: str,
        delete_delay_s: int = 30,
    ) -> None:
        self._network, self._node = network, node
        options = (f"--delete-delay={delete_delay_s}", "--log-level=4")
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

    def list_calls(self) -> list[bytes]:
        """Return the Call-IDs of the relay's sessions."""
        with self._network.enter_namespace(self._node):
            return self._engine.active_call_ids()

    def set_control_link(self, is_up: bool) -> None:
        """Drop or admit the commands of all nodes. RTP flows in both cases."""
        self._load_rules(
            "delete table ip cut" if is_up else _DROP_RULES.format(hook="input", match=f"udp dport {NG_PORT}")
        )

    def drop_fragments(self) -> None:
        """Drop the responses that do not fit into one packet."""
        self._load_rules(_DROP_RULES.format(hook="output", match=f"udp sport {NG_PORT} ip length > 1500"))

    def drop_rtp(self) -> None:
        """Drop the RTP that arrives, as if the public interface had failed. Commands still work."""
        self._load_rules(_DROP_RULES.format(hook="input", match=f"udp dport {_RTP_PORTS} udp sport != {NG_PORT}"))

    def pause(self, seconds: float) -> None:
        """Stop the relay's process for a while."""
        assert self._engine.process is not None
        self._engine.freeze()
        time.sleep(seconds)
        self._engine.process.send_signal(signal.SIGCONT)

    def _load_rules(self, rules: str) -> None:
        command = self._network.command_in_namespace(self._node, ["nft", "-f", "-"])
        subprocess.run(command, input=rules, text=True, check=True)
