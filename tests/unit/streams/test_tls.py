"""TLS for phones and trunks, tested with real handshakes."""

from __future__ import annotations

import fcntl
import os
import socket
import ssl
import termios
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from proxy.constants import TLS, WSS
from proxy.limits import counters
from proxy.sip.address import address_with_transport, parse_address
from tests.support.streams.loop_harness import REQUEST, RESPONSE, Harness, from_ring, harness
from tests.support.streams.pki import certificate
from workers.settings.certificates import CertificateError, TlsContexts
from workers.settings.streams import CertificatePair, TlsSettings
from workers.streams.connection import ConnectionCallbacks, StreamConnection
from workers.streams.handshake import ConnectionHandshaker
from workers.streams.tls import TlsLayer

ANY_LOCAL_PORT = ("127.0.0.1", 0)


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("pki")


@pytest.fixture(scope="module")
def settings(directory: Path) -> TlsSettings:
    ec, rsa = certificate(directory, "sip.test"), certificate(directory, "sip.test", "rsa")
    others = certificate(directory, "*.other.test"), certificate(directory, "third.test")
    more = [CertificatePair(certificate=path, key=key) for path, key in (rsa, *others)]
    return TlsSettings(certificate=ec[0], key=ec[1], more=more)


def client(ciphers: str = "DEFAULT", newest: ssl.TLSVersion | None = None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_ciphers(ciphers)
    if newest:
        context.maximum_version = newest
    return context


def run_in_thread(server: Harness, action: Callable[[], Any]) -> Any:
    """Run `action` in a thread while stepping the server; return its result or OSError."""
    results: list[Any] = []

    def run() -> None:
        try:
            results.append(action())
        except OSError as error:
            results.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    while thread.is_alive():
        server.run_iterations(1)
    return results[0]


def call(server: Harness, context: ssl.SSLContext, name: str | None = None) -> Any:
    raw = server.connect()
    return run_in_thread(server, lambda: context.wrap_socket(raw, server_hostname=name))


def test_request_and_response_over_tls(settings: TlsSettings) -> None:
    with harness(transport=TLS, tls=settings) as server, call(server, client()) as phone:
        phone.sendall(REQUEST % (1, 1))
        server.run_iterations()
        source = server.workers.messages[0][0]
        assert source.transport == TLS
        server.send(from_ring(source), RESPONSE % (1, 1) + bytes(40_000))
        server.run_iterations()
        size, received = len(RESPONSE % (1, 1)) + 40_000, b""
        while len(received) < size:
            received += run_in_thread(server, lambda: phone.recv(65_536))
        assert received == RESPONSE % (1, 1) + bytes(40_000)
        assert server.flows.is_open(source.flow)
        with socket.socket(fileno=os.dup(phone.fileno())) as below:
            below.sendall(b"\x17\x03\x03\0\x05hello")
        server.run_iterations()
        assert not server.loop.connections, "a corrupt TLS record closes the connection"


@pytest.mark.parametrize("ciphers", ["AES256-SHA:@SECLEVEL=0", "ECDHE-RSA-AES128-SHA:@SECLEVEL=0"])
def test_rsa_only_clients_get_the_rsa_certificate(settings: TlsSettings, ciphers: str) -> None:
    old = client(ciphers, ssl.TLSVersion.TLSv1_2)
    with harness(transport=TLS, tls=settings) as server:
        for name in (None, "sip.test"):
            with call(server, old, name) as phone:
                assert phone.cipher()[0] == ciphers.partition(":")[0]


def test_minimum_tls_version_is_configurable(settings: TlsSettings) -> None:
    for name, version in (("1.2", ssl.TLSVersion.TLSv1_2), ("1.3", ssl.TLSVersion.TLSv1_3)):
        tls_settings = settings.model_copy(update={"minimum_version": name})
        tls_contexts = TlsContexts(tls_settings)
        assert tls_contexts.server.minimum_version == tls_contexts.client.minimum_version == version


def test_certificate_is_selected_by_sni(settings: TlsSettings, directory: Path) -> None:
    presented = {}
    with harness(transport=TLS, tls=settings) as server:
        for name in ("sip.test", "A.Other.test", "Third.test", "unknown.test", None):
            with call(server, client(), name) as phone:
                presented[name] = ssl.DER_cert_to_PEM_cert(phone.getpeercert(True))
    first, other, third = (
        (directory / f"{stem}-ec.crt").read_text() for stem in ("sip.test", "any.other.test", "third.test")
    )
    defaults = dict.fromkeys(("sip.test", "unknown.test", None), first)
    assert presented == defaults | {"A.Other.test": other, "Third.test": third}


def test_each_sni_name_gets_a_certificate_that_covers_it(tmp_path: Path) -> None:
    """This holds even if another certificate shares some of its names."""
    path, key = certificate(tmp_path, "a.test")
    more = certificate(tmp_path, "a.test", stem="more", more=",DNS:B.test")
    pairs = {"more": [{"certificate": more[0], "key": more[1]}]}
    settings = TlsSettings.model_validate({"certificate": path, "key": key, **pairs})
    with harness(transport=TLS, tls=settings) as server:
        for name, expected in (("a.test", path), ("b.test", more[0]), (None, path)):
            with call(server, client(), name) as phone:
                assert phone.getpeercert(True) == ssl.PEM_cert_to_DER_cert(expected.read_text()), name


def test_a_renewed_certificate_leaves_connections_alone(tmp_path: Path) -> None:
    before, key = certificate(tmp_path, "sip.test", stem="now")
    settings = TlsSettings(certificate=before, key=key)
    with harness(transport=TLS, tls=settings) as server, call(server, client()) as phone:
        old = phone.getpeercert(True)
        certificate(tmp_path, "sip.test", stem="now")
        server.loop.connection_handshaker = ConnectionHandshaker(server.settings, TlsContexts(settings))
        with call(server, client()) as later:
            assert later.getpeercert(True) != old
        phone.sendall(REQUEST % (1, 1))
        server.run_iterations()
        assert server.workers.messages[0][1] == REQUEST % (1, 1)


def test_non_tls_data_is_counted_and_closed(settings: TlsSettings) -> None:
    with harness(transport=TLS, tls=settings) as server, server.connect() as phone:
        for piece, left in ((b"\x16\x03", 1), (REQUEST % (1, 1), 0)):
            phone.sendall(piece)
            server.run_iterations()
            assert len(server.loop.connections) == server.loop.connection_limiter.pending_handshake_count == left
        assert server.counters.values[counters.TLS_OR_WS_HANDSHAKES_FAILED] == 1
        refused = call(server, client("aNULL:@SECLEVEL=0", ssl.TLSVersion.TLSv1_2))
        assert refused.reason == "SSLV3_ALERT_HANDSHAKE_FAILURE", "a TLS client gets an alert"


def after_handshake(
    context: ssl.SSLContext | None, client_context: ssl.SSLContext | None = None
) -> tuple[TlsLayer, TlsLayer]:
    """Return a server and a client TLS layer that have completed the handshake."""
    assert context is not None
    server, phone = TlsLayer(context, True), TlsLayer(client_context or client(), False)
    received: bytes | None = b""
    for _ in range(2):
        phone.do_handshake(received)
        server.do_handshake(phone.encrypt(b""))
        received = server.encrypt(b"")
    return server, phone


def test_handshake_output_is_buffered_until_sent(settings: TlsSettings) -> None:
    """More input may arrive before the socket accepts the output."""
    context = TlsContexts(settings).server
    assert context is not None
    server, phone = TlsLayer(context, True), TlsLayer(client(), False)
    phone.do_handshake(b"")
    phone.do_handshake(b"")
    hello = phone.encrypt(b"")
    assert server.do_handshake(hello[:9]) is None
    assert server.pending_output == b""
    assert server.do_handshake(hello[9:]) is None
    assert server.pending_output


def test_post_handshake_output_is_written(settings: TlsSettings) -> None:
    """An example is the response to a post-handshake certificate request."""
    context, client_context = TlsContexts(settings).server_contexts[0], client()
    context.verify_mode = ssl.CERT_OPTIONAL
    context.post_handshake_auth = client_context.post_handshake_auth = True
    connection = StreamConnection(ConnectionCallbacks(), -1, 0, parse_address(b"127.0.0.1", 1), True, 0.0)
    trunk, connection.tls_layer = after_handshake(context, client_context)
    trunk.ssl_object.verify_client_post_handshake()
    assert connection.tls_layer.decrypt(trunk.encrypt(b"who?")) == b"who?"
    assert connection.has_output()
    connection.queue_message(b"me")
    assert trunk.decrypt(connection.take_output()) == b"me"


def test_records_are_decrypted_however_they_are_split(settings: TlsSettings) -> None:
    certificates = TlsContexts(settings)
    assert certificates.server is not None
    server, phone = after_handshake(certificates.server)
    pieces = [bytes([n]) * length for n, length in enumerate((1, 300, 16_384, 16_385, 50_000))]
    for size in (7, 1_400, 16_384, 100_000):
        encrypted = b"".join(map(phone.encrypt, pieces))
        received = [server.decrypt(encrypted[at : at + size]) for at in range(0, len(encrypted), size)]
        assert b"".join(received) == b"".join(pieces)
    assert server.decrypt(phone.encrypt(b"two ") + phone.encrypt(b"records")) == b"two records"
    encrypted = phone.encrypt(b"first") + phone.encrypt(bytes(70_000))
    end = 14 + int.from_bytes(encrypted[12:14], "big")  # makes the middle piece look like a record
    received = [server.decrypt(chunk) for chunk in (encrypted[:9], encrypted[9:end])]
    assert phone.decrypt(server.encrypt(b"meanwhile")) == b"meanwhile"
    assert b"".join(received) + server.decrypt(encrypted[end:]) == b"first" + bytes(70_000)


def test_no_state_leaks_between_connections(settings: TlsSettings) -> None:
    context = TlsContexts(settings).server
    one, other = after_handshake(context), after_handshake(context)
    half = one[1].encrypt(b"one")
    assert one[0].decrypt(half[:9]) == b""
    assert other[0].decrypt(other[1].encrypt(b"other")) == b"other"
    assert one[0].decrypt(half[9:]) == b"one"
    damaged = bytearray(one[1].encrypt(b"one"))
    damaged[-1] ^= 1
    with pytest.raises(ssl.SSLError):
        one[0].decrypt(bytes(damaged) + damaged)
    assert other[1].decrypt(other[0].encrypt(b"no alert")) == b"no alert"
    with pytest.raises(ssl.SSLError):
        one[0].encrypt(b"after its end")
    assert other[1].decrypt(other[0].encrypt(b"nor this")) == b"nor this"
    with pytest.raises(ssl.SSLError):
        TlsLayer(context, True).do_handshake(REQUEST % (1, 1))
    assert other[0].decrypt(other[1].encrypt(b"other")) == b"other"
    assert other[1].decrypt(other[0].encrypt(b"answer")) == b"answer"
    leaving = after_handshake(context)
    encrypted = leaving[1].encrypt(b"bye") + leaving[1].build_close_notify_alert()
    assert (leaving[0].decrypt(encrypted + b"and more"), leaving[0].is_peer_closed) == (b"bye", True)
    assert other[0].decrypt(other[1].encrypt(b"still")) == b"still"


@pytest.mark.parametrize("proxies", [(), ("127.0.0.0/8",)])
def test_frame_sent_before_the_websocket_upgrade_completes_is_handled(settings: TlsSettings, proxies) -> None:
    request = REQUEST % (1, 1)
    greeting = (
        b"GET / HTTP/1.1\r\nHost: sip.test\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n"
        b"Sec-WebSocket-Protocol: sip\r\n\r\n"
    )
    frame = b"\x81\xfe" + len(request).to_bytes(2, "big") + bytes(4) + request
    with harness(transport=WSS, tls=settings, proxies=proxies) as server, call(server, client()) as browser:
        browser.sendall(greeting + frame)
        server.run_iterations(10)
        assert [data for _, data in server.workers.messages] == [request]
        server.loop.close(*server.loop.connections.values(), "closed by an operator")
        assert [browser.recv(4096)[:4] for _ in range(2)] == [b"HTTP", b"\x88\x02\x03\xe9"]


def test_session_tickets_are_issued_only_for_rsa(settings: TlsSettings, directory: Path) -> None:
    """None are issued if an ECDSA certificate covers one of the same names."""
    path, key = certificate(directory, "old.test", "rsa", more=",DNS:third.test")
    _, other, third = settings.more
    for more, tickets in (((), 1), ((other,), 1), ((third,), 0)):
        context = TlsContexts(TlsSettings(certificate=path, key=key, more=more)).server
        assert context is not None
        assert context.num_tickets == tickets


def test_silent_connections_do_not_block_handshakes(settings: TlsSettings) -> None:
    limits = {"handshakes": 2, "connections": 100}
    with harness(transport=TLS, tls=settings, **limits) as server, ExitStack() as stack:
        for _ in range(14):
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port)))
        deadline = time.monotonic() + 30  # the kernel defers silent connections for a second
        while len(server.loop.stalled_handshakes) < 10 and time.monotonic() < deadline:
            server.now += 0.01
            server.run_iterations(1)
            assert server.loop.connection_limiter.pending_handshake_count <= 2
        for _ in range(20):
            server.now += 0.01
            server.run_iterations(1)
        # a tenth of the limit; the others are closed
        assert len(server.loop.stalled_handshakes) == 10
        with call(server, client()) as phone:
            phone.sendall(REQUEST % (1, 1))
            server.run_iterations()
            assert server.workers.messages


