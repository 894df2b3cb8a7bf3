"""Run-time helpers that implement OpenSIPS and Kamailio routing functions in a converted policy.

The converter copies the source of each function that a policy uses into that policy. The state is
in `request.values`: "destination" is `$du`, as a URI, a registered contact or a gateway, and
"branches" holds further targets.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from workers.convert.value_runtime import is_within, name_addr, uri_part

# fmt: off
__all__ = [
    "append_branch", "auth_error", "branch_targets", "change_host", "current_target",
    "destination_uri", "failure", "find_contacts", "fix_nated_sdp", "header_pairs", "insert_header",
    "is_first_hop", "is_gateway", "is_myself", "is_nat_contact", "lookup", "media_options",
    "missing", "nat_test", "next_gateway", "redirect_contacts", "relay", "relay_with_routes",
    "remove_received", "rtpengine_options", "select_gateways", "set_dialog_timeout",
    "set_outbound_proxy", "set_relay_option", "set_send_socket", "take_targets",
]
# fmt: on
if TYPE_CHECKING:
    import sipherd

    # the policy defines these
    IS_KAMAILIO = IS_OLD_OPENSIPS = IS_DOMAIN_IN_AOR = HAS_FAILURE_ROUTES = USES_RELAY_TO = True
    RELAY_OPTIONS: dict[str, Any] = {}


def missing(what: str) -> Any:
    """Raise NotImplementedError for an unconverted script construct, so that the request gets a
    500.
    """
    raise NotImplementedError(what)


# -- the destination ------------------------------------------------------------------------------


def find_contacts(request: sipherd.Request, uri: Any = None) -> list[sipherd.Target]:
    """Return a user's registered contacts. If AoRs have no domain, the URI's host is ignored."""
    contacts = request.lookup(uri)
    if contacts or IS_DOMAIN_IN_AOR:
        return contacts
    user, host = (uri_part(str(uri or request.uri), part) for part in ("user", "host"))
    if not user or not host or request.is_local_domain(host):
        return contacts
    return request.lookup(f"sip:{user}@{request.socket}")


def lookup(request: sipherd.Request, uri: str | None = None, limit: int | None = None) -> bool:
    """Implement `lookup()`: set the Request-URI to the first contact, and add the others as
    branches.
    """
    contacts = find_contacts(request, uri)
    if not contacts:
        return False
    first = contacts[0]
    if not (IS_KAMAILIO or first.behind_nat or first.path) and request.values.get("destination"):
        first.next_hop = current_target(request).next_hop  # OpenSIPS keeps $du
    request.uri, request.values["destination"] = first.uri, first
    request.values.get("relay_options", {}).pop("socket", None)  # a contact has its own
    if contacts[1:limit]:
        request.values.setdefault("branches", []).extend(contacts[1:limit])
    return True


def change_host(request: sipherd.Request, text: str, port: int | None = None) -> None:
    """Set the Request-URI's host from `text`, which has the form `host[:port][;params]`. `port` is
    used if `text` has no port.
    """
    text, semicolon, added = text.partition(";")
    found = re.fullmatch(r"(\[.*\]|[^:]*):([0-9]+)", text)
    if text:
        request.change_uri(host=found[1] if found else text, port=int(found[2]) if found else port)
    if semicolon:
        request.uri = re.sub(r"^(?:.*@)?[^;]*", lambda at: f"{at[0]};{added}", str(request.uri))


def destination_uri(request: sipherd.Request) -> str | None:
    """Return `$du`, the URI of the next hop, or None if the request goes to its Request-URI."""
    destination = request.values.get("destination")
    if isinstance(destination, sipherd.Target):
        is_behind_nat = destination.behind_nat and destination.received
        destination = f"sip:{destination.received}" if is_behind_nat else destination.next_hop
    elif not destination and request.has_route:
        destination = request.next_hop
    return str(getattr(destination, "uri", destination)) if destination else None


def current_target(request: sipherd.Request) -> sipherd.Target:
    """Return the request's current destination, built from its Request-URI and `$du`."""
    destination, uri = request.values.get("destination"), request.uri
    if not isinstance(destination, sipherd.Target):
        return sipherd.Target(uri, next_hop=getattr(destination, "uri", destination) or None)
    if (old := destination.uri) == uri:
        return destination
    if (old.host, old.port) != (uri.host, uri.port) and not destination.behind_nat:
        return sipherd.Target(uri, next_hop=destination.next_hop)
    destination.uri = uri
    return destination


