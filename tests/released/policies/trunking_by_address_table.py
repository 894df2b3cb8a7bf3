"""SIP trunking: IP-authenticated PBXs, a call limit per trunk, and gateway failover.

This follows OpenSIPS' trunking script step by step and fixes these problems in it:

- The call count was read, compared and then incremented, so simultaneous calls could exceed the
  limit. Here joining the profile checks the limit atomically across all workers.
- A call on a full trunk got 486, as if the callee were busy, and some PBXs retry that at once. Here
  it gets 503 with Retry-After.
- Any 6xx caused failover, so a callee who declined, or just did not answer, was rung again. Here
  failover happens only on a response timeout, 500, 502, 503 or 504, and never after ringing.
- The trunk's caller ID was forwarded unchecked. Here it must be one of the trunk's numbers, and
  X-Trunk is set by the server, so a trunk cannot pose as another customer.
- Emergency calls were rejected like any other on a full trunk. Here they always go through.
- Any response counted as an established call, although the gateway could still fail. Here the core
  tracks the dialog state.

Requires [dialog] with the profile `trunk`, trunks in group 1 of the `address` table with their call
limit and numbers in `context_info`, and gateways in group 2: see trunking.toml.
"""

import sipherd

TRUNK_GROUP = 1
GATEWAY_GROUP = 2
GATEWAYS = ("192.0.2.50:5060", "192.0.2.51:5060", "192.0.2.52:5060")
EMERGENCY_NUMBERS = ("112", "911")  # as in [routing] emergency; the first is sent to the gateways for urn:service:sos
DEFAULT_CALL_LIMIT = 10  # call limit if a trunk's context_info does not start with one
FAILOVER_STATUSES = {408, 500, 502, 503, 504}
RESPONSE_TIMEOUT = 6.0  # seconds to wait for a gateway's first response


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    """Accept a call from a trunk, up to the trunk's limit."""
    trunk = request.check_source_address(TRUNK_GROUP)
    if trunk is None:
        request.reply(403, "Not from trunk" if is_from_gateway(request) else "Forbidden")
        return
    if not request.uri.user:
        request.reply(484, "Address Incomplete")
        return
    name = request.source.host
    limit, *numbers = trunk.context_info.split() or [""]
    call_limit = int(limit) if limit.isdecimal() else DEFAULT_CALL_LIMIT
    if not is_within_limit(request, name, call_limit):
        request.reply(503, "Trunk Full", headers={"Retry-After": "5"})
        return
    request.screen_caller_id(numbers[0] if numbers else "", allowed=numbers)
    request.headers["X-Trunk"] = name
    await relay_to_gateways(request)


def is_within_limit(request: sipherd.Request, trunk: str, limit: int) -> bool:
    """Count the call for its trunk. Only a call to an emergency number may exceed the limit."""
    if not request.join_profile("trunk", trunk, limit=limit):
        return False
    # A trusted address can also mark any other call as an emergency, in To or Resource-Priority.
    number = request.uri.user.partition(";")[0].removeprefix("+")
    is_only_marked = (
        request.is_emergency and not str(request.uri).startswith("urn:service:sos") and number not in EMERGENCY_NUMBERS
    )
    return not is_only_marked or request.profile_size("trunk", trunk) <= limit


@sipherd.on_in_dialog()
async def reject_unless_from_trunk_or_gateway(request: sipherd.Request) -> None:
    """Accept in-dialog requests only from trunks and gateways."""
    if request.check_source_address(TRUNK_GROUP) is None and not is_from_gateway(request):
        request.reply(403, "Forbidden")


@sipherd.on_reply
def mark_call_as_ringing(request: sipherd.Request, reply: sipherd.Reply) -> None:
    """Record that the call has rung, which prevents failover to the next gateway."""
    if 180 <= reply.status <= 189:
        request.values["rang"] = True


async def relay_to_gateways(request: sipherd.Request) -> None:
    """Try the gateways in order until one accepts the call."""
    number = request.uri.user if request.uri.scheme in ("sip", "sips") else EMERGENCY_NUMBERS[0]
    for gateway in GATEWAYS:
        result = await request.relay(f"sip:{number}@{gateway}", response_timeout=RESPONSE_TIMEOUT)
        if result.status not in FAILOVER_STATUSES or "rang" in request.values or request.cancelled:
            return
    request.reply(500, "All gateways are down")


def is_from_gateway(request: sipherd.Request) -> bool:
    """Return True if the request comes from one of the gateways."""
    return request.check_source_address(GATEWAY_GROUP) is not None
