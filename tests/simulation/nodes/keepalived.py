"""keepalived's election, as conf/failover configures it: VRRP without preemption, with sipherd's health as priority."""

from __future__ import annotations

import re
from enum import Enum
from math import inf
from typing import Final

from loadtests.nodes.keepalived import SHIPPED_CONFIG_PATH
from tests.simulation.nodes.network import Network
from tests.support.cluster.simulated_node import SimulatedNode

_POLL_INTERVAL_S: Final = 0.05  # of `sipherd health --watch`
_SETTINGS: Final = dict(re.findall(r"(?m)^ *(garp_\w+) (\d+)", SHIPPED_CONFIG_PATH.read_text()))
_SENDS_LAST_ADVERT: Final = "higher_prio_send_advert true" in SHIPPED_CONFIG_PATH.read_text()
_State = Enum("_State", "FAULT BACKUP MASTER")


class Keepalived:
    """The keepalived of one node."""

    def __init__(self, network: Network, node: SimulatedNode, advert_interval_s: float) -> None:
        self._network, self._node, self._advert_interval_s = network, node, advert_interval_s
        self.peer: Keepalived = self
        self.is_running = True
        self._priority = self._read_priority()
        self._state = _State.MASTER if node.has_address else _State.BACKUP
        self._timer_at = network.scheduler.now + self._master_down_s() * (not node.has_address)
        self._refresh_at = network.scheduler.now  # of the next gratuitous ARP
        self._repeat_at = inf  # of the second burst of them
        network.scheduler.call_later(0, self._poll)

    def _read_priority(self) -> int:
        """Return 0 for a fault."""
        return max(100 + self._node.read_vrrp_priority(), 0)

    def _master_down_s(self, missed_adverts: int = 3) -> float:
        return self._advert_interval_s * (missed_adverts + (256 - self._priority) / 256)

    def _poll(self) -> None:
        if not self.is_running:
            return
        now = self._network.scheduler.now
        self._network.scheduler.call_later(_POLL_INTERVAL_S, self._poll)
        if now < self._node.paused_until:
            return
        if now >= self._timer_at and self._state is not _State.FAULT and self._priority:
            self._enter(_State.MASTER)  # with the old priority after a freeze
            self._timer_at = now + self._advert_interval_s - _POLL_INTERVAL_S / 2
            self._advertise(self._priority)
        if self._state is _State.MASTER and now >= self._repeat_at:
            self._repeat_at = inf
            self._announce("garp_master_repeat")
        if self._state is _State.MASTER and now >= self._refresh_at:
            self._refresh_at = now + int(_SETTINGS["garp_master_refresh"])
            self._network.announce_address(self._node)
        self._priority = self._read_priority()
        if not self._priority:
            if self._state is _State.MASTER:
                self._advertise(0)
            self._enter(_State.FAULT)
        elif self._state is _State.FAULT:
            self._enter(_State.BACKUP)

    def _enter(self, state: _State) -> None:
        if state is not self._state:
            self._state = state
            self._timer_at = self._network.scheduler.now + self._master_down_s()
            if self._node.has_address != (state is _State.MASTER):
                self._network.set_address(self._node, state is _State.MASTER)
            if state is _State.MASTER:
                self._announce("garp_master_repeat")
                self._repeat_at = (
                    self._network.scheduler.now + int(_SETTINGS["garp_master_delay"]) - _POLL_INTERVAL_S / 2
                )
                self._refresh_at = self._network.scheduler.now + int(_SETTINGS["garp_master_refresh"])

    def _announce(self, count_setting: str) -> None:
        for _ in range(int(_SETTINGS[count_setting])):
            self._network.announce_address(self._node)

    def _advertise(self, priority: int) -> None:
        if self._network.is_vrrp_allowed and self._network.passes_between(self._node, self.peer._node):
            self.peer._on_advert(priority, self._node.number)

    def _on_advert(self, priority: int, number: int) -> None:
        now = self._network.scheduler.now
        if now < self._node.paused_until:
            return
        if self._state is _State.BACKUP:
            self._timer_at = now + self._master_down_s(3 if priority else 0)
        elif self._state is _State.MASTER and (priority, number) > (self._priority, self._node.number):
            if _SENDS_LAST_ADVERT:
                self._advertise(self._priority)
            self._enter(_State.BACKUP)
        elif self._state is _State.MASTER and priority:  # a resignation (priority 0) causes no gratuitous ARP
            self._announce("garp_lower_prio_repeat")
            self._repeat_at = now + int(_SETTINGS["garp_lower_prio_delay"])


def start_keepalived(network: Network, advert_interval_s: float) -> dict[SimulatedNode, Keepalived]:
    """Start keepalived on both nodes. The node that has the virtual IP is the master."""
    first, second = (Keepalived(network, node, advert_interval_s) for node in network.nodes)
    first.peer, second.peer = second, first
    return dict(zip(network.nodes, (first, second), strict=True))
