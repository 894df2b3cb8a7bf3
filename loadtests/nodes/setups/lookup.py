"""Benchmark policy that makes one lookup per call before relaying it: SQL, HTTP or a shared table counter."""

import sipherd

# set by the benchmark
LOOKUP_BACKEND, HTTP_HOST_PORT, GATEWAY = "table", "127.0.0.1:8080", "127.0.0.2:5060"
_SQL_TO_FIND_GATEWAY = "SELECT gateway FROM numbers WHERE number = :number"
_MAX_CALLS_PER_NUMBER = 1_000_000


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    number = request.uri.user
    gateway: object = None
    if LOOKUP_BACKEND == "sql":
        gateway = (await request.sql_query(_SQL_TO_FIND_GATEWAY, number=number)).first.get("gateway")
    elif LOOKUP_BACKEND == "http":
        response = await request.http_get(f"http://{HTTP_HOST_PORT}/gateway?number={number}")
        gateway = response.body.decode() if response.ok else None
    elif request.table("calls").increment(number) < _MAX_CALLS_PER_NUMBER:
        gateway = GATEWAY
    if gateway:
        request.relay(f"sip:{number}@{gateway}")
    else:
        request.reply(404)
