"""Translation of routing calls: location lookup, gateways, next hops, relay and failover."""

from __future__ import annotations

import re
from typing import Final

from workers.convert.arguments import argument, first
from workers.convert.assignments import forget_hop, set_hop
from workers.convert.called_routes import after_relay, branch_routes, taken
from workers.convert.code import (
    ANY,
    BOOL,
    COMPARED,
    FALSE,
    INT,
    NOTHING,
    OR,
    TRUE,
    UNFOUND,
    Code,
    as_bytes,
    as_int,
    as_text_argument,
    constant,
    joined,
    literal,
    quoted,
)
from workers.convert.failover import BALANCED, next_after
from workers.convert.grammar import Call, text_of
from workers.convert.layout import Fork
from workers.convert.mappings import CALLS, COMFORT, SAFETY
from workers.convert.matching import status_in
from workers.convert.scope import (
    BY_PRIORITY,
    BY_WEIGHT,
    CALLED_BY_PATH,
    CHANGES_URI,
    FAILURE,
    FROM_LIST,
    KAMAILIO,
    KNOWS_ROUTE,
    MISSED,
    REPLY,
    REQUEST,
    REWRITES_URI,
    Entangled,
    Scope,
)
from workers.convert.variables import text_with_variables, uri_now


def lookup(scope: Scope, call: Call) -> Code:
    """Translate `lookup("location")` into `request.lookup()`, which sets the relay targets."""
    if _is_elsewhere(scope, call):
        return FALSE
    uri = argument(scope, call.arguments[2]).text if len(call.arguments) > 2 else ""
    if not uri and "targets" in scope.path.uris:
        uri = uri_now(scope)
    hops = scope.path.where & {"next_hop", "gateways"}
    is_changed = "targets" in scope.path.uris
    scope.path.change(where="targets", uri="targets")
    scope.rc = Code("-1", INT) if uri else UNFOUND
    found = Code(f"request.lookup({uri})", "list")
    if is_changed:  # if there is no binding, keep the URI set by `$ru =`
        scope.line(f"phones = {found.text}")
        scope.write("targets", Code(f"phones or {scope.read('targets').text}", "list"))
    code = Code("phones", "list") if is_changed else scope.given("targets", found)
    if hops and scope.conditional:
        raise Entangled
    if hops:  # a successful lookup replaces the next hop and gateways
        scope.effect(code)
        code = code if is_changed else scope.read("targets")
        assigned = set(scope.function.assigned)
        for each in sorted(hops):
            if scope.is_read(each):
                outer, scope.nodes = scope.nodes, []
                scope.write(each, literal("") if each == "next_hop" else NOTHING)
                made, scope.nodes = scope.nodes, outer
                scope.nodes.append(Fork(code, made, []))
        scope.function.assigned = assigned  # if the lookup fails, they keep their values
    return code


def _is_elsewhere(scope: Scope, call: Call) -> bool:
    """Return True if a lookup uses a table that the script never saves to, such as "aliases"."""
    saved = scope.kept.get(SAVED)
    table = first(scope, call)
    if table in ("", "location", *(saved.kinds if saved else ())):
        return False
    scope.remark(f"{text_of(call)}: nothing is saved there; sipherd has one location table", CALLS)
    return True


SAVED: Final = "tables of registrations"


def registered(scope: Scope, call: Call) -> Code:
    """Translate `registered()` into a location lookup that does not change the targets."""
    if _is_elsewhere(scope, call):
        return FALSE
    uri = argument(scope, call.arguments[1]).text if len(call.arguments) > 1 else ""
    return Code(f"request.lookup({uri})", "list")


def relay(scope: Scope, call: Call) -> Code:
    """Translate `t_relay()`, using the destination that the preceding statements have set."""
    if scope.function.context == REPLY:
        return scope.missing(
            text_of(call), "responses are routed by Via and cannot be relayed", CALLS
        )
    _relay_to_address(scope, call)
    branch_routes(scope)
    where = sorted(map(str, scope.path.where))
    if where == ["gateways"]:
        _relay_to_gateways(scope, taken(scope, "gateways"))
    elif "gateways" in where:
        _relay_either_way(scope, where)
    else:
        _relay(scope, where)
    scope.path.change(acted=True, where="", failure="", branch="")
    return TRUE


