"""Ring a user's mobile app and desk phone in parallel.

`lookup` and `relay` do the work: a suspended app gets a push notification and rings once it has
re-registered. Unanswered calls and undelivered messages are posted to the app's server, which shows
a missed call or stores the message.

Requires [auth] and [push]: see mobile.toml.
"""

import json

from proxy.routing.request import Request

MISSED = "http://127.0.0.1:8080/missed"
RING_SECONDS = 45  # includes the time an app needs to react to a push
NOBODY_THERE = {404, 408, 480}


async def on_request(request: Request) -> None:
    """Route a new SIP request."""
    method = request.method
    if request.last_hop:
        request.reply(483, "Too Many Hops")
        return
    if request.in_dialog:
        if request.came_by_our_route:
            request.relay()
        else:
            request.reply(404, "Not here")
        return
    if await request.authorize() is None:  # only local users are served
        return
    if method == "REGISTER":
        request.save()
    elif not request.is_for_us or method not in ("INVITE", "MESSAGE"):
        request.reply(200 if method == "OPTIONS" else 403)
    else:
        await bring_to_phones(request)


async def bring_to_phones(request: Request) -> None:
    """Fork to all of the user's contacts; notify the app's server if none answers."""
    if request.method == "INVITE":
        request.record_route()
    request.remove_identity()
    if not request.is_from_colleague:
        request.remove_auto_answer()
    phones = request.lookup()
    status = 404
    if phones:
        outcome = await request.relay(phones, timeout=RING_SECONDS)
        status = (await request.follow(outcome)).status
    if status not in NOBODY_THERE:
        return
    missed = {
        "method": request.method,
        "from": request.message.from_uri.decode("utf-8", "replace"),
        "to": request.message.request_uri.decode("utf-8", "replace"),
        "text": request.message.body.decode("utf-8", "replace"),
    }
    answer = await request.http_post(MISSED, json.dumps(missed))
    request.reply(202 if answer.ok and request.method == "MESSAGE" else 480)
