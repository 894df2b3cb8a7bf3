"""Non-blocking client for media relays, using rtpengine's ng protocol over UDP.

A command is retransmitted until its response arrives or it times out. A ping accompanies the last
retransmission. The relay is marked as down only if both go without a response, and is then pinged
every second. Relays reuse the gateway code for selection, weights and health state.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from proxy.core.context import WorkerContext
from proxy.features.media.bencode import BencodeValue, KeyFilter, add_bencoded, bencode_loads
from proxy.features.media.relay_liveness import RelayLiveness, Silence
from proxy.gateways import health
from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.gateways.selection import ORDER_BY_WEIGHT, GatewaySelector
from proxy.limits.bounds import MAX_PENDING_MEDIA_REQUESTS
from proxy.limits.counters import (
    MEDIA_RELAY_COMMANDS_DROPPED,
    MEDIA_RELAY_ERROR_RESPONSES,
    MEDIA_RELAY_TIMEOUTS,
    MEDIA_RELAYS_MARKED_DOWN,
)
from proxy.shm.gateway_table import IS_DOWN_FIELD, GatewayTable
from proxy.sip.bytes_builder import BytesBuilder
from proxy.transaction.timers import TimerOwner

# seconds before each retransmission; the last one is the final timeout
RETRANSMIT_INTERVALS_S: Final = (0.1, 0.2, 0.4)
_RECHECK_INTERVAL_S: Final = 0.01  # how late the first retransmission may be
MAX_SESSION_DELETES_PER_TICK: Final = 200
# The dialog sweep ends all calls of one second at once. The responses, each with a few kB of
# statistics, would overflow the socket, and responses to offers would be lost with them.
MAX_SESSION_DELETES_IN_FLIGHT: Final = 32
# Any other key of a response is skipped. Every call ends with a `delete`, whose response is large.
_RESULT_KEYS: Final = (b"sdp", b"result", b"error-reason", b"recordings", b"calls")
_QUALITY_KEYS: Final = (  # for quality.py and one_way_audio.py
    *(b"created", b"last signal", b"tag", b"medias", b"type", b"flags", b"streams", b"stats", b"packets"),
    *(b"last packet", b"advertised endpoint", b"address", b"ingress SSRCs", b"average MOS", b"packet loss", b"jitter"),
)
_MONITORING_KEYS: Final = (b"endpoint", b"port", b"errors", b"statistics", b"totalstatistics", b"finaltimeoutsessions")
_SUBSCRIPTION_KEYS: Final = (b"subscriptions", b"stats_out", b"bytes")  # for recording/audio_check.py
_LINK_KEYS: Final = (b"local port", b"local address")  # for link_addresses.py
_DELETE_RESPONSE_KEYS: Final = KeyFilter([*_RESULT_KEYS, *_QUALITY_KEYS], [b"tags", b"SSRC"])
_OTHER_RESPONSE_KEYS: Final = KeyFilter(
    [*_RESULT_KEYS, *_QUALITY_KEYS, *_MONITORING_KEYS, *_SUBSCRIPTION_KEYS, *_LINK_KEYS], [b"tags", b"SSRC"]
)
UNPARSABLE_NG_RESPONSE_ERROR: Final = {b"result": b"error", b"error-reason": b"unreadable"}

NgResponse = dict[bytes, Any]
NgCallback = Callable[[NgResponse | None], None]  # called with None on timeout
RelayDatagramSender = Callable[[str, bytes], None]  # sends a datagram to a relay, by name


class NgCommand(TimerOwner):
    """A pending ng command to a media relay."""

    def __init__(
        self, client: MediaRelayClient, relay_name: str, cookie: bytes, datagram: bytes, callback: NgCallback
    ) -> None:
        self.client = client
        self.relay_name = relay_name
        self.cookie = cookie
        self.datagram = datagram
        self.callback = callback
        self.send_count = 0
        self.first_retransmission_at = 0.0
        self.is_error_expected = False
        self.is_delete_command = False

    def send(self, now: float) -> None:
        """Send or retransmit the command and start its timer."""
        interval_s = RETRANSMIT_INTERVALS_S[self.send_count]
        if self.send_count:
            self.client.worker.transaction_layer.timers.start(now, interval_s, self, 0)
        else:
            self.first_retransmission_at = now + interval_s
            self.client.start_timer(now, interval_s)
        self.send_count += 1
        self.client.datagram_sender(self.relay_name, self.datagram)

    def on_timer(self, timer: int, now: float) -> None:
        """Retransmit the command or time it out, unless it has been completed."""
        if self.cookie not in self.client.pending_commands:
            return
        if self.send_count < len(RETRANSMIT_INTERVALS_S):
            self.send(now)
            self.client.liveness.ping(self.relay_name)
        else:
            self.client.on_timeout(self)


class MediaRelayClient(TimerOwner):
    """One worker's client for sending rtpengine ng commands to all media relays.

    The constructor's `name` starts each ng cookie, so it must be unique among the relays' clients.
    """

    def __init__(
        self, worker: WorkerContext, relay_health_table: GatewayTable, datagram_sender: RelayDatagramSender, name: str
    ) -> None:
        self.worker = worker
        self.relay_health_table = relay_health_table
        self.datagram_sender = datagram_sender
        self.cookie_prefix = name.encode() + b"."
        self.ng_command_builder = BytesBuilder()
        self.cookie_counter = 0
        self.pending_commands: dict[bytes, NgCommand] = {}
        self.unsent_delete_commands: deque[NgCommand] = deque()  # pending, but not sent yet
        self.deletes_in_flight = 0
        self.is_timer_running = False
        # for relays that are down, as pairs of relay name and call ID
        self.deletes_for_down_relays: deque[tuple[str, bytes]] = deque(maxlen=MAX_PENDING_MEDIA_REQUESTS)
        self.relays_by_name: dict[str, Gateway] = {}
        self.relay_sets_by_number: dict[int, GatewaySet] = {}
        self.silences: dict[str, Silence] = {}
        self.liveness = RelayLiveness(self, self.silences)

    def set_relays(self, sets: Mapping[int, list[Gateway]], draining_relays: Collection[tuple[int, str]] = ()) -> None:
        """Replace the configured sets of media relays.

        `draining_relays` lists the relays that get no new calls, as pairs of set number and relay
        name.
        """
        self.relays_by_name = {member.name: member for members in sets.values() for member in members}
        self.relay_sets_by_number = {}
        for set_number, members in sets.items():
            in_use = [member for member in members if (set_number, member.name) not in draining_relays]
            self.relay_sets_by_number[set_number] = GatewaySet(in_use, ORDER_BY_WEIGHT)

    def select_relays(self, key: bytes, set_number: int = 0) -> GatewaySelector:
        """Return the selector that gives the order in which a call tries the media relays of a set.
        For the same `key`, the order is the same on all nodes.
        """
        wall_ms = self.worker.wall_ms
        relay_set = self.relay_sets_by_number.get(set_number) or GatewaySet([], ORDER_BY_WEIGHT)
        return GatewaySelector(relay_set, self.relay_health_table, _return_zero, _return_zero, wall_ms, key)

    def send_command(
        self,
        relay_name: str,
        command: dict[str, BencodeValue],
        on_response: NgCallback,
        is_error_expected: bool = False,
    ) -> None:
        """Send an ng command to a relay; `on_response` is called once with the response.

        It gets None on timeout, or at once if too many commands are pending. Error responses are
        logged unless `is_error_expected` is set.
        """
        pending = self._create_command(relay_name, command, on_response)
        if pending is not None:
            pending.is_error_expected = is_error_expected
            pending.send(self.worker.now)

    def _create_command(
        self, relay_name: str, fields: dict[str, BencodeValue], on_response: NgCallback
    ) -> NgCommand | None:
        """Create an ng command and register it as pending. If too many are pending, call
        `on_response` with None and return None.
        """
        if len(self.pending_commands) >= MAX_PENDING_MEDIA_REQUESTS:
            self.worker.counters.add(MEDIA_RELAY_COMMANDS_DROPPED, 1)
            on_response(None)
            return None
        self.cookie_counter += 1
        builder = self.ng_command_builder
        builder.reset()
        builder.add(self.cookie_prefix)
        builder.add_number(self.cookie_counter)
        cookie = builder.to_bytes()
        builder.add(b" ")
        add_bencoded(builder, fields)
        command = NgCommand(self, relay_name, cookie, builder.to_bytes(), on_response)
        self.pending_commands[cookie] = command
        return command

    def start_timer(self, now: float, seconds: float) -> None:
        """Start the timer for all first retransmissions, unless it is running.

        A timer cannot be cancelled, so one per command would wake the worker once more for each.
        """
        if not self.is_timer_running:
            self.is_timer_running = True
            self.worker.transaction_layer.timers.start(now, seconds, self, 0)

    def on_timer(self, timer: int, now: float) -> None:
        """Retransmit the overdue commands that have been sent once."""
        self.is_timer_running = False
        for command in list(self.pending_commands.values()):
            if command.send_count == 1 and command.first_retransmission_at <= now:
                command.send(now)
            elif command.send_count == 1:
                self.start_timer(now, _RECHECK_INTERVAL_S)

    def on_datagram(self, datagram: bytes) -> None:
        """Handle a relay's response; duplicate and late responses are ignored."""
        cookie, _, body = datagram.partition(b" ")
        command = self.pending_commands.get(cookie)
        if command is None or not command.send_count:
            return
        del self.pending_commands[cookie]
        if self.silences:
            self.silences.pop(command.relay_name, None)
        self.set_relay_health(command.relay_name, False)
        response = parse_ng_response(body, command.is_delete_command)
        if response.get(b"result") == b"error" and not command.is_error_expected:
            self.worker.counters.add(MEDIA_RELAY_ERROR_RESPONSES, 1)
            reason = response.get(b"error-reason")
            self.worker.log.warning("media relay returned an error", engine=command.relay_name, reason=reason)
        self._finish(command, response)

    def on_timeout(self, command: NgCommand) -> None:
        """Fail a command that has timed out, and mark its relay as down unless that responds to pings."""
        del self.pending_commands[command.cookie]
        self.worker.counters.add(MEDIA_RELAY_TIMEOUTS, 1)
        sent_at = command.first_retransmission_at - RETRANSMIT_INTERVALS_S[0]
        if not self.liveness.has_responded_since(command.relay_name, sent_at):
            self.liveness.on_timeout(command.relay_name, sent_at)
            self.set_relay_health(command.relay_name, True)
        self._finish(command, None)

    def _finish(self, command: NgCommand, response: NgResponse | None) -> None:
        """Pass the response to the callback of an ng command that has completed or timed out."""
        # The retransmission timer keeps the command, but should not keep the call's messages.
        callback, command.callback = command.callback, ignore_response
        try:
            callback(response)
        finally:
            if command.is_delete_command:
                self.deletes_in_flight -= 1
                self._send_queued_deletes()

    def set_relay_health(self, relay_name: str, is_down: bool) -> None:
        """Publish a relay's up or down state to all workers, and log a change."""
        member = self.relays_by_name.get(relay_name)
        if member is None:
            return
        if self.relay_health_table.read_u32(member.state_table_row, IS_DOWN_FIELD) == is_down:
            if is_down:  # the pings show when it is back, so no call has to wait for its timeout
                health.postpone_next_probe_call(self.relay_health_table, member.state_table_row, self.worker.wall_ms)
        elif health.set_gateway_health(
            self.relay_health_table, member.state_table_row, is_down, b"silent", self.worker.wall_ms
        ):
            event = "media relay is down" if is_down else "media relay is up again"
            self.worker.log.warning(event, engine=relay_name)
            if is_down:
                self.worker.counters.add(MEDIA_RELAYS_MARKED_DOWN, 1)

    def is_relay_down(self, relay_name: str) -> bool:
        """Return True if a media relay is marked as down."""
        member = self.relays_by_name.get(relay_name)
        return member is not None and self.relay_health_table.read_u32(member.state_table_row, IS_DOWN_FIELD) != 0

    def delete_session(self, relay_name: str, session_id: bytes, on_response: NgCallback, tag: bytes = b"") -> None:
        """Delete a call's session on a media relay.

        If a party's `tag` is given, the relay's response includes statistics. The command is queued
        while `MAX_SESSION_DELETES_IN_FLIGHT` other `delete` commands await their responses.
        """
        fields: dict[str, BencodeValue] = {"command": "delete", "call-id": session_id}
        if tag:
            fields["from-tag"] = tag
        command = self._create_command(relay_name, fields, on_response)
        if command is not None:
            command.is_delete_command = True
            self.unsent_delete_commands.append(command)
            self._send_queued_deletes()

    def _send_queued_deletes(self) -> None:
        """Send as many queued `delete` commands as may be in flight."""
        while self.unsent_delete_commands and self.deletes_in_flight < MAX_SESSION_DELETES_IN_FLIGHT:
            command = self.unsent_delete_commands.popleft()
            # its timeout would delay those of other relays
            if self.is_relay_down(command.relay_name):
                del self.pending_commands[command.cookie]
                command.callback(None)
            else:
                self.deletes_in_flight += 1
                command.send(self.worker.now)

    def tick(self) -> None:
        """Ping the media relays that are down, and send the `delete` commands that had to wait.

        This runs every second. A relay that has recovered may still have processed old offers,
        although those calls have since moved to other relays. The `delete` commands remove the
        sessions that such offers created.
        """
        self.liveness.tick()
        for _ in range(min(len(self.deletes_for_down_relays), MAX_SESSION_DELETES_PER_TICK)):
            relay_name, session_id = self.deletes_for_down_relays.popleft()
            if self.is_relay_down(relay_name):
                self.deletes_for_down_relays.append((relay_name, session_id))
            else:
                self.delete_session(relay_name, session_id, ignore_response)