def test_outgoing_tls_verifies_the_server_name(directory: Path) -> None:
    path, key = certificate(directory, "trunk.test")
    settings = TlsSettings(certificate=path, key=key, server_ca=path, client_ca=path)
    with harness(transport=TLS, tls=settings) as trunk, harness(transport=TLS, tls=settings) as server:
        address = parse_address(b"127.0.0.1", trunk.port)
        server.send(address_with_transport(address, TLS, 0, b"trunk.test"), REQUEST % (1, 1))
        server.send(address_with_transport(address, TLS, 0, b"bank.test"), REQUEST % (2, 2))
        for _ in range(10):
            server.run_iterations(1)
            trunk.run_iterations(1)
        ((caller, data),) = trunk.workers.messages
        assert (caller.tls_server_name, data) == (b"trunk.test", REQUEST % (1, 1)), (
            "the outgoing connection presents a client certificate"
        )
        assert server.workers.unsent == [REQUEST % (2, 2)]
        assert [each["reason"] for _, each in server.log.warnings] == ["CERTIFICATE_VERIFY_FAILED"]
        # The Contact has an IP address, which no certificate covers.
        server.send(address_with_transport(address, TLS, 0, address.host), REQUEST % (3, 3))
        server.send(address_with_transport(address, TLS, 0, b"trunk.test"), REQUEST % (4, 4))
        for _ in range(5):
            server.run_iterations(1)
            trunk.run_iterations(1)
        assert [data for _, data in trunk.workers.messages[1:]] == [REQUEST % (n, n) for n in (3, 4)]
        assert len(trunk.loop.connections) == 1
        trunk.send(from_ring(trunk.workers.messages[0][0]), REQUEST % (5, 5))
        trunk.run_iterations(), server.run_iterations()
        ((source, data),) = server.workers.messages
        assert (data, source.tls_server_name) == (REQUEST % (5, 5), b""), "the peer presented no client certificate"
        with call(server, client()) as guest:  # an unauthenticated client could be any host there
            guest_address = parse_address(b"127.0.0.1", guest.getsockname()[1])
            server.send(address_with_transport(guest_address, TLS, 0, guest_address.host), REQUEST % (6, 6))
            server.run_iterations()
            assert server.workers.unsent[1:] == [REQUEST % (6, 6)]


