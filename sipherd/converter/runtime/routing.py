"""Helpers that a converted policy uses at run time for destinations, branches and relaying.

They keep OpenSIPS' or Kamailio's state in `request.values`. "destination" is the next hop (`$du`):
a URI, contact or gateway. "socket" is the sending socket (`$fs`). "branches" holds more targets.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from sipherd.converter.runtime.access import raise_if_query_hit_limit
from sipherd.converter.runtime.values import sql_cell, uri_part

if TYPE_CHECKING:
    import sipherd

    # defined by the converted policy
    IS_KAMAILIO = IS_OLD_OPENSIPS = IS_DOMAIN_IN_AOR = HAS_FAILURE_ROUTES = USES_RELAY_TO = True
    IGNORES_USER_CASE = STORES_RECEIVED = True
    RELAY_OPTIONS: dict[str, Any] = {}


def not_converted(what: str) -> Any:
    """Raise NotImplementedError for an unconverted script construct, so that the request gets a
    500.
    """
    raise NotImplementedError(what)


def find_contacts(
    request: sipherd.Request, uri: Any = None, any_method: bool = True
) -> list[sipherd.Target]:
    """Return a user's registered contacts. If AoRs have no domain, the URI's host is ignored."""
    try:
        aor = request.uri if uri is None else sipherd.Uri(str(uri))
        if aor.scheme == "tel" and not IS_DOMAIN_IN_AOR:
            uri = aor = sipherd.Uri(f"sip:{aor.user.partition(';')[0]}@{request.socket}")
        elif IS_KAMAILIO and ";" in aor.user and aor.params.get("user") == "phone":
            uri = aor = aor.replace(user=aor.user.partition(";")[0])
        contacts = request.lookup(uri, any_method=any_method)
        if not (contacts or IS_DOMAIN_IN_AOR or request.is_local_domain(aor.host)):
            aor = sipherd.Uri(f"sip:{aor.user}@{request.socket}")
            contacts = request.lookup(aor, any_method=any_method)
        if not contacts and IGNORES_USER_CASE:
            contacts = request.lookup(aor.replace(user=aor.user.lower()), any_method=any_method)
    except ValueError:  # an invalid URI has no contacts
        return []
    return contacts


def lookup(
    request: sipherd.Request,
    uri: str | None = None,
    limit: int | None = None,
    any_method: bool = False,
    removes_routes: bool = False,
) -> bool:
    """Implement `lookup()`: set the Request-URI to the first contact, and add the others as
    branches. With `removes_routes`, a contact replaces the next hop from `loose_route()`.
    """
    contacts = find_contacts(request, uri, any_method)
    if not contacts:
        return False
    if removes_routes:
        request.remove_routes()
    first = contacts[0]
    if not (IS_KAMAILIO or has_received_address(first) or first.path) and request.values.get(
        "destination"
    ):
        first.next_hop = current_target(request).next_hop  # OpenSIPS keeps $du
    request.uri, request.values["destination"] = first.uri, first
    request.values["socket"] = None  # a contact has its own
    request.values["contact"] = first  # its branch flags outlast a new destination
    if contacts[1:limit]:
        request.values.setdefault("branches", []).extend(contacts[1:limit])
    return True


def set_uri_from_sql_result(request: sipherd.Request, result: sipherd.SqlResult) -> bool:
    """Set the Request-URI from the first row of an SQL result. The row holds either a URI, or a
    user and a domain. Return False if there is no row, or it has a NULL.
    """
    cells = [sql_cell(result, 0, index) for index in range(len(result.first))]
    uri = "" if None in cells else "@".join(map(str, cells))
    if uri:
        request.uri = uri if re.match("sips?:", uri, re.I) else f"sip:{uri}"
    return bool(uri)


def uri_port_or_default(uri: Any) -> int:
    """Return the port of a URI, or the default port of its transport."""
    is_tls = re.search(";transport=tls" if IS_KAMAILIO else "^sips:|;transport=tls", str(uri), re.I)
    return int(uri_part(str(uri), "port") or (5061 if is_tls else 5060))


def change_port(request: sipherd.Request, port: int) -> None:
    """Set the Request-URI's port; 0 removes it. A tel URI has no port, and stays as it is."""
    if request.uri.scheme != "tel":
        request.change_uri(port=port)


