"""Prepaid calls: a billing server says for how many seconds an account may call a number.

    GET /credit?account=alice@example.com&number=%2B12125551213  ->  {"seconds": 300}

The billing server charges the account when it receives the webhook event `call_ended`.
"""

import re
from urllib.parse import urlencode

from proxy.routing.request import Request

CREDIT_URL = "http://127.0.0.1:8080/credit?"
E164 = re.compile(rb"\+[1-9]\d{6,14}")
MAX_CALL_SECONDS = 4 * 3600


async def on_request(request: Request) -> None:
    """Route a new request."""
    if request.in_dialog:
        # A carrier would call the target of a REFER without a credit check.
        if request.came_by_our_route and request.method != "REFER":
            request.relay()
        else:
            request.reply(403)
    elif request.method != "INVITE":
        request.reply(405, headers=b"Allow: INVITE, ACK, CANCEL, BYE\r\n")
    elif request.has_route or not request.is_for_us:
        request.reply(403, "Relay Forbidden")
    elif account := await request.authorize():
        request.record_route()
        if request.is_emergency or await reserve_credit(request, account.aor):
            await request.relay_to("carriers")


async def reserve_credit(request: Request, account: bytes) -> bool:
    """Limit the call to the account's credit; reject it and return False if there is none."""
    number = request.uri.user
    if not E164.fullmatch(number):
        request.reply(404)
        return False
    # One call per account, because two calls could each use up the whole credit.
    if not request.join_profile("prepaid", account, limit=1):
        request.reply(403, "One call at a time")
        return False
    response = await request.http_get(
        CREDIT_URL + urlencode({"account": account, "number": number})
    )
    credit = response.json() if response.ok else None
    seconds = credit.get("seconds") if isinstance(credit, dict) else None
    if not isinstance(seconds, int):
        request.reply(503, "Billing unavailable")
        return False
    if seconds <= 0:
        request.reply(402, "Payment Required")
        return False
    # The server sends a BYE to both parties when the time is up.
    return request.create_dialog(timeout=min(seconds, MAX_CALL_SECONDS))
