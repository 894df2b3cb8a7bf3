"""TLS for phones and trunks, tested with real handshakes."""

from __future__ import annotations

import os
import socket
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from proxy.constants import TLS, WSS
from proxy.limits import counters
from proxy.sip.address import address_by, address_of
from tests.unit.streams.loop_harness import Harness, again, harness
from tests.unit.streams.pki import certificate
from tests.unit.streams.test_event_loop import ANSWER, REQUEST
from workers.settings.certificates import CertificateError, Certificates
from workers.settings.streams import CertificatePair, TlsSettings
from workers.streams.connection import Connection, Owner
from workers.streams.handshake import Greeter
from workers.streams.tls import TlsLayer

HERE = ("127.0.0.1", 0)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("pki")


@pytest.fixture(scope="module")
def settings(folder: Path) -> TlsSettings:
    ec, rsa = certificate(folder, "sip.test"), certificate(folder, "sip.test", "rsa")
    others = certificate(folder, "*.other.test"), certificate(folder, "third.test")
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


def meanwhile(server: Harness, act: Callable[[], Any]) -> Any:
    """Run `act` in a thread while stepping the server; return its result or OSError."""
    found: list[Any] = []

    def run() -> None:
        try:
            found.append(act())
        except OSError as error:
            found.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    while thread.is_alive():
        server.turns(1)
    return found[0]


def call(server: Harness, context: ssl.SSLContext, name: str | None = None) -> Any:
    raw = server.call()
    return meanwhile(server, lambda: context.wrap_socket(raw, server_hostname=name))


def test_request_and_response_over_tls(settings: TlsSettings) -> None:
    with harness(transport=TLS, tls=settings) as server, call(server, client()) as phone:
        phone.sendall(REQUEST % (1, 1))
        server.turns()
        source = server.workers.messages[0][0]
        assert source.transport == TLS
        server.send(again(source), ANSWER % (1, 1) + bytes(40_000))
        server.turns()
        size, got = len(ANSWER % (1, 1)) + 40_000, b""
        while len(got) < size:
            got += meanwhile(server, lambda: phone.recv(65_536))
        assert got == ANSWER % (1, 1) + bytes(40_000)
        assert server.flows.is_open(source.flow)
        with socket.socket(fileno=os.dup(phone.fileno())) as below:
            below.sendall(b"\x17\x03\x03\0\x05hello")
        server.turns()
        assert not server.loop.connections, "somebody has written over it"


@pytest.mark.parametrize("ciphers", ["AES256-SHA:@SECLEVEL=0", "ECDHE-RSA-AES128-SHA:@SECLEVEL=0"])
def test_rsa_only_clients_get_the_rsa_certificate(settings: TlsSettings, ciphers: str) -> None:
    old = client(ciphers, ssl.TLSVersion.TLSv1_2)
    with harness(transport=TLS, tls=settings) as server:
        for name in (None, "sip.test"):
            with call(server, old, name) as phone:
                assert phone.cipher()[0] == ciphers.partition(":")[0]


def test_minimum_tls_version_is_configurable(settings: TlsSettings) -> None:
    for name, version in (("1.2", ssl.TLSVersion.TLSv1_2), ("1.3", ssl.TLSVersion.TLSv1_3)):
        asked = settings.model_copy(update={"minimum_version": name})
        made = Certificates(asked)
        assert made.server.minimum_version == made.client.minimum_version == version


def test_certificate_is_selected_by_sni(settings: TlsSettings, folder: Path) -> None:
    shown = {}
    with harness(transport=TLS, tls=settings) as server:
        for name in ("sip.test", "A.Other.test", "Third.test", "unknown.test", None):
            with call(server, client(), name) as phone:
                shown[name] = ssl.DER_cert_to_PEM_cert(phone.getpeercert(True))
    first, other, third = (
        (folder / f"{stem}-ec.crt").read_text()
        for stem in ("sip.test", "any.other.test", "third.test")
    )
    usual = dict.fromkeys(("sip.test", "unknown.test", None), first)
    assert shown == usual | {"A.Other.test": other, "Third.test": third}


