"""Tests for push through a custom web server: its responses and closed connections."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable

import pytest

from proxy.features.lookups.http_lookup import PUSH_NOTIFICATION_URL_MARKER, HttpLookupRequest
from workers.lookups.process import HttpLookupService
from workers.lookups.push_services import PushServiceClient
from workers.runtime.mailbox import IpcMailbox
from workers.settings.push import PushSettings

PUSH = json.dumps({"event": "call", "provider": "apns", "param": "T.a.voip", "prid": "1"}).encode()


class PushServer:
    """Web server that sends a fixed response and closes each connection after `uses` requests."""

    def __init__(self, response: str) -> None:
        self.response = response
        self.paths: list[bytes] = []
        self.uses = 100  # requests per connection

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for _ in range(self.uses):
            try:
                head = await reader.readuntil(b"\r\n\r\n")
            except asyncio.IncompleteReadError:
                break
            await reader.readexactly(int(head.lower().partition(b"content-length: ")[2].split()[0]))
            self.paths.append(head.split()[1])
            writer.write(self.response.encode())
        else:
            await reader.read(1)
        writer.close()


@pytest.fixture
def push(context, tmp_path) -> Callable[[PushServer, int], list[int]]:
    """Return a function that sends pushes in sequence and returns the status of each."""
    (account := tmp_path / "account.json").write_text('{"project_id": "example"}')

    async def play(pusher: PushServer, times: int) -> list[int]:
        server = await asyncio.start_server(pusher.serve, "127.0.0.1", 0)
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/push"
        context.config = context.config.model_copy(update={"push": PushSettings(url=url)})
        requester = HttpLookupService(context, IpcMailbox.open(4_096))
        # serves other providers only
        requester.push_client = PushServiceClient(PushSettings(google_account=account))
        request = HttpLookupRequest(1, 0, 5_000, PUSH_NOTIFICATION_URL_MARKER, "application/json", PUSH)
        statuses = [await requester.send_push(request) for _ in range(times)]
        await requester.client.close()
        await asyncio.sleep(0.01)  # for both ends to close their sockets
        server.close()
        await requester.push_client.client.aclose()
        return statuses

    return lambda pusher, times: asyncio.run(play(pusher, times))


def http_response(status: int, body: str = "", more: str = "") -> str:
    return f"HTTP/1.1 {status} X\r\n{more}Content-Length: {len(body)}\r\n\r\n{body}"


@pytest.mark.parametrize(
    ("response", "status"),
    [
        (http_response(204), 204),
        (http_response(410), 410),
        (http_response(404), 404),
        (http_response(404, '{"reason":"UNREGISTERED"}'), 410),
        (http_response(400, '{"reason":"BadDeviceToken"}'), 410),
        (http_response(400, '{"reason":"DeviceTokenNotForTopic"}'), 410),
        (http_response(200, "BadDeviceToken"), 200),
        (http_response(301, more="Location: /elsewhere\r\n"), 301),
        (http_response(307, more="Location: /elsewhere\r\n"), 307),
    ],
)
def test_only_explicit_response_invalidates_token(push, response, status):
    pusher = PushServer(response)
    assert push(pusher, 1) == [status]
    assert pusher.paths == [b"/push"]


def test_push_is_not_lost_when_connection_was_just_closed(push):
    pusher = PushServer(http_response(200))
    pusher.uses = 1
    assert push(pusher, 5) == [200] * 5
    assert len(pusher.paths) == 5
