"""Media relay commands, named as in the OpenSIPS rtpengine module."""

from __future__ import annotations

from typing import Any, Final

from proxy.gateways import health
from proxy.gateways.gateway import GatewayEntry
from proxy.shm.gateway_table import DISABLED, DOWN
from workers.control.commands.command import NOT_FOUND, SERVER_ERROR, CommandError, command, typed
from workers.control.commands.gateways import StoredCommands
from workers.runtime.media_relays import (
    EngineSets,
    engine_sets,
    engines_in,
    is_used,
    is_used_anywhere,
    use,
    use_everywhere,
)
from workers.system.clocks import wall_ms

PROBE_FIRST: Final = "2"


class MediaCommands(StoredCommands):
    """Management commands for media relays (rtpengine)."""

    @command
    def rtpengine_show(self) -> list[dict[str, Any]]:
        """List the rtpengine instances. `down` marks those that are not responding."""
        return [
            {"Set": number, "Nodes": [self._shown(number, *each) for each in enumerate(members)]}
            for number, members in self._sets().items()
        ]

    @command
    def rtpengine_enable(self, url: str, enable: str, setid: int | None = None) -> str:
        """Enable (1), enable after a successful probe (2) or disable (0) an rtpengine instance for
        new calls, in all sets or in `setid`.
        """
        wanted = enable == PROBE_FIRST or typed("enable", enable, bool)
        sets, now_ms = self._sets(), wall_ms()
        some = sets if setid is None else {setid: sets.get(setid, [])}
        address = url.removeprefix("udp:")
        entry = next((each for each in engines_in(some) if each.uri == address), None)
        if entry is None:
            raise CommandError(NOT_FOUND, "RTPEngine not found")
        if setid is None:
            use_everywhere(sets, entry, wanted, self._known, now_ms)
        else:
            use(setid, entry, wanted, self._known, now_ms)
        row = self._row(entry)
        if enable == PROBE_FIRST:
            health.switch(self._table, row, True, b"to be probed", now_ms)
        self._table.put(row, DISABLED, not is_used_anywhere(sets, entry, self._known))
        return "OK"

    @command
    def rtpengine_reload(self, type: str = "") -> str:
        """Reload the `rtpengine` table, keeping calls and states (OpenSIPS' `soft` reload)."""
        if not self._child.config.media.table:
            raise CommandError(
                SERVER_ERROR, "[media] table is not set: reload the configuration instead"
            )
        self._read_tables()
        return "OK"

    def _sets(self) -> EngineSets:
        self._source.look(self._child.config.gateways)
        return engine_sets(self._child.config.media, self._source.read)

    def _shown(self, number: int, index: int, entry: GatewayEntry) -> dict[str, Any]:
        row = self._row(entry)
        down = int(self._table.get(row, DOWN))
        return {
            "url": f"udp:{entry.uri}",
            "index": index,
            "weight": entry.weight,
            "disabled": int(not is_used(number, entry, self._known)),
            "down": down,
            "recheck_ticks": down,
        }
