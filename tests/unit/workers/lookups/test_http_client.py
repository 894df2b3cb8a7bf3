"""Tests for the HTTP client of policy lookups: framing, URLs, connection reuse and TLS."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadtests.machine import certificates
from workers.lookups import connector
from workers.lookups.http_client import HttpClient, build_request
from workers.lookups.http_response import MAX_HEAD_BYTES, HttpResponseParser

OK = b"HTTP/1.1 200 OK\r\n"
HELLO = OK + b"Content-Length: 5\r\n\r\nhello"
CHUNKED = OK + b"Transfer-Encoding: Chunked\r\n\r\n"
MAX_BODY = 8


@pytest.mark.parametrize("piece", [1, 7, 1_000])
@pytest.mark.parametrize(
    ("response", "status", "body", "is_reusable"),
    [
        (HELLO, 200, b"hello", True),
        (b"HTTP/1.1 404\nCONTENT-LENGTH:2 \n\nno", 404, b"no", True),
        (b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + HELLO, 200, b"hello", True),
        (b"HTTP/1.1 204 No Content\r\n\r\n", 204, b"", True),
        (b"HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\n\r\n", 304, b"", True),
        (OK + b"X-Content-Length: 3\r\nContent-Length: 0\r\n\r\n", 200, b"", True),
        (OK + b"Connection: Close\r\nContent-Length: 1\r\n\r\na", 200, b"a", False),
        (b"HTTP/1.0 200 OK\r\nContent-Length: 1\r\n\r\na", 200, b"a", False),
        (b"HTTP/1.0 200 OK\r\nConnection: keep-alive\r\nContent-Length: 0\r\n\r\n", 200, b"", True),
        (CHUNKED + b"2;x=y\r\na\n\r\n6\r\n345678\r\n0\r\nA: b\r\n\r\n", 200, b"a\n345678", True),
        (CHUNKED + b"5\r\n12345\r\nA\r\n6789", 200, b"123456789", False),  # too large
        (OK + b"Content-Length: " + b"9" * 30 + b"\r\n\r\n123456789", 200, b"123456789", False),
        (OK + b"\r\n123456789", 200, b"123456789", False),
    ],
)
def test_response_is_complete_with_its_last_byte(response, status, body, is_reusable, piece):
    parser = HttpResponseParser(MAX_BODY)
    done = [parser.feed(response[at : at + piece]) for at in range(0, len(response), piece)]
    assert done == [False] * (len(done) - 1) + [True]
    assert (parser.status, parser.body, parser.is_connection_reusable) == (status, body, is_reusable)


@pytest.mark.parametrize(
    "response",
    [
        b"SIP/2.0 200 OK\r\n\r\n",
        b"HTTP/1.1 2000 OK\r\n\r\n",
        OK + b"Content-Length: -1\r\n\r\n",
        OK + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n",
        OK + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
        OK + b"Transfer-Encoding: gzip, chunked\r\n\r\n",
        CHUNKED + b"-1\r\n",
        CHUNKED + b"1\r\nab\r\n",
        pytest.param(OK + b"x" * MAX_HEAD_BYTES, id="endless head"),
        pytest.param(CHUNKED + b"0\r\n" + b"A: %b\r\n" % (b"b" * 999) * 99, id="endless trailers"),
    ],
)
def test_malformed_response_is_rejected(response):
    with pytest.raises(ValueError, match="the response has"):
        HttpResponseParser(MAX_BODY).feed(response)


@given(st.sampled_from([b"", OK, CHUNKED]), st.lists(st.binary(max_size=9) | st.just(b"\r\n")))
def test_no_input_exceeds_the_body_limit(start, pieces):
    parser = HttpResponseParser(MAX_BODY)
    with suppress(ValueError):
        any(map(parser.feed, [start, *pieces]))
    assert len(parser.body) <= MAX_BODY + 1


@pytest.mark.parametrize(
    ("url", "server", "target", "host"),
    [
        ("http://Example.com", ("example.com", 80, False), "/", "example.com"),
        ("https://example.com:443?a=1#b", ("example.com", 443, True), "/?a=1", "example.com"),
        ("http://[::1]:81/a%2Fb/+1;c", ("::1", 81, False), "/a%2Fb/+1;c", "[::1]:81"),
        ('http://h/a b\r\n"ü%?', ("h", 80, False), "/a%20b%0D%0A%22%C3%BC%25?", "h"),
    ],
)
def test_url_becomes_request_target_and_host(url, server, target, host):
    origin, request = build_request(url, None, "")
    assert origin[:3] == server
    assert request.startswith(f"GET {target} HTTP/1.1\r\nHost: {host}\r\n".encode())


def test_credentials_in_the_url_become_basic_authentication():
    request = build_request("http://Aladdin:open%20sesame@h/", b"{}", "text/x")[1]
    assert b"\r\nHost: h\r\n" in request
    assert b"\r\nAuthorization: Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==\r\n" in request  # RFC 7617 §2
    assert request.endswith(b"\r\nContent-Type: text/x\r\nContent-Length: 2\r\n\r\n{}")


@pytest.mark.parametrize("url", ["ftp://h/", "http:///a", "http://h:x/", "http://a\r\nb/", "http://a..b"])
def test_invalid_url_is_rejected(url):
    with pytest.raises(ValueError, match=r"."):
        build_request(url, None, "")


@contextmanager
def run_scripted_server(
    connections: Sequence[Sequence[bytes | None]], tls: ssl.SSLContext | None = None
) -> Iterator[int]:
    """Run a web server in a thread, and yield its port. Its sockets are all closed afterwards.

    The server sends the listed responses on each new connection, one per request, and then closes
    it. For None it does not respond, and for b"" it closes without a response.
    """

    def respond(sock: socket.socket, responses: Sequence[bytes | None]) -> None:
        for response in responses:
            received = b""
            while response is None or not received.endswith(b"\r\n\r\n"):
                if not (data := sock.recv(65_536)):
                    return
                received = received[-4:] + data
            sock.sendall(response)

    def serve() -> None:
        for responses in connections:
            with (
                suppress(OSError),
                listener.accept()[0] as accepted,
                tls.wrap_socket(accepted, server_side=True) if tls else accepted as sock,
            ):
                respond(sock, responses)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)  # ends `accept`
            thread.join()


async def fetch(
    client: HttpClient, url: str, seconds: float = 30.0, may_repeat: bool = False, body: bytes | None = None
) -> bytes | type:
    """Send one request, and return the response's body or the class of the error."""
    done: asyncio.Queue[tuple] = asyncio.Queue()
    client.request(url, body, "a/b", seconds, lambda *result: done.put_nowait(result), may_repeat)
    _, received, error = await done.get()
    return received if error is None else type(error)


