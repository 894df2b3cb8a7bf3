"""Translation of the script functions that compute, test or store values."""

from __future__ import annotations

import re
from typing import Final

from sipherd.converter.functions.external_lookups import (
    convert_http_client_query,
    convert_rest_request,
    convert_sql_query,
    convert_subscriber_query,
)
from sipherd.converter.functions.log_lines import LEVEL_BY_FUNCTION, convert_log
from sipherd.converter.functions.shared_tables import declare_shared_table
from sipherd.converter.language.arguments import (
    ScriptFunctionTranslator,
    argument_text,
    literal_argument_text,
    translate_argument,
)
from sipherd.converter.language.assignments import emit_lookup_and_assign_results, emit_variable_assignment
from sipherd.converter.language.comparisons import build_is_null_condition
from sipherd.converter.language.flow_state import IN_DIALOG_REQUESTS_MASK, DataFlowFact
from sipherd.converter.language.matching import translate_posix_regex, validated_regex_literal
from sipherd.converter.language.scope import ROUTING_PHASE_REPLY, ROUTING_PHASE_REQUEST, TranslationScope
from sipherd.converter.language.script_variables import (
    build_avp_list_expression,
    generate_json_lookup_code,
    sql_result_key,
)
from sipherd.converter.language.transformations import translate_sed_substitution
from sipherd.converter.language.variable_reads import (
    MSG_APPLY_CHANGES_USED_MARKER,
    python_expression_for_received_message,
)
from sipherd.converter.language.variables import translate_interpolated_string, translate_variable
from sipherd.converter.output.code import (
    ANY_TYPE,
    ATOM_PRECEDENCE,
    BOOL_TYPE,
    FALSE_LITERAL,
    INT_TYPE,
    NONE_LITERAL,
    STR_OR_INT_TYPE,
    STR_TYPE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    binary_operation,
    is_not_converted_placeholder,
    negate_expression,
    str_literal_value,
)
from sipherd.converter.runtime.values import parse_network
from sipherd.converter.script.grammar import FunctionCall, Literal, format_expression
from sipherd.converter.script.variable_syntax import parse_variable
from sipherd.converter.tables.mappings import SEVERITY_SECURITY

# Functions whose arguments are all strings; {0} and {1} stand for them.
_STRING_TEST_TEMPLATES: Final = {
    "starts_with": "{0}.startswith({1})",
    "ends_with": "{0}.endswith({1})",
    "cmp_str": "({0} == {1})",
    "cmp_istr": "({0}.lower() == {1}.lower())",
    "in_list": "({0} in filter(None, map(str.strip, {1}.split({2}))))",
    "is_numeric": 're.fullmatch("[0-9]+", {0})',
    "is_tel_number": r're.fullmatch(r"(\+[1-9]|[0-9])[0-9]*", {0})',
    "is_e164": r're.fullmatch(r"\+[0-9]{{2,15}}", {0})',
    "is_uri_user_e164": r're.match(r"[^:]*:\+[0-9]{{2,15}}@", {0})',
    "is_ip": 'is_ip_in_networks({0}, "0.0.0.0/0", "::/0")',
    "is_pure_ip": '(is_ip_in_networks({0}, "0.0.0.0/0", "::/0") and "[" not in {0})',
    "is_ipv4": 'is_ip_in_networks({0}, "0.0.0.0/0")',
    "is_ipv6": '(is_ip_in_networks({0}, "::/0") and "[" not in {0})',
    "is_ip_rfc1918": 'is_ip_in_networks({0}, "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")',
    "is_in_subnet": 'is_ip_in_networks({0}, *{1}.split(","))',
}


def _translate_string_arguments(scope: TranslationScope, call: FunctionCall) -> list[PythonExpression]:
    """Translate a call's arguments into string expressions. A null variable becomes "<null>" if it
    is embedded in a quoted string, and "" if it is the argument itself.
    """
    return [
        translate_interpolated_string(scope, literal_argument_text(scope, argument))
        if isinstance(argument, Literal)
        else as_str(translate_argument(scope, argument))
        for argument in call.arguments
    ]