def test_each_sni_name_gets_a_certificate_that_covers_it(tmp_path: Path) -> None:
    """This holds even if another certificate shares some of its names."""
    path, key = certificate(tmp_path, "a.test")
    more = certificate(tmp_path, "a.test", stem="more", more=",DNS:B.test")
    pairs = {"more": [{"certificate": more[0], "key": more[1]}]}
    settings = TlsSettings.model_validate({"certificate": path, "key": key, **pairs})
    with harness(transport=TLS, tls=settings) as server:
        for name, shown in (("a.test", path), ("b.test", more[0]), (None, path)):
            with call(server, client(), name) as phone:
                assert phone.getpeercert(True) == ssl.PEM_cert_to_DER_cert(shown.read_text()), name


def test_a_renewed_certificate_leaves_connections_alone(tmp_path: Path) -> None:
    before, key = certificate(tmp_path, "sip.test", stem="now")
    settings = TlsSettings(certificate=before, key=key)
    with harness(transport=TLS, tls=settings) as server, call(server, client()) as phone:
        old = phone.getpeercert(True)
        certificate(tmp_path, "sip.test", stem="now")
        server.loop.greeter = Greeter(server.settings, Certificates(settings))
        with call(server, client()) as later:
            assert later.getpeercert(True) != old
        phone.sendall(REQUEST % (1, 1))
        server.turns()
        assert server.workers.messages[0][1] == REQUEST % (1, 1)


def test_non_tls_data_is_counted_and_closed(settings: TlsSettings) -> None:
    with harness(transport=TLS, tls=settings) as server, server.call() as phone:
        for piece, left in ((b"\x16\x03", 1), (REQUEST % (1, 1), 0)):
            phone.sendall(piece)
            server.turns()
            assert len(server.loop.connections) == server.loop.admission.handshakes == left
        assert server.counters.values[counters.STREAMS_GREETINGS_FAILED] == 1
        refused = call(server, client("aNULL:@SECLEVEL=0", ssl.TLSVersion.TLSv1_2))
        assert refused.reason == "SSLV3_ALERT_HANDSHAKE_FAILURE", "who speaks TLS hears why"


def greeted(
    context: ssl.SSLContext | None, theirs: ssl.SSLContext | None = None
) -> tuple[TlsLayer, TlsLayer]:
    """Return a server and a client TLS layer that have completed the handshake."""
    assert context is not None
    server, phone = TlsLayer(context, True), TlsLayer(theirs or client(), False)
    heard: bytes | None = b""
    for _ in range(2):
        phone.shake_hands(heard)
        server.shake_hands(phone.encrypted(b""))
        heard = server.encrypted(b"")
    return server, phone


def test_handshake_output_is_buffered_until_sent(settings: TlsSettings) -> None:
    """More input may arrive before the socket accepts the output."""
    context = Certificates(settings).server
    assert context is not None
    server, phone = TlsLayer(context, True), TlsLayer(client(), False)
    phone.shake_hands(b"")
    phone.shake_hands(b"")
    hello = phone.encrypted(b"")
    assert server.shake_hands(hello[:9]) is None
    assert server.said == b""
    assert server.shake_hands(hello[9:]) is None
    assert server.said


def test_post_handshake_output_is_written(settings: TlsSettings) -> None:
    """An example is the response to a post-handshake certificate request."""
    context, theirs = Certificates(settings).servers[0], client()
    context.verify_mode = ssl.CERT_OPTIONAL
    context.post_handshake_auth = theirs.post_handshake_auth = True
    ours = Connection(Owner(), -1, 0, address_of(b"127.0.0.1", 1), True, 0.0)
    trunk, ours.tls = greeted(context, theirs)
    trunk.object.verify_client_post_handshake()
    assert ours.tls.decrypted(trunk.encrypted(b"who?")) == b"who?"
    assert ours.has_output()
    ours.queue(b"me")
    assert trunk.decrypted(ours.taken()) == b"me"


