"""Translation of the dispatcher, load_balancer and drouting functions."""

from __future__ import annotations

import re
from typing import Final

from workers.convert.functions.destinations import report_ack_ignores_destination
from workers.convert.language.arguments import (
    CallTranslator,
    argument_text,
    reject_call,
    text_argument,
    translate_argument,
)
from workers.convert.language.flow_state import Fact
from workers.convert.language.scope import (
    FAILURE_ROUTE_CONTEXT,
    REQUEST_ROUTE_CONTEXT,
    SCRIPT_DISPATCHES_BY_PRIORITY_KEY,
    SCRIPT_DISPATCHES_BY_WEIGHT_KEY,
    SCRIPT_USES_DISPATCHER_FILE_KEY,
    TranslationScope,
)
from workers.convert.language.variables import translate_format_string
from workers.convert.output.code import (
    BOOL_TYPE,
    COMPARISON_PRECEDENCE,
    INT_TYPE,
    TERNARY_PRECEDENCE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    concatenate,
    str_literal,
)
from workers.convert.script.grammar import Call, format_expression
from workers.convert.tables.mappings import SEVERITY_MINOR, SEVERITY_SECURITY

# What the hashing algorithms of dispatcher hash.
_HASH_KEY_BY_ALGORITHM: Final = {
    "0": "$ci",
    "1": "$fU@$fd",
    "2": "$tU@$td",
    "3": "$rU@$rd",
    "5": "$au",
}
_ORDER_BY_ALGORITHM: Final = {
    "8": SCRIPT_DISPATCHES_BY_PRIORITY_KEY,
    "9": SCRIPT_DISPATCHES_BY_WEIGHT_KEY,
    "11": SCRIPT_DISPATCHES_BY_WEIGHT_KEY,
}
_DS_SELECT_ALGORITHM_PATTERN: Final = re.compile(
    r"""ds_select_(?:dst|domain)\s*\([^,]+,\s*["']?([^"',)\s]+)"""
)
_MODULE_BY_FUNCTION_PREFIX: Final = {
    "ds": "dispatcher",
    "lb": "load_balancer",
    "is": "drouting",
    "dr": "drouting",
}


def _build_gateway_selection(
    scope: TranslationScope, call: Call, arguments_code: str, *facts: str
) -> PythonExpression:
    if scope.context not in (REQUEST_ROUTE_CONTEXT, FAILURE_ROUTE_CONTEXT):
        return reject_call(scope, call, "gateways are selected before the relay")
    report_ack_ignores_destination(scope)
    scope.add_facts(Fact.NEXT_HOP_SET, Fact.URI_OR_NEXT_HOP_CHANGED, Fact.GATEWAY_SELECTED, *facts)
    return PythonExpression(f"select_gateways(request, {arguments_code})", BOOL_TYPE)


def _gateway_set_name(scope: TranslationScope, module: str, group: PythonExpression) -> str:
    """Return Python code for the name of the gateway set that corresponds to a module's group
    ID.
    """
    is_listed = module == "dispatcher" and SCRIPT_USES_DISPATCHER_FILE_KEY in scope.constants
    return concatenate([str_literal(f"{module}{'-' if is_listed else ':'}"), group]).text


