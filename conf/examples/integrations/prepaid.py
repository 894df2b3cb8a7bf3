"""Prepaid calls: a call's maximum duration is reserved at a billing server before the call goes out.

    GET /credit?account=alice@example.com&number=%2B12125551213&did=DIALOG-ID
        ->  {"seconds": 300, "reserved": false}
    POST /events  {"events": [{"type": "call_reserved", "data": {"did", "billed_to", "number", "duration"}}]}

The billing server keeps one charge per `did`. `call_reserved` creates it, unless it exists. The webhook's `call_ended`
or `call_failed` then sets it to the real `duration`. So credit is never spent twice, however late the webhook is.

`seconds` is the credit after all charges but that of `did`, because the policy runs again after a failover. `reserved`
is true while another call of the account has a reservation.
"""

import json
import re
from urllib.parse import urlencode

import sipherd

BILLING_URL = "http://127.0.0.1:8080"
E164 = re.compile(r"\+[1-9][0-9]{6,14}")
MAX_CALL_SECONDS = 4 * 3600
SETTLEMENT_SECONDS = 10  # how long a redial waits for the previous call to release its reservation


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    """Send an authenticated user's call to a carrier, if the account has credit."""
    if not request.is_for_us:
        request.reply(403, "Relay Forbidden")
        return
    account = await request.authorize()
    if account and (request.is_emergency or await reserve_credit(request, account.aor)):
        request.screen_caller_id()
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
    # One call per account, so that no other call reserves the credit between the two requests.
    if not request.join_profile("prepaid", account, limit=1) or request.dialog is None:
        request.reply(403, "One call at a time")
        return False
    did = request.dialog.id
    seconds = await fetch_credit(request, urlencode({"account": account, "number": number, "did": did}))
    if seconds == 0:
        request.reply(402, "Payment Required")
        return False
    charge = {"did": did, "billed_to": account, "number": number, "duration": seconds}
    events = json.dumps({"events": [{"type": "call_reserved", "data": charge}]})
    if seconds is None or not (await request.http_post(f"{BILLING_URL}/events", events)).ok:
        request.reply(503, "Billing unavailable")
        return False
    # The server sends a BYE to both parties when the time is up.
    return request.create_dialog(timeout=seconds)


async def fetch_credit(request: sipherd.Request, query: str) -> int | None:
    """Return the seconds that the call may last, or None if the billing server fails."""
    for _ in range(SETTLEMENT_SECONDS):
        response = await request.http_get(f"{BILLING_URL}/credit?{query}")
        credit = response.json() if response.ok else None
        if not isinstance(credit, dict) or not isinstance(seconds := credit.get("seconds"), int):
            return None
        if seconds >= MAX_CALL_SECONDS or not credit.get("reserved"):
            break
        await request.sleep(1)
    return max(0, min(seconds, MAX_CALL_SECONDS))
