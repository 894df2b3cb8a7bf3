"""Translation of the dispatcher, load_balancer and drouting functions."""

from __future__ import annotations

import re
from typing import Final

from sipherd.converter.functions.shared_tables import declare_shared_table
from sipherd.converter.language.arguments import (
    ScriptFunctionTranslator,
    argument_text,
    reject_script_function_call,
    translate_argument,
    translate_argument_to_str,
)
from sipherd.converter.language.assignments import emit_lookup_and_assign_results
from sipherd.converter.language.flow_state import DataFlowFact
from sipherd.converter.language.scope import (
    ROUTING_PHASE_FAILURE,
    ROUTING_PHASE_REQUEST,
    SCRIPT_PROPERTY_DISPATCHES_BY_PRIORITY,
    SCRIPT_PROPERTY_DISPATCHES_BY_WEIGHT,
    SCRIPT_PROPERTY_USES_DISPATCHER_FILE,
    TranslationScope,
)
from sipherd.converter.language.variables import resolved_variable_name, translate_format_string
from sipherd.converter.output.code import (
    ADDITION_PRECEDENCE,
    BOOL_TYPE,
    COMPARISON_PRECEDENCE,
    INT_TYPE,
    NULLABLE_TYPES,
    TERNARY_PRECEDENCE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    concatenate,
    str_literal,
)
from sipherd.converter.runtime.values import to_int_or_zero
from sipherd.converter.script.grammar import FunctionCall, format_expression
from sipherd.converter.script.variable_syntax import parse_variable
from sipherd.converter.tables.functions import CONVERSION_BY_FUNCTION_NAME
from sipherd.converter.tables.mappings import SEVERITY_MINOR, SEVERITY_SECURITY

# What the hashing algorithms of dispatcher hash.
_HASH_KEY_BY_ALGORITHM: Final = {"0": "$ci", "1": "$fU@$fd", "2": "$tU@$td", "3": "$rU@$rd", "5": "$au"}
_URI_FAILOVER_CODE_BY_FUNCTION: Final = {
    "ds_next_domain": "next_gateway(request, in_uri=True)",
    "use_next_gw": "use_next_gateway(request)",
    "next_gw": "use_next_gateway(request, keeps_params=False)",
}
_SELECTED_BY_FACT_PREFIX: Final = "gateways are selected by "
_MODULE_BY_FUNCTION_PREFIX: Final = {"ds": "dispatcher", "lb": "load_balancer", "is": "drouting", "dr": "drouting"}


def _build_gateway_selection_expression(
    scope: TranslationScope, call: FunctionCall, code: str, *facts: str
) -> PythonExpression:
    """Wrap `code`, a Python call that selects a gateway, as a boolean expression. Also tell the
    converter's flow analysis that a gateway and a next hop are set from here on.
    """
    if scope.routing_phase not in (ROUTING_PHASE_REQUEST, ROUTING_PHASE_FAILURE):
        return reject_script_function_call(scope, call, "gateways are selected before the relay")
    _report_selection_by_two_modules(scope, call)
    scope.update_data_flow_facts(
        DataFlowFact.NEXT_HOP_SET, DataFlowFact.URI_OR_NEXT_HOP_CHANGED, DataFlowFact.GATEWAY_SELECTED, *facts
    )
    return PythonExpression(code, BOOL_TYPE)


def _report_selection_by_two_modules(scope: TranslationScope, call: FunctionCall) -> None:
    """Report a selection that replaces the failover list or the attributes of another module's."""
    mode = CONVERSION_BY_FUNCTION_NAME[call.name].conversion_mode
    fact = f"{_SELECTED_BY_FACT_PREFIX}{mode}"
    is_needed_later = scope.script.find_function_calls("t_on_failure") or scope.modparam("dispatcher.attrs_avp")
    if is_needed_later and set(scope.flow_state.facts_with_prefix(_SELECTED_BY_FACT_PREFIX)) - {fact}:
        scope.add_report_note(
            f"{call.name}() replaces the gateways that another module has selected:"
            " the earlier gateways can no longer be used for failover, marked down or read"
        )
    scope.update_data_flow_facts(fact)