def run_requests(
    connections: Sequence[Sequence[bytes | None]],
    count: int,
    may_repeat: bool = True,
    url: str = "http://127.0.0.1",
    tls: ssl.SSLContext | None = None,
) -> list[bytes | type]:
    """Send `count` requests to a scripted server; return each body or the class of its error."""

    async def run(port: int) -> list[bytes | type]:
        client, outcomes = HttpClient(MAX_BODY), []
        for number in range(count):
            seconds = 0.05 if number == 0 and None in connections[0] else 30.0
            outcomes.append(await fetch(client, f"{url}:{port}/", seconds, may_repeat))
        await client.close()
        return outcomes

    with run_scripted_server(connections, tls) as port:
        return asyncio.run(run(port))


def test_connection_is_reused_only_after_an_exact_response():
    wrong = OK + b"Content-Length: 5\r\n\r\nwrong"
    assert run_requests([[HELLO, HELLO, HELLO + wrong, wrong], [HELLO]], 4) == [b"hello"] * 4


def test_connection_is_not_reused_after_a_timeout():
    assert run_requests([[None], [HELLO]], 2) == [TimeoutError, b"hello"]


def test_only_repeatable_request_is_sent_again_and_only_once():
    assert run_requests([[HELLO, b""], [HELLO]], 2) == [b"hello", b"hello"]
    assert run_requests([[HELLO, b""], [HELLO]], 2, False) == [b"hello", ConnectionResetError]
    assert run_requests([[b""], [b""], [HELLO]], 1) == [ConnectionResetError]


