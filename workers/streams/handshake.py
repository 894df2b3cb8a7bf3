"""The handshakes that precede SIP on a connection: PROXY protocol, TLS and WebSocket."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.constants import TRANSPORT_SPECS
from proxy.errors import BadMessage
from proxy.limits import causes
from proxy.limits.source_keys import TrustedNetworks, source_key_from_sockaddr
from proxy.sip.address import address_with_transport, parse_address
from proxy.sip.browsers import mark_as_browser
from proxy.streams.proxy_protocol import ProxyHeaderError, parse_proxy_header
from workers.streams.connection import (
    STATE_AWAITING_PROXY_PROTOCOL_HEADER,
    STATE_OPEN,
    STATE_TLS_HANDSHAKE,
    STATE_WEBSOCKET_UPGRADE,
    StreamConnection,
)
from workers.streams.tls import TlsLayer
from workers.streams.websocket_framing import WebSocketFraming
from workers.streams.websocket_upgrade import WebSocketUpgrade

if TYPE_CHECKING:
    from workers.settings.certificates import TlsContexts
    from workers.settings.streams import StreamSettings
    from workers.system.stream_listeners import StreamListener


class ConnectionHandshaker:
    """Performs the handshakes that precede SIP on a new connection: PROXY, TLS and WebSocket.

    Which of them apply depends on the connection's transport and source address.
    """

    def __init__(self, settings: StreamSettings, certificates: TlsContexts | None) -> None:
        self.trusted_proxies = TrustedNetworks(settings.proxies)
        self.allowed_websocket_origins = settings.origins
        self.certificates = certificates

    def start_inbound_handshake(self, connection: StreamConnection, listener: StreamListener) -> int:
        """Start the handshakes of a newly accepted connection, and return its initial `STATE_*`
        value. A connection from a trusted load balancer first waits for the PROXY protocol header.
        """
        if connection.peer_ip_key_for_limits in self.trusted_proxies:
            return STATE_AWAITING_PROXY_PROTOCOL_HEADER
        return self._start_tls_if_required(connection)

    def start_outbound_handshake(self, connection: StreamConnection) -> int:
        """Start the TLS handshake of a newly established outbound connection, if its transport is
        secure. Return the connection's new state, `STATE_TLS_HANDSHAKE` or `STATE_OPEN`.
        """
        if not TRANSPORT_SPECS[connection.peer_address.transport].is_secure:
            return STATE_OPEN
        assert self.certificates is not None
        name = (
            connection.outbound_connect_address.tls_server_name.decode()
            if connection.outbound_connect_address
            else None
        )
        context = self.certificates.get_client_context(connection.certificate_name.decode())
        connection.tls_layer = TlsLayer(context, is_server=False, name=name or None)
        connection.tls_layer.do_handshake(b"")
        return STATE_TLS_HANDSHAKE

    def _start_tls_if_required(self, connection: StreamConnection) -> int:
        if TRANSPORT_SPECS[connection.peer_address.transport].is_secure:
            assert self.certificates is not None
            assert self.certificates.server is not None
            connection.tls_layer = TlsLayer(self.certificates.server, is_server=True)
            return STATE_TLS_HANDSHAKE
        return self._start_websocket_if_required(connection)

    def _start_websocket_if_required(self, connection: StreamConnection) -> int:
        if TRANSPORT_SPECS[connection.peer_address.transport].is_websocket:
            connection.websocket_upgrade_handler = WebSocketUpgrade(self.allowed_websocket_origins)
            return STATE_WEBSOCKET_UPGRADE
        return STATE_OPEN

    def continue_handshake(self, connection: StreamConnection, data: bytes) -> bytes:
        """Advance a connection's PROXY, TLS or WebSocket handshake with newly received data.

        Once all handshakes are complete, return the received bytes that follow them. Raise
        ssl.SSLError or BadMessage if a handshake fails.
        """
        if connection.state == STATE_AWAITING_PROXY_PROTOCOL_HEADER:
            data = self._read_proxy_header(connection, data)
        if connection.state == STATE_TLS_HANDSHAKE:
            tls = connection.tls_layer
            assert tls is not None
            if data:  # a load balancer's health check sends nothing
                connection.handshake_failure_cause = causes.TLS_HANDSHAKE
            rest = tls.do_handshake(data)
            if rest is None:
                return b""
            connection.handshake_failure_cause = b""
            # first, because the following data may start another handshake
            self._store_peer_certificate_names(connection, tls)
            data = tls.decrypt(rest) if rest else b""
            connection.state = self._start_websocket_if_required(connection)
        elif connection.state == STATE_WEBSOCKET_UPGRADE and connection.tls_layer is not None:
            data = connection.tls_layer.decrypt(data)
        if connection.state == STATE_WEBSOCKET_UPGRADE:
            data = self._continue_websocket_upgrade(connection, data)
        return data

    def _read_proxy_header(self, connection: StreamConnection, data: bytes) -> bytes:
        try:
            parsed = parse_proxy_header(data)
        except ProxyHeaderError as error:
            if not TRANSPORT_SPECS[connection.peer_address.transport].is_websocket:
                connection.handshake_failure_cause = causes.PROXY_HEADER
                raise BadMessage(str(error)) from None
            parsed = 0, None  # an HTTP proxy, which uses X-Forwarded-For instead
        if parsed is None:
            connection.input_buffer = data
            return b""
        size, address = parsed
        if address is not None:
            connection.loop.set_client_address(connection, address)
        connection.state = self._start_tls_if_required(connection)
        return data[size:]

    def _store_peer_certificate_names(self, connection: StreamConnection, tls: TlsLayer) -> None:
        """Store the names from a TLS client's certificate, separated by commas, in
        `connection.source`. Messages received on the connection carry that address object, and
        therefore the names.
        """
        source, names = connection.peer_address, tls.peer_subject_alt_names
        if names and not connection.is_outbound:
            name = ",".join(names).encode()
            connection.peer_address = address_with_transport(source, source.transport, source.flow, name)

    def _continue_websocket_upgrade(self, connection: StreamConnection, data: bytes) -> bytes:
        upgrade = connection.websocket_upgrade_handler
        assert upgrade is not None
        is_upgraded = upgrade.feed(data) if data else None
        if is_upgraded is None:
            return b""
        if is_upgraded and upgrade.forwarded_for and connection.peer_ip_key_for_limits in self.trusted_proxies:
            is_upgraded = self._apply_forwarded_for(connection, upgrade)
        connection.queue_bytes(upgrade.response)
        connection.state = STATE_OPEN  # so that the HTTP response is written
        if not is_upgraded:
            connection.handshake_failure_cause = causes.WEBSOCKET_HANDSHAKE
            raise BadMessage("not a SIP WebSocket handshake")
        if upgrade.has_origin:
            connection.peer_address = mark_as_browser(connection.peer_address)
        connection.websocket_upgrade_handler = None
        connection.websocket = WebSocketFraming(connection)
        return upgrade.trailing_data

    def _apply_forwarded_for(self, connection: StreamConnection, upgrade: WebSocketUpgrade) -> bool:
        """Take the client address from X-Forwarded-For; return False if that client is rejected.

        Each HTTP proxy appends the address from which it received the request. The list is
        therefore read from the end, and the first address that is not a trusted proxy is the
        client's. Entries further to the left are ignored, because the browser may have supplied
        them.
        """
        reply = None
        for host in reversed(upgrade.forwarded_for):
            try:
                reply = parse_address(host, connection.peer_address.port)
            except ValueError:
                break
            if source_key_from_sockaddr(reply.sockaddr) not in self.trusted_proxies:
                break
        if reply is not None:
            try:
                connection.loop.set_client_address(connection, reply)
            except BadMessage as error:
                return upgrade.reject(error.status)
        return True