def append_branch(request: sipherd.Request, uri: str | None = None) -> None:
    """Implement `append_branch()`: add a forking target, by default the current Request-URI."""
    target = current_target(request)
    target = sipherd.Target(uri, next_hop=target.next_hop) if uri else target
    request.values.setdefault("branches", []).append(target)
    if request.values.get("destination") is target:
        request.values["destination"] = target.next_hop


def redirect_contacts(request: sipherd.Request, status: int) -> list[tuple[str, str]]:
    """Return the Contact header for a 3xx response, listing the rewritten Request-URI and all
    branches.
    """
    uris = [request.uri] if request.uri != request.original_uri else []
    uris += [each.uri for each in request.values.get("branches", ())]
    contacts = ", ".join(f"<{each}>" for each in uris)
    return [("Contact", contacts)] if contacts and 300 <= status < 400 else []


def select_gateways(
    request: sipherd.Request, name: Any, limit: int = 0, in_uri: bool = False, **options: Any
) -> bool:
    """Implement `ds_select_dst()`: route to a set's first gateway and keep the rest for
    failover.
    """
    try:
        request.values["gateways"] = request.select_gateways(name, **options)[: limit or None]
    except ValueError:  # there is no such set
        return False
    request.values["resource"] = options.get("resource", "")
    return next_gateway(request, in_uri)


def is_gateway(request: sipherd.Request, host: str, port: int, gateways: str = "") -> bool:
    """ds_is_from_list(): in Kamailio, a gateway whose URI has no port matches any port."""
    found = request.find_gateway(host, None, gateways)
    return bool(found and (not found.uri.port or request.find_gateway(host, port, gateways)))


def next_gateway(request: sipherd.Request, in_uri: bool = False) -> bool:
    """Implement `ds_next_dst()`: fail over to the next gateway; return False if none is left."""
    if not request.values.get("gateways"):
        return False
    gateway = request.values["gateways"].pop(0)
    request.values["destination"] = request.values["gateway"] = gateway
    if in_uri and IS_KAMAILIO:  # it also replaces the parameters
        request.uri = gateway.uri.replace(user=request.uri.user)
    elif in_uri:
        request.change_uri(host=gateway.uri.host, port=gateway.uri.port)
    return True


# -- relaying -------------------------------------------------------------------------------------


def set_relay_option(request: sipherd.Request, name: str, value: Any) -> None:
    """Set an option for later `relay()` calls of this request; an empty value restores the
    default.
    """
    options = request.values.get("relay_options", {}) | {name: value}
    request.values["relay_options"] = RELAY_OPTIONS | {k: v for k, v in options.items() if v}


def set_send_socket(request: sipherd.Request, socket: str) -> None:
    """Implement `$fs = socket`: send from that listener. An address that is not ours is ignored."""
    found = re.fullmatch(r"(?:([a-z]+):)?(\[.*\]|[0-9.]+)(?::([0-9]+))?", socket, re.I)
    sockets = [
        f"{found[2]}:{found[3] or (5061 if each == 'tls' else 5060)};transport={each}"
        for each in ("udp", "tcp", "tls", "ws", "wss")
        if found and each == (found[1] or each).lower()
    ]
    names = (each.removesuffix(";transport=udp") for each in sockets)
    set_relay_option(request, "socket", next(filter(request.is_listener, names), None))


def set_outbound_proxy(request: sipherd.Request, next_hop: str) -> None:
    """Implement the address argument of `t_relay()`: set the next hop of all branches, for this
    relay attempt only.
    """
    values = request.values
    values.setdefault("first_attempt", (request.save_changes(), values.get("destination")))
    values["destination"] = next_hop
    for at, branch in enumerate(values.get("branches", ())):
        values["branches"][at] = target = sipherd.Target(branch.uri, next_hop=next_hop)
        target.q = branch.q


def take_targets(request: sipherd.Request) -> list[sipherd.Target]:
    """Return the current destination and the appended branches, and clear the list of branches."""
    first, branches = current_target(request), request.values.pop("branches", None)
    if not branches:
        return [first]
    targets = [first, *branches]
    for each in () if request.values.get("is_serial") else targets:
        each.q = 1  # the original forks in parallel, whatever the q values are
    return targets


