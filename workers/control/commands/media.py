"""Media relay commands, named as in the OpenSIPS rtpengine module."""

from __future__ import annotations

from typing import Any, Final

from proxy.features.media.relay_audio import clear_suspicion, is_suspected_row
from proxy.gateways import health
from proxy.gateways.gateway import GatewayEntry
from proxy.shm.gateway_table import IS_DISABLED_FIELD, IS_DOWN_FIELD
from workers.control.commands.command import NOT_FOUND, SERVER_ERROR, CommandError, convert_parameter
from workers.control.commands.declaration import Scope, command
from workers.control.commands.gateways import GatewayTableCommands
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.media_relays import (
    MediaRelaySets,
    build_media_relay_sets,
    is_relay_enabled,
    is_relay_enabled_in_any_set,
    iter_media_relays,
    set_relay_enabled,
    set_relay_enabled_in_all_sets,
)
from workers.system.clocks import wall_ms

_ENABLE_AFTER_PROBE_ARGUMENT: Final = "2"


class MediaCommands(GatewayTableCommands):
    """Management commands for media relays (rtpengine)."""

    @command(
        changes=False,
        fields={
            "Set": "The number of the set.",
            "url": "The relay's control address.",
            "index": "Its position in the set.",
            "weight": "Its weight.",
            "disabled": "1 if an operator has disabled it.",
            "down": "1 if it does not respond.",
            "recheck_ticks": "The same as down.",
            "without_audio": "1 if it responds but seems to receive no RTP, so that new calls avoid it.",
        },
    )
    def rtpengine_show(self) -> list[dict[str, Any]]:
        """List the rtpengine instances. `down` marks those that are not responding."""
        return [
            {"Set": number, "Nodes": [self._format_relay(number, *item) for item in enumerate(members)]}
            for number, members in self._relay_sets().items()
        ]

    @command(
        changes=True,
        scope=Scope.EVERY_NODE,
        parameters={
            "url": "The relay's control address, as rtpengine_show shows it.",
            "enable": "0 disables it, 1 enables it, and 2 enables it once it has responded to a health check.",
            "setid": "Only in this set.",
        },
    )
    def rtpengine_enable(self, url: str, enable: str, setid: int | None = None) -> str:
        """Enable (1), enable after a successful probe (2) or disable (0) an rtpengine instance for
        new calls, in all sets or in `setid`.
        """
        is_enabled = enable == _ENABLE_AFTER_PROBE_ARGUMENT or convert_parameter("enable", enable, bool)
        sets, now_ms = self._relay_sets(), wall_ms()
        selected_sets = sets if setid is None else {setid: sets.get(setid, [])}
        address = url.removeprefix("udp:")
        entry = next((relay for relay in iter_media_relays(selected_sets) if relay.uri == address), None)
        if entry is None:
            raise CommandError(NOT_FOUND, "RTPEngine not found")
        if setid is None:
            set_relay_enabled_in_all_sets(sets, entry, is_enabled, self._cluster_wide_gateway_states, now_ms)
        else:
            set_relay_enabled(setid, entry, is_enabled, self._cluster_wide_gateway_states, now_ms)
        row = self._state_row(entry)
        if is_enabled:
            clear_suspicion(self._state_table, row)
        if enable == _ENABLE_AFTER_PROBE_ARGUMENT:
            health.set_gateway_health(self._state_table, row, True, b"to be probed", now_ms)
        self._state_table.write_u32(
            row, IS_DISABLED_FIELD, not is_relay_enabled_in_any_set(sets, entry, self._cluster_wide_gateway_states)
        )
        return "OK"

    @command(
        changes=True,
        scope=Scope.EVERY_NODE,
        worker_message=InternalMessage.APPLY_AND_CONFIRM_GATEWAYS,
        parameters={"type": "Accepted for compatibility with OpenSIPS. Every reload is soft."},
    )
    def rtpengine_reload(self, type: str = "") -> str:
        """Reload the rtpengine instances from the `rtpengine` table. Active calls and the state of
        each instance are kept, as in OpenSIPS' `soft` reload.
        """
        if not self._process_context.config.media.table:
            raise CommandError(SERVER_ERROR, "[media] table is not set: reload the configuration instead")
        self.reload_tables()
        return "OK"

    def _relay_sets(self) -> MediaRelaySets:
        self._gateway_definitions.reload_if_changed(self._process_context.config.gateways)
        return build_media_relay_sets(self._process_context.config.media, self._gateway_definitions.data_from_database)

    def _format_relay(self, set_id: int, index: int, entry: GatewayEntry) -> dict[str, Any]:
        row = self._state_row(entry)
        is_down = int(self._state_table.read_u32(row, IS_DOWN_FIELD))
        return {
            "url": f"udp:{entry.uri}",
            "index": index,
            "weight": entry.weight,
            "disabled": int(not is_relay_enabled(set_id, entry, self._cluster_wide_gateway_states)),
            "down": is_down,
            "recheck_ticks": is_down,
            "without_audio": int(is_suspected_row(self._state_table, row, wall_ms())),
        }