def test_certificate_errors_have_clear_messages(tmp_path: Path) -> None:
    path, key = certificate(tmp_path, "sip.test")
    other = certificate(tmp_path, "other.test")[1]
    for pair, reason in (
        ((path, other), "does not match its private key"),
        ((path, None), "contains no private key"),
        ((key, key), "is not a PEM certificate"),
    ):
        with pytest.raises(CertificateError, match=reason):
            TlsContexts(TlsSettings(certificate=pair[0], key=pair[1]))
    assert TlsContexts(TlsSettings(certificate=path, key=key)).days_until_expiry == 29


def test_trunk_is_identified_by_its_client_certificate_names(settings: TlsSettings, directory: Path) -> None:
    path, key = certificate(directory, "trunk.test", stem="client", more=",URI:sip:b.test")
    trunk = client()
    trunk.load_cert_chain(path, key)
    trusting = settings.model_copy(update={"client_ca": path})
    with harness(transport=TLS, tls=trusting) as server:
        for context, name in ((trunk, b"trunk.test,sip:b.test"), (client(), b"")):
            with call(server, context) as phone:
                phone.sendall(REQUEST % (1, 1))
                server.run_iterations()
                source = server.workers.messages.pop()[0]
                assert source.tls_server_name == name
                server.send(from_ring(source), RESPONSE % (1, 1))
                server.run_iterations()
                assert run_in_thread(server, lambda sock=phone: sock.recv(4096)) == RESPONSE % (1, 1)


