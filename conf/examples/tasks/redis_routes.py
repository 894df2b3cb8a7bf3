"""Redis names the gateway set for a number: `SET route:+4930123456 premium`."""

import redis.asyncio

import sipherd

REDIS_URL = "redis://127.0.0.1:6379/0"
# This connects on first use, so only in the task's process. Each concurrent call needs a connection.
# The task's timeout replaces the library's own, which costs CPU time.
routes = redis.asyncio.Redis.from_url(REDIS_URL, decode_responses=True, max_connections=1_000, socket_timeout=None)


@sipherd.task(timeout=0.5)
async def carrier_for(number: str) -> str | None:
    """Return the name of the gateway set for a number, or None if it has no entry."""
    carrier = await routes.get(f"route:{number}")
    return str(carrier) if carrier else None


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    """Send an authenticated user's call to a carrier, even while Redis is down."""
    if not await request.authorize():
        return
    request.screen_caller_id()
    try:
        carrier = await carrier_for(request.uri.user)
    except sipherd.TaskError:
        carrier = None
    await request.relay_to(carrier or "carriers")