def change_host(request: sipherd.Request, text: str | None, port: int | None = None) -> None:
    """Set the Request-URI's host from `text`, which has the form `host[:port][;params]`. `port` is
    used if `text` has no port. Null changes nothing. An empty host raises ValueError, because the
    request would otherwise go to the host that the caller chose.
    """
    if text is None:
        return
    text, semicolon, added = text.partition(";")
    if not text:
        raise ValueError("the new host of the Request-URI is empty")
    match = re.fullmatch(r"(\[.*\]|[^:]*):([0-9]+)", text)
    request.change_uri(host=match[1] if match else text, port=int(match[2]) if match else port)
    if semicolon or "maddr" in request.uri.params:
        address = re.sub(r"^((?:.*@)?[^;]*).*", r"\1", str(request.uri))
        request.uri = append_uri_params(address + semicolon + added, request.uri)


def append_uri_params(uri: str, other_uri: sipherd.Uri) -> str:
    """Return `uri` followed by the parameters of `other_uri`, except `maddr`, with which the
    caller would choose the destination. If both have a `transport`, only that of `other_uri` is
    kept: the original uses the last one in a URI, and sipherd rejects a URI with two different
    ones.
    """
    if transport := other_uri.params.get("transport"):
        uri = re.sub(rf"(?i);transport=(?!{re.escape(transport)}(?:;|$))[^;]*", "", uri)
    params = (uri_part(str(other_uri), "params") or "").split(";")
    return ";".join([uri, *(each for each in params if not re.match("(?i)maddr=|$", each))])


def drop_duplicate_transport_params(uri: str) -> str:
    """Return `uri` with only its last `transport` parameter, which the original server uses."""
    return re.sub(r"(?i);transport=[^;?@]*(?=[^?@]*;transport=)", "", uri)


def remove_uri_param(uri: sipherd.Uri, name: str) -> sipherd.Uri:
    """Return `uri` without the URI parameter `name`."""
    return sipherd.Uri(re.sub(rf"(?i);{name}(?:=[^;?]*)?(?=[;?]|$)(?!.*@)", "", str(uri)))


def has_received_address(contact: sipherd.Target) -> bool:
    """Return True if OpenSIPS or Kamailio would have stored the source address of this contact's
    REGISTER ("received"). Their `lookup()` then uses that address as the next hop (`$du`).
    """
    return STORES_RECEIVED and contact.behind_nat and bool(contact.received)


def destination_uri(request: sipherd.Request) -> str | None:
    """Return `$du`, the URI of the next hop, or None if the request goes to its Request-URI."""
    destination = request.values.get("destination")
    if isinstance(destination, sipherd.Target):
        path = re.search("<(.*?)>", destination.path or "")
        received = f"sip:{destination.received}" if has_received_address(destination) else None
        destination = destination.next_hop or (path[1] if path else received)
    elif not destination and request.has_route:
        destination = request.next_hop
    return str(getattr(destination, "uri", destination)) if destination else None


def set_destination_uri(request: sipherd.Request, next_hop: str | None) -> None:
    """Set the request's next hop, as `$du = next_hop` does in OpenSIPS and Kamailio. If `lookup()`
    has found a contact with a Path, that Path is still used.
    """
    if next_hop and getattr(request.values.get("destination"), "path", None):
        request.values["destination"].next_hop = next_hop
    else:
        request.values["destination"] = next_hop


def current_target(request: sipherd.Request) -> sipherd.Target:
    """Return the request's current destination, built from its Request-URI, `$du` and `$fs`."""
    target, uri = request.values.get("destination"), request.uri
    if not isinstance(target, sipherd.Target):
        target = sipherd.Target(uri, next_hop=getattr(target, "uri", target) or None)
    elif (target.uri.host, target.uri.port) != (uri.host, uri.port) and (
        "attempts" in request.values or not (has_received_address(target) or target.path)
    ):
        target = sipherd.Target(uri, next_hop=target.next_hop)
    elif target.uri != uri:
        target.uri = uri
    target.socket = request.values.get("socket") or target.socket
    return target


def append_branch(request: sipherd.Request, uri: str | None = None) -> None:
    """Implement `append_branch()`: add a target for forking. Without `uri`, the current destination
    becomes that target, and the request's next hop (`$du`) and sending socket (`$fs`) are reset.
    """
    target = current_target(request)
    if uri:
        target = sipherd.Target(uri, next_hop=target.next_hop, socket=request.values.get("socket"))
    else:
        request.values["destination"] = request.values["socket"] = None
    request.values.setdefault("branches", []).append(target)


