"""Where requests go: lookup, gateways, next hops, and what follows when nobody answers."""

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
    """`lookup("location")`: what relay() gets."""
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
    if is_changed:  # where nobody is registered, it goes where `$ru =` has said
        scope.line(f"phones = {found.text}")
        scope.write("targets", Code(f"phones or {scope.read('targets').text}", "list"))
    code = Code("phones", "list") if is_changed else scope.given("targets", found)
    if hops and scope.conditional:
        raise Entangled
    if hops:  # a phone that is found replaces them
        scope.effect(code)
        code = code if is_changed else scope.read("targets")
        assigned = set(scope.function.assigned)
        for each in sorted(hops):
            if scope.is_read(each):
                outer, scope.nodes = scope.nodes, []
                scope.write(each, literal("") if each == "next_hop" else NOTHING)
                made, scope.nodes = scope.nodes, outer
                scope.nodes.append(Fork(code, made, []))
        scope.function.assigned = assigned  # where none is found, they are what they were
    return code


def _is_elsewhere(scope: Scope, call: Call) -> bool:
    """Whether this looks into a table in which the script saves nobody, such as "aliases"."""
    saved = scope.kept.get(SAVED)
    table = first(scope, call)
    if table in ("", "location", *(saved.kinds if saved else ())):
        return False
    scope.remark(f"{text_of(call)}: nothing is saved there; sipherd has one location table", CALLS)
    return True


SAVED: Final = "tables of registrations"


def registered(scope: Scope, call: Call) -> Code:
    """Whether somebody is registered."""
    if _is_elsewhere(scope, call):
        return FALSE
    uri = argument(scope, call.arguments[1]).text if len(call.arguments) > 1 else ""
    return Code(f"request.lookup({uri})", "list")


def relay(scope: Scope, call: Call) -> Code:
    """`t_relay()`: to whom is known from what came before it."""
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
    """`forward("10.0.0.1", 5060)`, `t_relay("udp:10.0.0.1:5060")`; flags say nothing of it."""
    said = [first(scope, call, at).removeprefix("sip:") for at in range(len(call.arguments))]
    if len(said) > 1 and said[1].isdigit() and re.fullmatch(r"[a-z][\w-]*", said[0], re.I):
        said[0] += f":{said[1]}"  # a name without a dot, as in a network of containers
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
    """After a failure `t_relay()` alone goes where the last one went."""
    is_changed = any("host=" in getattr(node, "text", "") for node in scope.nodes)
    if scope.function.context == FAILURE and not is_changed:
        scope.remark("t_relay() reused the last destination; this uses the Request-URI", CALLS)


def _relay_either_way(scope: Scope, where: list[str]) -> None:
    """To gateways if some have been chosen, else elsewhere."""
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
    """A relay, and the failure_route that follows."""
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
    """After which answers the failure_route takes the next gateway."""
    found = next_after(scope, sorted(map(str, scope.path.failures - {""})))
    return f", {found}" if found else ""


def on_failure(scope: Scope, call: Call) -> Code:
    """`t_on_failure("X")`: it follows the next relay."""
    name = first(scope, call)
    scope.path.change(failure=name if ("failure_route", name) in scope.blocks else "")
    scope.keep("on_failure").kinds.add(ANY)  # a caller may have to hear of it
    if scope.is_read_here("on_failure"):  # for where it is not known which one is armed
        is_of_use = scope.does_something("failure_route", name)
        value = scope.names["failure_route", name] if is_of_use else "None"
        scope.write("on_failure", Code(value, ANY))
    return TRUE


def on_branch(scope: Scope, call: Call) -> Code:
    """`t_on_branch("X")`: it precedes the next relay."""
    scope.path.change(branch=first(scope, call))
    return TRUE


def on_reply(scope: Scope, call: Call) -> Code:
    """`t_on_reply("X")`: on_reply() looks which one is meant."""
    name = first(scope, call)
    if scope.does_something("onreply_route", name):
        scope.keep(ARMED).kinds.add(name)
        scope.line(f'request.values["on_reply"] = {scope.names["onreply_route", name]}')
    elif scope.is_kept(ARMED):  # one that only writes to the log replaces the other, too
        scope.line('request.values.pop("on_reply", None)')
    return TRUE


ARMED: Final = "routes for answers that do something"


