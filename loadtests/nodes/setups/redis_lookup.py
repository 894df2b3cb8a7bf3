"""Benchmark policy whose task makes one Redis GET per call."""

import redis.asyncio

import sipherd

# The task's timeout replaces the library's own, which costs CPU time.
routes = redis.asyncio.Redis(host="127.0.0.1", port=6379, max_connections=1_000, socket_timeout=None)


@sipherd.task(timeout=1)
async def gateway_for(number: str) -> bytes | None:
    return await routes.get(number)


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    number = request.uri.user
    if gateway := await gateway_for(number):
        request.relay(f"sip:{number}@{gateway.decode()}")
    else:
        request.reply(404)
