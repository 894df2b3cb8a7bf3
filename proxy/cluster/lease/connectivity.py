"""Whether a node exchanges packets with other machines through the interface of a virtual IP.

Any response is enough, and no machine has to respond. Networks differ in what responds, so a node compares with what
it has had before: if that falls silent together with the peer, the fault is probably its own.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from proxy.cluster.lease.probes import ProbeHistory
from proxy.cluster.lease.timing import NEVER

_PROBE_INTERVAL_MS: Final = 1_000
_PROBE_RETRY_INTERVAL_MS: Final = 125  # ARP inspection shuts a port at 15 packets per second
# While ARP shows that the link works, a node waits for a router that responds only once a second.
_RATE_LIMIT_WAIT_MS: Final = 1_400
_ACCEPT_SILENCE_AFTER_MS: Final = 2_000  # longer than a peer needs to notice the same fault
_RELIABLE_AFTER_MS: Final = 5_000  # a router whose rate limit other packets use up still responds now and then
_NO_TRAFFIC_MS: Final = 5_000


class Reach(IntEnum):
    """The best kind of response that a node gets. The numbers are stored, and sent to peers."""

    NONE = 0
    LINK = 1  # ARP or NDP. Every router responds to it, but ARP bypasses this host's firewall.
    ROUND_TRIP = 2


class Connectivity:
    """The probes through one interface. They are sent in rounds, to all targets at once.

    Args:
        expected: What this node has reached before it was restarted.
    """

    def __init__(self, expected: Reach, now: int) -> None:
        self.expected = expected  # the node is connected while it reaches this
        self.reach = Reach.NONE
        self.reach_since = now
        self.unconnected_at = now  # the latest time at which `reach` was NONE
        self.lost_at = NEVER  # the latest time at which `is_lost` was True
        self.is_lost = False
        self.traffic_at = NEVER  # when a SIP message has last arrived
        self.probes = {Reach.LINK: ProbeHistory(), Reach.ROUND_TRIP: ProbeHistory()}
        self._started_at = now  # of the wait for round trips
        self._has_accepted_silence = False
        self._check_wanted_after = NEVER

    # -- Events ------------------------------------------------------------------------------------

    def on_round_sent(self, now: int) -> None:
        """Record that all targets have been probed."""
        for history in self.probes.values():
            history.on_sent(now)

    def on_response(self, kind: Reach, sent_at: int) -> None:
        """Record a response to a request that was sent at `sent_at`."""
        self.probes[kind].on_response(sent_at)
        if kind is Reach.LINK or self.is_lost or not self._has_accepted_silence:
            self.expected = max(self.expected, kind)

    def expect_round_trip(self, now: int) -> None:
        """Start to wait for a round trip, because machines will now be probed that are known to respond."""
        self.expected = Reach.ROUND_TRIP
        # Without a link, the round trips so far are all that shows this node to be connected.
        if self.probes[Reach.ROUND_TRIP].pending_count and self.has_link(now):
            self.probes[Reach.ROUND_TRIP] = ProbeHistory()
            self._started_at = now
            self.reach_since = now
            self._check_wanted_after = now

    def on_traffic(self, now: int) -> None:
        """Record that SIP messages have arrived, which shows that this host's firewall lets packets in."""
        self.traffic_at = now
        self.accept_silence(now)

    def update(self, now: int) -> None:
        """Judge the responses so far."""
        reach = max((kind for kind in self.probes if self._is_responding(kind, now)), default=Reach.NONE)
        if reach != self.reach:
            self.reach = reach
            self.reach_since = now
        if not reach:
            self.unconnected_at = now
        if now - self.reach_since >= _RELIABLE_AFTER_MS:
            self.expected = max(self.expected, reach)
        # A lost link counts at once, even if the wait for round trips has only begun.
        has_lost_link = not reach and self.probes[Reach.LINK].confirmed_at != NEVER
        lacks_response = reach < self.expected and (has_lost_link or self._is_silent(self.expected, now))
        self.is_lost = lacks_response and not self.has_traffic(now)
        if self.is_lost:
            self.lost_at = now

    def accept_silence(self, now: int) -> None:
        """Stop expecting responses that have been missing for a while, because their absence is not this node's fault.

        A router that has responded to ARP is down or out of reach if it stops, so that stays expected.
        """
        if now - self.reach_since >= _ACCEPT_SILENCE_AFTER_MS:
            has_had_link = self.probes[Reach.LINK].confirmed_at != NEVER
            expected = max(self.reach, Reach.LINK if has_had_link else Reach.NONE)
            self._has_accepted_silence |= expected < self.expected
            self.expected = min(self.expected, expected)

    def assume_connected(self) -> None:
        """Expect no more than what responds now, because phones reach this node or the operator says so."""
        self.expected = self.reach
        self.is_lost = False

    # -- Questions ---------------------------------------------------------------------------------

    def has_link(self, now: int) -> bool:
        """Return True if the router responds to ARP."""
        return self._is_responding(Reach.LINK, now)

    def has_traffic(self, now: int) -> bool:
        """Return True if the link works and SIP messages arrive, which together are as good as a round trip."""
        return self.has_link(now) and now - self.traffic_at < _RATE_LIMIT_WAIT_MS

    def has_only_link(self, now: int) -> bool:
        """Return True if this node relies on ARP alone, and no SIP message has arrived for several seconds."""
        return self.expected == self.reach == Reach.LINK and now - self.traffic_at >= _NO_TRAFFIC_MS

    def has_traffic_ceased(self, since: int, now: int) -> bool:
        """Return True if SIP messages have arrived after `since`, but no longer make up for an expected round trip."""
        return self.expected is Reach.ROUND_TRIP and since < self.traffic_at <= now - _RATE_LIMIT_WAIT_MS

    @property
    def needs_more_targets(self) -> bool:
        """True if the latest round has lacked the expected response, and no traffic has made up for it."""
        link = self.probes[Reach.LINK]
        has_traffic = not link.pending_count and self.traffic_at >= link.sent_at
        return bool(self.expected) and self.probes[self.expected].pending_count > 0 and not has_traffic

    def is_confirmed_since(self, time: int) -> bool:
        """Return True if a probe that was sent at or after `time` has had the expected response, or a better one."""
        if not self.expected:
            return True
        traffic_at = min(self.traffic_at, self.probes[Reach.LINK].confirmed_at)
        response_at = max(history.confirmed_at for kind, history in self.probes.items() if kind >= self.expected)
        return max(response_at, traffic_at) >= time

    # -- The pace of the probes --------------------------------------------------------------------

    def check_after(self, time: int) -> None:
        """Ask for a round of probes at `time`, unless one has been sent since."""
        self._check_wanted_after = max(self._check_wanted_after, time)

    def next_round_at(self, now: int) -> int:
        """Return when the next round is due: once a second, and sooner in doubt."""
        sent_at = self.probes[Reach.LINK].sent_at
        if self.is_retrying(now):
            return sent_at + _PROBE_RETRY_INTERVAL_MS
        if self._check_wanted_after > sent_at:
            return max(self._check_wanted_after, sent_at + _PROBE_RETRY_INTERVAL_MS)
        return sent_at + _PROBE_INTERVAL_MS

    def is_retrying(self, now: int) -> bool:
        """Return True while a response is missing, but not yet for so long that the target counts as silent."""
        kinds = (kind for kind in (self.reach, self.expected) if kind)
        return any(self.probes[kind].pending_count and not self._is_silent(kind, now) for kind in kinds)

    def _is_responding(self, kind: Reach, now: int) -> bool:
        return self.probes[kind].confirmed_at != NEVER and not self._is_silent(kind, now)

    def _is_silent(self, kind: Reach, now: int) -> bool:
        history = self.probes[kind]
        if kind is Reach.ROUND_TRIP and self.has_link(now):
            return history.is_lost and now - max(history.confirmed_at, self._started_at) >= _RATE_LIMIT_WAIT_MS
        return history.is_lost
