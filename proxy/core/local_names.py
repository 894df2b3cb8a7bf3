"""The server's own listeners and domains, used to recognise local URIs and pick a socket."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from proxy.constants import FIRST_STREAM_LISTENER_ID, SIP_PORT, TRANSPORT_NAMES, TRANSPORT_SPECS, UDP
from proxy.registrar.domains import Domains
from proxy.sip.address import Address
from proxy.sip.uri import Uri, parse_uri

_MAX_TRANSPORTS = len(TRANSPORT_NAMES)
_URI_CACHE_SIZE = 64  # maximum number of cached local URIs
_MAX_CACHED_URI_BYTES = 128  # maximum length of a cached URI


class ServerIdentity:
    """The server's listening addresses and served domains.

    Args:
        listeners: The UDP addresses, in the order of their listener indexes.
        domains: The served domains, in lower case.
        stream_listeners: The addresses of other transports. Their indexes start at
            `FIRST_STREAM_LISTENER_ID`.
        advertised: The public addresses of all listeners, if NAT hides the local ones.
        routable_listener_mask_getter: A function that returns a bitmask of the listeners
            with an IP route to a given address, or 0 if that is unknown.
        local_host_ports: The machine's own host names.
        node: The node ID, if other nodes share the addresses (anycast).

    The attribute `advertised_name_by_hostport` maps a host and port to the name by which gateways
    know this server.
    """

    def __init__(
        self,
        listeners: list[Address],
        domains: tuple[bytes, ...],
        stream_listeners: tuple[Address, ...] = (),
        advertised: Sequence[Address] = (),
        routable_listener_mask_getter: object = None,
        local_host_ports: Sequence[bytes] = (),
        node: int = 0,
    ) -> None:
        public = [*(advertised or listeners)]
        public_streams = public[len(listeners) :] or [*stream_listeners]
        public = public[: len(listeners)]
        numbered = [
            *enumerate(public),
            *enumerate(public_streams, FIRST_STREAM_LISTENER_ID),
            *enumerate(listeners),
            *enumerate(stream_listeners, FIRST_STREAM_LISTENER_ID),
        ]
        if stream_listeners:
            padding = FIRST_STREAM_LISTENER_ID - len(listeners)
            listeners = [*listeners, *listeners[:1] * padding, *stream_listeners]
            public = [*public, *public[:1] * padding, *public_streams]
        self.listeners = tuple(listeners)
        self.advertised_addresses = tuple(public)
        self.stream_listeners = stream_listeners
        self.domains = Domains(domains, machine_host_names=local_host_ports)
        self.routable_listener_mask_getter = routable_listener_mask_getter
        self.local_host_ports = {(address.host, address.port) for _, address in numbered}
        # for users without a domain
        self.default_host = domains[0] if domains else self.listeners[0].host
        self.listener_by_endpoint = {
            (address.host, address.port, TRANSPORT_NAMES[address.transport]): i for i, address in numbered
        }
        self.advertised_name_by_hostport: dict[tuple[bytes, int], bytes] = {}
        self.listening_ports = {address.port for _, address in numbered}
        self.listener_by_socket = {address.hostport_with_uri_params: i for i, address in numbered}
        for index, listener in numbered:  # a gateway's `listener` names no transport
            self.listener_by_socket.setdefault(listener.hostport, index)
        self.via_prefixes = tuple(
            b"Via: SIP/2.0/%b %b%b;branch="
            % (
                TRANSPORT_NAMES[address.transport].upper(),
                address.hostport,
                b";node=%d" % node if node and address.transport == UDP else b"",
            )
            for address in public
        )
        self.record_route_prefixes = tuple(b"<sip:" + address.hostport_with_uri_params + b";lr" for address in public)
        self._uri_cache: dict[bytes, Uri] = {}
        self._domains_of_uri_cache = self.domains.served
        self.transports = (TRANSPORT_NAMES[UDP], *{TRANSPORT_NAMES[address.transport] for address in stream_listeners})
        self._similar_listeners: dict[int, int] = {}  # cache of `find_compatible_listener`

    def add_host_names(self, names: Iterable[bytes]) -> None:
        """Add host names by which gateways address this server.

        Names are never removed, because established calls may still use them.
        """
        for name in names:
            self._add_host_name(name, parse_uri(b"sip:" + name))
        self.domains.add_hosts([host for host, _ in self.advertised_name_by_hostport])

    def _add_host_name(self, name: bytes, uri: Uri) -> None:
        """Add a host name of this server, so that Route entries with that name count as local.

        The name is valid for every transport. For UDP it selects no particular listener, so
        requests are sent from a listener that has an IP route to the destination.
        """
        self.advertised_name_by_hostport[uri.host, uri.port] = name
        self.listening_ports.add(uri.port)
        endpoint = (uri.host, uri.port or SIP_PORT)
        self.local_host_ports.add(endpoint)
        self.listener_by_endpoint[(*endpoint, TRANSPORT_NAMES[UDP])] = -1
        for index, address in reversed([*enumerate(self.stream_listeners, FIRST_STREAM_LISTENER_ID)]):
            self.listener_by_endpoint[(*endpoint, TRANSPORT_NAMES[address.transport])] = index

    def is_listening_address(self, host: bytes, port: int) -> bool:
        """Return True if host and port (0: the default port) belong to a local listener."""
        return (host, port or SIP_PORT) in self.local_host_ports

    def serves_domain(self, host: bytes) -> bool:
        """Return True if a URI's host is one of the served domains."""
        return self.domains.is_local_host(host)

    def is_ours(self, uri: Uri) -> bool:
        """Return True if a URI names one of this server's domains or listeners."""
        if self.domains.is_local_host(uri.host):
            return uri.port == 0 or uri.port == SIP_PORT or uri.port in self.listening_ports
        return self.is_listening_address(uri.host, uri.port)

    def get_cached_local_uri(self, text: bytes) -> Uri | None:
        """Return the parsed form of the URI `text` if it is cached as naming this server, or None.
        The cache is cleared when the served domains change.
        """
        if self.domains.served is not self._domains_of_uri_cache:
            self._domains_of_uri_cache = self.domains.served
            self._uri_cache.clear()
        return self._uri_cache.get(text)

    def cache_local_uri(self, uri: Uri) -> None:
        """Cache a parsed URI that names this server and has no user part, so that it need not be
        parsed again. A full cache is cleared first.
        """
        if len(uri.raw) <= _MAX_CACHED_URI_BYTES:
            if len(self._uri_cache) >= _URI_CACHE_SIZE:
                self._uri_cache.clear()
            self._uri_cache[uri.raw] = uri

    def is_local_user_uri(self, uri: Uri) -> bool:
        """Return True if a URI has a local domain or address, and so names a local user."""
        return self.domains.is_local_host(uri.host) or self.is_ours(uri)

    def listener_for_route_uri(self, uri: Uri, fallback_listener: int) -> int:
        """Return the index of the listener named by one of this server's Route entries.

        If the URI names no listener, return the fallback index `fallback_listener`.
        """
        key = (uri.host, uri.port or SIP_PORT, uri.transport or TRANSPORT_NAMES[UDP])
        listener: int = self.listener_by_endpoint.get(key, fallback_listener)
        return listener

    def contact_address(self, listener: int, advertised_name: bytes) -> bytes:
        """Return a listener's advertised address for a Contact header, as a URI without `sip:`.

        If the host name `advertised_name` is given, it replaces the listener's advertised host and
        port.
        """
        address: Address = self.advertised_addresses[listener]
        return (
            advertised_name + address.hostport_with_uri_params[len(address.hostport) :]
            if advertised_name
            else address.hostport_with_uri_params
        )

    def record_route_prefix(self, listener: int, advertised_name: bytes) -> bytes:
        """Return the fixed start of this server's Record-Route entry for a listener, such as
        `<sip:host;lr`. The host name `advertised_name` replaces the listener's address if it is
        given.
        """
        route: bytes = self.record_route_prefixes[listener]
        return b"<sip:" + self.contact_address(listener, advertised_name) + b";lr" if advertised_name else route

    def via_prefix(self, listener: int, advertised_name: bytes) -> bytes:
        """Return the Via header line for requests sent from a listener, up to and including
        `;branch=`. On any transport but UDP, the host name `advertised_name` replaces the
        listener's address if it is given.
        """
        via: bytes = self.via_prefixes[listener]
        if not advertised_name or listener < FIRST_STREAM_LISTENER_ID:
            return via
        return via[: via.rindex(b" ") + 1] + advertised_name + b";branch="

    def outbound_transport(self, listener: int) -> bytes:
        """Return the name of a listener's transport if it can open outbound connections (TCP or
        TLS); return empty bytes for UDP and WebSocket.

        WebSocket clients can be reached only over their own connections.
        """
        if listener < FIRST_STREAM_LISTENER_ID:
            return b""
        address: Address = self.listeners[listener]
        return b"" if TRANSPORT_SPECS[address.transport].is_websocket else TRANSPORT_NAMES[address.transport]

    def select_listener(self, address: Address, preferred_listener: int, inbound_listener: int) -> int:
        """Return the index of the listener from which to send to `address`, or -1 if none fits.

        The listener `preferred_listener` is preferred unless it is negative. Otherwise a listener
        with a network route to `address` is used, preferably `inbound_listener`, on which the
        request arrived.
        """
        if preferred_listener >= 0:
            return self.find_compatible_listener(address, preferred_listener)
        return self.find_listener_with_ip_route(address, inbound_listener)

    def find_listener_with_ip_route(self, address: Address, preferred_listener: int) -> int:
        """Return the index of a listener with an IP route to `address`, or -1 if none fits. The
        listener `preferred_listener` is used if possible.
        """
        compatible = self.find_compatible_listener(address, preferred_listener)
        if self.routable_listener_mask_getter is None or compatible < 0:
            return compatible
        routable_mask = self.routable_listener_mask_getter(address)  # type: ignore[operator]
        if not routable_mask or routable_mask >> compatible & 1:
            return compatible
        first_routable = -1
        listener_address: Address = self.listeners[compatible]
        for listener_id, listener in enumerate(self.listeners):
            if not routable_mask >> listener_id & 1 or listener.transport != listener_address.transport:
                continue
            if listener.is_v6 == listener_address.is_v6:
                if listener.port == listener_address.port:
                    return listener_id
                first_routable = listener_id if first_routable < 0 else first_routable
        return compatible if first_routable < 0 else first_routable

    def find_compatible_listener(self, address: Address, preferred_listener: int) -> int:
        """Return the index of a listener with the same transport and IP version as `address`.

        This is `preferred_listener` if possible, or else the listener that is most like it, so that a peer on a
        private network sees the private address on every transport. The result is -1 if none matches.
        """
        listener: Address = self.listeners[preferred_listener]
        if listener.is_v6 == address.is_v6 and listener.transport == address.transport:
            return preferred_listener
        key = (preferred_listener * _MAX_TRANSPORTS + address.transport) * 2 + address.is_v6
        if key not in self._similar_listeners:
            self._similar_listeners[key] = self._find_similar_listener(address, preferred_listener)
        return self._similar_listeners[key]

    def _find_similar_listener(self, address: Address, model_listener: int) -> int:
        """Return the listener for `address` whose hosts and port agree best with those of `model_listener`, or -1."""
        model, public_host = self.listeners[model_listener], self.advertised_addresses[model_listener].host
        ranks = [
            (local.host != model.host, public.host != public_host, local.port != model.port, index)
            for index, (local, public) in enumerate(zip(self.listeners, self.advertised_addresses, strict=True))
            if local.is_v6 == address.is_v6 and local.transport == address.transport
        ]
        return min(ranks)[-1] if ranks else -1
