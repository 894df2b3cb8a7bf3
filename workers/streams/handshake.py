"""The handshakes that precede SIP on a connection: PROXY protocol, TLS and WebSocket."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.constants import WAYS
from proxy.errors import BadMessage
from proxy.limits.source import Trusted, source_at
from proxy.sip.address import address_by, address_of
from proxy.streams import websocket
from proxy.streams.proxy_protocol import NoProxy, read_header
from proxy.streams.websocket import FrameReader
from workers.streams.connection import ENCRYPTING, INTRODUCED, OPEN, UPGRADING, Connection
from workers.streams.tls import TlsLayer

if TYPE_CHECKING:
    from workers.settings.certificates import Certificates
    from workers.settings.streams import StreamSettings
    from workers.streams.websocket_upgrade import WebSocketUpgrade
    from workers.system.stream_listeners import StreamListener


class Greeter:
    """A driver of the configured PROXY, TLS and WebSocket handshakes of new connections."""

    def __init__(self, settings: StreamSettings, certificates: Certificates | None) -> None:
        self.balancers = Trusted(settings.proxies)
        self.origins = settings.origins
        self.certificates = certificates

    def begin(self, connection: Connection, listener: StreamListener) -> int:
        """Start the handshake of an inbound connection and return its first state."""
        if connection.counted_as in self.balancers:
            return INTRODUCED
        return self._after_introduction(connection)

    def answered(self, connection: Connection) -> int:
        """Start TLS if needed once an outbound connection is established; return its state."""
        if not WAYS[connection.source.transport].is_secure:
            return OPEN
        assert self.certificates is not None
        name = connection.called.name.decode() if connection.called else None
        connection.tls = TlsLayer(self.certificates.client, is_server=False, name=name or None)
        connection.tls.shake_hands(b"")
        return ENCRYPTING

    def _after_introduction(self, connection: Connection) -> int:
        if WAYS[connection.source.transport].is_secure:
            assert self.certificates is not None
            assert self.certificates.server is not None
            connection.tls = TlsLayer(self.certificates.server, is_server=True)
            return ENCRYPTING
        return self._after_encryption(connection)

    def _after_encryption(self, connection: Connection) -> int:
        if WAYS[connection.source.transport].is_web:
            from workers.streams import websocket_upgrade  # import h11 only if WebSocket is used

            connection.upgrade = websocket_upgrade.WebSocketUpgrade(self.origins)
            return UPGRADING
        return OPEN

    def go_on(self, connection: Connection, data: bytes) -> bytes:
        """Feed received data to the handshake; once OPEN, return the leftover bytes.

        Raise ssl.SSLError or BadMessage if the handshake fails.
        """
        if connection.state == INTRODUCED:
            data = self._introduce(connection, data)
        if connection.state == ENCRYPTING:
            tls = connection.tls
            assert tls is not None
            rest = tls.shake_hands(data)
            if rest is None:
                return b""
            # first, because the following data may start another handshake
            self._identify(connection, tls)
            data = tls.decrypted(rest) if rest else b""
            connection.state = self._after_encryption(connection)
        elif connection.state == UPGRADING and connection.tls is not None:
            data = connection.tls.decrypted(data)
        if connection.state == UPGRADING:
            data = self._upgrade(connection, data)
        return data

    def _introduce(self, connection: Connection, data: bytes) -> bytes:
        try:
            found = read_header(data)
        except NoProxy as error:
            if not WAYS[connection.source.transport].is_web:
                raise BadMessage(str(error)) from None
            found = 0, None  # an HTTP proxy, which uses X-Forwarded-For instead
        if found is None:
            connection.came = data
            return b""
        size, named = found
        if named is not None:
            connection.loop.rename(connection, named)
        connection.state = self._after_introduction(connection)
        return data[size:]

    def _identify(self, connection: Connection, tls: TlsLayer) -> None:
        """Attach the names in a client's certificate to the connection's source address."""
        source, names = connection.source, tls.peer_names
        if names and not connection.is_ours:
            name = ",".join(names).encode()
            connection.source = address_by(source, source.transport, source.flow, name)

    def _upgrade(self, connection: Connection, data: bytes) -> bytes:
        upgrade = connection.upgrade
        assert upgrade is not None
        done = upgrade.feed(data) if data else None
        if done is None:
            return b""
        if done and upgrade.forwarded_for and connection.counted_as in self.balancers:
            done = self._believe(connection, upgrade)
        connection.add(upgrade.answer)
        connection.state = OPEN  # so that the HTTP response is written
        if not done:
            raise BadMessage("not a SIP WebSocket handshake")
        connection.upgrade = None
        connection.frames = FrameReader()
        return upgrade.rest

    def _believe(self, connection: Connection, upgrade: WebSocketUpgrade) -> bool:
        """Take the client address from X-Forwarded-For; return False if that client is rejected.

        Each proxy appends the address it saw, so the list is read from the end. Entries that the
        browser supplied come before those.
        """
        named = None
        for host in reversed(upgrade.forwarded_for):
            try:
                named = address_of(host, connection.source.port)
            except ValueError:
                break
            if source_at(named.sockaddr) not in self.balancers:
                break
        if named is not None:
            try:
                connection.loop.rename(connection, named)
            except BadMessage as error:
                return upgrade.refuse(error.status)
        return True

    def ping(self, connection: Connection) -> None:
        """Queue a WebSocket ping to check the browser and keep HTTP proxies from timing out."""
        connection.add(websocket.frame(websocket.PING, b""))
