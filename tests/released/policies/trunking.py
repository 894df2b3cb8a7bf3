"""SIP trunking: IP-authenticated PBXs, a call limit per trunk, and gateway failover.

This follows OpenSIPS' trunking script step by step and fixes these problems in it:

- The call count was read, compared and then incremented, so simultaneous calls could exceed the
  limit. Here joining the profile checks the limit atomically across all workers.
- A call on a full trunk got 486, as if the callee were busy, and some PBXs retry that at once. Here
  it gets 503 with Retry-After.
- Any 6xx caused failover, so a callee who declined, or just did not answer, was rung again. Here
  failover happens only on a response timeout, 500, 502, 503 or 504, and never after ringing.
- The trunk's P-Asserted-Identity was forwarded unchecked. It still is, because a trunk is trusted.
  But a trunk cannot pose as another customer: X-Trunk is set here.
- Emergency calls were rejected like any other on a full trunk. Here they always go through.
- Any response counted as an established call, although the gateway could still fail. Here the core
  tracks the dialog state.

Requires [dialog] with the profile `trunk`, trunks in group 1 of the `address` table with their call
limit in `context_info`, and gateways in group 2: see trunking.toml.
"""

from proxy.registrar.lookup import target_for
from proxy.routing.reply import Reply
from proxy.routing.request import Request

TRUNKS = 1
GATEWAY_GROUP = 2
GATEWAYS = (b"192.0.2.50:5060", b"192.0.2.51:5060", b"192.0.2.52:5060")
EMERGENCY = b"112"  # number sent to the gateways for urn:service:sos
DEFAULT_CAP = 10  # call limit if a trunk's context_info is not a number
TRY_NEXT = {408, 500, 502, 503, 504}
PATIENCE = 6.0  # seconds to wait for a gateway's first response


async def on_request(request: Request) -> None:
    """Route a new SIP request."""
    if request.last_hop:
        request.reply(483, "Too Many Hops")
        return

    # Accept requests only from trunks and gateways. This includes in-dialog requests.
    trunk = request.check_source_address(TRUNKS)
    if trunk is None and request.check_source_address(GATEWAY_GROUP) is None:
        request.reply(403, "Forbidden")
        return
    if request.in_dialog:
        if not request.came_by_our_route:
            request.reply(404, "Not here")
        elif request.method == "REFER" and not request.other_side.takes("REFER"):
            if call := await request.transfer():  # the other party cannot handle REFER
                await on_request(call)
        else:
            request.relay()
        return
    if request.method == "OPTIONS" and request.is_for_us and not request.uri.user:
        request.reply(200)
        return
    if trunk is None:
        request.reply(403, "Not from trunk")
        return
    if request.method != "INVITE":
        request.reply(405, headers=b"Allow: INVITE, ACK, CANCEL, BYE, OPTIONS\r\n")
        return
    if not request.uri.user:
        request.reply(484, "Address Incomplete")
        return
    if request.has_route:
        request.reply(403, "Preload Route denied")
        return

    request.record_route()
    name = request.source.host.decode()
    cap = int(trunk.context_info) if trunk.context_info.isdecimal() else DEFAULT_CAP
    if not request.join_profile("trunk", name, limit=None if request.is_emergency else cap):
        request.reply(503, "Trunk Full", headers=b"Retry-After: 5\r\n")
        return
    request.replace_header(b"X-Trunk", name.encode())
    await to_gateways(request)


async def to_gateways(request: Request) -> None:
    """Try the gateways in order until one accepts the call."""
    number = request.uri.user if request.uri.is_sip else EMERGENCY
    for gateway in GATEWAYS:
        target = target_for(b"sip:%b@%b" % (number, gateway))
        outcome = await request.relay([target], silence=PATIENCE)
        if outcome.status not in TRY_NEXT or "rang" in request.values or request.cancelled:
            return
    request.reply(500, "All gateways are down")


def on_reply(request: Request, reply: Reply) -> None:
    """Record that the call has rung, which prevents failover to the next gateway."""
    if 180 <= reply.status <= 189:
        request.values["rang"] = True
