"""What every process needs to speak by streams; the supervisor opens it, before the first fork."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from proxy.shm.arena import Arena
from proxy.shm.flows import Flows, FlowTable
from proxy.sip.address import Address
from workers.runtime.mailbox import Mailbox
from workers.settings.sections import Config
from workers.system.stream_listeners import StreamListener, endpoints_of, open_listeners

STREAMS: Final = "streams"  # the role of its processes
PLACES: Final = 8  # of streams processes: those that serve, and those that are leaving
TICKET_KEY_BYTES: Final = 80  # as OpenSSL wants it: a name, and the keys for HMAC and AES
RING_BYTES: Final = 16 << 20  # of what workers want to be sent by one of them


@dataclass(frozen=True, slots=True)
class StreamTables:
    """The listening sockets, and for each place of a process its ring and its table of flows."""

    listeners: tuple[StreamListener, ...]
    mailboxes: tuple[Mailbox, ...]
    flows: Flows
    ticket_key: bytes = field(default_factory=lambda: secrets.token_bytes(TICKET_KEY_BYTES))

    @classmethod
    def open(cls, config: Config) -> StreamTables | None:
        """As the configuration wants them; None where it wants none. Raises SipherdError."""
        listeners = open_listeners(config)
        if not listeners:
            return None
        return cls(
            tuple(listeners),
            tuple(Mailbox.open(RING_BYTES) for _ in range(PLACES)),
            Flows([FlowTable.create(place, secrets.randbits(32)) for place in range(PLACES)]),
        )

    @classmethod
    def over(
        cls,
        config: Config,
        sockets: Mapping[str, int],
        files: Mapping[str, int],
        eventfds: tuple[int, ...],
    ) -> StreamTables:
        """What another program had, by descriptors; the connections go on."""
        listeners = [
            StreamListener(int(number), transport, endpoint, socket.socket(fileno=sockets[number]))
            for number, (transport, endpoint) in zip(sockets, endpoints_of(config), strict=True)
        ]
        mailboxes = [
            Mailbox.over((files[ring_name(place)], eventfd), ring_name(place))
            for place, eventfd in enumerate(eventfds)
        ]
        tables = [
            FlowTable.over(Arena.inherit(files[flows_name(place)], flows_name(place)))
            for place in range(len(mailboxes))
        ]
        return cls(tuple(listeners), tuple(mailboxes), Flows(tables))

    def files(self) -> dict[str, int]:
        """The descriptors of rings and tables, by name."""
        rings = {ring_name(n): each.fds[0] for n, each in enumerate(self.mailboxes)}
        tables = {flows_name(n): e.arena.descriptor for n, e in enumerate(self.flows.tables)}
        return rings | tables

    def listening(self) -> dict[str, int]:
        """The listening sockets, by the numbers of their listeners."""
        return {str(each.number): each.fd for each in self.listeners}

    @property
    def addresses(self) -> tuple[Address, ...]:
        """Where the listeners listen, in the order of their numbers."""
        return tuple(each.address for each in self.listeners)

    def stop_listening(self) -> None:
        """In a process that takes no connections: their sockets are others'."""
        for listener in self.listeners:
            listener.sock.close()


def ring_name(place: int) -> str:
    """Of what workers want to be sent by the process in a place."""
    return f"streams-{place + 1}.ring"


def flows_name(place: int) -> str:
    """Of the connections of the process in a place."""
    return f"flows-{place + 1}.table"
