"""Finds a media relay that responds to commands but receives no packets, as after its public interface has failed.

The evidence comes from the queries for single calls, and any packet of any call refutes it. Quiet calls look the same,
so a suspected relay only gets no new calls, and one of its calls is moved as a trial. The others follow if that call's
audio returns (rule R36 in ARCHITECTURE.md).
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING, Final

from proxy.features.media.rtp_activity import FLOWS_WITH_AUDIO, SessionActivity, judge_packets
from proxy.shm import gateway_table
from proxy.shm.gateway_table import IS_DISABLED_FIELD, PAUSED_UNTIL_FIELD, GatewayTable

if TYPE_CHECKING:
    from proxy.features.media.relays import MediaRelayClient

# So many calls must be silent for so long.
MIN_SILENT_CALLS: Final = 4
MIN_SILENCE_MS: Final = 3_000
# For the first trial, fewer calls suffice if their audio has stopped for longer. One call says nothing about its relay.
MIN_SILENCE_MS_BY_FEWER_CALLS: Final = {2: 12_000, 3: 6_000}
PROOF_LIFETIME_MS: Final = 300_000  # then new calls try the relay again
_SUSPICION_LIFETIME_MS: Final = 10_000
_TRIAL_INTERVALS_MS: Final = (3_000, 6_000, 15_000, 60_000, 300_000)  # the last one is repeated
_AUDIO_MEMORY_MS: Final = 600_000
_PAUSE_MS: Final = 2_500  # renewed every second

# The workers share their evidence in fields of the relay's row that only SIP gateways use. Times are Unix ms.
_NEWEST_PACKET: Final = gateway_table.REGISTERED_AT_FIELD  # in seconds on the relay's clock
_HEARD_AT: Final = gateway_table.LAST_RESPONSE_AT_FIELD  # when that last rose
_SUSPECTED_UNTIL: Final = gateway_table.REGISTERED_UNTIL_FIELD
_NEXT_TRIAL_AT: Final = gateway_table.REGISTRATION_ACCOUNT_HASH_FIELD
_SILENT_CALLS: Final = gateway_table.CONSECUTIVE_TIMEOUTS_FIELD  # 32 bits, like the next two
_TRIALS: Final = gateway_table.REGISTER_CSEQ_FIELD
_IS_PROVED: Final = gateway_table.REGISTRATION_STATE_FIELD


def is_suspected_row(table: GatewayTable, row: int, wall_ms: int) -> bool:
    """Return True if the relay in a row of the gateway table seems to receive no audio."""
    return wall_ms < table.read_u64(row, _SUSPECTED_UNTIL)


def clear_suspicion(table: GatewayTable, row: int) -> None:
    """Forget all evidence that the relay in a row receives no audio."""
    for field in (_SUSPECTED_UNTIL, _NEXT_TRIAL_AT, PAUSED_UNTIL_FIELD):
        table.write_u64(row, field, 0)
    for field in (_SILENT_CALLS, _TRIALS, _IS_PROVED):
        table.write_u32(row, field, 0)


class RelayAudioWatch:
    """One worker's part in judging the relays that this node lists."""

    def __init__(self, client: MediaRelayClient) -> None:
        self._client, self._table, self._worker = client, client.relay_health_table, client.worker
        # by relay: the times that identify the current count, and the calls that this worker has added to it
        self._counted: dict[str, tuple[tuple[int, int], set[bytes]]] = {}

    def _find_row(self, relay_name: str) -> int:
        relay = self._client.relays_by_name.get(relay_name)
        return -1 if relay is None else relay.state_table_row

    def observe(self, relay_name: str, key: bytes, activity: SessionActivity, talk_time_ms: Callable[[], int]) -> bool:
        """Add one call's packets to the evidence. Return True if the call counts as silent.

        `talk_time_ms` returns for how long both parties have been allowed to send.
        """
        row, table, now = self._find_row(relay_name), self._table, self._worker.wall_ms
        if row < 0:
            return False
        newest, silent_ms = table.read_u64(row, _NEWEST_PACKET), now - table.read_u64(row, _HEARD_AT)
        may_clock_have_stepped = silent_ms > _AUDIO_MEMORY_MS and activity.last_packet_at not in (0, newest)
        if activity.last_packet_at > newest or may_clock_have_stepped:
            if self.is_suspected(relay_name):
                self._worker.log.warning("media relay receives audio again", engine=relay_name)
            table.write_u64(row, _NEWEST_PACKET, activity.last_packet_at)
            table.write_u64(row, _HEARD_AT, now)
            clear_suspicion(table, row)
            return False
        # A failure stops all calls together. Calls without any packet mean nothing where no call has any.
        has_stopped = activity.last_packet_at >= newest - 1 > 0 if activity.packets else self._has_any_relay_audio()
        if silent_ms < MIN_SILENCE_MS or not has_stopped:
            return False
        # Quiet parties send a few packets at the answer, so such calls all seem to stop together.
        if activity.packets and FLOWS_WITH_AUDIO.isdisjoint(map(judge_packets, activity.parties.values())):
            return False
        silent_ms = min(silent_ms, talk_time_ms())
        if silent_ms < MIN_SILENCE_MS:
            return False
        is_duration_evidence = bool(activity.packets) and not table.read_u32(row, _TRIALS)
        self._count_silent_call(relay_name, row, key, silent_ms if is_duration_evidence else MIN_SILENCE_MS)
        return True

    def _has_any_relay_audio(self) -> bool:
        return any(map(self.has_had_audio, self._client.relays_by_name))

    def has_had_audio(self, relay_name: str) -> bool:
        """Return True if a relay has been seen to receive a packet within the last minutes."""
        return self._was_heard_within(relay_name, _AUDIO_MEMORY_MS)

    def is_receiving_audio(self, relay_name: str) -> bool:
        """Return True if a relay has been seen to receive a packet within the last seconds."""
        return self._was_heard_within(relay_name, MIN_SILENCE_MS)

    def _was_heard_within(self, relay_name: str, period_ms: int) -> bool:
        row = self._find_row(relay_name)
        return row >= 0 and self._table.read_u64(row, _HEARD_AT) > max(self._worker.wall_ms - period_ms, 0)

    def _count_silent_call(self, relay_name: str, row: int, key: bytes, silent_ms: int) -> None:
        table, now = self._table, self._worker.wall_ms
        epoch = table.read_u64(row, _HEARD_AT), table.read_u64(row, _NEXT_TRIAL_AT)
        if relay_name not in self._counted or self._counted[relay_name][0] != epoch:
            self._counted[relay_name] = epoch, set()
        count, keys = table.read_u32(row, _SILENT_CALLS), self._counted[relay_name][1]
        if count < MIN_SILENT_CALLS and key not in keys:
            keys.add(key)
            table.write_u32(row, _SILENT_CALLS, count := count + 1)
        is_enough = count >= MIN_SILENT_CALLS or silent_ms >= MIN_SILENCE_MS_BY_FEWER_CALLS.get(count, inf)
        if not is_enough or self.is_proved(relay_name):
            return
        table.write_u32(row, _SILENT_CALLS, MIN_SILENT_CALLS)
        if not self.is_suspected(relay_name):
            self._worker.log.warning("media relay seems to receive no audio", engine=relay_name)
        table.write_u32(row, _IS_PROVED, 0)
        table.write_u64(row, _SUSPECTED_UNTIL, now + _SUSPICION_LIFETIME_MS)
        self.tick()

    def is_suspected(self, relay_name: str) -> bool:
        """Return True if the calls of a relay are silent, and none has had a packet since."""
        row = self._find_row(relay_name)
        return row >= 0 and is_suspected_row(self._table, row, self._worker.wall_ms)

    def is_proved(self, relay_name: str) -> bool:
        """Return True if a relay is suspected, and one of its calls has had audio on another relay."""
        return self.is_suspected(relay_name) and self._table.read_u32(self._find_row(relay_name), _IS_PROVED) != 0

    def silent_for_ms(self, relay_name: str) -> int:
        """Return the time since a suspected relay was last seen to receive a packet; 0 for any other relay."""
        if not self.is_suspected(relay_name):
            return 0
        return self._worker.wall_ms - self._table.read_u64(self._find_row(relay_name), _HEARD_AT)

    def take_trial(self, relay_name: str) -> bool:
        """Return True if one call may leave a suspected relay now. The next trial needs new evidence."""
        row, table, now = self._find_row(relay_name), self._table, self._worker.wall_ms
        if now < table.read_u64(row, _NEXT_TRIAL_AT) or table.read_u32(row, _SILENT_CALLS) < MIN_SILENT_CALLS:
            return False
        trials = table.read_u32(row, _TRIALS)
        table.write_u64(row, _NEXT_TRIAL_AT, now + _TRIAL_INTERVALS_MS[min(trials, len(_TRIAL_INTERVALS_MS) - 1)])
        table.write_u32(row, _TRIALS, trials + 1)
        table.write_u32(row, _SILENT_CALLS, 0)
        return True

    def on_audio_elsewhere(self, relay_name: str) -> None:
        """Record that a call has audio again after it has left this relay for lack of it."""
        if self.is_suspected(relay_name) and not self.is_proved(relay_name):
            row = self._find_row(relay_name)
            self._table.write_u32(row, _IS_PROVED, 1)
            self._table.write_u32(row, _SILENT_CALLS, 0)
            self._table.write_u64(row, _SUSPECTED_UNTIL, self._worker.wall_ms + PROOF_LIFETIME_MS)
            self._table.write_u64(row, _NEXT_TRIAL_AT, self._worker.wall_ms)
            self._table.write_u32(row, _TRIALS, 0)
            self._worker.log.warning("media relay receives no audio", engine=relay_name)

    def has_substitute(self, relay_name: str) -> bool:
        """Return True if each set with this relay has another one that is enabled, up and not suspected."""
        sets = [[relay.name for relay in each.members] for each in self._client.relay_sets_by_number.values()]
        return all(any(map(self._is_usable, names)) for names in sets if relay_name in names)

    def _is_usable(self, relay_name: str) -> bool:
        is_disabled = self._table.read_u32(self._find_row(relay_name), IS_DISABLED_FIELD)
        return not (is_disabled or self._client.is_relay_down(relay_name) or self.is_suspected(relay_name))

    def tick(self) -> None:
        """Keep new calls away from the suspected relays that have a substitute. Call this every second."""
        for name in filter(self.is_suspected, self._client.relays_by_name):
            until_ms = self._worker.wall_ms + _PAUSE_MS if self.has_substitute(name) else 0
            self._table.write_u64(self._find_row(name), PAUSED_UNTIL_FIELD, until_ms)