def contact_header_for_3xx(request: sipherd.Request, status: int) -> list[tuple[str, str]]:
    """Return the Contact header for a 3xx response, as a list of (name, value) pairs. It lists the
    Request-URI, if the policy has changed it, and all appended branches. The list is empty for any
    other status, or if there is no such URI.
    """
    uris = [request.uri] if request.uri != request.original_uri else []
    uris += [branch.uri for branch in request.values.get("branches", ())]
    contacts = ", ".join(f"<{uri}>" for uri in uris)
    return [("Contact", contacts)] if contacts and 300 <= status < 400 else []


def set_relay_option(request: sipherd.Request, name: str, value: Any) -> None:
    """Set a keyword argument, such as `timeout`, for the later `relay()` calls of this request. An
    empty value restores the default from `RELAY_OPTIONS`.
    """
    options = request.values.get("relay_options", {}) | {name: value}
    request.values["relay_options"] = RELAY_OPTIONS | {k: v for k, v in options.items() if v}


def set_send_socket(request: sipherd.Request, socket: str) -> None:
    """Implement `$fs = socket`: send from that listener. An address that is not ours is ignored."""
    match = re.fullmatch(r"(?:([a-z]+):)?(\[.*\]|[0-9.]+)(?::([0-9]+))?", socket, re.I)
    sockets = [
        f"{match[2]}:{match[3] or (5061 if transport == 'tls' else 5060)};transport={transport}"
        for transport in ("udp", "tcp", "tls", "ws", "wss")
        if match and transport == (match[1] or transport).lower()
    ]
    names = (name.removesuffix(";transport=udp") for name in sockets)
    request.values["socket"] = next(filter(request.is_listener, names), None)


def save_target_for_failure_route(request: sipherd.Request) -> None:
    """Save the Request-URI and the destination as they are when the transaction is created.
    Kamailio restores them before each failure_route, and so does `run_failure_route`.
    """
    destination = request.values.get("destination")
    next_hop = getattr(destination, "next_hop", None)  # of a contact, which may change
    request.values.setdefault("first_target", (request.uri, destination, next_hop))


def pop_relay_targets(request: sipherd.Request) -> list[sipherd.Target]:
    """Return all targets to relay to: the current destination, then the branches added by
    `append_branch()` or `lookup()`. Those branches are removed from the request, so that they are
    used only once.
    """
    targets = [current_target(request), *request.values.pop("branches", ())]
    for target in () if request.values.get("is_serial") else targets:
        target.q = 1  # the original forks in parallel, whatever the q values are
    return targets[:1] if request.method == "ACK" else targets  # which it never forks


def has_untrusted_maddr(request: sipherd.Request, uri: sipherd.Uri) -> bool:
    """Return True if `uri` has a `maddr` that sipherd would follow, but Kamailio ignores. The
    caller could use it to bypass the script's check of the host.
    """
    return IS_KAMAILIO and "maddr" in uri.params and not (request.in_dialog or request.has_route)


def is_remote_target(request: sipherd.Request, next_hop: str) -> bool:
    """Return True if `next_hop` only repeats the host, port and transport of the Request-URI."""
    uris = sipherd.Uri(next_hop), request.uri
    hops = {
        (uri.scheme, uri.host, uri_port_or_default(uri), uri.params.get("transport", "udp").lower())
        for uri in uris
    }
    return len(hops) == 1 and not request.has_route and not any("maddr" in u.params for u in uris)