def relay(request: sipherd.Request, targets: list[sipherd.Target] | None = None) -> Any:
    """Implement `t_relay()`. If the destination is a gateway, the request is only sent once the
    returned object is awaited.
    """
    values = request.values
    destination, options = values.get("destination"), values.get("relay_options", RELAY_OPTIONS)
    if options and request.method != "INVITE":  # fr_timer limits the whole transaction
        options = options | {"timeout": options.get("response_timeout")}
    if isinstance(destination, sipherd.Target) or targets or "branches" in values:
        return request.relay(targets or take_targets(request), **options)
    if not destination:
        return request.relay(**options)
    # Only relay_to() applies a gateway's limits and credentials, and marks it down after failures.
    is_plain = USES_RELAY_TO and not request.in_dialog and not request.has_route
    is_plain &= options.keys() <= {"timeout", "response_timeout"}
    if isinstance(destination, sipherd.Gateway) and is_plain:
        return request.relay_to(destination, resource=values.get("resource", ""), **options)
    return request.relay(next_hop=getattr(destination, "uri", destination), **options)


async def branch_targets(request: sipherd.Request, on_branch: Any) -> list[sipherd.Target]:
    """Run a branch_route for each target, so that its changes apply to that target only."""
    values, targets = request.values, []
    for target in take_targets(request):
        saved = request.save_changes()
        request.uri, values["destination"] = target.uri, target
        await on_branch(request)
        changed = current_target(request)
        changed.q = target.q
        request.restore_changes(saved, changed)
        if not values.pop("drop_branch", False):
            targets.append(changed)
    values["drop_branch"] = not targets
    return targets


async def relay_with_routes(request: sipherd.Request) -> None:
    """Implement `t_relay()`, running the routes set by `t_on_branch()` and `t_on_failure()`."""
    values, targets = request.values, None
    on_branch = values.pop("on_branch", None) if IS_KAMAILIO else values.get("on_branch")
    if HAS_FAILURE_ROUTES and "first_attempt" not in values:
        values["first_attempt"] = request.save_changes(), values.get("destination")
    if on_branch and values.get("branches"):
        targets = await branch_targets(request, on_branch)
    elif on_branch:
        await on_branch(request)
    if values.pop("drop_branch", False):
        if values.get("failure") is None:
            request.reply(500)
        return
    on_failure, relaying = values.pop("on_failure", None), relay(request, targets)
    if not on_failure and isinstance(relaying, sipherd.RelayResult):
        return
    result = await relaying
    if result.status < 300 or not on_failure:
        return
    # Each attempt starts from the first one. OpenSIPS clears the next hop, and has the received
    # Request-URI; before version 3.1, that of the last attempt.
    (saved, destination), uri = values["first_attempt"], request.uri
    request.restore_changes(saved)
    if not IS_KAMAILIO:
        request.uri, destination = uri if IS_OLD_OPENSIPS else request.original_uri, None
    values["destination"] = None if isinstance(destination, sipherd.Target) else destination
    outer, values["failure"] = values.get("failure"), result
    request.discard_failures()
    try:
        await on_failure(request)
    finally:
        values["failure"] = outer  # A result refers to its request; a cycle is never freed.


def failure(request: sipherd.Request) -> Any:
    """Return the response that triggered the failure_route, or the relay result if there was
    none.
    """
    result = request.values["failure"]
    return result.response or result  # the result has 500 in place of a 503


def set_dialog_timeout(request: sipherd.Request, seconds: int) -> None:
    """Limit the duration of the call; 0 changes nothing."""
    if seconds > 0 and request.dialog:
        request.dialog.set_timeout(seconds)
    elif seconds > 0 and request.method == "INVITE" and not request.in_dialog:
        request.create_dialog(timeout=seconds)


# -- the message ----------------------------------------------------------------------------------


def header_pairs(text: str) -> list[tuple[str, str]]:
    """Split header lines into their names and values."""
    lines = (each.partition(":") for each in re.sub(r"\r?\n[ \t]+", " ", text).split("\n"))
    return [(name.strip(), value.strip()) for name, colon, value in lines if colon]


def insert_header(message: sipherd.Request | sipherd.Reply, name: str, value: str) -> None:
    """Implement `insert_hf()`: add a header line above all existing lines with that name."""
    existing = message.headers.get_all(name)
    message.headers[name] = value
    for each in existing:
        message.headers.append(name, each)


def remove_received(message: sipherd.Request | sipherd.Reply, names: list[str]) -> bool:
    """Implement `remove_hf()`: remove received header lines, but keep those that the policy
    added.
    """
    headers, received = message.headers, message.received.headers
    for name in names:
        added = headers.get_all(name)
        for value in received.get_all(name):
            if value in added:
                added.remove(value)
        del headers[name]
        for value in added:
            headers.add(name, value)
    return any(name in received for name in names)


