"""Ring a user's mobile app and desk phone in parallel.

`lookup` and `relay` do the work: a suspended app gets a push notification and rings once it has
re-registered. Unanswered calls and undelivered messages are posted to the app's server, which shows
a missed call or stores the message.

Requires [auth] and [push]: see mobile.toml.
"""

import json

import sipherd

MISSED_CALL_URL = "http://127.0.0.1:8080/missed"
RING_SECONDS = 45  # includes the time an app needs to react to a push
CALLEE_UNREACHABLE_STATUS_CODES = {404, 408, 480}


@sipherd.on_request("REGISTER")
async def register(request: sipherd.Request) -> None:
    """Store the contact of an app or a desk phone."""
    if await request.authorize():
        request.save()


@sipherd.on_request("INVITE", "MESSAGE")
async def route_to_phones(request: sipherd.Request) -> None:
    """Fork to all of the user's contacts; notify the app's server if none answers."""
    if not await request.authorize():  # only local users are served
        return
    if not request.is_for_us:
        request.reply(403)
        return
    result = await request.relay(request.lookup(), timeout=RING_SECONDS)
    if (await request.follow_redirect(result)).status not in CALLEE_UNREACHABLE_STATUS_CODES:
        return
    missed_event = {
        "method": request.method,
        "from": str(request.from_uri),
        "to": str(request.original_uri),
        "text": request.body.decode("utf-8", "replace"),
    }
    stored = await request.http_post(MISSED_CALL_URL, json.dumps(missed_event))
    request.reply(202 if stored.ok and request.method == "MESSAGE" else 480)