def _build_skip_argument(scope: TranslationScope, module: str) -> str:
    """Return the `skip=` argument of `select_gateways()` as Python code. Unresponsive gateways are
    skipped only if the Kamailio or OpenSIPS script has them pinged. Otherwise no gateway is
    skipped.
    """
    if module == "dispatcher":
        is_pinged = scope.is_modparam_enabled("dispatcher.ds_ping_interval") and (
            scope.modparam("dispatcher.ds_probing_mode") in ("1", "3")
            or bool(scope.script.find_function_calls("ds_mark_dst"))
        )
    else:
        is_pinged = not scope.is_kamailio and scope.modparam(f"{module}.probing_interval") != "0"
    return f'skip="{"unresponsive" if is_pinged else "none"}"'


def _gateway_set_name(scope: TranslationScope, module: str, group: PythonExpression) -> str:
    """Return Python code for the name of the gateway set that corresponds to a module's group ID."""
    is_listed = module == "dispatcher" and SCRIPT_PROPERTY_USES_DISPATCHER_FILE in scope.constants
    return concatenate([str_literal(f"{module}{'-' if is_listed else ':'}"), group]).text


def _convert_dispatch(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `ds_select_dst(1, 4)` and `ds_select_domain(1, 4)`."""
    group = translate_argument_to_str(scope, call)
    name, flags = _gateway_set_name(scope, "dispatcher", group), argument_text(scope, call, 2)
    has_failover = "f" in flags.lower() or to_int_or_zero(scope.modparam("dispatcher.flags")) & 2
    limit = re.sub(r"\D", "", flags) or argument_text(scope, call, 4) if has_failover else "1"
    is_in_uri = call.name.endswith("domain")
    arguments = [
        name,
        f"limit={int(limit)}" if limit.isdigit() else "",
        "in_uri=True" if is_in_uri else "",
        _build_algorithm_argument(scope, argument_text(scope, call, 1), name),
        _build_skip_argument(scope, "dispatcher"),
    ]
    for parameter, default in (("use_default", "0"), ("force_dst", "1")):
        if scope.modparam(f"dispatcher.{parameter}") not in ("", default):
            scope.add_report_note(f"{format_expression(call)}: {parameter} is not converted")
    code = f"select_gateways(request, {', '.join(filter(None, arguments))})"
    selection = _build_gateway_selection_expression(
        scope, call, code, *[DataFlowFact.GATEWAY_IN_REQUEST_URI] * is_in_uri
    )
    count = 'len(request.values["gateways"]) + 1' if has_failover else "0"
    outputs = _dispatcher_result_variables(scope, group, PythonExpression(count, INT_TYPE, ADDITION_PRECEDENCE))
    return emit_lookup_and_assign_results(scope, selection.text, outputs) if outputs else selection


def _build_algorithm_argument(scope: TranslationScope, algorithm: str, set_name_code: str) -> str:
    """Return Python code for the `select_gateways()` argument that implements a dispatcher
    algorithm. Return "" if none is needed, because the set's own order, priorities or weights
    select the gateway.
    """
    if algorithm == "4":
        declare_shared_table(scope, "round_robin", 0, has_computed_keys=False)
        return f"turn=advance_round_robin_counter(request, {set_name_code})"
    if algorithm == "8" or (algorithm == "9" and not scope.is_kamailio):
        scope.constants[SCRIPT_PROPERTY_DISPATCHES_BY_PRIORITY] = ""
        selections = scope.script.find_function_calls("ds_select_dst", "ds_select_domain")
        if {each.argument_text(1) for each in selections} - {algorithm, "4"}:
            text = "priorities now apply to all dispatcher sets, also to those with other algorithms"
            scope.add_report_note(text)
    elif algorithm in ("9", "11"):
        scope.constants[SCRIPT_PROPERTY_DISPATCHES_BY_WEIGHT] = ""
    is_from_table = SCRIPT_PROPERTY_USES_DISPATCHER_FILE not in scope.constants
    if algorithm == "9" and scope.is_kamailio and is_from_table:
        text = "weights are relative here; in Kamailio, one gateway gets what is missing to 100"
        scope.add_report_note(text, SEVERITY_MINOR)
    key = _HASH_KEY_BY_ALGORITHM.get(algorithm, "")
    if algorithm == "7":
        key = scope.modparam("dispatcher.hash_pvar")
    elif to_int_or_zero(scope.modparam("dispatcher.flags")) & 1:
        key = key.partition("@")[0]  # this flag hashes only the user
    if algorithm == "5":  # requests without credentials have no key
        return f"key={translate_format_string(scope, key).text}"
    return key and f"key={as_str(translate_format_string(scope, key)).text}"


def _dispatcher_result_variables(
    scope: TranslationScope, group: PythonExpression, count: PythonExpression
) -> dict[str, PythonExpression]:
    """Return the value for each script variable that the dispatcher module sets after a selection:
    the ID of the gateway set, or its number of gateways. Variables that the script never reads are
    left out.
    """
    context = scope.modparam("dispatcher.xavp_ctx") or "_dsctx_"
    reads_context = any(context in each.argument for each in scope.script.find_variable_reads("xavp"))
    outputs = {
        scope.modparam("dispatcher.grp_avp"): as_int(group),
        scope.modparam("dispatcher.cnt_avp"): count,
        f"$xavp({context}=>cnt)" if reads_context else "": count,
    }
    return {target: value for target, value in outputs.items() if _script_reads_variable(scope, target)}


def _script_reads_variable(scope: TranslationScope, variable: str) -> bool:
    return variable.startswith("$") and scope.is_variable_read(resolved_variable_name(scope, parse_variable(variable)))


def _convert_load_balance(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `lb_start()` and `load_balance()`. Both select a gateway. If one was already
    selected for this request, `load_balance()` fails over to the next one instead.
    """
    name = _gateway_set_name(scope, "load_balancer", translate_argument_to_str(scope, call))
    if (
        scope.script.find_function_calls("force_send_socket", "set_send_socket")
        or scope.script.assignments("fs", "socket_out")
        or scope.is_modparam_enabled("tm.disable_6xx_block")
    ):
        text = "a call with a send socket or disable_6xx_block is not counted as load"
        scope.add_report_note(text)
    continues = call.name != "lb_start" and scope.may_data_flow_fact_hold(DataFlowFact.GATEWAY_SELECTED)
    resource = translate_argument_to_str(scope, call, 1).text
    arguments = f"{name}, {resource}, {_build_skip_argument(scope, 'load_balancer')}"
    code = _build_gateway_selection_expression(scope, call, f"load_balance(request, {arguments})")
    text = f'next_gateway(request) if request.values.get("resource") else {code.text}'
    return PythonExpression(text, BOOL_TYPE, TERNARY_PRECEDENCE) if continues else code


def _convert_do_routing(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate drouting's `do_routing(1)`."""
    group = guard = ""
    if argument_text(scope, call):
        value = translate_argument(scope, call.arguments[0])
        group = f"group={as_int(value).text}"
        if value.kind in NULLABLE_TYPES:  # null is an error, not group 0
            guard = f"{value.as_parenthesized_operand(ADDITION_PRECEDENCE)} is not None and "
    elif not scope.modparam("drouting.default_group"):
        text = "do_routing() failed for a caller who is not in dr_groups; here group 0 applies"
        scope.add_report_note(text, SEVERITY_SECURITY)
    code = f"do_routing(request, request.routes({group}), {_build_skip_argument(scope, 'drouting')})"
    code = f"({guard}{code})" if guard else code
    return _build_gateway_selection_expression(scope, call, code, DataFlowFact.GATEWAY_IN_REQUEST_URI)


def _convert_load_gws(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate lcr's `load_gws(1)`, which leaves it to `next_gw()` to choose the first gateway."""
    number = f"{translate_argument_to_str(scope, call, 1).text}, " if argument_text(scope, call, 1) else ""
    group = as_int(translate_argument(scope, call.arguments[0])).text
    arguments = f"request.routes({number}group={group}), {_build_skip_argument(scope, 'lcr')}"
    _report_selection_by_two_modules(scope, call)
    scope.emit_line(f'request.values["gateways"] = request.select_gateways({arguments})')
    scope.return_code = PythonExpression('(1 if request.values["gateways"] else 2)', INT_TYPE)
    return TRUE_LITERAL


def _convert_next_gateway(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `ds_next_dst()` and similar."""
    scope.update_data_flow_facts(
        DataFlowFact.NEXT_HOP_SET, DataFlowFact.URI_OR_NEXT_HOP_CHANGED, DataFlowFact.GATEWAY_SELECTED
    )
    if call.name not in _URI_FAILOVER_CODE_BY_FUNCTION:
        return PythonExpression("next_gateway(request)", BOOL_TYPE)
    scope.update_data_flow_facts(DataFlowFact.GATEWAY_IN_REQUEST_URI)
    return PythonExpression(_URI_FAILOVER_CODE_BY_FUNCTION[call.name], BOOL_TYPE)


def _convert_mark_gateway(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `ds_mark_dst()`, `lb_disable_dst()` and `dr_disable()`."""
    state = argument_text(scope, call).lower()
    if state == "p" and scope.is_kamailio:
        return scope.skip_statement("it only starts pings, and sipherd pings every gateway")
    # OpenSIPS 2 spells it with a second h
    thresholds = (scope.modparam(f"dispatcher.ds_probing_thres{h}old") for h in ("h", "hh"))
    threshold = max(map(to_int_or_zero, thresholds)) or (1 if scope.is_kamailio else 3)
    if state[:1] in ("t", "p") and threshold > 1:
        text = f"instead of {threshold} marks, three timeouts or 503s in a row mark a gateway down"
        scope.add_report_note(text, SEVERITY_MINOR)
        return TRUE_LITERAL
    return PythonExpression("mark_gateway_down(request)", BOOL_TYPE)


def _convert_find_gateway(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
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
        group, flags = arguments_code[1:] if call.name == "dr_is_gw" else arguments_code[:2]
        host, port = "$si", "0" if "n" in flags else "$sp"
    else:
        host, port, group = arguments_code
    arguments = [
        as_str(translate_format_string(scope, host)).text,
        as_int(translate_format_string(scope, port or "0")).text,
    ]
    if module == "drouting" and group not in ("", "-1"):
        if not scope.can_await:
            return reject_script_function_call(scope, call, "an on_reply handler cannot wait")
        arguments.append(as_int(translate_format_string(scope, group)).text)
        code = f"(await is_gateway_of_type(request, {', '.join(arguments)}))"
        return PythonExpression(code, BOOL_TYPE)
    if module == "drouting" and not scope.is_kamailio:
        code = f"find_drouting_gateway(request, {', '.join(arguments)}) is not None"
        return PythonExpression(code, BOOL_TYPE, COMPARISON_PRECEDENCE)
    if group not in ("", "-1"):
        arguments.append(_gateway_set_name(scope, module, translate_format_string(scope, group)))
    elif module == "dispatcher" and SCRIPT_PROPERTY_USES_DISPATCHER_FILE in scope.constants:
        has_other_sets = scope.script.loads_any_module("load_balancer", "drouting", "lcr", "uac_registrant")
        if has_other_sets or scope.modparam("uac.reg_db_url"):
            return reject_script_function_call(
                scope, call, "name each set in request.find_gateway()", SEVERITY_SECURITY
            )
    else:
        arguments.append('"dr_gateways"' if module == "drouting" else f'"{module}"')
    if scope.is_kamailio and port not in ("", "0"):
        return PythonExpression(f"is_gateway(request, {', '.join(arguments)})", BOOL_TYPE)
    code = f"request.find_gateway({', '.join(arguments)})"
    if call.name == "ds_is_in_list" and scope.modparam("dispatcher.attrs_avp"):
        gateway = emit_lookup_and_assign_results(scope, code, {})
        scope.emit_conditional_line(gateway, f'request.values["gateway"] = {gateway.text}')
        return gateway
    return PythonExpression(f"{code} is not None", BOOL_TYPE, COMPARISON_PRECEDENCE)


CALL_TRANSLATORS_BY_MODE: Final[dict[str, ScriptFunctionTranslator]] = {
    "dispatch": _convert_dispatch,
    "load_balance": _convert_load_balance,
    "do_routing": _convert_do_routing,
    "load_gws": _convert_load_gws,
    "next_gateway": _convert_next_gateway,
    "mark_gateway": _convert_mark_gateway,
    "find_gateway": _convert_find_gateway,
}