def _relay_to_address(scope: Scope, call: Call) -> None:
    """Set the next hop from a relay call's address argument, as in `forward("10.0.0.1", 5060)`."""
    said = [first(scope, call, at).removeprefix("sip:") for at in range(len(call.arguments))]
    if len(said) > 1 and said[1].isdigit() and re.fullmatch(r"[a-z][\w-]*", said[0], re.I):
        said[0] += f":{said[1]}"  # a host name without a dot, as in a container network
    places = [(at, found) for at, each in enumerate(said) if (found := _PLACE.fullmatch(each))]
    if not places:
        return
    at, found = places[0]
    following = said[at + 1] if len(said) > at + 1 else ""
    port = found[3] or (following if re.fullmatch(r"\d+|\$.+", following) else "")
    named = re.search(r"_(tcp|tls|sctp)$", call.name)
    transport = found[1] or (named[1] if named else "")
    hop = f"sip:{found[2]}{port and f':{port}'}{transport and f';transport={transport}'}"
    scope.write("next_hop", text_with_variables(scope, hop))
    scope.path.change(where="next_hop")


_PLACE: Final = re.compile(
    r"(?:(udp|tcp|tls|sctp|ws|wss):)?"
    r"([^:;\[\]]*[.$][^:;\[\]]*|\[[^\]]+\]|(?:(?<=:)|(?=[\w-]+:\d))[a-zA-Z][\w-]*)"
    r"(?::(\d+|\$[^:;]+))?"
)


def _relay(scope: Scope, where: list[str]) -> None:
    ways = {"" if each == MISSED else each for each in where}
    if ways == {""}:
        text = "request.relay()"
        _remark_on_same_place(scope)
    elif ways <= {"", "targets"}:
        targets = scope.read("targets").text.removesuffix(', b"")')
        text = f"request.relay({targets}{' or None' if MISSED in where else ''})"
    elif ways == {"next_hop"}:
        hop = taken(scope, "next_hop")
        text = f"request.relay([target_for({uri_now(scope)}, next_hop={hop})])"
    else:
        is_set = "targets" in where or "targets" in scope.path.uris
        targets = scope.read("targets").text if is_set else "None"
        text = f"request.relay(way_of(request, {targets}, {taken(scope, 'next_hop')}))"
    _awaited(scope, text, "outcome")


def _remark_on_same_place(scope: Scope) -> None:
    """Warn that in a failure_route the original `t_relay()` reuses the previous destination."""
    is_changed = any("host=" in getattr(node, "text", "") for node in scope.nodes)
    if scope.function.context == FAILURE and not is_changed:
        scope.remark("t_relay() reused the last destination; this uses the Request-URI", CALLS)


def _relay_either_way(scope: Scope, where: list[str]) -> None:
    """Emit a run-time choice: relay to gateways if any were selected, else to the other targets."""
    name = taken(scope, "gateways")
    others = [each for each in where if each != "gateways"]
    path, outer = scope.path, scope.nodes
    scope.nodes, scope.path = [], path.going(["gateways"])
    _relay_to_gateways(scope, name)
    chosen = scope.nodes
    scope.nodes, scope.path = [], path.going(others)
    _relay(scope, others)
    other, scope.nodes, scope.path = scope.nodes, outer, path
    scope.nodes.append(Fork(Code(name), chosen, other))


