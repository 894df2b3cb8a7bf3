"""Whether a node is fit to serve: whether it gets responses from the router on the phones' side.

A node relies on the strictest kind of probe to which its router has responded. It settles for a weaker one only if it
has evidence that the router has changed, rather than its own link. A node whose router has never responded counts as
fit.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from proxy.cluster.lease.messages import NO_ROUTER_RESPONSE, LeaseMessage
from proxy.cluster.lease.probes import ProbeHistory
from proxy.cluster.lease.timing import NEVER, RENEWAL_INTERVAL_MS, RETRY_INTERVAL_MS, STANDBY_WAIT_MS

_STRICTER_PROBE_INTERVAL_MS: Final = 5_000
_FALLBACK_DELAY_MS: Final = 2_000
_LOSSLESS_PERIOD_MS: Final = 8_000


class ProbeMethod(IntEnum):
    """The kinds of probe, from the weakest to the strictest. The numbers are stored, and sent to peers."""

    NONE = 0
    ARP = 1  # every router responds to it, but it bypasses this host's firewall
    TCP = 2


class Fitness:
    """The probes of this node's router."""

    def __init__(self, method: ProbeMethod) -> None:
        self.method = method
        self.history = ProbeHistory()  # of `method`
        self.sip_peers = ProbeHistory()  # probed only while the router is silent
        self._stricter_probes_at = self._router_changed_at = NEVER

    def take_due_probes(self, now: int) -> list[ProbeMethod]:
        """Return the probes to send now, and record them as sent."""
        methods = []
        if self.method and now >= self.history.next_probe_at(RENEWAL_INTERVAL_MS - RETRY_INTERVAL_MS):
            self.history.on_sent(now)
            methods.append(self.method)
        if now >= self._stricter_probes_at + _STRICTER_PROBE_INTERVAL_MS:
            self._stricter_probes_at = now
            methods += (method for method in ProbeMethod if method > self.method)
        return methods

    def on_response(self, method: ProbeMethod, sent_at: int) -> None:
        """Record the router's response to a probe."""
        if method > self.method:
            self.use_method(method)
            self.history.on_sent(sent_at)
        if method == self.method:
            self.history.on_response(sent_at)

    def use_method(self, method: ProbeMethod) -> None:
        """Judge the router by this method from now on."""
        self.method, self.history, self._router_changed_at = method, ProbeHistory(), NEVER

    def fall_back(self, now: int, has_router_changed: bool) -> None:
        """Use the next weaker method once the router's silence has been the router's own fault for a while."""
        if not (has_router_changed and self.is_unfit(now)):
            self._router_changed_at = NEVER
        elif self._router_changed_at == NEVER:
            self._router_changed_at = now
        elif now >= self._router_changed_at + _FALLBACK_DELAY_MS:
            self.use_method(ProbeMethod(self.method - 1))

    def is_fit(self, now: int) -> bool:
        """Return True if the router responds, or never has."""
        return not self.method or self.history.is_reachable(now)

    def is_unfit(self, now: int) -> bool:
        """Return True if the router has stopped responding. Until the first result, a node is neither fit nor unfit."""
        return self.history.is_lost(now)

    @property
    def reaches_sip_peer(self) -> bool:
        """True if another machine has responded since the router fell silent."""
        return self.sip_peers.confirmed_at > self.history.silent_since

    def is_router_responding_to(self, peer: LeaseMessage) -> bool:
        """Return True if a peer gets responses to probes that are at least as strict as this node's."""
        return peer.probe_method >= self.method and peer.router_reachable_ms != NO_ROUTER_RESPONSE

    def is_peer_fitter(self, peer: LeaseMessage, received_at: int, now: int) -> bool:
        """Return True if a peer's message shows that it gets responses from the router while this node does not.

        A router that has just returned may reach one node a second before the other, which does not count.
        """
        if not (self.is_unfit(now) and self.is_router_responding_to(peer)):
            return False
        silent_since = self.history.silent_since
        is_current = received_at - peer.router_response_age_ms >= silent_since + RENEWAL_INTERVAL_MS
        return is_current and peer.router_reachable_ms >= min(received_at - silent_since, STANDBY_WAIT_MS)

    def has_worse_link_than(self, peer: LeaseMessage, now: int) -> bool:
        """Return True if this node loses packets and a peer does not. A router's rate limit would affect both."""
        return self.history.is_lossy(now) and peer.is_lossless and peer.probe_method >= self.method

    def describe(self, now: int) -> tuple[bool, int, int, int]:
        """Return the last four fields of a `LeaseMessage`."""
        if not self.history.is_reachable(now):
            return False, self.method, NO_ROUTER_RESPONSE, NO_ROUTER_RESPONSE
        reachable_ms = min(now - self.history.reachable_since, NO_ROUTER_RESPONSE - 1)
        is_lossless = self.history.pending_count <= 1 and now - self.history.lossless_since >= _LOSSLESS_PERIOD_MS
        return is_lossless, self.method, min(now - self.history.confirmed_at, reachable_ms), reachable_ms