def test_close_notify_is_reciprocated(settings: TlsSettings) -> None:
    with harness(transport=TLS, tls=settings) as server, call(server, client()) as phone:
        phone.sendall(REQUEST % (1, 1))
        server.run_iterations()
        source = from_ring(server.workers.messages[0][0])
        phone.settimeout(0.2)
        with pytest.raises(TimeoutError):
            phone.unwrap()  # sends close_notify and waits for the server's
        server.run_iterations()
        phone.settimeout(5)
        server.send(source, RESPONSE % (1, 1))
        server.run_iterations()
        assert phone.recv(4096) == RESPONSE % (1, 1)
        with pytest.raises(ssl.SSLZeroReturnError):
            phone.recv(4096)
        assert not server.loop.connections
        with call(server, client()) as other:
            run_in_thread(server, other.unwrap).close()


def test_connection_is_closed_when_tls_blocks_writing(directory: Path) -> None:
    """Half of a ticket holding the large certificate has arrived, as in a renegotiation."""
    path, key = certificate(directory, "trunk.test", stem="large", more=",DNS:many.test" * 1_600)
    settings = TlsSettings(certificate=path, key=key, server_ca=path, client_ca=path)
    (context, *_) = TlsContexts(settings).server_contexts
    context.num_tickets = 1
    trunk = TlsLayer(context, True)
    with harness(transport=TLS, tls=settings) as server, socket.create_server(ANY_LOCAL_PORT) as peer:
        to = address_with_transport(parse_address(b"127.0.0.1", peer.getsockname()[1]), TLS, 0, b"trunk.test")
        server.send(to, RESPONSE % (1, 1))
        server.run_iterations(2)
        with peer.accept()[0] as accepted:
            accepted.settimeout(5)
            while trunk.do_handshake(accepted.recv(65_536)) is None:
                accepted.sendall(trunk.encrypt(b""))
                server.run_iterations(3)
            accepted.sendall(trunk.encrypt(b"")[:-9])
            server.run_iterations(3)
            server.send(to, REQUEST % (2, 2))
            server.run_iterations(1)
            assert (server.loop.connections, server.workers.unsent) == ({}, [REQUEST % (2, 2)])


