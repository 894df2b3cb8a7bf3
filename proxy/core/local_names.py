"""What we are called: our listeners and our domains, and what follows from that for a URI."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from proxy.constants import SIP_PORT, STREAM_LISTENERS, TRANSPORTS, UDP, WAYS
from proxy.registrar.domains import Domains
from proxy.sip.address import Address
from proxy.sip.uri import Uri, parse_uri

KNOWN = 64  # URIs of ours that are remembered
KNOWN_BYTES = 128  # of each


class Identity:
    """The addresses we listen on and the domains we serve.

    `listeners` in the order of their indices; `domains` in lower case. `streams`, the addresses of
    other transports, have the indices from STREAM_LISTENERS on. `advertised` is what others know
    all these by, where that differs, and `hosts` are the machine's own names. `ways(address)` has a
    bit for each index that leads there, and none where nobody can tell. `names` are those by which
    gateways know us, by host and port. `node` is our number if other nodes
    have the same addresses.
    """

    def __init__(
        self,
        listeners: list[Address],
        domains: tuple[bytes, ...],
        streams: tuple[Address, ...] = (),
        advertised: Sequence[Address] = (),
        ways: object = None,
        hosts: Sequence[bytes] = (),
        node: int = 0,
    ) -> None:
        shown = [*(advertised or listeners)]
        shown_streams = shown[len(listeners) :] or [*streams]
        shown = shown[: len(listeners)]
        known = [
            *enumerate(shown),
            *enumerate(shown_streams, STREAM_LISTENERS),
            *enumerate(listeners),
            *enumerate(streams, STREAM_LISTENERS),
        ]
        if streams:
            fill = STREAM_LISTENERS - len(listeners)
            listeners = [*listeners, *listeners[:1] * fill, *streams]
            shown = [*shown, *shown[:1] * fill, *shown_streams]
        self.listeners = tuple(listeners)
        self.shown = tuple(shown)
        self.streams = streams
        self.domains = Domains(domains, hosts=hosts)
        self.ways = ways
        self.hosts = {(one.host, one.port) for _, one in known}
        self.host = domains[0] if domains else self.listeners[0].host  # of users without a domain
        self.sides = {(one.host, one.port, TRANSPORTS[one.transport]): i for i, one in known}
        self.names: dict[tuple[bytes, int], bytes] = {}
        self.ports = {one.port for _, one in known}
        self.sockets = {one.reach: i for i, one in known}
        self.vias = tuple(
            b"Via: SIP/2.0/%b %b%b;branch="
            % (
                TRANSPORTS[one.transport].upper(),
                one.hostport,
                b";node=%d" % node if node and one.transport == UDP else b"",
            )
            for one in shown
        )
        self.routes = tuple(b"<sip:" + one.reach + b";lr" for one in shown)
        self._known: dict[bytes, Uri] = {}
        self._known_by = self.domains.served
        self.transports = (TRANSPORTS[UDP], *{TRANSPORTS[one.transport] for one in streams})
        self.v4 = next((i for i, one in enumerate(listeners) if not one.is_v6), -1)
        self.v6 = next((i for i, one in enumerate(listeners) if one.is_v6), -1)

    def add_names(self, names: Iterable[bytes]) -> None:
        """Gateways know us by these; they stay ours, for calls bear them."""
        for name in names:
            self.add_name(name, parse_uri(b"sip:" + name))
        self.domains.add_hosts([host for host, _ in self.names])

    def add_name(self, name: bytes, uri: Uri) -> None:
        """Take a Route entry with this name for one of ours, whatever transport it says.

        Which of several addresses for UDP it stands for is for the way there to say.
        """
        self.names[uri.host, uri.port] = name
        self.ports.add(uri.port)
        place = (uri.host, uri.port or SIP_PORT)
        self.hosts.add(place)
        self.sides[(*place, TRANSPORTS[UDP])] = -1
        for index, one in reversed([*enumerate(self.streams, STREAM_LISTENERS)]):
            self.sides[(*place, TRANSPORTS[one.transport])] = index

    def is_listener(self, host: bytes, port: int) -> bool:
        """Whether host and port (0: the default) are one of our listeners."""
        return (host, port or SIP_PORT) in self.hosts

    def serves(self, host: bytes) -> bool:
        """Whether a host, from a URI, is one of our domains."""
        return self.domains.serves(host)

    def is_ours(self, uri: Uri) -> bool:
        """Whether a request for this URI is for us: one of our domains or listeners."""
        if self.domains.serves(uri.host):
            return uri.port == 0 or uri.port == SIP_PORT or uri.port in self.ports
        return self.is_listener(uri.host, uri.port)

    def known(self, text: bytes) -> Uri | None:
        """This URI, if `remember` has got it since the domains last changed."""
        if self.domains.served is not self._known_by:
            self._known_by = self.domains.served
            self._known.clear()
        return self._known.get(text)

    def remember(self, uri: Uri) -> None:
        """One of ours that names no user; bounded by forgetting everything now and then."""
        if len(uri.raw) <= KNOWN_BYTES:
            if len(self._known) >= KNOWN:
                self._known.clear()
            self._known[uri.raw] = uri

    def names_us(self, uri: Uri) -> bool:
        """Whether somebody who gives this address claims to be one of our users."""
        return self.domains.serves(uri.host) or self.is_ours(uri)

    def side_of(self, uri: Uri, other: int) -> int:
        """The listener that a Route entry of ours names; `other` if it is none."""
        key = (uri.host, uri.port or SIP_PORT, uri.transport or TRANSPORTS[UDP])
        found: int = self.sides.get(key, other)
        return found

    def named(self, listener: int, name: bytes) -> bytes:
        """What follows `sip:` in a URI of this listener; `name`, if any, stands for its address."""
        shown: Address = self.shown[listener]
        return name + shown.reach[len(shown.hostport) :] if name else shown.reach

    def route_by(self, listener: int, name: bytes) -> bytes:
        """As `routes` has it for this listener, by our name if the other side knows us by one."""
        route: bytes = self.routes[listener]
        return b"<sip:" + self.named(listener, name) + b";lr" if name else route

    def via_by(self, listener: int, name: bytes) -> bytes:
        """As `vias` has it, by our name where the answer comes back by a connection."""
        via: bytes = self.vias[listener]
        if not name or listener < STREAM_LISTENERS:
            return via
        return via[: via.rindex(b" ") + 1] + name + b";branch="

    def way_of(self, listener: int) -> bytes:
        """The transport of a side that is called by this listener; b"" for UDP, and for none.

        Browsers cannot be called: they are reached by their own connections.
        """
        if listener < STREAM_LISTENERS:
            return b""
        one: Address = self.listeners[listener]
        return b"" if WAYS[one.transport].is_web else TRANSPORTS[one.transport]

    def listener_by(self, address: Address, chosen: int, came_by: int) -> int:
        """The listener to send from: `chosen`, where one is, else the one that leads there."""
        if chosen >= 0:
            return self.listener_towards(address, chosen)
        return self.listener_for(address, came_by)

    def listener_for(self, address: Address, preferred: int) -> int:
        """The listener that leads to an address, `preferred` if it does; -1 if none does."""
        found = self.listener_towards(address, preferred)
        if self.ways is None or found < 0:
            return found
        leading = self.ways(address)  # type: ignore[operator]
        if not leading or leading >> found & 1:
            return found
        able = -1
        wanted: Address = self.listeners[found]
        for number, listener in enumerate(self.listeners):
            if not leading >> number & 1 or listener.transport != wanted.transport:
                continue
            if listener.is_v6 == wanted.is_v6:
                if listener.port == wanted.port:
                    return number
                able = number if able < 0 else able
        return found if able < 0 else able

    def listener_towards(self, address: Address, preferred: int) -> int:
        """The listener to send from: `preferred` if it can reach the address; -1 if none can."""
        listener: Address = self.listeners[preferred]
        if listener.is_v6 == address.is_v6 and listener.transport == address.transport:
            return preferred
        if address.transport == UDP:
            return self.v6 if address.is_v6 else self.v4
        for index, other in enumerate(self.streams, STREAM_LISTENERS):
            if other.is_v6 == address.is_v6 and other.transport == address.transport:
                return index
        return -1
