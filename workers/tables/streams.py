"""The shared resources for stream transports, which the supervisor opens before forking."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from proxy.shm.arena import Arena
from proxy.shm.flows import FlowTable, FlowTables
from proxy.sip.address import Address
from workers.runtime.mailbox import IpcMailbox
from workers.settings.sections import Config
from workers.system.stream_listeners import StreamListener, open_stream_listeners, stream_endpoints
from workers.tables.ticket_key import SharedTicketKey

STREAMS_PROCESS_ROLE_NAME: Final = "streams"  # role name of the streams processes
MAX_STREAMS_PROCESSES: Final = 8  # slots for streams processes, both serving and exiting
_OUTGOING_QUEUE_BYTES: Final = 16 << 20  # queue of outgoing messages per streams process


@dataclass(frozen=True, slots=True)
class StreamListenersAndQueues:
    """The resources that all processes share for TCP, TLS and WebSocket connections.

    These are the listening sockets and, for each streams process, a queue of outgoing messages and
    a table of its connections (flows).
    """

    listeners: tuple[StreamListener, ...]
    outgoing_message_queues: tuple[IpcMailbox, ...]
    flow_tables: FlowTables
    tls_ticket_key: SharedTicketKey = field(default_factory=SharedTicketKey)

    @classmethod
    def open(cls, config: Config) -> StreamListenersAndQueues | None:
        """Open the configured stream listeners and tables; None if there are no listeners.

        May raise SipherdError.
        """
        listeners = open_stream_listeners(config)
        if not listeners:
            return None
        return cls(
            tuple(listeners),
            tuple(IpcMailbox.open(_OUTGOING_QUEUE_BYTES) for _ in range(MAX_STREAMS_PROCESSES)),
            FlowTables([FlowTable.create(index, secrets.randbits(32)) for index in range(MAX_STREAMS_PROCESSES)]),
        )

    @classmethod
    def from_descriptors(
        cls, config: Config, sockets: Mapping[str, int], files: Mapping[str, int], eventfds: tuple[int, ...]
    ) -> StreamListenersAndQueues:
        """Rebuild the shared TCP, TLS and WebSocket resources from the file descriptors inherited
        in a live upgrade. Existing connections stay open.
        """
        listeners = [
            StreamListener(int(number), transport, endpoint, socket.socket(fileno=sockets[number]))
            for number, (transport, endpoint) in zip(sockets, stream_endpoints(config), strict=True)
        ]
        mailboxes = [
            IpcMailbox.from_inherited_fds(
                (files[_outgoing_queue_name(process_index)], eventfd), _outgoing_queue_name(process_index)
            )
            for process_index, eventfd in enumerate(eventfds)
        ]
        tables = [
            FlowTable.from_shared_memory(
                Arena.inherit(files[_flow_table_name(process_index)], _flow_table_name(process_index))
            )
            for process_index in range(len(mailboxes))
        ]
        return cls(tuple(listeners), tuple(mailboxes), FlowTables(tables))

    def file_descriptors(self) -> dict[str, int]:
        """Return the descriptors of the queues and flow tables, by file name."""
        rings = {_outgoing_queue_name(n): mailbox.fds[0] for n, mailbox in enumerate(self.outgoing_message_queues)}
        tables = {_flow_table_name(n): e.arena.descriptor for n, e in enumerate(self.flow_tables.tables)}
        return rings | tables

    def listener_descriptors(self) -> dict[str, int]:
        """Return the descriptors of the listening sockets, by listener ID."""
        return {str(listener.listener_id): listener.fd for listener in self.listeners}

    @property
    def listen_addresses(self) -> tuple[Address, ...]:
        """The listen addresses, in order of listener ID."""
        return tuple(listener.address for listener in self.listeners)

    def stop_listening(self) -> None:
        """Close the listening sockets in a process that does not accept connections."""
        for listener in self.listeners:
            listener.sock.close()


def _outgoing_queue_name(process_index: int) -> str:
    """Return the name of the shared file in which workers queue outgoing messages for one streams process."""
    return f"streams-{process_index + 1}.ring"


def _flow_table_name(process_index: int) -> str:
    """Return the name of the shared file that lists the open connections (flows) of one streams process."""
    return f"flows-{process_index + 1}.table"