def test_records_are_decrypted_however_they_are_split(settings: TlsSettings) -> None:
    certificates = Certificates(settings)
    assert certificates.server is not None
    server, phone = greeted(certificates.server)
    pieces = [bytes([n]) * length for n, length in enumerate((1, 300, 16_384, 16_385, 50_000))]
    for size in (7, 1_400, 16_384, 100_000):
        said = b"".join(map(phone.encrypted, pieces))
        heard = [server.decrypted(said[at : at + size]) for at in range(0, len(said), size)]
        assert b"".join(heard) == b"".join(pieces)
    assert (
        server.decrypted(phone.encrypted(b"two ") + phone.encrypted(b"records")) == b"two records"
    )
    said = phone.encrypted(b"first") + phone.encrypted(bytes(70_000))
    end = 14 + int.from_bytes(said[12:14], "big")  # makes the middle piece look like a record
    heard = [server.decrypted(each) for each in (said[:9], said[9:end])]
    assert phone.decrypted(server.encrypted(b"meanwhile")) == b"meanwhile"
    assert b"".join(heard) + server.decrypted(said[end:]) == b"first" + bytes(70_000)


def test_no_state_leaks_between_connections(settings: TlsSettings) -> None:
    context = Certificates(settings).server
    one, other = greeted(context), greeted(context)
    half = one[1].encrypted(b"one")
    assert one[0].decrypted(half[:9]) == b""
    assert other[0].decrypted(other[1].encrypted(b"other")) == b"other"
    assert one[0].decrypted(half[9:]) == b"one"
    damaged = bytearray(one[1].encrypted(b"one"))
    damaged[-1] ^= 1
    with pytest.raises(ssl.SSLError):
        one[0].decrypted(bytes(damaged) + damaged)
    assert other[1].decrypted(other[0].encrypted(b"no alert")) == b"no alert"
    with pytest.raises(ssl.SSLError):
        one[0].encrypted(b"after its end")
    assert other[1].decrypted(other[0].encrypted(b"nor this")) == b"nor this"
    with pytest.raises(ssl.SSLError):
        TlsLayer(context, True).shake_hands(REQUEST % (1, 1))
    assert other[0].decrypted(other[1].encrypted(b"other")) == b"other"
    assert other[1].decrypted(other[0].encrypted(b"answer")) == b"answer"
    leaving = greeted(context)
    said = leaving[1].encrypted(b"bye") + leaving[1].last_word()
    assert (leaving[0].decrypted(said + b"and more"), leaving[0].has_ended) == (b"bye", True)
    assert other[0].decrypted(other[1].encrypted(b"still")) == b"still"


@pytest.mark.parametrize("proxies", [(), ("127.0.0.0/8",)])
def test_frame_sent_before_the_websocket_upgrade_completes_is_handled(
    settings: TlsSettings, proxies
) -> None:
    request = REQUEST % (1, 1)
    greeting = (
        b"GET / HTTP/1.1\r\nHost: sip.test\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n"
        b"Sec-WebSocket-Protocol: sip\r\n\r\n"
    )
    frame = b"\x81\xfe" + len(request).to_bytes(2, "big") + bytes(4) + request
    with (
        harness(transport=WSS, tls=settings, proxies=proxies) as server,
        call(server, client()) as browser,
    ):
        browser.sendall(greeting + frame)
        server.turns(10)
        assert [data for _, data in server.workers.messages] == [request]
        server.loop.close(*server.loop.connections.values(), "closed by an operator")
        assert [browser.recv(4096)[:4] for _ in range(2)] == [b"HTTP", b"\x88\x02\x03\xe9"]


def test_session_tickets_are_issued_only_for_rsa(settings: TlsSettings, folder: Path) -> None:
    """None are issued if an ECDSA certificate covers one of the same names."""
    path, key = certificate(folder, "old.test", "rsa", more=",DNS:third.test")
    _, other, third = settings.more
    for more, tickets in (((), 1), ((other,), 1), ((third,), 0)):
        context = Certificates(TlsSettings(certificate=path, key=key, more=more)).server
        assert context is not None
        assert context.num_tickets == tickets


def test_silent_connections_do_not_block_handshakes(settings: TlsSettings) -> None:
    few = {"handshakes": 2, "connections": 100}
    with harness(transport=TLS, tls=settings, **few) as server, ExitStack() as stack:
        for _ in range(14):
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port)))
        deadline = time.monotonic() + 30  # the kernel defers silent connections for a second
        while len(server.loop.quiet) < 10 and time.monotonic() < deadline:
            server.turns(1)
            assert server.loop.admission.handshakes <= 2
        server.turns(20)
        assert len(server.loop.quiet) == 10  # a tenth of the limit; the others are closed
        with call(server, client()) as phone:
            phone.sendall(REQUEST % (1, 1))
            server.turns()
            assert server.workers.messages


