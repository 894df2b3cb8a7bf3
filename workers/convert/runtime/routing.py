"""Run-time helpers for destinations, branches and relaying.

The state is in `request.values`: "destination" is `$du`, as a URI, a registered contact or a
gateway, and "branches" holds further targets.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from workers.convert.runtime.values import uri_part

if TYPE_CHECKING:
    import sipherd

    # defined by the converted policy
    IS_KAMAILIO = IS_OLD_OPENSIPS = IS_DOMAIN_IN_AOR = HAS_FAILURE_ROUTES = USES_RELAY_TO = True
    RELAY_OPTIONS: dict[str, Any] = {}


def missing(what: str) -> Any:
    """Raise NotImplementedError for an unconverted script construct, so that the request gets a
    500.
    """
    raise NotImplementedError(what)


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
        values["failure"] = outer


def failure(request: sipherd.Request) -> Any:
    """Return the response that triggered the failure_route, or the relay result if there was
    none.
    """
    result = request.values["failure"]
    return result.response or result