def check_status(scope: Scope, call: Call) -> Code:
    """`t_check_status("486|408")`."""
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
    """Whether the request has gone nowhere yet; a failure_route may call other routes."""
    return scope.function.context == REQUEST and scope.path.acted != {True}


def has_tried_all(scope: Scope, call: Call) -> bool:
    """Whether `load_balance()` after a failure asks for those that relay_to() has tried already."""
    balanced = scope.kept.get(BALANCED)
    is_next = not _is_first(scope) and call.name in ("load_balance", "lb_start")
    return is_next and balanced is not None and first(scope, call) in balanced.kinds


def choose_gateway(scope: Scope, call: Call) -> Code:
    """`ds_select_dst(1, 4)`: relay_to() chooses."""
    name = call.name
    if has_tried_all(scope, call):
        return FALSE
    if name in ("route_to_carrier", "route_to_gw"):
        return scope.missing(text_of(call), "routes() selects by dr_rules, not by name", CALLS)
    needed = ""  # a resource that the gateway has to have
    _name_group(scope, first(scope, call))
    if name.startswith("ds_"):
        group = argument(scope, call.arguments[0]) if call.arguments else literal("1")
        made = _set_of("dispatcher-" if FROM_LIST in scope.constants else "dispatcher:", group)
        limit = first(scope, call, 2)
        if KAMAILIO not in scope.constants:  # `"f", , 3`, or `"fM3"` as older ones say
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
    """`ds_select_dst(1, 0)`: requests that share something go to the same gateway."""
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
    """The first one for a request; after a failure relay() and relay_to() have tried them all."""
    return TRUE if _is_first(scope) else FALSE


def from_gateway(scope: Scope, call: Call) -> Code:
    """Whether a gateway sent this; of which set cannot be told."""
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
    """Note a set that the script tells from others."""
    if group and group != "-1":
        scope.keep(GROUPS).kinds.add(group)


def loose_route(scope: Scope, call: Call) -> Code:
    """Within a call the Route has to be ours; a new request should not bring one."""
    up = scope.path.in_dialog
    if up is not True and scope.function.context == REQUEST:
        scope.constants[KNOWS_ROUTE] = ""
    scope.rc = Code("-1", INT)
    new = "request.has_route"
    if CALLED_BY_PATH in scope.constants:  # a registrar's calls bring our own Route
        new = 'request.message.named("Route")'
    if up is None:
        return Code(f"request.came_by_our_route or {new}", BOOL, OR)
    return Code("request.came_by_our_route" if up else new, BOOL)


def next_hop(scope: Scope, call: Call) -> Code:
    """`setdsturi("sip:10.0.0.1")`."""
    if call.name == "resetdsturi":
        forget_hop(scope)
        return TRUE
    set_hop(scope, argument(scope, call.arguments[0]))
    return TRUE


def from_listener(scope: Scope, call: Call) -> Code:
    """`force_send_socket(udp:10.0.0.1:5060)`."""
    scope.remark(f"{text_of(call)}: sipherd picks the send socket by destination", COMFORT)
    return TRUE


def is_armed(scope: Scope, call: Call) -> Code:
    """`t_is_set("failure_route")`."""
    name = first(scope, call).partition("_")[0]
    armed = scope.path.branches if name == "branch" else scope.path.failures
    return TRUE if armed - {""} and name != "onreply" else FALSE


def append_branch(scope: Scope, call: Call) -> Code:
    """`append_branch()` after a failure needs nothing; with a URI it is one more target."""
    if not call.arguments:
        return TRUE
    return scope.missing(text_of(call), "add the branch to the targets passed to relay()", CALLS)


def timeouts(scope: Scope, call: Call) -> Code:
    """`t_set_fr(15000)`."""
    said = [
        f"{name}={int(text) / 1000:g}"
        for at, name in enumerate(("timeout", "silence"))
        if (text := first(scope, call, at)).isdigit() and int(text)
    ]
    if said:
        scope.remark(f"request.relay({', '.join(said)}) must be used for later relays", CALLS)
    return TRUE


def gateway_login(scope: Scope, call: Call) -> Code:
    """`uac_auth()`: a gateway's username and password answer a challenge."""
    scope.remark("set the gateway's username and password in sipherd.toml", CALLS)
    return FALSE