@pytest.mark.parametrize("name", [b"a..test", b"a" * 64, b"a." * 200 + b"test"])
def test_response_is_dropped_if_the_via_host_is_invalid_for_sni(settings: TlsSettings, name: bytes) -> None:
    with harness(transport=TLS, tls=settings) as server, socket.create_server(ANY_LOCAL_PORT) as peer:
        port = peer.getsockname()[1]
        response = (RESPONSE % (1, 1)).replace(b"TCP 192.0.2.9", b"TLS %b:%d" % (name, port))
        response = response.replace(b"Call-ID", b"f: <sip:a@b>;tag=1\r\nt: <sip:a@b>\r\nCall-ID")
        # a closed flow
        server.send(address_with_transport(parse_address(b"127.0.0.1", port), TLS, 7), response)
        server.run_iterations(2)
        assert (server.loop.connections, server.loop.connection_by_address, server.workers.unsent) == ({}, {}, [])
        assert server.log.warnings == [], "a disconnected phone is no reason for a warning"


def test_close_during_our_handshake_returns_requests_at_once() -> None:
    """No server name is needed when servers are not verified."""
    settings = TlsSettings(verify_servers=False)
    with harness(transport=TLS, tls=settings) as server, socket.create_server(ANY_LOCAL_PORT) as peer:
        to = address_with_transport(parse_address(b"127.0.0.1", peer.getsockname()[1]), TLS)
        server.send(to, REQUEST % (1, 1))
        server.run_iterations(2)
        with peer.accept()[0] as accepted:
            assert accepted.recv(65_536).startswith(b"\x16\x03")
        server.run_iterations(2)
        assert (server.loop.connections, server.workers.unsent) == ({}, [REQUEST % (1, 1)])