def test_outgoing_tls_verifies_the_server_name(folder: Path) -> None:
    path, key = certificate(folder, "trunk.test")
    settings = TlsSettings(certificate=path, key=key, server_ca=path, client_ca=path)
    with (
        harness(transport=TLS, tls=settings) as trunk,
        harness(transport=TLS, tls=settings) as server,
    ):
        address = address_of(b"127.0.0.1", trunk.port)
        server.send(address_by(address, TLS, 0, b"trunk.test"), REQUEST % (1, 1))
        server.send(address_by(address, TLS, 0, b"bank.test"), REQUEST % (2, 2))
        for _ in range(10):
            server.turns(1)
            trunk.turns(1)
        ((caller, data),) = trunk.workers.messages
        assert (caller.name, data) == (b"trunk.test", REQUEST % (1, 1)), "we prove who we are"
        assert server.workers.unsent == [REQUEST % (2, 2)]
        assert [each["reason"] for _, each in server.log.warnings] == ["CERTIFICATE_VERIFY_FAILED"]
        # The Contact has an IP address, which no certificate covers.
        server.send(address_by(address, TLS, 0, address.host), REQUEST % (3, 3))
        server.send(address_by(address, TLS, 0, b"trunk.test"), REQUEST % (4, 4))
        for _ in range(5):
            server.turns(1)
            trunk.turns(1)
        assert [data for _, data in trunk.workers.messages[1:]] == [
            REQUEST % (n, n) for n in (3, 4)
        ]
        assert len(trunk.loop.connections) == 1
        trunk.send(again(trunk.workers.messages[0][0]), REQUEST % (5, 5))
        trunk.turns(), server.turns()
        ((source, data),) = server.workers.messages
        assert (data, source.name) == (REQUEST % (5, 5), b""), "it has not signed in"
        with call(server, client()) as guest:  # an unauthenticated client could be any host there
            there = address_of(b"127.0.0.1", guest.getsockname()[1])
            server.send(address_by(there, TLS, 0, there.host), REQUEST % (6, 6))
            server.turns()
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
            Certificates(TlsSettings(certificate=pair[0], key=pair[1]))
    assert Certificates(TlsSettings(certificate=path, key=key)).days_left == 29


def test_trunk_is_identified_by_its_client_certificate_names(
    settings: TlsSettings, folder: Path
) -> None:
    path, key = certificate(folder, "trunk.test", stem="client", more=",URI:sip:b.test")
    trunk = client()
    trunk.load_cert_chain(path, key)
    trusting = settings.model_copy(update={"client_ca": path})
    with harness(transport=TLS, tls=trusting) as server:
        for context, name in ((trunk, b"trunk.test,sip:b.test"), (client(), b"")):
            with call(server, context) as phone:
                phone.sendall(REQUEST % (1, 1))
                server.turns()
                source = server.workers.messages.pop()[0]
                assert source.name == name
                server.send(again(source), ANSWER % (1, 1))
                server.turns()
                assert meanwhile(server, lambda sock=phone: sock.recv(4096)) == ANSWER % (1, 1)


def test_close_notify_is_reciprocated(settings: TlsSettings) -> None:
    with harness(transport=TLS, tls=settings) as server, call(server, client()) as phone:
        phone.sendall(REQUEST % (1, 1))
        server.turns()
        source = again(server.workers.messages[0][0])
        phone.settimeout(0.2)
        with pytest.raises(TimeoutError):
            phone.unwrap()  # sends close_notify and waits for the server's
        server.turns()
        phone.settimeout(5)
        server.send(source, ANSWER % (1, 1))
        server.turns()
        assert phone.recv(4096) == ANSWER % (1, 1)
        with pytest.raises(ssl.SSLZeroReturnError):
            phone.recv(4096)
        assert not server.loop.connections
        with call(server, client()) as other:
            meanwhile(server, other.unwrap).close()