def is_myself(request: sipherd.Request, text: str) -> bool:
    """Implement `is_myself()`: return True if a URI or host name refers to this server."""
    try:
        uri = text if re.match("sips?:", text, re.I) else f"sip:{text}"
        return request.is_local_host(text) or request.is_local(uri)
    except ValueError:
        return False


def auth_error(request: sipherd.Request) -> int:
    """Return the negative script return code that describes why authentication failed. An unknown
    user gets the code for a wrong password.
    """
    no_credentials, other_error = (-5, -1) if IS_KAMAILIO else (-4, -5)
    codes = {"": no_credentials, "password": -2, "other user": -8}
    return codes.get(request.refused_by, other_error)


def is_first_hop(request: sipherd.Request, reply: sipherd.Reply) -> bool:
    """Implement `is_first_hop()` for a response: True if the top Record-Route is ours or absent."""
    route = reply.received.headers.get("Record-Route")
    return route is None or is_myself(request, name_addr(route, "uri") or "")


def is_nat_contact(request: sipherd.Request) -> bool:
    """Return True if lookup() has found a contact behind NAT."""
    return bool(getattr(request.values.get("destination"), "behind_nat", False))


def nat_test(message: sipherd.Snapshot, source: sipherd.Address | None, tests: int) -> bool:
    """Implement `nat_uac_test()`: True if a test in the Kamailio bit mask `tests` detects NAT."""
    if source is None:
        return False
    if (tests & 16 and (message.via_port or 5060) != source.port) or (
        tests & 2 and message.via_host != source.host
    ):
        return True
    private = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "192.0.0.0/29")
    contact = message.contact_uri
    host, port = (contact.host, contact.port) if contact else ("", None)
    media = re.findall(r"(?m)^c=IN IP4 ([0-9.]+)", message.text) if tests & 8 else []
    return bool(
        (tests & 1 and is_within(host, *private))
        or (tests & 4 and is_within(message.via_host, *private))
        or (media and any(is_within(each, *private) for each in media))
        or (tests & 32 and is_within(source.host, *private))
        or (tests & 64 and source.transport in ("ws", "wss"))
        or (tests & 128 and host and (port or 5060) != source.port)
        or (tests & 1024 and host and host != source.host)
    )


def rtpengine_options(flags: str) -> dict[str, Any]:
    """Return the arguments of `anchor_media()` for rtpengine's flags."""
    options: dict[str, Any] = {}
    for profile, pattern in (
        ("rtp", "(RTP/)?AVP|RTP"),
        ("srtp", "RTP/SAVP|SRTP"),
        ("webrtc", ".*/SAVPF"),
    ):
        if any(re.fullmatch(pattern, each, re.I) for each in flags.split()):
            options["callee"] = profile
    ends = r"(?<!\S)(?:direction=|in-iface=|out-iface=|(?=(?:in|ex)ternal\b))(\S+)"
    if len(networks := re.findall(ends, flags)) == 2:
        options["networks"] = tuple(
            networks[:: -1 if re.search("out-iface.*in-iface", flags) else 1]
        )
    codecs = re.findall(r"transcode[=-](\w+)", flags)
    if codecs and re.search("codec-(mask|strip)[=-]all", flags):
        options["codecs"] = codecs
    if re.search(r"record-call(=on|=yes)?(?!\S)", flags, re.I):
        options["record"] = True
    return options


def media_options(request: sipherd.Request, **options: Any) -> dict[str, Any]:
    """Merge `options` into the request's stored `anchor_media()` arguments and return the
    result.
    """
    request.values["media"] = request.values.get("media", {}) | options
    return dict(request.values["media"])


def fix_nated_sdp(sdp: sipherd.Sdp, lines: str, address: str) -> None:
    """Implement `fix_nated_sdp()`: write `address` into the SDP lines named by `lines` ("c", "o" or
    both). The hold address 0.0.0.0 is left unchanged.
    """
    starts = f"[{lines}]=" + "|a=rtcp:" * (IS_KAMAILIO and "c" in lines)
    pattern = rf"(?m)^((?:{starts}).*IN IP4 )(?!0\.0\.0\.0)\S+"
    sdp.text = re.sub(pattern, rf"\g<1>{address}", sdp.text)
