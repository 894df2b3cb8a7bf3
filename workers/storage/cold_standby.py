"""The handover of calls between nodes that share a database and a SIP address, but have no cluster link.

The node that has the address adopts the other's rows. It leaves a marker for that node, which still has the calls in
its `runtime_dir` and must not bill them again when it returns.
"""

from __future__ import annotations

import ipaddress
import weakref
from contextlib import suppress
from typing import Final

from proxy.dialog.encoding.decoded import DialogRecord
from workers.settings.sections import Config
from workers.storage.database import Database, SqlStatementRejected
from workers.storage.shutdown_marker import read_marker_row, write_marker_row
from workers.system.kernel_addresses import NetlinkAddressWatcher

_FIRST_MARKER_ID: Final = 1 << 16  # lower IDs are those of the shutdown markers


class CallHandover:
    """Knows which of this node's SIP addresses are on this machine, and keeps the markers in one database."""

    def __init__(self, config: Config, database: Database) -> None:
        self._config, self._database = config, database
        self._watcher: NetlinkAddressWatcher | None = None
        self._local_sockets: set[bytes] = set()
        self._marked_ms: dict[int, int] = {}  # by node
        self.lacks_address = False

    def poll_addresses(self) -> bool:
        """Return True if a SIP address has arrived on this machine since the last call."""
        listen = self._config.listen
        endpoints = [*listen.udp, *listen.tcp, *listen.tls, *listen.ws, *listen.wss]
        with suppress(OSError):  # without netlink, no call is adopted
            if self._watcher is None:
                self._watcher = NetlinkAddressWatcher()
                weakref.finalize(self, self._watcher.close)
                self._watcher.read_until_all_addresses_known()
            self._watcher.read_pending_messages()
        before, self._local_sockets = (
            self._local_sockets,
            {str(x).encode() for x in endpoints if self._is_local(x.host)},
        )
        self.lacks_address = len(self._local_sockets) < len(set(endpoints))
        return not self._local_sockets <= before

    def _is_local(self, host: str) -> bool:
        return self._watcher is not None and self._watcher.table.has_address(ipaddress.ip_address(host))

    def has_address_of(self, call: DialogRecord) -> bool:
        """Return True if a call's messages arrive at this node."""
        return call.caller.socket.partition(b";")[0] in self._local_sockets

    def leave_marker(self, node: int, written_ms: int) -> None:
        """Tell a node that the calls which it had stored by this time have been adopted."""
        if written_ms > self._marked_ms.get(node, 0):
            self._write(node, written_ms)
            self._marked_ms[node] = written_ms

    def read_marker(self) -> int:
        """Return the time up to which this node's stored calls have been adopted; 0 if none have."""
        return read_marker_row(self._database, _FIRST_MARKER_ID + self._config.node.id)

    def clear_marker(self) -> None:
        """Remove this node's marker, once it has dropped the adopted calls."""
        self._write(self._config.node.id, 0)

    def _write(self, node: int, value: int) -> None:
        with suppress(SqlStatementRejected):  # `sipherd cdr merge` drops a second CDR
            self._database.run_in_transaction(lambda db: write_marker_row(db, _FIRST_MARKER_ID + node, value))
