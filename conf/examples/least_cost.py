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
    elif not (customer := request.check_source_address(0)):
        request.reply(403, "Not a customer")  # only known customers may place chargeable calls
    elif routes := request.routes():
        numbers = [word for word in customer.context_info.split() if word.startswith("+")]
        request.screen_caller_id(numbers[0] if numbers else "", allowed=numbers)
        await request.relay_to(routes, max_attempts=MAX_CARRIERS)
    else:
        request.reply(404, "No route to this number")
