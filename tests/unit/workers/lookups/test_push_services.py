"""Tests for the push requests sent to Apple (APNs) and Google (FCM), on a fake HTTP/2 server."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from struct import pack
from types import SimpleNamespace
from urllib.parse import parse_qs

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, RequestReceived, StreamEnded

from loadtests.machine.shaken_pki import pyjwt_key
from proxy.features.lookups.http_lookup import PUSH_NOTIFICATION_URL_MARKER, HttpLookupRequest
from workers.lookups import push_services
from workers.lookups.process import HttpLookupService
from workers.lookups.push_services import AUTH_TOKEN_LIFETIME_S, PUSH_SERVICE_URLS, PushAuthToken, PushServiceClient
from workers.runtime.mailbox import IpcMailbox
from workers.settings.push import PushSettings

CALLER = {"caller": "sip:alice@example.com", "name": "Alice"}
CALL = {"event": "call", "prid": "00fc13ad", "call_id": "c1", **CALLER}
PAYLOAD_FIELDS = {"call-id": "c1", "from-uri": "sip:alice@example.com", "display-name": "Alice"}
APPLE = {**CALL, "provider": "apns", "param": "TEAM123456.org.example.phone.voip"}
GOOGLE = {**CALL, "provider": "fcm", "param": "example-project"}


class FakeService:
    """Fake push service that responds by path and records each request."""

    def __init__(self) -> None:
        self.responses: dict[str, tuple[int, bytes]] = {}
        self.requests: list[tuple[dict[str, str], bytes]] = []
        self.connections: list[asyncio.Task[None]] = []
        self.responder: Callable[[dict[str, str]], tuple[int, bytes] | None] = lambda head: None
        self.closes_at = 0  # number of the request on which the connection is closed
        self.resets = False

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.append(asyncio.create_task(self.serve(reader, writer)))

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = H2Connection(H2Configuration(client_side=False, header_encoding="utf-8"))
        connection.initiate_connection()
        headers_by_stream: dict[int, dict[str, str]] = {}
        bodies: dict[int, bytes] = {}
        while True:
            writer.write(connection.data_to_send())
            data = await reader.read(65_536)
            if not data:
                writer.close()
                await writer.wait_closed()
                return
            for event in connection.receive_data(data):
                if isinstance(event, RequestReceived):
                    headers_by_stream[event.stream_id] = dict(event.headers)
                    bodies[event.stream_id] = b""
                elif isinstance(event, DataReceived):
                    bodies[event.stream_id] += event.data
                elif isinstance(event, StreamEnded):
                    head = headers_by_stream[event.stream_id]
                    self.requests.append((head, bodies[event.stream_id]))
                    if len(self.requests) == self.closes_at:
                        linger = socket.SOL_SOCKET, socket.SO_LINGER, pack("ii", self.resets, 0)
                        writer.get_extra_info("socket").setsockopt(*linger)
                        writer.close()
                        await writer.wait_closed()
                        return
                    default_response = self.responses.get(head[":path"], (200, b"{}"))
                    status, body = self.responder(head) or default_response
                    connection.send_headers(event.stream_id, [(":status", str(status))])
                    connection.send_data(event.stream_id, body, end_stream=True)


def pem(key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) -> str:
    form = serialization.PrivateFormat.PKCS8
    plain = serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, form, plain).decode()


Scenario = Callable[[PushServiceClient, FakeService], Awaitable[None]]


@pytest.fixture(scope="module")
def keys() -> tuple[ec.EllipticCurvePrivateKey, rsa.RSAPrivateKey]:
    return ec.generate_private_key(ec.SECP256R1()), rsa.generate_private_key(65_537, 2_048)


@pytest.fixture
def play(tmp_path: Path, keys) -> Callable[[Scenario], None]:
    """Return a runner for a scenario in which both services point at the fake server."""

    async def run(ask: Scenario) -> None:
        fake = FakeService()
        server = await asyncio.start_server(fake.accept, "127.0.0.1", 0)
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        apple, google = tmp_path / "AuthKey_ABC123DEFG.p8", tmp_path / "account.json"
        apple.write_text(pem(keys[0]))
        account = {"project_id": "example", "client_email": "us@example", "token_uri": f"{url}/t"}
        google.write_text(json.dumps({**account, "private_key": pem(keys[1])}))
        settings = PushSettings(apple_key=apple, google_account=google)
        services = PushServiceClient(settings, dict.fromkeys(PUSH_SERVICE_URLS, url))
        try:
            await ask(services, fake)
        finally:
            await services.client.aclose()
            await asyncio.gather(*fake.connections)
            server.close()

    return lambda ask: asyncio.run(run(ask))


def test_apns_push_for_call(play, keys):
    async def ask(services, fake):
        assert services.supports_provider("apns")
        assert [await services.send(APPLE) for _ in range(2)] == [200, 200]
        (head, body), (again, _) = fake.requests
        assert head[":path"] == "/3/device/00fc13ad"
        assert (head["apns-topic"], head["apns-push-type"]) == ("org.example.phone.voip", "voip")
        assert (head["apns-priority"], head["apns-expiration"]) == ("10", "0"), "deliver at once or discard"
        payload = json.loads(body)
        assert payload.pop("aps") == {"call-id": "c1", "loc-key": "IC_MSG", "loc-args": ["Alice"]}
        assert payload == PAYLOAD_FIELDS
        token = head["authorization"].removeprefix("bearer ")
        assert again["authorization"] == head["authorization"]
        assert jwt.get_unverified_header(token)["kid"] == "ABC123DEFG"
        claims = jwt.decode(token, pyjwt_key(keys[0].public_key(), "ES256"), ["ES256"])
        assert claims["iss"] == "TEAM123456"
        services.base_url_by_provider["apns.dev"] += "/sandbox"
        assert await services.send({**APPLE, "provider": "apns.dev"}) == 200
        assert fake.requests[-1][0][":path"] == "/sandbox/3/device/00fc13ad"

    play(ask)


def test_apns_skips_cancel_and_message_and_sends_alert_to_non_voip_app(context, play):
    async def ask(services, fake):
        assert await services.send({**APPLE, "event": "cancel"}) == 200
        requester, text = (
            HttpLookupService(context, IpcMailbox.open(4_096)),
            json.dumps({**APPLE, "event": "message"}),
        )
        requester.push_client = services
        assert (
            await requester.send_push(HttpLookupRequest(1, 1, 9, PUSH_NOTIFICATION_URL_MARKER, "", text.encode()))
            == 405
        )
        assert fake.requests == []
        unknown = {**APPLE, "param": "TEAM123456.org.example.myvoip", "caller": "", "name": ""}
        assert await services.send(unknown) == 200
        head, body = fake.requests.pop()
        assert head["apns-push-type"] == "alert"
        alert = {"loc-key": "IC_MSG", "loc-args": ["Anonymous"]}
        assert json.loads(body)["aps"] == {"alert": alert, "sound": "default"}
        text = {**unknown, "event": "message", "caller": "sip:alice@example.com"}
        assert await services.send(text) == 200
        alert = json.loads(fake.requests[0][1])["aps"]["alert"]
        assert alert == {"loc-key": "IM_MSG", "loc-args": ["sip:alice@example.com"]}

    play(ask)


@pytest.mark.parametrize(
    ("push", "status", "body", "token_status"),
    [
        (APPLE, 400, b'{"reason":"BadDeviceToken"}', 410),
        (APPLE, 400, b'{"reason":"DeviceTokenNotForTopic"}', 410),
        (APPLE, 410, b'{"reason":"Unregistered"}', 410),
        (APPLE, 404, b'{"reason":"BadPath"}', 404),
        (GOOGLE, 404, b'{"error":{"details":[{"errorCode":"UNREGISTERED"}]}}', 410),
        (GOOGLE, 404, b'{"error":{"message":"Requested entity was not found."}}', 404),
        (*(GOOGLE, 400), b'{"error":{"message":"The registration token is not a valid FCM registration token"}}', 410),
        (GOOGLE, 400, b'{"error":{"message":"Invalid value at message.android.ttl"}}', 400),
    ],
)
def test_service_response_is_mapped_to_token_status(play, push, status, body, token_status):
    async def ask(services, fake):
        fake.responses["/t"] = (200, b'{"access_token":"abc"}')
        fake.responder = lambda head: None if head[":path"] == "/t" else (status, body)
        assert await services.send(push) == token_status

    play(ask)


@pytest.mark.parametrize(
    ("push", "rejection"), [(APPLE, (403, b'{"reason":"ExpiredProviderToken"}')), (GOOGLE, (401, b"{}"))]
)
def test_rejected_auth_token_is_renewed(play, push, rejection):
    async def ask(services, fake):
        refused: set[str] = set()

        def respond(head: dict[str, str]) -> tuple[int, bytes] | None:
            if head[":path"] == "/t":
                return 200, b'{"access_token":"%d"}' % len(fake.requests)
            return rejection if head["authorization"] in refused else None

        fake.responder = respond
        assert await services.send(push) == 200
        refused.add(fake.requests[-1][0]["authorization"])
        pushes = asyncio.gather(*(services.send(push) for _ in range(5)))
        assert await pushes == [200] * 5
        assert len({head.get("authorization", "") for head, _ in fake.requests} - {""}) == 2
        refused.add(fake.requests[-1][0]["authorization"])
        assert await services.send(push) == 200, "a token that worked before is renewed at once"

    play(ask)


async def make(now: int) -> str:
    return str(now)


def test_auth_token_backoff_is_capped_at_token_lifetime():
    credentials = PushAuthToken(make)
    credentials.token, credentials.renewal_backoff_s = "old", AUTH_TOKEN_LIFETIME_S - 1.0
    asyncio.run(credentials.get(rejected_token=credentials.token))
    assert credentials.renewal_backoff_s == AUTH_TOKEN_LIFETIME_S


def test_auth_token_lifetime_meets_apple_limits():
    """Apple rejects tokens older than an hour, and renewals within 20 minutes.

    A token dated in the future was made before the clock was set back.
    """
    credentials = PushAuthToken(make)
    asyncio.run(credentials.get())
    for minutes, is_new in ((20, False), (59, True), (-60, True)):
        credentials.token, credentials.created_at = "old", time.time() - 60 * minutes
        assert (asyncio.run(credentials.get()) != "old") == is_new
    assert credentials.renewal_backoff_s == 0, "no token was rejected"
    credentials.token, credentials.created_at = "new", time.time() - 60
    assert asyncio.run(credentials.get(rejected_token="old")) == "new", "a late rejection of the previous token"


def test_apple_team_may_be_configured(tmp_path, keys):
    (key := tmp_path / "AuthKey_ABC123DEFG.p8").write_text(pem(keys[0]))
    services = PushServiceClient(PushSettings(apple_key=key, apple_team="TEAM654321"))
    supported = [services.supports_provider(provider) for provider in ("apns", "apns.dev", "fcm", "other")]
    assert supported == [True, True, False, False]
    token = asyncio.run(services.apns_auth_token.get()).removeprefix("bearer ")
    assert jwt.decode(token, pyjwt_key(keys[0].public_key(), "ES256"), ["ES256"])["iss"] == "TEAM654321"
    asyncio.run(services.client.aclose())


@pytest.mark.parametrize(
    ("setting", "name", "providers"),
    [("apple_key", "AuthKey_A.p8", ["apns", "apns.dev"]), ("google_account", "a.json", ["fcm"])],
)
def test_one_key_enables_only_its_service(context, tmp_path, setting, name, providers):
    (key := tmp_path / name).write_text('{"project_id": "example"}')
    push = PushSettings.model_validate({setting: key})
    context.config = context.config.model_copy(update={"push": push})
    # stopped by the supervisor; otherwise by the supervisor's exit
    is_signalled = setting == "apple_key"
    context.stop_fd, context.supervisor_liveness_fd = (os.eventfd(is_signalled), os.eventfd(not is_signalled))
    requester = HttpLookupService(context, IpcMailbox.open(4_096))
    assert asyncio.run(requester.serve()) == 0
    assert requester.push_client is not None
    assert [url for url in PUSH_SERVICE_URLS if requester.push_client.supports_provider(url)] == providers
    assert requester.push_client.client.is_closed
    os.close(context.stop_fd), os.close(context.supervisor_liveness_fd)


def test_failed_token_request_is_not_repeated_for_each_push(play):
    async def ask(services, fake):
        fake.responses["/t"] = (400, b'{"error":"invalid_grant"}')
        sent = [services.send(GOOGLE) for _ in range(20)]
        failed = await asyncio.gather(*sent, return_exceptions=True)
        assert {type(error) for error in failed} == {ConnectionError}
        assert len(fake.requests) == 1

    play(ask)


def test_retry_delay_starts_when_a_slow_token_request_has_failed(monkeypatch):
    clock = SimpleNamespace(now=0.0, time=time.time, monotonic=lambda: clock.now)
    monkeypatch.setattr(push_services, "time", clock)
    attempts = []

    async def time_out(now):
        attempts.append(now)
        clock.now += 10
        raise ConnectionError

    async def send_pushes():
        token = push_services.PushAuthToken(time_out)
        await asyncio.gather(*(token.get() for _ in range(5)), return_exceptions=True)

    asyncio.run(send_pushes())
    assert len(attempts) == 1


def test_token_renewals_are_limited_when_all_are_rejected(play):
    async def ask(services, fake):
        fake.responses["/3/device/00fc13ad"] = (403, b'{"reason":"InvalidProviderToken"}')
        services.apple_team_id = "TEAM123456"
        assert [await services.send(APPLE) for _ in range(20)] == [403] * 20
        assert len({head["authorization"] for head, _ in fake.requests}) <= 4
        assert len(fake.requests) < 20 + 4, "a push is resent only with a new token"

    play(ask)


def test_app_of_another_apple_team_is_rejected(play):
    async def ask(services, fake):
        old = {**APPLE, "param": "org.example.phone.voip"}  # pre-RFC format without a team ID
        assert (await services.send(old), fake.requests) == (403, [])
        other_team = {**APPLE, "param": "STRANGER12.org.example.phone.voip"}
        refused = (403, b'{"reason":"InvalidProviderToken"}')
        fake.responder = lambda head: refused if "stranger" in head[":path"] else None
        assert await services.send({**other_team, "prid": "stranger"}) == 403
        assert await services.send(APPLE) == 200
        before = len(fake.requests)
        assert await services.send(other_team) == 403
        assert len(fake.requests) == before
        assert await services.send(old) == 200

    play(ask)


@pytest.mark.parametrize("is_reset", [False, True])
def test_push_is_resent_when_connection_was_just_closed(play, is_reset):
    async def ask(services, fake):
        services.apple_team_id = "TEAM123456"
        fake.closes_at, fake.resets = 2, is_reset
        assert [await services.send(APPLE) for _ in range(3)] == [200] * 3
        assert len(fake.requests) == 4

    play(ask)


def test_malformed_device_token_does_not_affect_other_pushes(play):
    async def ask(services, fake):
        services.apple_team_id = "TEAM123456"
        malformed = {**APPLE, "param": "TEAM123456.org.example\r\nx: y.voip"}
        sent = [services.send(push) for push in (APPLE, malformed, {**APPLE, "prid": "a/../b\n?"}, APPLE)]
        assert await asyncio.gather(*sent) == [200, 410, 200, 200]
        assert "/3/device/a%2F..%2Fb%0A%3F" in {head[":path"] for head, _ in fake.requests}

    play(ask)


def test_fcm_push_for_call(play, keys):
    async def ask(services, fake):
        fake.responses["/t"] = (200, b'{"access_token":"abc","expires_in":3599}')
        assert await asyncio.gather(*(services.send(GOOGLE) for _ in range(2))) == [200, 200]
        (_, form), (head, body), _ = fake.requests
        signed = parse_qs(form.decode())["assertion"][0]
        audience = services.google_account["token_uri"]
        claims = jwt.decode(signed, pyjwt_key(keys[1].public_key(), "RS256"), ["RS256"], audience=audience)
        assert claims["iss"] == "us@example"
        assert claims["exp"] - claims["iat"] == 3_600, "the longest lifetime that Google accepts"
        android = json.loads(body)["message"]["android"]
        assert android == {"priority": "high", "ttl": "30s"}, "at normal priority a sleeping phone gets the push late"
        assert head[":path"] == "/v1/projects/example/messages:send"
        assert head["authorization"] == "Bearer abc"
        message = json.loads(body)["message"]
        assert message["token"] == "00fc13ad"
        assert message["data"] == {"event": "call", **PAYLOAD_FIELDS}
        await services.send({"provider": "fcm", "prid": "a", "event": "cancel", "call_id": "c1"})
        data = json.loads(fake.requests[-1][1])["message"]["data"]  # FCM accepts only string values
        assert data == {"event": "cancel", "call-id": "c1", "from-uri": "", "display-name": ""}
        services.apns_signing_key = ""
        assert [services.supports_provider(provider) for provider in ("fcm", "apns")] == [True, False]

    play(ask)


def test_refresh_is_silent_and_urgent_only_as_the_last_resort(play):
    async def ask(services, fake):
        refresh = {"event": "refresh", "expires_in": 1_800}
        assert await services.send({**APPLE, **refresh}) == 405, "never a VoIP push"
        assert await services.send({**APPLE, **refresh, "param": "TEAM123456.org.example.phone"}) == 200
        ((head, body),) = fake.requests
        assert (head["apns-push-type"], head["apns-priority"]) == ("background", "5")
        assert json.loads(body) == {"aps": {"content-available": 1}}
        fake.responses["/t"] = (200, b'{"access_token":"abc","expires_in":3599}')
        for seconds, priority, ttl in ((1_800, "normal", 1_800), (140, "high", 140), (9_000_000, "normal", 2_419_200)):
            assert await services.send({**GOOGLE, **refresh, "expires_in": seconds}) == 200
            assert json.loads(fake.requests[-1][1])["message"]["android"] == {"priority": priority, "ttl": f"{ttl}s"}

    play(ask)


def test_unreachable_service_raises_os_error(play):
    async def ask(services, fake):
        closed_server = await asyncio.start_server(fake.accept, "127.0.0.1", 0)
        port = closed_server.sockets[0].getsockname()[1]
        closed_server.close()
        services.base_url_by_provider = dict.fromkeys(PUSH_SERVICE_URLS, f"http://127.0.0.1:{port}")
        with pytest.raises(OSError, match="ConnectError"):
            await services.send(APPLE)

    play(ask)