def _convert_dispatch(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `ds_select_dst(1, 4)` and `ds_select_domain(1, 4)`."""
    arguments_code = [_gateway_set_name(scope, "dispatcher", text_argument(scope, call))]
    algorithm, flags = argument_text(scope, call, 1), argument_text(scope, call, 2)
    module_flags = scope.modparam("dispatcher.flags")
    has_failover = "f" in flags.lower() or (module_flags.isdigit() and int(module_flags) & 2)
    limit = re.sub(r"\D", "", flags) or argument_text(scope, call, 4) if has_failover else "1"
    if limit:
        arguments_code.append(f"limit={int(limit)}" if limit.isdigit() else "")
    is_in_uri = call.name.endswith("domain")
    arguments_code.append("in_uri=True" if is_in_uri else "")
    key = (
        scope.modparam("dispatcher.hash_pvar")
        if algorithm == "7"
        else _HASH_KEY_BY_ALGORITHM.get(algorithm)
    )
    if key and algorithm != "7" and module_flags.isdigit() and int(module_flags) & 1:
        key = key.partition("@")[0]  # this flag hashes only the user
    if key:
        arguments_code.append(f"key={as_str(translate_format_string(scope, key)).text}")
    if algorithm in _ORDER_BY_ALGORITHM:
        scope.constants[_ORDER_BY_ALGORITHM[algorithm]] = ""
    if algorithm == "9" and scope.is_kamailio:
        text = "weights are relative here; in Kamailio, one gateway gets what is missing to 100"
        scope.add_report_note(text, SEVERITY_MINOR)
    if algorithm == "8" and len(set(_DS_SELECT_ALGORITHM_PATTERN.findall(scope.script_text))) > 1:
        text = "priorities now apply to all dispatcher sets, also to those with other algorithms"
        scope.add_report_note(text)
    for name, default in (("use_default", "0"), ("force_dst", "1")):
        if scope.modparam(f"dispatcher.{name}") not in ("", default):
            scope.add_report_note(f"{format_expression(call)}: {name} is not converted")
    return _build_gateway_selection(
        scope,
        call,
        ", ".join(filter(None, arguments_code)),
        *[Fact.GATEWAY_IN_REQUEST_URI] * is_in_uri,
    )


def _convert_load_balance(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `lb_start(1, "pstn")`; `load_balance()` continues a selection if there is one."""
    name = _gateway_set_name(scope, "load_balancer", text_argument(scope, call))
    continues = call.name != "lb_start" and scope.may_have_fact(Fact.GATEWAY_SELECTED)
    code = _build_gateway_selection(
        scope, call, f"{name}, resource={text_argument(scope, call, 1).text}"
    )
    text = f'next_gateway(request) if "gateways" in request.values else {code.text}'
    return PythonExpression(text, BOOL_TYPE, TERNARY_PRECEDENCE) if continues else code


def _convert_do_routing(scope: TranslationScope, call: Call) -> PythonExpression:
    group = ""
    if argument_text(scope, call):
        group = f"group={as_int(translate_argument(scope, call.arguments[0])).text}"
    return _build_gateway_selection(
        scope,
        call,
        f"request.routes({group})",
        Fact.GATEWAY_IN_REQUEST_URI,
        Fact.GATEWAY_FROM_DR_RULES,
    )


def _convert_load_gws(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate lcr's `load_gws(1)`, which leaves it to `next_gw()` to choose the first gateway."""
    number = f"{text_argument(scope, call, 1).text}, " if argument_text(scope, call, 1) else ""
    group = as_int(translate_argument(scope, call.arguments[0])).text
    routes = f"request.routes({number}group={group})"
    scope.emit_line(f'request.values["gateways"] = request.select_gateways({routes})')
    scope.return_code = PythonExpression('(1 if request.values["gateways"] else 2)', INT_TYPE)
    return TRUE_LITERAL


def _convert_next_gateway(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `ds_next_dst()` and similar."""
    is_in_uri, is_by_rules = call.name == "ds_next_domain", call.name.endswith("gw")
    scope.add_facts(
        Fact.NEXT_HOP_SET,
        Fact.URI_OR_NEXT_HOP_CHANGED,
        Fact.GATEWAY_SELECTED,
        *[Fact.GATEWAY_IN_REQUEST_URI, Fact.GATEWAY_FROM_DR_RULES][: is_in_uri + 2 * is_by_rules],
    )
    return PythonExpression(f"next_gateway(request{', in_uri=True' * is_in_uri})", BOOL_TYPE)


def _convert_find_gateway(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `ds_is_from_list(1)`, `ds_is_in_list("$si", "$sp", 1)` and `is_from_gw()`."""
    module = _MODULE_BY_FUNCTION_PREFIX[call.name[:2]]
    arguments_code = [argument_text(scope, call, at) for at in range(3)]
    if call.name == "ds_is_from_list":
        host = "$si"
        port = "0" if arguments_code[1] in ("1", "3") else "$sp"
        group = arguments_code[0]
        if arguments_code[1] in ("0", "1"):
            scope.add_report_note("the gateway matches on any transport", SEVERITY_MINOR)
    elif module == "drouting":
        host, port, group = "$si", "0" if "n" in arguments_code else "$sp", ""
    else:
        host, port, group = arguments_code
    arguments = [
        as_str(translate_format_string(scope, host)).text,
        as_int(translate_format_string(scope, port or "0")).text,
    ]
    if group not in ("", "-1"):
        arguments.append(_gateway_set_name(scope, module, translate_format_string(scope, group)))
    elif module == "dispatcher" and SCRIPT_USES_DISPATCHER_FILE_KEY in scope.constants:
        if re.search(r"\b(?:load_balancer|drouting|lcr)\.so", scope.script_text):
            return reject_call(
                scope, call, "name each set in request.find_gateway()", SEVERITY_SECURITY
            )
    else:
        arguments.append('"dr_gateways"' if module == "drouting" else f'"{module}"')
    if scope.is_kamailio and module == "dispatcher" and port not in ("", "0"):
        return PythonExpression(f"is_gateway(request, {', '.join(arguments)})", BOOL_TYPE)
    text = f"request.find_gateway({', '.join(arguments)}) is not None"
    return PythonExpression(text, BOOL_TYPE, COMPARISON_PRECEDENCE)


HANDLERS: Final[dict[str, CallTranslator]] = {
    "dispatch": _convert_dispatch,
    "load_balance": _convert_load_balance,
    "do_routing": _convert_do_routing,
    "load_gws": _convert_load_gws,
    "next_gateway": _convert_next_gateway,
    "find_gateway": _convert_find_gateway,
}
