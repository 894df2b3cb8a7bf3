"""A REST service with a bearer token decides each call, through aiohttp.

    GET /route?account=alice@example.com&number=030123456  ->  {"allowed": true, "carrier": "premium"}

For a plain GET or POST, `request.http_get(url, headers=...)` does the same without a library.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import aiohttp

import sipherd

SERVICE_URL = "http://127.0.0.1:8080"
TOKEN_FILE = Path(__file__).with_name("rest.secret")


@dataclass
class Route:
    """The service's decision."""

    allowed: bool
    carrier: str


@sipherd.resource
async def session() -> AsyncIterator[aiohttp.ClientSession]:
    """Open the connection pool on first use, and close it at a reload or stop."""
    headers = {"Authorization": f"Bearer {TOKEN_FILE.read_text().strip()}"}
    async with aiohttp.ClientSession(SERVICE_URL, headers=headers, raise_for_status=True) as client:
        yield client


@sipherd.task(timeout=1)
async def find_route(account: str, number: str) -> Route:
    """Ask the service about a call."""
    client = await session()
    async with client.get("/route", params={"account": account, "number": number}) as response:
        decision = await response.json()
    return Route(decision["allowed"] is True, decision.get("carrier", "carriers"))


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    """Send an authenticated user's call to a carrier if the service allows it."""
    if not (user := await request.authorize()):
        return
    request.screen_caller_id()
    try:
        route = Route(True, "carriers") if request.is_emergency else await find_route(user.aor, request.uri.user)
    except sipherd.TaskError:
        request.reply(503, headers={"Retry-After": "5"})
        return
    if route.allowed:
        await request.relay_to(route.carrier)
    else:
        request.reply(403)
