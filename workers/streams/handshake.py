"""What two sides agree on before they speak SIP: who is calling, TLS, WebSocket."""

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
    """The way from an open socket to SIP, as the configuration wants it."""

    def __init__(self, settings: StreamSettings, certificates: Certificates | None) -> None:
        self.balancers = Trusted(settings.proxies)
        self.origins = settings.origins
        self.certificates = certificates

    def begin(self, connection: Connection, listener: StreamListener) -> int:
        """The state of a connection that somebody has opened."""
        if connection.counted_as in self.balancers:
            return INTRODUCED
        return self._after_introduction(connection)

    def answered(self, connection: Connection) -> int:
        """The state of a connection of ours when the other side has answered."""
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
            from workers.streams import websocket_upgrade  # h11, for who uses it

            connection.upgrade = websocket_upgrade.WebSocketUpgrade(self.origins)
            return UPGRADING
        return OPEN

    def go_on(self, connection: Connection, data: bytes) -> bytes:
        """Take in what has come; once the connection is OPEN, what is left of it for SIP.

        Raises ssl.SSLError or BadMessage where there is nothing to agree on.
        """
        if connection.state == INTRODUCED:
            data = self._introduce(connection, data)
        if connection.state == ENCRYPTING:
            tls = connection.tls
            assert tls is not None
            rest = tls.shake_hands(data)
            if rest is None:
                return b""
            self._identify(connection, tls)  # first: what follows may begin another handshake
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
            found = 0, None  # a web server, which says it by X-Forwarded-For
        if found is None:
            connection.came = data
            return b""
        size, named = found
        if named is not None:
            connection.loop.rename(connection, named)
        connection.state = self._after_introduction(connection)
        return data[size:]

    def _identify(self, connection: Connection, tls: TlsLayer) -> None:
        """Let the names of a client's certificate travel with its address."""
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
        connection.state = OPEN  # so that the answer is written
        if not done:
            raise BadMessage("no WebSocket that speaks SIP")
        connection.upgrade = None
        connection.frames = FrameReader()
        return upgrade.rest

    def _believe(self, connection: Connection, upgrade: WebSocketUpgrade) -> bool:
        """Take a web server's word for who the browser is; False when that one is refused.

        Each server adds whom it has heard, so what a browser claims stands before that.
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
        """Ask whether a browser is still there, and show those between that it is."""
        connection.add(websocket.frame(websocket.PING, b""))