def _report_unsupported_arguments(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    return scope.report_unsupported(format_expression(call), "unsupported arguments", SEVERITY_SECURITY)


def _convert_string_test(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate a script function that tests strings, such as `starts_with()` or `ends_with()`."""
    template = _STRING_TEST_TEMPLATES[call.name]
    expressions = _translate_string_arguments(scope, call)
    if len(expressions) != len(set(re.findall(r"\{\d\}", template))):
        return _report_unsupported_arguments(scope, call)
    networks = str_literal_value(expressions[1]) if call.name == "is_in_subnet" else None
    if networks is not None and not all(map(parse_network, networks.split(","))):
        reason = f"{networks} is not a list of IP networks"
        return scope.report_unsupported(format_expression(call), reason, SEVERITY_SECURITY)
    return PythonExpression(
        template.format(*(item.as_parenthesized_operand(ATOM_PRECEDENCE) for item in expressions)), BOOL_TYPE
    )


def _convert_operator(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate Kamailio's operators `strlen()`, `strempty()` and `selval()`."""
    if call.name == "selval":
        test = scope.translate_as_condition(call.arguments[0])
        yes, no = (scope.translate_value_expression(call.arguments[at]) for at in (1, 2))
        texts = (f'if_null({expression.text}, "")' for expression in (yes, no))
        return PythonExpression(f"({next(texts)} if {test.text} else {next(texts)})", STR_OR_INT_TYPE)
    text = as_str(scope.translate_value_expression(call.arguments[0]))
    if call.name == "strlen":
        return PythonExpression(f"len({text.text})", INT_TYPE)
    if (constant := str_literal_value(text)) is not None:
        return FALSE_LITERAL if constant else TRUE_LITERAL
    return negate_expression(text)


def _convert_search(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `search()` and `search_body()`. In their regular expressions, `^` and `$` match at
    the start and end of every line.
    """
    pattern = translate_posix_regex(scope, scope.translate_value_expression(call.arguments[0]), by_line=True)
    message = python_expression_for_received_message(scope)
    text = f"{message}.text" if call.name == "search" else f"decode({message}.body)"
    code = PythonExpression(f"matches({text}, {pattern.text}, re.I | re.M)", BOOL_TYPE)
    return pattern if is_not_converted_placeholder(pattern) else code


def _convert_search_hf(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `search_hf(name, pattern, flags)` for the first, the last or all header lines."""
    name, flags = argument_text(scope, call), argument_text(scope, call, 2)
    if not re.fullmatch(r"[\w.-]+", name) or "$" in flags:
        return _report_unsupported_arguments(scope, call)
    pattern = translate_posix_regex(scope, scope.translate_value_expression(call.arguments[1]), by_line=True)
    lines = f'{python_expression_for_received_message(scope)}.headers.get_all("{name}")'
    lines += {"f": "[:1]", "l": "[-1:]"}.get(flags[:1], "")
    code = f"any(matches(text, {pattern.text}, re.I | re.M) for text in {lines})"
    return pattern if is_not_converted_placeholder(pattern) else PythonExpression(code, BOOL_TYPE)


def _convert_pcre_match(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `pcre_match(text, pattern)` with the flags that the regex module's options set."""
    text = _translate_string_arguments(scope, call)[0]
    pattern = as_str(translate_argument(scope, call.arguments[1]))
    if (source := str_literal_value(pattern)) is not None:
        pattern = validated_regex_literal(scope, source)
    options = {"caseless": "re.I", "multiline": "re.M", "dotall": "re.S", "extended": "re.X"}
    flags = [options[option] for option in options if (scope.modparam(f"regex.pcre_{option}") or "0") != "0"]
    return PythonExpression(f"matches({text.text}, {pattern.text}, {' | '.join(flags) or 're.NOFLAG'})", BOOL_TYPE)


def _convert_is_present_hf(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `is_present_hf("Name")`. It tests the headers of the message as it was received,
    without the script's changes.
    """
    name = translate_interpolated_string(scope, argument_text(scope, call).rstrip(":"))
    if len(call.arguments) != 1 or not re.fullmatch(r"[\w.-]+", str_literal_value(name) or "variable"):
        return _report_unsupported_arguments(scope, call)
    return binary_operation(name, "in", PythonExpression(f"{python_expression_for_received_message(scope)}.headers"))


def _convert_apply_changes(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `msg_apply_changes()`. After this call, the script's reads of the request see the
    changes made so far, instead of the request as it was received.
    """
    if scope.routing_phase == ROUTING_PHASE_REPLY:
        reason = "reads see the received response; use reply.headers for the changed one"
        scope.add_report_note(f"msg_apply_changes(): {reason}")
        return TRUE_LITERAL
    if scope.routing_phase != ROUTING_PHASE_REQUEST:
        scope.skip_statement("msg_apply_changes() fails in a failure or branch route")
        return FALSE_LITERAL
    unrouted = scope.flow_state.request_types_where_fact_may_hold(DataFlowFact.NOT_RECORD_ROUTED)
    if scope.flow_state.restricted_to_request_types(~unrouted & ~IN_DIALOG_REQUESTS_MASK):
        scope.add_report_note("msg_apply_changes() fails in Kamailio after record_route(), not here")
    scope.get_variable_usage(MSG_APPLY_CHANGES_USED_MARKER).value_types.add(ANY_TYPE)
    scope.emit_line('request.values["applied changes"] = request.snapshot()')
    return TRUE_LITERAL


# -- variables ------------------------------------------------------------------------------------


def _avp_argument(scope: TranslationScope, call: FunctionCall, index: int = 0) -> tuple[str, str]:
    """Split an argument of avpops, such as "$avp(name)/g", into the variable and its flags."""
    match = re.fullmatch(r"(.*?)(?:/(\w+))?", argument_text(scope, call, index), re.S)
    assert match is not None
    return match[1] if match[1].startswith("$") else f"$avp({match[1]})", (match[2] or "").lower()


def _convert_is_set(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `is_avp_set("$avp(name)/flag")` and `pv_isset()`."""
    variable, flags = _avp_argument(scope, call)
    code = translate_variable(scope, variable)
    tests = {"s": "isinstance({}, str)", "n": "isinstance({}, int)", "e": '({} in ("", 0))'}
    if flags in tests:
        return PythonExpression(tests[flags].format(code.text), BOOL_TYPE)
    return _report_unsupported_arguments(scope, call) if flags else negate_expression(build_is_null_condition(code))


def _convert_unset(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `avp_delete("$avp(name)/g")` and `pv_unset()`."""
    variable, flags = _avp_argument(scope, call)
    parsed = parse_variable(variable)
    if flags not in ("", "g") or "*" in parsed.argument:
        return _report_unsupported_arguments(scope, call)
    if call.name == "pv_unset":
        emit_variable_assignment(scope, variable, NONE_LITERAL)
        return TRUE_LITERAL
    stack = build_avp_list_expression(scope, parsed)
    return PythonExpression(f"delete_avp({stack}, every={bool(flags)})", BOOL_TYPE)


def _convert_avp_subst(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate Kamailio's `avp_subst("$avp(name)", "/pattern/replacement/")`."""
    variable = argument_text(scope, call)
    if scope.is_kamailio and re.fullmatch(r"\$avp\([\w:-]+\)", variable):
        translate_variable(scope, variable)  # reports an AVP that only a module sets
        stack = PythonExpression(build_avp_list_expression(scope, parse_variable(variable)), STR_TYPE)
        rule = argument_text(scope, call, 1)
        if code := translate_sed_substitution(scope, stack, rule, "substitute_in_avp"):
            return PythonExpression(code.text, BOOL_TYPE)
    return scope.report_unsupported(format_expression(call), "use re.sub()", SEVERITY_SECURITY)


def _convert_printf(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `pv_printf("$var(x)", "text $rU")` and `avp_printf()`."""
    text = translate_interpolated_string(scope, argument_text(scope, call, 1))
    emit_variable_assignment(scope, argument_text(scope, call), text)
    return TRUE_LITERAL


def _convert_dialog_value(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `store_dlg_value(name, value)` and `fetch_dlg_value(name, variable)`."""
    name = as_str(translate_argument(scope, call.arguments[0])).text
    if call.name == "store_dlg_value":
        value = as_str(translate_argument(scope, call.arguments[1])).text
        scope.emit_line(f"set_dialog_variable(request, {name}, {value})")
        return TRUE_LITERAL
    return _emit_assignment_unless_null(
        scope, f"dialog_variable(request, {name})", argument_text(scope, call, 1), "str"
    )


def _emit_assignment_unless_null(scope: TranslationScope, code: str, target: str, function: str) -> PythonExpression:
    """Emit code that assigns a value to the script variable `target` unless the value is null.
    Return the expression that is true if it was assigned.
    """
    value = PythonExpression(f"{function}(found[0])", STR_TYPE if function == "str" else INT_TYPE)
    return emit_lookup_and_assign_results(scope, f"to_list_unless_none({code})", {target: value})


def _convert_json_get(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `jansson_get(path, json, variable)` and `json_get_string(json, key, variable)`."""
    target = argument_text(scope, call, 2)
    if call.name.startswith("jansson"):
        at = int(call.name == "jansson_get_field")  # which has the JSON text first
        document = translate_argument(scope, call.arguments[1 - at])
        path = argument_text(scope, call, at)
        if "$" in re.sub(r"\[[^\]]*\]", "", path):
            return scope.report_unsupported(format_expression(call), "the path has a variable")
        code = generate_json_lookup_code(scope, document, path, ".")
        value = PythonExpression("found[0]", ANY_TYPE)
    else:
        document, key = (translate_interpolated_string(scope, argument_text(scope, call, at)) for at in (0, 1))
        is_quoted = call.name == "json_get_field"
        code = f"read_json_path({document.text}, {key.text}, quoted={is_quoted})"
        code = f"to_list_unless_none(item_or_none({code}))"
        value = PythonExpression("found[0]", STR_TYPE)
    return emit_lookup_and_assign_results(scope, code, {target: value})


def _convert_free_result(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `sql_result_free(name)`."""
    scope.emit_line(f"request.values.pop({sql_result_key(argument_text(scope, call))}, None)")
    return TRUE_LITERAL


# -- tables ---------------------------------------------------------------------------------------


def _convert_sht_rm(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `sht_rm("table", "key")`."""
    entry = f"$sht({argument_text(scope, call)}=>{argument_text(scope, call, 1)})"
    emit_variable_assignment(scope, entry, NONE_LITERAL)
    return TRUE_LITERAL


def _convert_cache_call(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `cache_store("local", "key", "value", 60)` and the other cache functions."""
    engine = argument_text(scope, call)
    if not re.fullmatch(r"local(?::\w+)?", engine):
        reason = "an external cache that other programs may share"
        return scope.report_unsupported(format_expression(call), reason)
    table = declare_shared_table(scope, engine, 0)
    key = _translate_string_arguments(scope, FunctionCall("", call.arguments[1:2]))[0].text
    if call.name == "cache_remove":
        scope.emit_line(f"{table}.remove({key})")
        return TRUE_LITERAL
    if call.name.endswith("fetch"):
        function = "str" if call.name == "cache_fetch" else "to_int_or_zero"
        expression = _emit_assignment_unless_null(scope, f"{table}.get({key})", argument_text(scope, call, 2), function)
        scope.return_code = PythonExpression("(1 if found else -2)", INT_TYPE)
        return expression
    value = translate_argument(scope, call.arguments[2])
    seconds = as_int(translate_argument(scope, call.arguments[3])).text if call.arguments[3:] else "0"
    if call.name == "cache_store":  # a number is stored as one, so that cache_add() can count on
        scope.emit_line(f"{table}.set({key}, to_int_if_numeric({as_str(value).text}), {seconds})")
        return TRUE_LITERAL
    step = (
        f"-{as_int(value).as_parenthesized_operand(ATOM_PRECEDENCE)}"
        if call.name == "cache_sub"
        else as_int(value).text
    )
    scope.emit_line(f"{table}.setdefault({key}, 0, {seconds})")
    total = PythonExpression(f"{table}.increment({key}, {step})", INT_TYPE)
    if call.arguments[4:]:
        emit_variable_assignment(scope, argument_text(scope, call, 4), total)
    else:
        scope.emit_line(total.text)
    return TRUE_LITERAL


# Each handler, with the functions that it translates and their maximum number of arguments.
_SCRIPT_FUNCTIONS_PER_TRANSLATOR: Final[list[tuple[ScriptFunctionTranslator, str]]] = [
    (_convert_string_test, " ".join(f"{name}/3" for name in _STRING_TEST_TEMPLATES)),
    (convert_log, " ".join(f"{name}/3" for name in LEVEL_BY_FUNCTION)),
    (_convert_operator, "strlen/1 strempty/1 selval/3"),
    (_convert_search, "search/1 search_body/1"),
    (_convert_search_hf, "search_hf/3"),
    (_convert_pcre_match, "pcre_match/2"),
    (_convert_is_present_hf, "is_present_hf/1"),
    (_convert_apply_changes, "msg_apply_changes/0"),
    (_convert_is_set, "is_avp_set/1 pv_isset/1"),
    (_convert_unset, "avp_delete/1 pv_unset/1"),
    (_convert_avp_subst, "avp_subst/2"),
    (_convert_printf, "avp_printf/2 pv_printf/2"),
    (_convert_dialog_value, "store_dlg_value/2 fetch_dlg_value/2"),
    (_convert_json_get, "jansson_get/3 jansson_get_field/3 json_get_field/3 json_get_string/3"),
    (convert_sql_query, "avp_db_query/3 sql_query/3 sql_xquery/3 sql_pvquery/3 sql_query_one/3"),
    (convert_sql_query, "sql_query_async/2"),
    (_convert_free_result, "sql_result_free/1"),
    (convert_subscriber_query, "does_uri_exist/0 db_does_uri_exist/2 is_user_in/2 db_is_user_in/2"),
    (convert_http_client_query, "http_client_query/4 http_client_get/4 http_query/4"),
    (convert_rest_request, "rest_get/4 rest_post/6"),
    (_convert_sht_rm, "sht_rm/2"),
    (_convert_cache_call, "cache_store/4 cache_remove/2 cache_add/5 cache_sub/5"),
    (_convert_cache_call, "cache_fetch/3 cache_counter_fetch/3"),
]


def _limit_argument_count(handler: ScriptFunctionTranslator, maximum: int) -> ScriptFunctionTranslator:
    def convert(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
        return (_report_unsupported_arguments if len(call.arguments) > maximum else handler)(scope, call)

    return convert


VALUE_FUNCTION_TRANSLATORS: Final[dict[str, ScriptFunctionTranslator]] = {
    name: _limit_argument_count(handler, int(maximum))
    for handler, names in _SCRIPT_FUNCTIONS_PER_TRANSLATOR
    for name, maximum in re.findall(r"(\w+)/(\d)", names)
}
