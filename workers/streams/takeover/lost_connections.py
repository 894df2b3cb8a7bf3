"""Finds the connections of another node in the replicated dialogs and bindings."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from proxy.dialog.billing.account import extract_user_at_host
from proxy.dialog.encoding.optional_fields import EMERGENCY_FIELD
from proxy.dialog.encoding.record_checks import is_valid_dialog_record
from proxy.dialog.view import DialogView, Party
from proxy.errors import CorruptRecord
from proxy.registrar.binding import decode_bindings
from proxy.shm.batch_scan import iter_batches
from proxy.shm.table import SharedHashTable
from proxy.sip.address import Address, parse_hostport_with_uri_params
from workers.system.stream_listeners import StreamListener

_RECORDS_PER_BATCH: Final = 64
_FLOW_PARAMETER: Final = b";flow="


class InboundConnection(NamedTuple):
    """A connection that a phone or a trunk had opened to an address which this node has taken over."""

    listener: StreamListener
    peer: Address


class LostConnectionScan:
    """One pass over the tables after a takeover."""

    def __init__(
        self,
        location: SharedHashTable,
        listeners: Iterable[StreamListener],
        is_flow_open: Callable[[int], bool],
        node_id: int,
        wall_s: int,
    ) -> None:
        self._location, self._is_flow_open, self._node_id, self._wall_s = location, is_flow_open, node_id, wall_s
        self._listener_by_socket = {
            address.hostport_with_uri_params: listener
            for listener in listeners
            for address in (listener.address, listener.advertised_address)
        }
        self._found: set[tuple[int, bytes]] = set()

    def run(self, dialogs: SharedHashTable | None) -> Iterator[list[InboundConnection]]:
        """Yield each connection once: those of emergency calls, of other calls, and of idle phones.

        Each batch takes a bounded time, and may be empty.
        """
        if dialogs is not None:
            for is_emergency in (True, False):
                for records in _scan_flows(dialogs):
                    yield [lost for party in _list_parties(records, is_emergency) for lost in self._of_party(party)]
        for records in _scan_flows(self._location):
            yield [lost for _, payload in records for lost in self._of_bindings(payload)]

    def _of_party(self, party: Party) -> Iterator[InboundConnection]:
        if party.is_caller or not party.is_gateway():  # we connect to a gateway, from a port that is not stored
            yield from self._select(party.socket, party.nat_address or party.address)
        # The phone may have reconnected since its last message in the call.
        if bindings := self._location.read(party.account or extract_user_at_host(party.uri)):
            yield from self._of_bindings(bindings)

    def _of_bindings(self, payload: bytes) -> Iterator[InboundConnection]:
        with suppress(CorruptRecord):
            for binding in decode_bindings(payload):
                if binding.origin_node != self._node_id and binding.is_live(self._wall_s):
                    yield from self._select(binding.socket, binding.received)

    def _select(self, socket: bytes, source: bytes) -> Iterator[InboundConnection]:
        listener, peer = self._listener_by_socket.get(socket), parse_hostport_with_uri_params(source)
        if listener is None or peer is None or not peer.flow or self._is_flow_open(peer.flow):
            return
        if (listener.listener_id, peer.hostport) not in self._found:
            self._found.add((listener.listener_id, peer.hostport))
            yield InboundConnection(listener, peer)


def _scan_flows(table: SharedHashTable) -> Iterator[list[tuple[bytes, bytes]]]:
    for records in iter_batches(table.scan, _RECORDS_PER_BATCH):
        yield [record for record in records if _FLOW_PARAMETER in record[1]]


def _list_parties(records: list[tuple[bytes, bytes]], is_emergency: bool) -> Iterator[Party]:
    for call in (DialogView(key, payload) for key, payload in records if is_valid_dialog_record(payload)):
        if call.is_live and call.get(EMERGENCY_FIELD) == is_emergency:
            yield from (call.caller, *call.callees)
