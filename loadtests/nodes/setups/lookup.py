"""Benchmark policy that makes one lookup per call before relaying it: SQL, HTTP or a shared table
counter.
"""

import sipherd

SOURCE, WEB_SERVICE, GATEWAY = "table", "127.0.0.1:8080", "127.0.0.2:5060"  # set by the benchmark
QUERY = "SELECT gateway FROM numbers WHERE number = :number"
MAX_CALLS_PER_NUMBER = 1_000_000


@sipherd.on_request("INVITE")
async def call(request: sipherd.Request) -> None:
    number = request.uri.user
    gateway: object = None
    if SOURCE == "sql":
        gateway = (await request.sql_query(QUERY, number=number)).first.get("gateway")
    elif SOURCE == "http":
        response = await request.http_get(f"http://{WEB_SERVICE}/gateway?number={number}")
        gateway = response.body.decode() if response.ok else None
    elif request.table("calls").increment(number) < MAX_CALLS_PER_NUMBER:
        gateway = GATEWAY
    if gateway:
        request.relay(f"sip:{number}@{gateway}")
    else:
        request.reply(404)
