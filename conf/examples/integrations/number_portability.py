"""Number portability: adds a ported number's routing number to the Request-URI (RFC 4694).

    GET /lrn/+12125551213  ->  {"rn": "+12125550000"}, or 404 if the number is not ported

If the lookup fails, the call goes out without `npdi`, so that the carrier does its own lookup.
"""

import re

import sipherd

LOOKUP_URL = "http://127.0.0.1:8080/lrn/"
E164_NUMBER_PATTERN = re.compile(r"\+[1-9][0-9]{6,14}")


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    """Send an authenticated user's call to a carrier."""
    if not request.is_for_us:
        request.reply(403, "Relay Forbidden")
    elif await request.authorize():
        if not request.is_emergency:
            # Drop the caller's own parameters: a forged rn would route the call elsewhere.
            number = request.uri.user.partition(";")[0]
            if not E164_NUMBER_PATTERN.fullmatch(number):
                request.reply(404)
                return
            request.change_uri(user=number + await portability_parameters(request, number))
        request.screen_caller_id()
        await request.relay_to("carriers")


async def portability_parameters(request: sipherd.Request, number: str) -> str:
    """Return `;npdi`, with `;rn=` for a ported number; an empty string if the lookup fails."""
    response = await request.http_get(LOOKUP_URL + number, timeout=0.5)
    if response.status == 404:
        return ";npdi"
    entry = response.json() if response.ok else None
    routing_number = str(entry.get("rn")) if isinstance(entry, dict) else ""
    return f";npdi;rn={routing_number}" if E164_NUMBER_PATTERN.fullmatch(routing_number) else ""
