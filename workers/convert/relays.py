"""Translation of routing calls: location lookup, gateways, next hops, relay and failover."""

from __future__ import annotations

import re
from typing import Final

from workers.convert.arguments import argument_text, translate_argument
from workers.convert.assignments import emit_clear_next_hop, emit_set_next_hop
from workers.convert.called_routes import (
    consume_next_relay_setting,
    emit_branch_routes,
    emit_failure_routes,
)
from workers.convert.code import (
    ANY,
    BOOL,
    COMPARED,
    FALSE,
    INT,
    LOOKUP_FAILURE_CODE,
    NOTHING,
    OR,
    TRUE,
    PythonExpression,
    as_bytes,
    as_int,
    bytes_literal,
    concatenate_as_bytes,
    constant_value,
    format_text_argument,
    quote_python_string,
)
from workers.convert.failover import LOAD_BALANCER_GROUPS, format_failover_statuses_arg
from workers.convert.grammar import Call, format_expression
from workers.convert.layout import IfNode
from workers.convert.mappings import CALLS, COMFORT, SAFETY
from workers.convert.matching import build_status_test
from workers.convert.scope import (
    BY_PRIORITY,
    BY_WEIGHT,
    CALLED_BY_PATH,
    CHANGES_URI,
    CHECKS_PRELOADED_ROUTE,
    DISPATCHER_FROM_FILE,
    FAILURE,
    KAMAILIO,
    LOOKUP_FAILED,
    REPLY,
    REQUEST,
    REWRITES_URI,
    StatementNeededError,
    TranslationScope,
)
from workers.convert.variables import build_request_uri_code, translate_format_string


