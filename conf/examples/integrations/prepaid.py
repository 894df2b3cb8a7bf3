"""Prepaid calls: a billing server says for how many seconds an account may call a number.

    GET /credit?account=alice@example.com&number=%2B12125551213  ->  {"seconds": 300}

The billing server charges the account when it receives the webhook event `call_ended`.
"""

import re
from urllib.parse import urlencode

import sipherd

CREDIT_URL = "http://127.0.0.1:8080/credit?"
E164 = re.compile(r"\+[1-9][0-9]{6,14}")
MAX_CALL_SECONDS = 4 * 3600


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    """Send an authenticated user's call to a carrier, if the account has credit."""
    if not request.is_for_us:
        request.reply(403, "Relay Forbidden")
        return
    account = await request.authorize()
    if account and (request.is_emergency or await reserve_credit(request, account.aor)):
        await request.relay_to("carriers")


@sipherd.on_in_dialog("REFER")
async def refer(request: sipherd.Request) -> None:
    """Reject transfers, because the account may pay for only one call at a time."""
    request.reply(403)


async def reserve_credit(request: sipherd.Request, account: str) -> bool:
    """Limit the call to the account's credit; reject it and return False if there is none."""
    number = request.uri.user
    if not E164.fullmatch(number):
        request.reply(404)
        return False
    # One call per account, because two calls could each use up the whole credit.
    if not request.join_profile("prepaid", account, limit=1):
        request.reply(403, "One call at a time")
        return False
    response = await request.http_get(CREDIT_URL + urlencode({"account": account, "number": number}))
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
