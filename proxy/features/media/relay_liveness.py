"""Decides whether a media relay that does not respond has failed (rule R36 in ARCHITECTURE.md).

A command can time out although the relay forwards all audio: the control link may stall, or drop the IP fragments of
a large response. So only `ping`, whose response fits into one packet, judges a relay. One that misses a ping is down
and gets no new calls. It has failed, and loses its established calls, only on proof or after seconds of silence.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from proxy.features.media.relay_audio import RelayAudioWatch

if TYPE_CHECKING:
    from proxy.features.media.relays import MediaRelayClient, NgResponse

# The silence that counts as a failure. A relay that has failed that way and come back gets the next longer one.
SILENCE_LIMITS_S: Final = (4.0, 8.0, 16.0)
FLAP_MEMORY_S: Final = 600.0
_UNLISTED_RELAY_MEMORY_S: Final = 60.0
_STATISTICS_INTERVAL_S: Final = 600.0


@dataclass(slots=True)
class Silence:
    """One worker's observations since a relay's last response. Times are monotonic seconds."""

    since: float
    asked_at: float  # when a call last needed the relay
    has_timed_out: bool = False
    is_port_closed: bool = False
    is_too_long: bool = False


class RelayLiveness:
    """One worker's evidence about the relays that have stopped responding."""

    def __init__(self, client: MediaRelayClient, silences: dict[str, Silence]) -> None:
        """The client removes a relay from `silences` at each response."""
        self._client, self._silences = client, silences
        self._pending_pings: set[str] = set()
        self._pong_at: dict[str, float] = {}
        self._flaps: dict[str, tuple[int, float]] = {}  # the failures by silence, and when the last one was seen
        self.is_on_failed_node: Callable[[str], bool] = lambda _: False
        self.are_peers_running: Callable[[], bool] = lambda: False
        self.audio = RelayAudioWatch(client)
        self._next_statistics_at: dict[str, float] = {}

    def ping(self, relay_name: str) -> None:
        """Ping a relay, unless a ping is pending."""
        if relay_name not in self._pending_pings:
            self._send_ping(relay_name)

    def _send_ping(self, relay_name: str) -> None:
        self._pending_pings.add(relay_name)
        self._client.send_command(relay_name, {"command": "ping"}, partial(self._on_ping_result, relay_name))

    def _on_ping_result(self, relay_name: str, response: NgResponse | None) -> None:
        self._pending_pings.discard(relay_name)
        if response is not None:
            self._pong_at[relay_name] = self._client.worker.now

    def has_responded_since(self, relay_name: str, since: float) -> bool:
        """Return True if a relay has responded to a ping at or after a monotonic time."""
        return self._pong_at.get(relay_name, -1.0) >= since

    def on_timeout(self, relay_name: str, sent_at: float) -> None:
        """Record that neither a command nor a ping has had a response since `sent_at`."""
        silence, now = self._note_silence(relay_name, sent_at), self._client.worker.now
        flap_count, flapped_at = self._flaps.get(relay_name, (0, now))
        flap_count *= now < flapped_at + FLAP_MEMORY_S
        is_overdue = now - silence.since >= SILENCE_LIMITS_S[min(flap_count, len(SILENCE_LIMITS_S) - 1)]
        was_stalled_here = sent_at <= now - SILENCE_LIMITS_S[0]
        if is_overdue and not was_stalled_here and not silence.is_too_long:
            silence.is_too_long = True
            flap_count += not silence.is_port_closed
        if silence.is_too_long:
            self._flaps[relay_name] = flap_count, now
        silence.has_timed_out = True

    def on_port_closed(self, relay_name: str) -> None:
        """Record an ICMP "port unreachable" from a relay's control address."""
        self._note_silence(relay_name, self._client.worker.now).is_port_closed = True

    def _note_silence(self, relay_name: str, since: float) -> Silence:
        return self._silences.setdefault(relay_name, Silence(since, self._client.worker.now))

    def is_silent(self, relay_name: str) -> bool:
        """Return True if a relay is down. One that this node does not list has no state that the workers share."""
        if relay_name in self._client.relays_by_name:
            return self._client.is_relay_down(relay_name)
        return relay_name in self._silences and self._silences[relay_name].has_timed_out

    def has_failed(self, relay_name: str) -> bool:
        """Return True if a relay's established calls must move."""
        is_overdue = relay_name in self._silences and self._silences[relay_name].is_too_long
        return self.is_silent(relay_name) and (is_overdue or self.has_proof_of_failure(relay_name))

    def has_proof_of_failure(self, relay_name: str) -> bool:
        """Return True if more than silence shows that a relay has failed: its port is closed, or its node is down."""
        is_port_closed = relay_name in self._silences and self._silences[relay_name].is_port_closed
        return is_port_closed or self.is_on_failed_node(relay_name)

    def check_final_timeout(self, relay_name: str) -> None:
        """Log a warning if a relay that has lost a session ends sessions by age, because a move starts a new one."""
        worker = self._client.worker

        def on_response(response: Any) -> None:
            with suppress(LookupError, TypeError):
                if count := response[b"statistics"][b"totalstatistics"][b"finaltimeoutsessions"]:
                    event = "rtpengine's final-timeout does not end calls: set [dialog] default_timeout"
                    worker.log.warning(event, engine=relay_name, sessions=count)

        if relay_name in self._client.relays_by_name and worker.now >= self._next_statistics_at.get(relay_name, 0.0):
            self._next_statistics_at[relay_name] = worker.now + _STATISTICS_INTERVAL_S
            self._client.send_command(relay_name, {"command": "statistics"}, on_response, True)

    def silent_for_ms(self, relay_name: str) -> int:
        """Return for how long a relay has not responded to this worker, or has received no audio; else 0."""
        if (silence := self._silences.get(relay_name)) is None:
            return self.audio.silent_for_ms(relay_name)
        return int((self._client.worker.now - silence.since) * 1_000)

    def query_session(self, relay_name: str, session_id: bytes, on_result: Callable[[NgResponse | None], None]) -> None:
        """Ask a relay whether it has a session.

        `on_result` gets None if the relay is silent. It gets an empty response if the relay responds only to pings:
        a denial is as small as a ping's response, so the relay has not denied the session.
        """

        def on_response(response: NgResponse | None) -> None:
            on_result({} if response is None and not self.is_silent(relay_name) else response)

        if not self.is_silent(relay_name):
            self._client.send_command(relay_name, {"command": "query", "call-id": session_id}, on_response, True)
            return
        if relay_name in self._silences:
            self._silences[relay_name].asked_at = self._client.worker.now
        self.ping(relay_name)
        on_result(None)

    def tick(self) -> None:
        """Ping the relays that are down or have missed a response. Call this every second."""
        client = self._client
        for name, silence in list(self._silences.items()):
            if name not in client.relays_by_name and client.worker.now > silence.asked_at + _UNLISTED_RELAY_MEMORY_S:
                del self._silences[name]
        for name in dict.fromkeys([*filter(client.is_relay_down, client.relays_by_name), *self._silences]):
            self._send_ping(name)
        self.audio.tick()