def before_last_handshake_message(server: Harness, below: socket.socket) -> TlsLayer:
    """Return a client TLS layer that has yet to send its last handshake message."""
    below.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    phone, received = TlsLayer(client(), False), b""
    while phone.do_handshake(received) is None:
        below.sendall(phone.encrypt(b""))
        server.run_iterations(3)
        received = below.recv(65_536)
    return phone


def test_close_notify_right_after_the_handshake_is_handled(settings: TlsSettings) -> None:
    """This holds behind a load balancer, whose PROXY header comes first."""
    proxies = ("127.0.0.0/8",)
    with harness(transport=TLS, tls=settings, proxies=proxies) as server, server.connect() as below:
        below.sendall(b"PROXY TCP4 127.0.0.9 127.0.0.1 40001 5061\r\n")
        phone = before_last_handshake_message(server, below)
        below.sendall(phone.encrypt(RESPONSE % (1, 1)) + phone.build_close_notify_alert())
        server.run_iterations(2)
        ((source, data),) = server.workers.messages
        assert (source.hostport, source.transport) == (b"127.0.0.9:40001", TLS)
        assert (data, server.loop.connections) == (RESPONSE % (1, 1), {})


@pytest.mark.parametrize("transport", [TLS, WSS])
def test_last_handshake_message_is_acknowledged_at_once(settings: TlsSettings, transport) -> None:
    """With Nagle's algorithm, the client's first request waits for this TCP ACK."""
    with harness(transport=transport, tls=settings) as server, server.connect() as tcp:
        tcp.sendall(before_last_handshake_message(server, tcp).encrypt(b""))
        server.run_iterations(2)
        unacknowledged_bytes = fcntl.ioctl(tcp, termios.TIOCOUTQ, bytes(4))
        assert unacknowledged_bytes == bytes(4)


def test_partial_record_does_not_extend_the_message_timeout(settings: TlsSettings) -> None:
    with harness(transport=TLS, tls=settings) as server, server.connect() as below:
        phone = before_last_handshake_message(server, below)
        for piece in (phone.encrypt(REQUEST[:20]), phone.encrypt(REQUEST[20:30])[:9]):
            below.sendall(piece)
            server.run_iterations(2)
        (connection,) = server.loop.connections.values()
        server.loop.timers.fire_due(server.loop.now + 4.5)
        assert (server.loop.connections, connection.tls_layer) == ({}, None), "the TLS state is released too"


def test_name_in_via_selects_the_client_certificate(directory: Path) -> None:
    (path, key), *others = pairs = [certificate(directory, name) for name in ("trunk.test", "b.test", "*.c.test")]
    authorities = directory / "tenants.pem"
    authorities.write_text("".join(file.read_text() for file, _ in pairs))
    more = tuple(CertificatePair(certificate=pair[0], key=pair[1]) for pair in others)
    settings = TlsSettings(certificate=path, key=key, more=more, server_ca=path, client_ca=authorities)
    with harness(transport=TLS, tls=settings) as trunk, harness(transport=TLS, tls=settings) as server:
        address = address_with_transport(parse_address(b"127.0.0.1", trunk.port), TLS, 0, b"trunk.test")
        for n, name in enumerate((b"b.test", b"192.0.2.9", b"x.c.test", b"B.test:5061")):
            server.send(address, REQUEST.replace(b"TCP 192.0.2.9", b"TLS " + name) % (n, n))
            for _ in range(10):
                server.run_iterations(1)
                trunk.run_iterations(1)
        presented = [source.tls_server_name for source, _ in trunk.workers.messages]
        assert presented == [b"b.test", b"trunk.test", b"*.c.test", b"b.test"]
        assert len(trunk.loop.connections) == 3