def _relay_to_gateways(scope: Scope, name: str) -> None:
    given = try_next(scope)
    limits = (scope.kept.get(LIMIT) or scope.keep(LIMIT)).kinds
    if len(limits) == 1 and "at_most" not in given and (limit := next(iter(limits))).isdigit():
        given = f", at_most={limit}{given}"
    keys = (scope.kept.get(KEY) or scope.keep(KEY)).kinds
    if len(keys) == 1 and (key := next(iter(keys))):
        given = f", key={key}{given}"
    if scope.is_kept(RESOURCE):
        given += f", resource={scope.read(RESOURCE).text}"
    _awaited(scope, f"request.relay_to({name}{given})", "way")


def _awaited(scope: Scope, text: str, name: str) -> None:
    """Emit a relay call, awaited if its outcome is needed, and any armed failure_route."""
    is_armed = any(scope.does_something("failure_route", each) for each in scope.path.failures)
    unplaced = scope.function.unplaced if name == "way" else None
    if unplaced:
        scope.function.refusal = []
    if not is_armed and name == "outcome":
        scope.line(text)
        return
    if not is_armed and not unplaced and not scope.function.follows:
        scope.line(f"await {text}")
        return
    scope.line(f"{name} = await {text}")
    after_relay(scope, name, unplaced)


def try_next(scope: Scope) -> str:
    """Return the failover argument for `relay_to()` with a leading comma, or ""."""
    found = next_after(scope, sorted(map(str, scope.path.failures - {""})))
    return f", {found}" if found else ""


def on_failure(scope: Scope, call: Call) -> Code:
    """Translate `t_on_failure("X")`, which arms a failure_route for the next relay."""
    name = first(scope, call)
    scope.path.change(failure=name if ("failure_route", name) in scope.blocks else "")
    scope.keep("on_failure").kinds.add(ANY)  # a calling route may need to know it
    # for places where the armed route is only known at run time
    if scope.is_read_here("on_failure"):
        is_of_use = scope.does_something("failure_route", name)
        value = scope.names["failure_route", name] if is_of_use else "None"
        scope.write("on_failure", Code(value, ANY))
    return TRUE


def on_branch(scope: Scope, call: Call) -> Code:
    """Translate `t_on_branch("X")`, which arms a branch_route for the next relay."""
    scope.path.change(branch=first(scope, call))
    return TRUE


def on_reply(scope: Scope, call: Call) -> Code:
    """Translate `t_on_reply("X")` by storing the route for `on_reply()` to call."""
    name = first(scope, call)
    if scope.does_something("onreply_route", name):
        scope.keep(ARMED).kinds.add(name)
        scope.line(f'request.values["on_reply"] = {scope.names["onreply_route", name]}')
    elif scope.is_kept(ARMED):  # a route that only logs still replaces the previous one
        scope.line('request.values.pop("on_reply", None)')
    return TRUE


ARMED: Final = "routes for answers that do something"


def check_status(scope: Scope, call: Call) -> Code:
    """Translate `t_check_status("486|408")` and related tests of the response."""
    owner = {REPLY: "reply", FAILURE: "outcome"}.get(scope.function.context)
    if owner is None:
        return scope.missing(text_of(call), "use the outcome of await request.relay()", CALLS)
    if call.name == "t_check_status":
        return status_in(scope, f"{owner}.status", first(scope, call))
    if owner == "reply":
        return TRUE if call.name in ("t_any_replied", "t_branch_replied") else FALSE
    if call.name in ("t_branch_timeout", "t_any_timeout", "t_local_replied"):
        return Code(f"{owner}.status == 408", BOOL, COMPARED)
    return Code(f"{owner}.response is not None", BOOL, COMPARED)


def _is_first(scope: Scope) -> bool:
    """Return True if the request has not been relayed yet, even via a failure_route's callee."""
    return scope.function.context == REQUEST and scope.path.acted != {True}


def has_tried_all(scope: Scope, call: Call) -> bool:
    """Return True if `load_balance()` after a failure retries a set that relay_to() exhausted."""
    balanced = scope.kept.get(BALANCED)
    is_next = not _is_first(scope) and call.name in ("load_balance", "lb_start")
    return is_next and balanced is not None and first(scope, call) in balanced.kinds