def relay(request: sipherd.Request, targets: Any = None, next_hop: str | None = None) -> Any:
    """Implement `t_relay()`, whose address argument `next_hop` applies to all branches. If the
    destination is a gateway, the request is only sent once the returned object is awaited.
    """
    values, socket = request.values, request.values.get("socket")
    destination: Any = values.get("destination")
    options = values.get("relay_options", RELAY_OPTIONS)
    if options and request.method != "INVITE":  # fr_timer limits the whole transaction
        options = options | {"timeout": options.get("response_timeout")}
    if isinstance(destination, sipherd.Target) or targets or "branches" in values:
        targets = targets or pop_relay_targets(request)
        for target in targets:
            if not (target.next_hop or target.aor) and has_untrusted_maddr(request, target.uri):
                target.next_hop = remove_uri_param(target.uri, "maddr")
        return request.relay(targets, next_hop=next_hop, **options)
    if USES_RELAY_TO and not destination and "uri_gateway" in values:
        destination = find_gateway_of_request_uri(request)
    # Only relay_to() applies a gateway's limits and credentials, and marks it down after failures.
    is_plain = USES_RELAY_TO and not (request.in_dialog or request.has_route or socket or next_hop)
    if isinstance(destination, sipherd.Gateway) and is_plain and "continue_on_6xx" not in options:
        resource = values.get("resource", "") if values.get("destination") else ""
        return request.relay_to(destination, resource=resource, **options)
    next_hop = next_hop or getattr(destination, "uri", destination) or None
    if next_hop and request.in_dialog and is_remote_target(request, str(next_hop)):
        next_hop = None  # the core knows that party's address behind NAT
    if not next_hop and has_untrusted_maddr(request, request.uri):
        next_hop = str(remove_uri_param(request.uri, "maddr"))
    return request.relay(next_hop=next_hop, socket=socket, **options)


async def run_branch_route_per_target(
    request: sipherd.Request, on_branch: Any
) -> list[sipherd.Target]:
    """Run the branch_route `on_branch` once for each target, and return the targets that it has not
    dropped. The changes of each run apply to that target only.
    """
    values = request.values
    targets: list[sipherd.Target] = []
    first_index = values.get("branch_count", 0)
    for target in pop_relay_targets(request):
        values["branch_count"] = first_index + len(targets)
        saved = request.save_changes()
        request.uri, values["destination"], values["contact"] = target.uri, target, target
        values["socket"] = None if target.aor else target.socket
        await on_branch(request)
        values.setdefault("first_socket", values["socket"])
        changed = current_target(request)
        changed.q = target.q
        request.restore_changes(saved, changed)
        if not values.pop("drop_branch", False):
            targets.append(changed)
    values["drop_branch"], values["branch_count"] = not targets, first_index
    return targets


def allow_retry_of_failed_target(request: sipherd.Request) -> None:
    """Allow this failure_route to relay again, even to the target that has just failed."""
    request.values["last_target"] = None, None


def can_relay_again(request: sipherd.Request, needs_new_target: bool) -> bool:
    """Return True if the original server would accept `t_relay()` in a failure_route."""
    values, (uri, destination) = request.values, request.values["last_target"]
    if request.cancelled or values["branch_count"] >= 12:  # its limit on branches
        return False
    if not IS_KAMAILIO:
        return values["failure"].status < 600 or "continue_on_6xx" in RELAY_OPTIONS
    has_new_next_hop = (values.get("destination") or destination) is not destination
    if not needs_new_target or has_new_next_hop or request.uri != uri:
        return True
    if not values.get("branches"):
        return False
    values["destination"], values["socket"] = values["branches"].pop(0), None
    request.uri = values["destination"].uri  # the failed target is not tried again
    return True


async def relay_with_route_blocks(
    request: sipherd.Request, next_hop: str | None = None, needs_new_target: bool = False
) -> bool:
    """Implement `t_relay()`, and run the branch_route and the failure_route that the script has set
    for it. Return False if nothing is sent.
    """
    values, targets, on_reply = request.values, None, request.values.get("on_reply")
    if request.method == "ACK":  # it has no transaction, and so no such routes
        return bool((await relay(request, None, next_hop)).ok)
    if values.get("failure") is not None and not can_relay_again(request, needs_new_target):
        return False
    on_branch = values.pop("on_branch", None) if IS_KAMAILIO else values.get("on_branch")
    if HAS_FAILURE_ROUTES and "first_attempt" not in values:
        values["first_attempt"] = request.save_changes()
        save_target_for_failure_route(request)
    if on_branch and values.get("branches"):
        targets = await run_branch_route_per_target(request, on_branch)
    elif on_branch:
        await on_branch(request)
    if values.pop("drop_branch", False):
        if values.get("failure") is None:
            request.reply(500)
        return False
    values["last_target"] = request.uri, values.get("destination")
    values.setdefault("first_socket", values.get("socket"))
    added = len(targets) if targets else 1 + len(values.get("branches", ()))
    values["branch_count"] = values.get("branch_count", 0) + added
    request.discard_failures()  # the caller gets the failure of the last attempt
    on_failure, relaying = values.pop("on_failure", None), relay(request, targets, next_hop)
    if on_failure or not isinstance(relaying, sipherd.RelayResult):
        result = await relaying
        if on_failure and result.status >= 300:
            if not IS_KAMAILIO:  # a reply route that a branch_route sets ends with its branch
                values["on_reply"] = on_reply
            await run_failure_route(request, on_failure, result)
    return True