def _return_zero(*_: object) -> int:
    """Return 0, as a stub for the random number and call count callbacks of `GatewaySelector`.

    Media relays are selected by a hash key, which uses neither callback.
    """
    return 0


def parse_ng_response(body: bytes, is_for_delete: bool = True) -> NgResponse:
    """Decode a relay's response; a malformed one is returned as an error response."""
    try:
        response = bencode_loads(body, _DELETE_RESPONSE_KEYS if is_for_delete else _OTHER_RESPONSE_KEYS)
    except ValueError:
        return UNPARSABLE_NG_RESPONSE_ERROR
    if not isinstance(response, dict) or not isinstance(response.get(b"sdp", b""), bytes):
        return UNPARSABLE_NG_RESPONSE_ERROR
    files = response.get(b"recordings")
    if files is None:
        return response
    if not isinstance(files, list):
        return UNPARSABLE_NG_RESPONSE_ERROR
    for file in files:
        if not isinstance(file, bytes):
            return UNPARSABLE_NG_RESPONSE_ERROR
    return response


def is_unknown_session(response: NgResponse) -> bool:
    """Return True if a relay has responded that it does not have the session."""
    reason = response.get(b"error-reason")
    return isinstance(reason, bytes) and reason.lower().startswith(b"unknown call-id")


def ignore_response(ng_response: NgResponse | None) -> None:
    """Do nothing; this is the callback for a media relay command whose response is not needed."""