def choose_gateway(scope: Scope, call: Call) -> Code:
    """Translate a gateway selection such as `ds_select_dst(1, 4)` into the set for relay_to()."""
    name = call.name
    if has_tried_all(scope, call):
        return FALSE
    if name in ("route_to_carrier", "route_to_gw"):
        return scope.missing(text_of(call), "routes() selects by dr_rules, not by name", CALLS)
    needed = ""  # load_balancer resource that the gateway must have
    _name_group(scope, first(scope, call))
    if name.startswith("ds_"):
        group = argument(scope, call.arguments[0]) if call.arguments else literal("1")
        made = _set_of("dispatcher-" if FROM_LIST in scope.constants else "dispatcher:", group)
        limit = first(scope, call, 2)
        if KAMAILIO not in scope.constants:  # `"f", , 3`, or `"fM3"` in older versions
            limit = first(scope, call, 4) or limit.rpartition("M")[2].strip()
        if name.endswith("domain"):
            scope.constants[REWRITES_URI] = ""
    elif name in ("load_balance", "lb_start"):
        group = argument(scope, call.arguments[0]) if call.arguments else literal("1")
        made = _set_of("load_balancer:", group)
        if _is_first(scope):
            scope.keep(BALANCED).kinds.add(first(scope, call))
        if ";" in first(scope, call, 1):
            return scope.missing(
                text_of(call), "relay_to(resource=) accepts only one resource", CALLS
            )
        if len(call.arguments) > 1:
            needed = as_text_argument(as_bytes(argument(scope, call.arguments[1])))
    else:
        made = Code(f"request.routes({_group(scope, call)})")
        scope.constants[CHANGES_URI] = ""
    is_dispatcher = name.startswith("ds_")
    scope.keep(LIMIT).kinds.add(limit if is_dispatcher else "")
    _stay_together(scope, call, first(scope, call, 1) if is_dispatcher else "")
    if "targets" in scope.path.uris:
        scope.line(f"take_uri(request, {uri_now(scope)})")
        scope.path.change(uri="")
    scope.path.change(where="gateways")
    if needed or scope.is_kept(RESOURCE):
        scope.write(RESOURCE, Code(needed or '""', ANY))
    scope.write("gateways", made._replace(kind=ANY))
    return TRUE


def _stay_together(scope: Scope, call: Call, how: str) -> None:
    """Translate the dispatcher algorithm into a hash key, or priority or weight ordering."""
    if how == "8":
        scope.constants[BY_PRIORITY] = ""
    if how in ("9", "11"):
        scope.constants[BY_WEIGHT] = ""
    if how == "7":
        scope.remark("pass the value of hash_pvar as relay_to(key=)", CALLS)
    key = HASHED.get(how, "")
    scope.keep(KEY).kinds.add(key)
    kept = scope.kept.get(KEY)
    if key and kept and len(kept.kinds) > 1:
        scope.remark(f"{text_of(call)}: use relay_to(key={key}) for the same affinity", CALLS)


HASHED: Final = {
    "0": "request.message.call_id",
    "1": "request.message.from_uri",
    "2": "request.message.to_uri",
    "3": "request.uri.raw",
    "5": "claimed_user(request)",
}


def _group(scope: Scope, call: Call) -> str:
    group = as_int(argument(scope, call.arguments[0])).text if call.arguments else ""
    return f"group={group}" if group.isdigit() or "$" in first(scope, call) else ""


def _set_of(beginning: str, group: Code) -> Code:
    found = constant(as_bytes(group))
    if found is not None:
        return Code(quoted(f"{beginning}{found}"), "text")
    return joined([literal(beginning), group])


def next_gateway(scope: Scope, call: Call) -> Code:
    """Translate `ds_next_dst()` and similar: True before the first relay, False after a failure.

    By then relay() or relay_to() has already tried all destinations.
    """
    return TRUE if _is_first(scope) else FALSE