def test_closing_ends_only_a_body_without_length():
    results = run_requests([[OK + b"\r\nhello"], [HELLO[:-1]]], 2, url="http://localhost")
    assert results == [b"hello", ConnectionResetError]


def test_server_certificate_is_verified(tmp_path, monkeypatch):
    certificates.generate_certificate(tmp_path, "localhost")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    url = "https://localhost"
    assert run_requests([[HELLO]], 1, url=url, tls=server) == [ssl.SSLCertVerificationError]
    trusting = ssl.create_default_context(cafile=tmp_path / "server.crt")
    monkeypatch.setattr(connector, "_tls_context", lambda _: trusting)
    assert run_requests([[HELLO, HELLO]], 2, url=url, tls=server) == [b"hello"] * 2
    mismatch = run_requests([[HELLO]], 1, url="https://127.0.0.1", tls=server)
    assert mismatch == [ssl.SSLCertVerificationError]


def test_request_larger_than_the_socket_buffer_is_sent_completely():
    async def run(port: int) -> list[bytes | type]:
        client, url = HttpClient(MAX_BODY), f"http://127.0.0.1:{port}/"
        body = bytes(5_000_000) + b"\r\n\r\n"  # the server responds after the empty line
        outcomes = [await fetch(client, url, body=body), await fetch(client, url)]
        await client.close()
        return outcomes

    with run_scripted_server([[HELLO, HELLO]]) as port:
        assert asyncio.run(run(port)) == [b"hello"] * 2


def test_each_request_times_out_at_its_own_deadline():
    async def run(url: str) -> list[float]:
        client = HttpClient(MAX_BODY)
        expired: asyncio.Queue[float] = asyncio.Queue()
        for seconds in (600, 0.04, 0.001):
            client.request(url, None, "", seconds, lambda *_, s=seconds: expired.put_nowait(s), False)
        results = [await expired.get(), await expired.get()]
        await client.close()
        assert expired.empty()
        return sorted(results)

    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert asyncio.run(run(f"http://127.0.0.1:{silent.getsockname()[1]}/")) == [0.001, 0.04]


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_aborting_a_request_at_any_step_closes_its_socket(scheme, monkeypatch):
    """A timeout aborts a request in the same way as `close`."""
    monkeypatch.setattr(connector, "_tls_context", lambda _: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))

    async def run(url: str) -> None:
        before = set(os.listdir("/proc/self/fd"))
        for iterations in range(12):
            client = HttpClient(MAX_BODY)
            client.request(url, None, "", 30.0, lambda *result: pytest.fail(str(result)), False)
            for _ in range(iterations):
                await asyncio.sleep(0)
            await client.close()
            assert set(os.listdir("/proc/self/fd")) <= before, iterations

    with socket.create_server(("127.0.0.1", 0)) as silent:
        asyncio.run(run(f"{scheme}://127.0.0.1:{silent.getsockname()[1]}/"))


def test_next_address_is_tried_if_one_is_refused_or_silent(monkeypatch):
    monkeypatch.setattr(connector, "HAPPY_EYEBALLS_DELAY_S", 0.001)
    with (
        socket.socket() as refusing,
        socket.create_server(("127.0.0.1", 0), backlog=0) as silent,
        socket.create_connection(silent.getsockname()),  # fills its queue
        socket.create_server(("127.0.0.1", 0)) as working,
    ):
        refusing.bind(("127.0.0.1", 0))
        addresses = [(socket.AF_INET, sock.getsockname()) for sock in (refusing, silent, working)]
        sock, address = asyncio.run(connector.connect_to_first_reachable_address(addresses))
        with sock:
            assert sock.getpeername() == address[1] == working.getsockname()
        with pytest.raises(ConnectionRefusedError):
            asyncio.run(connector.connect_to_first_reachable_address(addresses[:1]))