def test_connection_is_closed_when_tls_blocks_writing(folder: Path) -> None:
    """Half of a ticket holding the large certificate has arrived, as in a renegotiation."""
    path, key = certificate(folder, "trunk.test", stem="large", more=",DNS:many.test" * 1_600)
    settings = TlsSettings(certificate=path, key=key, server_ca=path, client_ca=path)
    (context, *_) = Certificates(settings).servers
    context.num_tickets = 1
    trunk = TlsLayer(context, True)
    with harness(transport=TLS, tls=settings) as server, socket.create_server(HERE) as there:
        to = address_by(address_of(b"127.0.0.1", there.getsockname()[1]), TLS, 0, b"trunk.test")
        server.send(to, ANSWER % (1, 1))
        server.turns(2)
        with there.accept()[0] as accepted:
            accepted.settimeout(5)
            while trunk.shake_hands(accepted.recv(65_536)) is None:
                accepted.sendall(trunk.encrypted(b""))
                server.turns(3)
            accepted.sendall(trunk.encrypted(b"")[:-9])
            server.turns(3)
            server.send(to, REQUEST % (2, 2))
            server.turns(1)
            assert (server.loop.connections, server.workers.unsent) == ({}, [REQUEST % (2, 2)])


@pytest.mark.parametrize("name", [b"a..test", b"a" * 64, b"a." * 200 + b"test"])
def test_response_is_dropped_if_the_via_host_is_invalid_for_sni(
    settings: TlsSettings, name: bytes
) -> None:
    with harness(transport=TLS, tls=settings) as server, socket.create_server(HERE) as there:
        port = there.getsockname()[1]
        answer = (ANSWER % (1, 1)).replace(b"TCP 192.0.2.9", b"TLS %b:%d" % (name, port))
        answer = answer.replace(b"Call-ID", b"f: <sip:a@b>;tag=1\r\nt: <sip:a@b>\r\nCall-ID")
        server.send(address_by(address_of(b"127.0.0.1", port), TLS, 7), answer)  # a closed flow
        server.turns(2)
        assert (server.loop.connections, server.loop.to, server.workers.unsent) == ({}, {}, [])
        assert server.log.warnings == [], "phones come and go"


def test_close_during_our_handshake_returns_requests_at_once() -> None:
    """No server name is needed when servers are not verified."""
    settings = TlsSettings(verify_servers=False)
    with harness(transport=TLS, tls=settings) as server, socket.create_server(HERE) as there:
        to = address_by(address_of(b"127.0.0.1", there.getsockname()[1]), TLS)
        server.send(to, REQUEST % (1, 1))
        server.turns(2)
        with there.accept()[0] as accepted:
            assert accepted.recv(65_536).startswith(b"\x16\x03")
        server.turns(2)
        assert (server.loop.connections, server.workers.unsent) == ({}, [REQUEST % (1, 1)])


def all_but_greeted(server: Harness, below: socket.socket) -> TlsLayer:
    """Return a client TLS layer that has yet to send its last handshake message."""
    below.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    phone, heard = TlsLayer(client(), False), b""
    while phone.shake_hands(heard) is None:
        below.sendall(phone.encrypted(b""))
        server.turns(3)
        heard = below.recv(65_536)
    return phone


def test_close_notify_right_after_the_handshake_is_handled(settings: TlsSettings) -> None:
    """This holds behind a load balancer, whose PROXY header comes first."""
    proxies = ("127.0.0.0/8",)
    with harness(transport=TLS, tls=settings, proxies=proxies) as server, server.call() as below:
        below.sendall(b"PROXY TCP4 127.0.0.9 127.0.0.1 40001 5061\r\n")
        phone = all_but_greeted(server, below)
        below.sendall(phone.encrypted(ANSWER % (1, 1)) + phone.last_word())
        server.turns(2)
        ((source, data),) = server.workers.messages
        assert (source.hostport, source.transport) == (b"127.0.0.9:40001", TLS)
        assert (data, server.loop.connections) == (ANSWER % (1, 1), {})


def test_partial_record_does_not_extend_the_message_timeout(settings: TlsSettings) -> None:
    with harness(transport=TLS, tls=settings) as server, server.call() as below:
        phone = all_but_greeted(server, below)
        for piece in (phone.encrypted(REQUEST[:20]), phone.encrypted(REQUEST[20:30])[:9]):
            below.sendall(piece)
            server.turns(2)
        (connection,) = server.loop.connections.values()
        server.loop.timers.fire_due(server.loop.now + 4.5)
        assert (server.loop.connections, connection.tls) == ({}, None), "nor is it kept"