def from_gateway(scope: Scope, call: Call) -> Code:
    """Translate `ds_is_from_list()` and similar; the test cannot distinguish gateway sets."""
    if scope.function.context == REPLY:
        return scope.missing(text_of(call), "use reply.target for the response's source", CALLS)
    if call.name == "goes_to_gw":
        return scope.missing(
            text_of(call), "the destination cannot be tested for being a gateway", SAFETY
        )
    names_address = call.name in ("ds_is_in_list", "lb_is_destination", "dr_is_gw")
    if names_address and first(scope, call) not in ("$si", ""):
        return scope.missing(text_of(call), "only the source address can be checked", SAFETY)
    place = 2 if call.name in ("ds_is_in_list", "lb_is_destination") else 0
    group = first(scope, call, place)
    _name_group(scope, group)
    kept = scope.kept.get(GROUPS)
    if group not in ("", "-1") and kept and len(kept.kinds) > 1:
        return scope.missing(text_of(call), "tell the sets apart by request.gateway.attrs", SAFETY)
    return Code("request.gateway is not None", BOOL, COMPARED)


GROUPS: Final = "groups of gateways"
RESOURCE: Final = "needed"
KEY: Final = "what requests for one gateway share"
LIMIT: Final = "how many gateways of a dispatcher are tried"


def _name_group(scope: Scope, group: str) -> None:
    """Record a gateway set that the script refers to by name or number."""
    if group and group != "-1":
        scope.keep(GROUPS).kinds.add(group)


def loose_route(scope: Scope, call: Call) -> Code:
    """Translate `loose_route()`: in-dialog, the Route must be ours; else test for a preloaded
    one.
    """
    up = scope.path.in_dialog
    if up is not True and scope.function.context == REQUEST:
        scope.constants[KNOWS_ROUTE] = ""
    scope.rc = Code("-1", INT)
    new = "request.has_route"
    # calls from the registrar carry this server's Path as their Route
    if CALLED_BY_PATH in scope.constants:
        new = 'request.message.named("Route")'
    if up is None:
        return Code(f"request.came_by_our_route or {new}", BOOL, OR)
    return Code("request.came_by_our_route" if up else new, BOOL)


def next_hop(scope: Scope, call: Call) -> Code:
    """Translate `setdsturi("sip:10.0.0.1")` and `resetdsturi()`."""
    if call.name == "resetdsturi":
        forget_hop(scope)
        return TRUE
    set_hop(scope, argument(scope, call.arguments[0]))
    return TRUE


def from_listener(scope: Scope, call: Call) -> Code:
    """Drop `force_send_socket()` with a note: the listener is chosen by the destination."""
    scope.remark(f"{text_of(call)}: sipherd picks the send socket by destination", COMFORT)
    return TRUE


def is_armed(scope: Scope, call: Call) -> Code:
    """Evaluate `t_is_set("failure_route")` from the routes known to be armed."""
    name = first(scope, call).partition("_")[0]
    armed = scope.path.branches if name == "branch" else scope.path.failures
    return TRUE if armed - {""} and name != "onreply" else FALSE


def append_branch(scope: Scope, call: Call) -> Code:
    """Drop a bare `append_branch()`; report one with a URI as unsupported."""
    if not call.arguments:
        return TRUE
    return scope.missing(text_of(call), "add the branch to the targets passed to relay()", CALLS)


def timeouts(scope: Scope, call: Call) -> Code:
    """Drop `t_set_fr(15000)`, with a note that gives the equivalent `relay()` timeouts."""
    said = [
        f"{name}={int(text) / 1000:g}"
        for at, name in enumerate(("timeout", "silence"))
        if (text := first(scope, call, at)).isdigit() and int(text)
    ]
    if said:
        scope.remark(f"request.relay({', '.join(said)}) must be used for later relays", CALLS)
    return TRUE


def gateway_login(scope: Scope, call: Call) -> Code:
    """Drop `uac_auth()`, with a note to configure the gateway's username and password."""
    scope.remark("set the gateway's username and password in sipherd.toml", CALLS)
    return FALSE