async def run_failure_route(request: sipherd.Request, route: Any, result: Any) -> None:
    """Run the converted failure_route `route` for the failed relay attempt `result`. Changes made
    to the request since it was first relayed are undone beforehand.
    """
    values, last_uri = request.values, request.uri
    request.restore_changes(values["first_attempt"])
    if IS_KAMAILIO:
        request.uri, values["destination"], next_hop = values["first_target"]
        if isinstance(values["destination"], sipherd.Target):
            values["destination"].next_hop = next_hop
    else:  # before version 3.1, OpenSIPS keeps the Request-URI of the last attempt
        request.uri = last_uri if IS_OLD_OPENSIPS else request.original_uri
        values["destination"] = None
    values["socket"] = values["first_socket"] if IS_KAMAILIO or IS_OLD_OPENSIPS else None
    values["last_target"] = request.uri, values["destination"]
    values.setdefault("attempts", []).append(result)
    outer, values["failure"] = values.get("failure"), result
    try:
        await route(request)
    finally:
        values["failure"] = outer


def is_timeout(result: sipherd.RelayResult) -> bool:
    """Return True if a relay attempt timed out. A failure to connect also counts as a timeout, as
    it does in OpenSIPS and Kamailio.
    """
    return result.response is None and result.status in (408, 500, 503)


def failure_status(request: sipherd.Request) -> int:
    """Return the status code that triggered the failure_route."""
    result: sipherd.RelayResult = request.values["failure"]
    return 408 if is_timeout(result) else (result.response or result).status


def select_gateways(
    request: sipherd.Request, name: Any, limit: int = 0, in_uri: bool = False, **options: Any
) -> bool:
    """Implement `ds_select_dst()`: route to a set's first gateway and keep the rest for
    failover.
    """
    try:
        selected = request.select_gateways(name, **options)[: limit or None]
    except ValueError:  # there is no such set
        return False
    if not selected:
        return False
    values = request.values
    if IS_KAMAILIO and limit != 1 and values.get("gateway"):  # an earlier selection follows
        selected += [values["gateway"], *values.get("gateways", ())]
    values["gateways"], values["resource"] = selected, ""
    return next_gateway(request, in_uri)


def load_balance(request: sipherd.Request, name: str, resources: str, skip: Any) -> bool:
    """Implement `lb_start()`: route to a gateway that has capacity for all `resources`, which are
    separated by semicolons. Return False if there is no such gateway, or no resource.
    """
    needed = re.findall(r"[^;\s]+", resources)
    try:
        usable = [request.select_gateways(name, resource=each, skip=skip) for each in needed]
    except ValueError:  # there is no such set
        return False
    first = usable[0] if usable else []
    selected = [gateway for gateway in first if all(gateway in each for each in usable)]
    if not selected:
        return False
    request.values["gateways"], request.values["resource"] = selected, needed[0]
    return next_gateway(request)


def advance_round_robin_counter(request: sipherd.Request, name: str) -> int:
    """Increment the round robin counter of a gateway set and return its previous value. All workers
    share the counter.
    """
    return request.table("round_robin").increment(name) - 1


def is_gateway(request: sipherd.Request, host: str, port: int, gateways: str = "") -> bool:
    """Implement `ds_is_from_list()`, for which a gateway whose URI has no port matches any port."""
    gateway = request.find_gateway(host, 5060, gateways) or request.find_gateway(host, 0, gateways)
    return bool(gateway and (not gateway.uri.port or request.find_gateway(host, port, gateways)))


