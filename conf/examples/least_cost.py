"""Least-cost routing: the rules for a number list its carriers, cheapest first.

`sipherd ctl dr_number_routing 493012345` shows which carriers a number would use now.
"""

import sipherd

MAX_CARRIERS = 3  # per call


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    """Send a customer's call to the cheapest carrier that accepts it."""
    if request.gateway or not request.is_for_us:
        request.reply(403, "Relay Forbidden")
    elif request.source_group is None:
        request.reply(403, "Not a customer")  # only known customers may place chargeable calls
    elif routes := request.routes():
        await request.relay_to(routes, max_attempts=MAX_CARRIERS)
    else:
        request.reply(404, "No route to this number")
