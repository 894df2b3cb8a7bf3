"""Least-cost routing: the rules for a number list its carriers, cheapest first.

`sipherd ctl dr_number_routing 493012345` shows which carriers a number would use now.
"""

from proxy.routing.request import Request

MOST = 3  # maximum number of carriers to try


async def on_request(request: Request) -> None:
    """Route a new SIP request."""
    if request.in_dialog:
        if request.came_by_our_route:
            request.relay()
        else:
            request.reply(404, "Not here")
    elif request.method != "INVITE":
        request.reply(405, headers=b"Allow: INVITE, ACK, CANCEL, BYE\r\n")
    elif request.gateway or request.has_route or not request.is_for_us:
        request.reply(403, "Relay Forbidden")
    elif request.source_group < 0:
        request.reply(403, "Not a customer")  # only known customers may place chargeable calls
    else:
        request.record_route()
        routes = request.routes()
        if routes:
            await request.relay_to(routes, at_most=MOST)
        else:
            request.reply(404, "No route to this number")