def convert_lookup(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `lookup("location")` into `request.lookup()`, which sets the relay targets."""
    if _uses_other_table(scope, call):
        return FALSE
    uri = translate_argument(scope, call.arguments[2]).text if len(call.arguments) > 2 else ""
    if not uri and "targets" in scope.path.uri_variables:
        uri = build_request_uri_code(scope)
    hops = scope.path.destination_variables & {"next_hop", "gateways"}
    is_changed = "targets" in scope.path.uri_variables
    scope.path.set_fact_fields(where="targets", uri="targets")
    scope.rc = PythonExpression("-1", INT) if uri else LOOKUP_FAILURE_CODE
    found = PythonExpression(f"request.lookup({uri})", "list")
    if is_changed:  # if there is no binding, keep the URI set by `$ru =`
        scope.emit_line(f"phones = {found.text}")
        scope.write_variable(
            "targets", PythonExpression(f"phones or {scope.read_variable('targets').text}", "list")
        )
    code = (
        PythonExpression("phones", "list")
        if is_changed
        else scope.capture_in_variable("targets", found)
    )
    if hops and scope.conditional:
        raise StatementNeededError
    if hops:  # a successful lookup replaces the next hop and gateways
        scope.emit_side_effects(code)
        code = code if is_changed else scope.read_variable("targets")
        assigned = set(scope.function.assigned_variables)
        for each in sorted(hops):
            if scope.is_variable_read(each):
                outer, scope.nodes = scope.nodes, []
                scope.write_variable(each, bytes_literal("") if each == "next_hop" else NOTHING)
                made, scope.nodes = scope.nodes, outer
                scope.nodes.append(IfNode(code, made, []))
        scope.function.assigned_variables = assigned  # if the lookup fails, they keep their values
    return code


def _uses_other_table(scope: TranslationScope, call: Call) -> bool:
    """Return True if a lookup uses a table that the script never saves to, such as "aliases"."""
    saved = scope.previous_variables.get(REGISTRATION_TABLES)
    table = argument_text(scope, call)
    if table in ("", "location", *(saved.value_types if saved else ())):
        return False
    scope.add_report_note(
        f"{format_expression(call)}: nothing is saved there; sipherd has one location table", CALLS
    )
    return True


REGISTRATION_TABLES: Final = "tables of registrations"


def convert_registered(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `registered()` into a location lookup that does not change the relay targets."""
    if _uses_other_table(scope, call):
        return FALSE
    uri = translate_argument(scope, call.arguments[1]).text if len(call.arguments) > 1 else ""
    return PythonExpression(f"request.lookup({uri})", "list")


def convert_relay(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `t_relay()`, using the destination that the preceding statements have set."""
    if scope.function.context == REPLY:
        return scope.report_unsupported(
            format_expression(call), "responses are routed by Via and cannot be relayed", CALLS
        )
    _relay_to_address(scope, call)
    emit_branch_routes(scope)
    where = sorted(map(str, scope.path.destination_variables))
    if where == ["gateways"]:
        _relay_to_gateways(scope, consume_next_relay_setting(scope, "gateways"))
    elif "gateways" in where:
        _relay_to_gateways_or_targets(scope, where)
    else:
        _relay(scope, where)
    scope.path.set_fact_fields(acted=True, where="", failure="", branch="")
    return TRUE


def _relay_to_address(scope: TranslationScope, call: Call) -> None:
    """Set the next hop from a relay call's address argument, as in `forward("10.0.0.1", 5060)`."""
    said = [
        argument_text(scope, call, at).removeprefix("sip:") for at in range(len(call.arguments))
    ]
    if len(said) > 1 and said[1].isdigit() and re.fullmatch(r"[a-z][\w-]*", said[0], re.I):
        said[0] += f":{said[1]}"  # a host name without a dot, as in a container network
    places = [(at, found) for at, each in enumerate(said) if (found := _ADDRESS.fullmatch(each))]
    if not places:
        return
    at, found = places[0]
    following = said[at + 1] if len(said) > at + 1 else ""
    port = found[3] or (following if re.fullmatch(r"\d+|\$.+", following) else "")
    named = re.search(r"_(tcp|tls|sctp)$", call.name)
    transport = found[1] or (named[1] if named else "")
    hop = f"sip:{found[2]}{port and f':{port}'}{transport and f';transport={transport}'}"
    scope.write_variable("next_hop", translate_format_string(scope, hop))
    scope.path.set_fact_fields(where="next_hop")


_ADDRESS: Final = re.compile(
    r"(?:(udp|tcp|tls|sctp|ws|wss):)?"
    r"([^:;\[\]]*[.$][^:;\[\]]*|\[[^\]]+\]|(?:(?<=:)|(?=[\w-]+:\d))[a-zA-Z][\w-]*)"
    r"(?::(\d+|\$[^:;]+))?"
)


def _relay(scope: TranslationScope, where: list[str]) -> None:
    ways = {"" if each == LOOKUP_FAILED else each for each in where}
    if ways == {""}:
        text = "request.relay()"
        _note_repeated_relay(scope)
    elif ways <= {"", "targets"}:
        targets = scope.read_variable("targets").text.removesuffix(', b"")')
        text = f"request.relay({targets}{' or None' if LOOKUP_FAILED in where else ''})"
    elif ways == {"next_hop"}:
        hop = consume_next_relay_setting(scope, "next_hop")
        text = f"request.relay([target_for({build_request_uri_code(scope)}, next_hop={hop})])"
    else:
        is_set = "targets" in where or "targets" in scope.path.uri_variables
        targets = scope.read_variable("targets").text if is_set else "None"
        text = (
            f"request.relay(way_of(request, {targets}, "
            f"{consume_next_relay_setting(scope, 'next_hop')}))"
        )
    _emit_relay_call(scope, text, "outcome")


def _note_repeated_relay(scope: TranslationScope) -> None:
    """Warn in the report about a `t_relay()` in a failure_route that sets no new destination.

    The original server reuses the previous destination there, but the generated code relays to the
    Request-URI.
    """
    is_changed = any("host=" in getattr(node, "text", "") for node in scope.nodes)
    if scope.function.context == FAILURE and not is_changed:
        scope.add_report_note(
            "t_relay() reused the last destination; this uses the Request-URI", CALLS
        )


def _relay_to_gateways_or_targets(scope: TranslationScope, where: list[str]) -> None:
    """Emit a relay for a point in the script where gateways may or may not have been selected.

    The generated `if` relays to the gateways if there are any, and otherwise to the targets, next
    hop or Request-URI.
    """
    name = consume_next_relay_setting(scope, "gateways")
    others = [each for each in where if each != "gateways"]
    path, outer = scope.path, scope.nodes
    scope.nodes, scope.path = [], path.with_destination(["gateways"])
    _relay_to_gateways(scope, name)
    chosen = scope.nodes
    scope.nodes, scope.path = [], path.with_destination(others)
    _relay(scope, others)
    other, scope.nodes, scope.path = scope.nodes, outer, path
    scope.nodes.append(IfNode(PythonExpression(name), chosen, other))


def _relay_to_gateways(scope: TranslationScope, name: str) -> None:
    given = _failover_suffix(scope)
    limits = (
        scope.previous_variables.get(GATEWAY_ATTEMPT_LIMIT)
        or scope.get_variable_usage(GATEWAY_ATTEMPT_LIMIT)
    ).value_types
    if len(limits) == 1 and "at_most" not in given and (limit := next(iter(limits))).isdigit():
        given = f", at_most={limit}{given}"
    keys = (
        scope.previous_variables.get(GATEWAY_HASH_KEY) or scope.get_variable_usage(GATEWAY_HASH_KEY)
    ).value_types
    if len(keys) == 1 and (key := next(iter(keys))):
        given = f", key={key}{given}"
    if scope.is_variable_assigned(RESOURCE):
        given += f", resource={scope.read_variable(RESOURCE).text}"
    _emit_relay_call(scope, f"request.relay_to({name}{given})", "way")


def _emit_relay_call(scope: TranslationScope, text: str, name: str) -> None:
    """Emit a relay call, followed by the code of any failure_route set by t_on_failure().

    The call is awaited only if later code needs its outcome, which is then stored in the variable
    `name`.
    """
    is_armed = any(
        scope.route_has_effect("failure_route", each) for each in scope.path.armed_failure_routes
    )
    unplaced = scope.function.no_gateway_nodes if name == "way" else None
    if unplaced:
        scope.function.no_gateway_statements = []
    if not is_armed and name == "outcome":
        scope.emit_line(text)
        return
    if not is_armed and not unplaced and not scope.function.continues_without_gateway:
        scope.emit_line(f"await {text}")
        return
    scope.emit_line(f"{name} = await {text}")
    emit_failure_routes(scope, name, unplaced)


def _failover_suffix(scope: TranslationScope) -> str:
    """Return the `relay_to()` argument that lists the status codes that cause failover.

    The result looks like ", try_next={408, 503}". It is "" if the script's codes equal the default.
    """
    found = format_failover_statuses_arg(
        scope, sorted(map(str, scope.path.armed_failure_routes - {""}))
    )
    return f", {found}" if found else ""


def convert_t_on_failure(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `t_on_failure("X")`, which arms a failure_route for the next relay."""
    name = argument_text(scope, call)
    scope.path.set_fact_fields(failure=name if ("failure_route", name) in scope.blocks else "")
    # a calling route may need to know it
    scope.get_variable_usage("on_failure").value_types.add(ANY)
    # for places where the armed route is only known at run time
    if scope.is_variable_read_in_route("on_failure"):
        is_of_use = scope.route_has_effect("failure_route", name)
        value = scope.names["failure_route", name] if is_of_use else "None"
        scope.write_variable("on_failure", PythonExpression(value, ANY))
    return TRUE


def convert_t_on_branch(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `t_on_branch("X")`, which arms a branch_route for the next relay."""
    scope.path.set_fact_fields(branch=argument_text(scope, call))
    return TRUE


def convert_t_on_reply(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `t_on_reply("X")` by storing the route for the policy's `on_reply()` to call."""
    name = argument_text(scope, call)
    if scope.route_has_effect("onreply_route", name):
        scope.get_variable_usage(ARMED_REPLY_ROUTES).value_types.add(name)
        scope.emit_line(f'request.values["on_reply"] = {scope.names["onreply_route", name]}')
    # a route that only logs still replaces the previous one
    elif scope.is_variable_assigned(ARMED_REPLY_ROUTES):
        scope.emit_line('request.values.pop("on_reply", None)')
    return TRUE


ARMED_REPLY_ROUTES: Final = "routes for answers that do something"


def convert_check_status(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `t_check_status("486|408")` and related tests of the response."""
    owner = {REPLY: "reply", FAILURE: "outcome"}.get(scope.function.context)
    if owner is None:
        return scope.report_unsupported(
            format_expression(call), "use the outcome of await request.relay()", CALLS
        )
    if call.name == "t_check_status":
        return build_status_test(scope, f"{owner}.status", argument_text(scope, call))
    if owner == "reply":
        return TRUE if call.name in ("t_any_replied", "t_branch_replied") else FALSE
    if call.name in ("t_branch_timeout", "t_any_timeout", "t_local_replied"):
        return PythonExpression(f"{owner}.status == 408", BOOL, COMPARED)
    return PythonExpression(f"{owner}.response is not None", BOOL, COMPARED)


def _is_first_attempt(scope: TranslationScope) -> bool:
    """Return True if this point of the script can be reached before the request is relayed.

    Return False in a failure_route, and in a route that is only called after a relay or reply.
    """
    return scope.function.context == REQUEST and scope.path.replied_or_relayed_values != {True}


def is_retry_of_exhausted_set(scope: TranslationScope, call: Call) -> bool:
    """Return True if a `load_balance()` call after a failure has no gateway left to try.

    That is the case when relay_to() has already tried all gateways of the same set.
    """
    balanced = scope.previous_variables.get(LOAD_BALANCER_GROUPS)
    is_next = not _is_first_attempt(scope) and call.name in ("load_balance", "lb_start")
    return is_next and balanced is not None and argument_text(scope, call) in balanced.value_types


def convert_select_gateway(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate a gateway selection such as `ds_select_dst(1, 4)` into the set for relay_to()."""
    name = call.name
    if is_retry_of_exhausted_set(scope, call):
        return FALSE
    if name in ("route_to_carrier", "route_to_gw"):
        return scope.report_unsupported(
            format_expression(call), "routes() selects by dr_rules, not by name", CALLS
        )
    needed = ""  # load_balancer resource that the gateway must have
    _record_group(scope, argument_text(scope, call))
    if name.startswith("ds_"):
        group = (
            translate_argument(scope, call.arguments[0]) if call.arguments else bytes_literal("1")
        )
        made = _gateway_set_name(
            "dispatcher-" if DISPATCHER_FROM_FILE in scope.constants else "dispatcher:", group
        )
        limit = argument_text(scope, call, 2)
        if KAMAILIO not in scope.constants:  # `"f", , 3`, or `"fM3"` in older versions
            limit = argument_text(scope, call, 4) or limit.rpartition("M")[2].strip()
        if name.endswith("domain"):
            scope.constants[REWRITES_URI] = ""
    elif name in ("load_balance", "lb_start"):
        group = (
            translate_argument(scope, call.arguments[0]) if call.arguments else bytes_literal("1")
        )
        made = _gateway_set_name("load_balancer:", group)
        if _is_first_attempt(scope):
            scope.get_variable_usage(LOAD_BALANCER_GROUPS).value_types.add(
                argument_text(scope, call)
            )
        if ";" in argument_text(scope, call, 1):
            return scope.report_unsupported(
                format_expression(call), "relay_to(resource=) accepts only one resource", CALLS
            )
        if len(call.arguments) > 1:
            needed = format_text_argument(as_bytes(translate_argument(scope, call.arguments[1])))
    else:
        made = PythonExpression(f"request.routes({_group(scope, call)})")
        scope.constants[CHANGES_URI] = ""
    is_dispatcher = name.startswith("ds_")
    scope.get_variable_usage(GATEWAY_ATTEMPT_LIMIT).value_types.add(limit if is_dispatcher else "")
    _apply_dispatcher_algorithm(scope, call, argument_text(scope, call, 1) if is_dispatcher else "")
    if "targets" in scope.path.uri_variables:
        scope.emit_line(f"take_uri(request, {build_request_uri_code(scope)})")
        scope.path.set_fact_fields(uri="")
    scope.path.set_fact_fields(where="gateways")
    if needed or scope.is_variable_assigned(RESOURCE):
        scope.write_variable(RESOURCE, PythonExpression(needed or '""', ANY))
    scope.write_variable("gateways", made._replace(kind=ANY))
    return TRUE


def _apply_dispatcher_algorithm(scope: TranslationScope, call: Call, how: str) -> None:
    """Map the algorithm number of `ds_select_dst()` to sipherd's gateway selection.

    A hash algorithm becomes the `key` argument of `relay_to()`. The priority and weight algorithms
    become gateway settings.
    """
    if how == "8":
        scope.constants[BY_PRIORITY] = ""
    if how in ("9", "11"):
        scope.constants[BY_WEIGHT] = ""
    if how == "7":
        scope.add_report_note("pass the value of hash_pvar as relay_to(key=)", CALLS)
    key = DISPATCHER_HASH_KEYS.get(how, "")
    scope.get_variable_usage(GATEWAY_HASH_KEY).value_types.add(key)
    kept = scope.previous_variables.get(GATEWAY_HASH_KEY)
    if key and kept and len(kept.value_types) > 1:
        scope.add_report_note(
            f"{format_expression(call)}: use relay_to(key={key}) for the same affinity", CALLS
        )


DISPATCHER_HASH_KEYS: Final = {
    "0": "request.message.call_id",
    "1": "request.message.from_uri",
    "2": "request.message.to_uri",
    "3": "request.uri.raw",
    "5": "claimed_user(request)",
}


def _group(scope: TranslationScope, call: Call) -> str:
    group = as_int(translate_argument(scope, call.arguments[0])).text if call.arguments else ""
    return f"group={group}" if group.isdigit() or "$" in argument_text(scope, call) else ""


def _gateway_set_name(beginning: str, group: PythonExpression) -> PythonExpression:
    found = constant_value(as_bytes(group))
    if found is not None:
        return PythonExpression(quote_python_string(f"{beginning}{found}"), "text")
    return concatenate_as_bytes([bytes_literal(beginning), group])


def convert_next_gateway(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `ds_next_dst()` and similar calls into a constant.

    It is True before the first relay. After a failure it is False, because sipherd's relay() or
    relay_to() has already tried all destinations.
    """
    return TRUE if _is_first_attempt(scope) else FALSE


def convert_is_from_gateway(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `ds_is_from_list()` and similar into a test that the source is a known gateway.

    The generated test accepts a gateway of any set, even if the script named a specific set.
    """
    if scope.function.context == REPLY:
        return scope.report_unsupported(
            format_expression(call), "use reply.target for the response's source", CALLS
        )
    if call.name == "goes_to_gw":
        return scope.report_unsupported(
            format_expression(call), "the destination cannot be tested for being a gateway", SAFETY
        )
    names_address = call.name in ("ds_is_in_list", "lb_is_destination", "dr_is_gw")
    if names_address and argument_text(scope, call) not in ("$si", ""):
        return scope.report_unsupported(
            format_expression(call), "only the source address can be checked", SAFETY
        )
    place = 2 if call.name in ("ds_is_in_list", "lb_is_destination") else 0
    group = argument_text(scope, call, place)
    _record_group(scope, group)
    kept = scope.previous_variables.get(GATEWAY_GROUPS)
    if group not in ("", "-1") and kept and len(kept.value_types) > 1:
        return scope.report_unsupported(
            format_expression(call), "tell the sets apart by request.gateway.attrs", SAFETY
        )
    return PythonExpression("request.gateway is not None", BOOL, COMPARED)


GATEWAY_GROUPS: Final = "groups of gateways"
RESOURCE: Final = "needed"
GATEWAY_HASH_KEY: Final = "what requests for one gateway share"
GATEWAY_ATTEMPT_LIMIT: Final = "how many gateways of a dispatcher are tried"


def _record_group(scope: TranslationScope, group: str) -> None:
    """Record a gateway set that the script refers to by name or number."""
    if group and group != "-1":
        scope.get_variable_usage(GATEWAY_GROUPS).value_types.add(group)


def convert_loose_route(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `loose_route()` into a test of the Route header.

    An in-dialog request must have a Route that names this server. An out-of-dialog request is
    tested for a preloaded Route.
    """
    up = scope.path.in_dialog
    if up is not True and scope.function.context == REQUEST:
        scope.constants[CHECKS_PRELOADED_ROUTE] = ""
    scope.rc = PythonExpression("-1", INT)
    new = "request.has_route"
    # calls from the registrar carry this server's Path as their Route
    if CALLED_BY_PATH in scope.constants:
        new = 'request.message.named("Route")'
    if up is None:
        return PythonExpression(f"request.came_by_our_route or {new}", BOOL, OR)
    return PythonExpression("request.came_by_our_route" if up else new, BOOL)


def convert_setdsturi(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `setdsturi("sip:10.0.0.1")` and `resetdsturi()`."""
    if call.name == "resetdsturi":
        emit_clear_next_hop(scope)
        return TRUE
    emit_set_next_hop(scope, translate_argument(scope, call.arguments[0]))
    return TRUE


def convert_force_send_socket(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `force_send_socket()` into no code, and add a note to the conversion report.

    sipherd chooses the sending socket by the destination.
    """
    scope.add_report_note(
        f"{format_expression(call)}: sipherd picks the send socket by destination", COMFORT
    )
    return TRUE


def convert_t_is_set(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `t_is_set("failure_route")` and similar into True or False.

    The converter knows at this point which routes t_on_failure() and t_on_branch() have set.
    """
    name = argument_text(scope, call).partition("_")[0]
    armed = scope.path.armed_branch_routes if name == "branch" else scope.path.armed_failure_routes
    return TRUE if armed - {""} and name != "onreply" else FALSE


def convert_append_branch(scope: TranslationScope, call: Call) -> PythonExpression:
    """Drop an `append_branch()` without arguments; report a call with a URI as unsupported."""
    if not call.arguments:
        return TRUE
    return scope.report_unsupported(
        format_expression(call), "add the branch to the targets passed to relay()", CALLS
    )


def convert_t_set_fr(scope: TranslationScope, call: Call) -> PythonExpression:
    """Drop `t_set_fr(15000)`, with a report note that gives the equivalent relay timeouts."""
    said = [
        f"{name}={int(text) / 1000:g}"
        for at, name in enumerate(("timeout", "silence"))
        if (text := argument_text(scope, call, at)).isdigit() and int(text)
    ]
    if said:
        scope.add_report_note(
            f"request.relay({', '.join(said)}) must be used for later relays", CALLS
        )
    return TRUE


def convert_uac_auth(scope: TranslationScope, call: Call) -> PythonExpression:
    """Drop `uac_auth()`, with a note to configure the gateway's username and password."""
    scope.add_report_note("set the gateway's username and password in sipherd.toml", CALLS)
    return FALSE