def next_gateway(request: sipherd.Request, in_uri: bool = False) -> bool:
    """Implement `ds_next_dst()`: fail over to the next gateway; return False if none is left."""
    remaining = request.values.get("gateways")
    gateway = request.values["gateway"] = remaining.pop(0) if remaining else None
    if gateway is None:
        return False
    if not in_uri:
        request.values["destination"] = gateway
        return True
    request.values["uri_gateway"] = gateway
    if IS_KAMAILIO:  # it also replaces the parameters
        request.uri = gateway.uri.replace(user=request.uri.user)
    else:  # the received parameters follow, but the caller must not choose the transport
        request.uri = remove_uri_param(request.uri, "transport")
        change_host(request, re.sub(r"^\w+:(?:.*@)?", "", str(gateway.uri)))
    if isinstance(request.values.get("destination"), sipherd.Target):  # from an earlier lookup()
        target = current_target(request)
        request.values["destination"] = target if target.aor else target.next_hop
    return True


def find_gateway_of_request_uri(request: sipherd.Request) -> sipherd.Gateway | None:
    """Return the gateway that `ds_select_domain()` or `do_routing()` has put into the Request-URI.
    Return None if there is none, or if the URI now selects another host, port or transport.
    """
    gateway: sipherd.Gateway | None = request.values.get("uri_gateway")
    if gateway is None or request.has_route:
        return None
    default_port = uri_port_or_default(
        gateway.uri.replace(port=0)
    )  # the caller's scheme does not count
    selected, current = (
        (uri.host, uri.port or default_port, uri.params.get("transport", "udp").lower())
        for uri in (gateway.uri, request.uri)
    )
    return gateway if selected == current else None


def do_routing(request: sipherd.Request, routes: sipherd.Routes, **options: Any) -> bool:
    """Implement `do_routing()`: route to a rule's first gateway and keep the rest for failover."""
    request.values["gateways"] = request.select_gateways(routes, **options)
    request.values["dialled_uri"] = request.uri
    return use_next_gateway(request)


def use_next_gateway(request: sipherd.Request, keeps_params: bool = True) -> bool:
    """Implement `use_next_gw()` and `next_gw()`: put the next gateway into the Request-URI. That
    gateway's strip and prefix are applied to the originally dialled number, not to the number sent
    to the previous gateway.
    """
    dialled = request.values.setdefault("dialled_uri", request.uri)
    if not next_gateway(request, in_uri=True):
        return False
    gateway = request.values["gateway"]
    if IS_KAMAILIO and keeps_params and dialled.user and dialled.params.get("user") == "phone":
        number, semicolon, params = dialled.user.partition(";")  # read as a tel URI
        dialled = sipherd.Uri(f"sip:{number}@gateway.invalid{semicolon}{params}")
    uri = gateway.uri.replace(user=gateway.prefix + dialled.user[gateway.strip :])
    dialled = remove_uri_param(dialled, "transport")  # the gateway's URI decides
    request.uri = append_uri_params(str(uri), dialled) if keeps_params else uri
    return True


def find_drouting_gateway(request: sipherd.Request, host: str, port: int) -> sipherd.Gateway | None:
    """Implement `is_from_gw()`. In OpenSIPS, a gateway with port 1 matches any port."""
    gateway = request.find_gateway(host, port, "dr_gateways")
    return gateway or (None if IS_KAMAILIO else request.find_gateway(host, 1, "dr_gateways"))


async def is_gateway_of_type(
    request: sipherd.Request, host: str, port: int, gateway_type: int
) -> bool:
    """Implement `is_from_gw(type)`: True if a gateway at this address has this `type` in the table
    `dr_gateways`. Port 0 matches any port. Only a gateway's request costs an SQL query.
    """
    if not (gateway := find_drouting_gateway(request, host, port)):
        return False
    statement = "SELECT address FROM dr_gateways WHERE type = :type AND address LIKE :host"
    query = request.sql_query(statement, type=gateway_type, host=f"%{gateway.uri.host}%")
    for row in raise_if_query_hit_limit(
        request, await query
    ).rows:  # several gateways may share the address
        try:
            uri = sipherd.Uri(re.sub("(?i)^(?!sips?:)", "sip:", row["address"]))
        except ValueError:  # a malformed row is not a gateway
            continue
        if uri.host == gateway.uri.host and (not port or uri_port_or_default(uri) in (1, port)):
            return True
    return False


def mark_gateway_down(request: sipherd.Request) -> bool:
    """Implement `ds_mark_dst()` for the selected gateway; return False if there is none."""
    if gateway := request.values.get("gateway"):
        request.mark_down(gateway)
    return gateway is not None
