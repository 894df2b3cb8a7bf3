"""Translation of the functions that test or change the method, the headers and the body."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from sipherd.converter.language.arguments import (
    ScriptFunctionTranslator,
    argument_text,
    reject_script_function_call,
    request_or_reply_variable_name,
    translate_argument,
    translate_argument_to_str,
)
from sipherd.converter.language.flow_state import DataFlowFact, methods_tested_by_condition
from sipherd.converter.language.matching import build_method_test
from sipherd.converter.language.scope import (
    ROUTING_PHASE_BRANCH,
    ROUTING_PHASE_REPLY,
    ROUTING_PHASE_REQUEST,
    SCRIPT_PROPERTY_CHECKS_PRELOADED_ROUTE,
    TranslationScope,
)
from sipherd.converter.language.transformations import translate_sed_substitution
from sipherd.converter.language.variable_reads import python_expression_for_received_message
from sipherd.converter.language.variables import translate_interpolated_string
from sipherd.converter.output.code import (
    BOOL_TYPE,
    COMPARISON_PRECEDENCE,
    FALSE_LITERAL,
    INT_TYPE,
    NOT_PRECEDENCE,
    OR_PRECEDENCE,
    STR_TYPE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    logical_and,
    logical_or,
    negate_expression,
    quote_python_string,
    regex_literal,
    str_literal,
    str_literal_value,
)
from sipherd.converter.runtime.messages import display_name
from sipherd.converter.runtime.values import python_regex
from sipherd.converter.script.grammar import OMITTED_ARGUMENT, BinaryOperation, FunctionCall, Variable
from sipherd.converter.script.index import ScriptIndex
from sipherd.converter.script.variable_syntax import ParsedVariable
from sipherd.converter.tables.mappings import SEVERITY_MINOR, SEVERITY_SECURITY, split_words

STATE_HEADER_ADDED_PREFIX: Final = "added header "  # the prefix of a fact; "*" stands for any name
STATE_SCRIPT_TESTED_FOR_BODY: Final = "the script has tested for a body"
_HEADERS_MANAGED_BY_SIPHERD: Final = split_words(
    "via route record-route from to call-id cseq max-forwards content-length max-breadth v f t i l"
)
# A rule for the lines of one header, such as `/^(Contact|m):.../`, without a further alternative.
_SUBST_ON_ONE_HEADER_PATTERN: Final = re.compile(r".\^\(?([\w-]{2,}(?:\|\w)?)\)?:[^|]*$")
_EMPTY_STRING_AS_PYTHON_CODE: Final = '""'
_HEADER_MANAGED_BY_SIPHERD_NOTE: Final = "sipherd manages this header itself"


def build_out_of_dialog_condition(scope: TranslationScope) -> PythonExpression:
    """Return a Python expression for the generated policy that is true for a request outside a dialog."""
    if scope.flow_state.in_dialog is None:
        return PythonExpression("not request.in_dialog", BOOL_TYPE, NOT_PRECEDENCE)
    return FALSE_LITERAL if scope.flow_state.in_dialog else TRUE_LITERAL


def build_initial_invite_condition(scope: TranslationScope) -> PythonExpression:
    """Return a Python expression for the generated policy that is true for an initial INVITE."""
    return logical_and(build_method_test(scope, {"INVITE"}), build_out_of_dialog_condition(scope))


def record_script_property(scope: TranslationScope, property_name: str) -> None:
    """Set the converter's flag `property_name`, which records a finding about the whole script
    rather than about one path through it. The flag is stored like a script variable, so
    `scope.is_variable_assigned(key)` tests it.
    """
    scope.get_variable_usage(property_name).value_types.add(BOOL_TYPE)


def _convert_is_method(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    methods = methods_tested_by_condition(call, scope.defines)
    if methods is None:
        return reject_script_function_call(scope, call, "the method name must be a constant")
    return build_method_test(scope, methods)


def _convert_has_totag(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    if scope.routing_phase == ROUTING_PHASE_REPLY:
        return PythonExpression("bool(reply.received.to_tag)", BOOL_TYPE)
    return negate_expression(build_out_of_dialog_condition(scope))


def _convert_is_first_hop(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    if scope.routing_phase == ROUTING_PHASE_REPLY:
        return PythonExpression("is_first_hop(request, reply)", BOOL_TYPE)
    return PythonExpression('len(request.headers.get_all("Via", split=True)) == 1', BOOL_TYPE, COMPARISON_PRECEDENCE)


def _convert_max_forwards(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `mf_process_maxfwd_header(10)`; sipherd itself decrements or adds the header."""
    if call.name != "is_maxfwd_lt":
        codes = "{0: -1, None: 2}.get(request.max_forwards, 1)"
        scope.return_code = PythonExpression(codes, INT_TYPE)
        return PythonExpression("request.max_forwards != 0", BOOL_TYPE, COMPARISON_PRECEDENCE)
    limit = as_int(translate_argument(scope, call.arguments[0])).text
    return PythonExpression(f"request.max_forwards in range({limit})", BOOL_TYPE, COMPARISON_PRECEDENCE)


# -- headers --------------------------------------------------------------------------------------


def _is_header_managed_by_sipherd(name: str) -> bool:
    return name.lower() in _HEADERS_MANAGED_BY_SIPHERD


def translate_header_lines(scope: TranslationScope, call: FunctionCall) -> list[str] | str | PythonExpression:
    """Translate the SIP header lines in the first argument of a script function call into Python code.

    Return the code `name, value` for each line, or the code for a list of pairs if the names are
    only known at run time. If the call cannot be converted, return a `PythonExpression`.
    """
    text = re.sub(r"\r?\n[ \t]+", " ", argument_text(scope, call)).strip()
    lines = [part.partition(":") for part in re.split(r"\r?\n", text)]
    if any(_is_header_managed_by_sipherd(name.strip()) for name, _, _ in lines):
        return reject_script_function_call(scope, call, _HEADER_MANAGED_BY_SIPHERD_NOTE)
    has_names = all(colon and re.fullmatch(r"[\w.-]+ *", name) for name, colon, _ in lines)
    has_line_end = argument_text(scope, call).endswith("\n")
    if "$" in text and not (has_names and (has_line_end or "$" not in text.split()[-1])):
        # A variable may hold several header lines.
        return f"parse_header_names_and_values({translate_argument_to_str(scope, call).text})"
    if not has_names:
        return reject_script_function_call(scope, call, "this is not a header line")
    if not has_line_end:
        reason = "this header has no CRLF, so the original joined it with the next line"
        scope.add_report_note(reason, SEVERITY_MINOR)
    return [f'"{name.strip()}", {translate_interpolated_string(scope, value.strip()).text}' for name, _, value in lines]


def _convert_add_header(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `append_hf()` and `insert_hf()`."""
    lines = translate_header_lines(scope, call)
    if isinstance(lines, PythonExpression):
        return lines
    if isinstance(lines, str):
        add = _build_header_addition(scope, call.name, "*", "*found")
        scope.emit_line(f"for found in {lines}: {add}")
        return TRUE_LITERAL
    for line in lines:
        scope.emit_line(_build_header_addition(scope, call.name, line.split('"')[1], line))
    return TRUE_LITERAL


def _build_header_addition(scope: TranslationScope, function: str, name: str, value_code: str) -> str:
    """Return the code that adds a header line, and record that the header has been added.

    OpenSIPS and Kamailio send `insert_hf()` lines first, then received, then `append_hf()` lines.
    `name` is "*" if it is only known at run time.
    """
    message, name = request_or_reply_variable_name(scope), name.lower()
    was_appended, was_inserted = (
        any(scope.may_data_flow_fact_hold(f"{STATE_HEADER_ADDED_PREFIX}{item} by {verb}") for item in ("*", name))
        or (
            name == "*"
            and any(item.endswith(verb) for item in scope.flow_state.facts_with_prefix(STATE_HEADER_ADDED_PREFIX))
        )
        for verb in ("append_hf", "insert_hf")
    )
    if name == "*" or name in _removed_header_names(scope.script):
        scope.update_data_flow_facts(STATE_HEADER_ADDED_PREFIX + name)
    inserted = _inserted_header_names(scope.script)
    if inserted and (name == "*" or inserted & {"*", name}):
        scope.update_data_flow_facts(f"{STATE_HEADER_ADDED_PREFIX}{name} by {function}")
    if function == "append_hf":
        return f"{message}.headers.append({value_code})"
    if not was_appended:
        return f"{message}.headers.add({value_code}, below_added=True)"
    if was_inserted:
        scope.add_report_note("this header comes before those that were inserted earlier", SEVERITY_MINOR)
    return f"insert_header({message}, {value_code})"


@lru_cache(1)
def _inserted_header_names(script: ScriptIndex) -> frozenset[str]:
    """Return the lower-case names of the headers that the script adds with `insert_hf()`; "*"
    stands for a name that cannot be determined.
    """
    texts = (call.argument_text().strip() for call in script.find_function_calls("insert_hf"))
    matches = (re.fullmatch(r"([\w.-]+) *:.*", text) for text in texts)
    return frozenset(match[1].lower() if match else "*" for match in matches)


@lru_cache(1)
def _removed_header_names(script: ScriptIndex) -> frozenset[str]:
    """Return the lower-case constant names of the headers that `remove_hf()` removes."""
    names = (call.constant_argument() for call in script.find_function_calls("remove_hf"))
    return frozenset(name.lower().removesuffix(":") for name in names if name)


def _convert_remove_header(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `remove_hf("Name")` and `remove_hf_re("^X-")`, which remove received headers but
    not those that the script has added.
    """
    name, message = argument_text(scope, call), request_or_reply_variable_name(scope)
    received = python_expression_for_received_message(scope)
    kind = argument_text(scope, call, 1) or call.name.removeprefix("remove_hf").lstrip("_")
    if kind:  # "re" or "glob", or the flag "r" or "g" of OpenSIPS 2
        # Python 3.14 ends the pattern with \z, which older versions reject.
        pattern = "^" + fnmatch.translate(name)[:-1] + "Z" if kind[0] == "g" else python_regex(name)
        if re.search(r"\$[\w(]", name) or any(
            re.search(pattern, header, re.I) for header in _HEADERS_MANAGED_BY_SIPHERD[:9]
        ):
            return reject_script_function_call(scope, call, "remove each header by its name", SEVERITY_SECURITY)
        test = f"re.search({regex_literal(pattern)}, name, re.I)"
        names = f"[name for name in {received}.headers if {test}]"
        return PythonExpression(f"remove_original_headers({message}, {received}, {names})", BOOL_TYPE)
    if name.lower() == "route" and message == "request":
        scope.constants[SCRIPT_PROPERTY_CHECKS_PRELOADED_ROUTE] = ""
        if scope.may_data_flow_fact_hold(DataFlowFact.NEXT_HOP_FROM_LOOSE_ROUTE):  # $du outlasts the header
            keep = 'request.values["destination"] = destination_uri(request)'
            scope.emit_conditional_line(PythonExpression("request.has_route", BOOL_TYPE), keep)
            scope.update_data_flow_facts(DataFlowFact.NEXT_HOP_SET)
        scope.emit_line("request.remove_routes()")
        scope.update_data_flow_facts(
            DataFlowFact.ROUTE_HEADERS_REMOVED, removed=[DataFlowFact.PRELOADED_ROUTE_UNCHECKED]
        )
        return PythonExpression('"Route" in request.received.headers', BOOL_TYPE, COMPARISON_PRECEDENCE)
    code = translate_argument_to_str(scope, call).text
    if re.fullmatch(r"[\w-]+:", name):
        scope.add_report_note("with the colon, only standard headers were removed", SEVERITY_MINOR)
        name, code = name[:-1], quote_python_string(name[:-1])
    if _is_header_managed_by_sipherd(name):
        return reject_script_function_call(scope, call, _HEADER_MANAGED_BY_SIPHERD_NOTE)
    if not re.fullmatch(r"[\w.-]+|.*\$.*", name):
        scope.add_report_note(f"{name} is not a header name, so nothing is removed", SEVERITY_MINOR)
        return FALSE_LITERAL
    is_added = name.lower() not in _removed_header_names(scope.script) or any(
        scope.may_data_flow_fact_hold(STATE_HEADER_ADDED_PREFIX + item) for item in ("*", name.lower())
    )
    if is_added or call is not scope.current_call_if_result_unused:
        return PythonExpression(f"remove_original_headers({message}, {received}, [{code}])", BOOL_TYPE)
    scope.emit_line(f"del {message}.headers[{code}]")
    return TRUE_LITERAL


def _convert_add_diversion(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `add_diversion("user-busy")`; the URI defaults to the original Request-URI."""
    reason, uri = argument_text(scope, call), argument_text(scope, call, 1) or "$ou"
    value = translate_interpolated_string(scope, f"<{uri}>;reason={reason}")
    scope.emit_line(f'request.headers.add("Diversion", {value.text}, below_added=True)')
    if "diversion" in _removed_header_names(scope.script):
        scope.update_data_flow_facts(f"{STATE_HEADER_ADDED_PREFIX}diversion")
    return TRUE_LITERAL


# -- From and To ----------------------------------------------------------------------------------


def _emit_from_to_change(scope: TranslationScope, header: str, arguments: list[str], test: PythonExpression) -> None:
    """Emit a `change_from()` or `change_to()` call for initial requests that pass `test`."""
    if scope.routing_phase == ROUTING_PHASE_REPLY or scope.flow_state.in_dialog:
        text = f"{header.title()} is not changed here; sipherd keeps the initial request's change"
        scope.add_report_note(text, SEVERITY_MINOR)
        return
    warn_if_change_affects_all_branches(scope, header.title())
    test = logical_and(build_out_of_dialog_condition(scope), test)
    scope.emit_conditional_line(test, f"request.change_{header}({', '.join(arguments)})")


def warn_if_change_affects_all_branches(scope: TranslationScope, part: str) -> None:
    """Report that a branch route changes a part of the request that parallel branches share."""
    if scope.routing_phase == ROUTING_PHASE_BRANCH and scope.may_data_flow_fact_hold(DataFlowFact.MULTIPLE_BRANCHES):
        scope.add_report_note(f"parallel branches all get the {part} of the last one")


def _build_python_for_display_name(code: PythonExpression) -> str:
    constant = str_literal_value(as_str(code))
    if constant is None:
        return f"display_name({as_str(code).text})"
    return str_literal(display_name(constant)).text


def _convert_uac_replace_from_or_to(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `uac_replace_from(name, uri)` and `uac_replace_to(name, uri)`. An empty name
    removes the display name; an empty URI leaves the URI unchanged. In the request route, later
    calls of the function have no effect once one has changed the URI. OpenSIPS skips the call if
    an unquoted variable is NULL.
    """
    arguments, last, header = [], len(call.arguments) - 1, call.name.rpartition("_")[2]
    if last and call.arguments[0] is not OMITTED_ARGUMENT:
        arguments.append(f"name={_build_python_for_display_name(translate_argument(scope, call.arguments[0]))}")
    if uri := argument_text(scope, call, last):
        arguments.append(f"uri={translate_argument_to_str(scope, call, last).text}{' or None' * (uri[0] == '$')}")
    is_first, is_once_only = TRUE_LITERAL, scope.routing_phase == ROUTING_PHASE_REQUEST
    if is_once_only and scope.may_data_flow_fact_hold(call.name):
        is_first = negate_expression(scope.generate_variable_read_code(call.name))
    has_values = build_null_check_for_arguments(scope, call)
    _emit_from_to_change(scope, header, arguments, logical_and(is_first, has_values))
    if is_once_only and scope.may_data_flow_fact_hold(f"{call.name} without URI"):
        scope.add_report_note("OpenSIPS 3.6 ignores this call after one for the display name")
    if is_once_only and uri:
        is_done = logical_or(has_values, negate_expression(is_first))
        scope.write_variable(call.name, TRUE_LITERAL if has_values == TRUE_LITERAL else is_done)
        scope.update_data_flow_facts(call.name)
    elif is_once_only and not (scope.is_kamailio or scope.script.is_before_opensips_3_1()):
        scope.update_data_flow_facts(f"{call.name} without URI")
    return has_values


def build_null_check_for_arguments(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Return the test that no unquoted variable among an OpenSIPS function's arguments is NULL."""
    test = TRUE_LITERAL
    for argument in call.arguments:
        if isinstance(argument, Variable) and not scope.is_kamailio:
            is_set = BinaryOperation("!=", argument, Variable("$null"))
            test = logical_and(test, scope.translate_as_condition(is_set))
    return test


def _convert_from_or_to_header_assignment(
    scope: TranslationScope, variable: ParsedVariable, code: PythonExpression
) -> None:
    part = {"n": "name", "u": "uri", "U": "user", "d": "host"}[variable.variable_class[1]]
    value = _build_python_for_display_name(code) if part == "name" else as_str(code).text
    header = "from" if variable.variable_class[0] == "f" else "to"
    if part in ("user", "host"):
        part, value = "uri", f"replace_uri_user_or_host(request.{header}_uri, {part}={value})"
    elif part == "uri" and not str_literal_value(as_str(code)):
        value += " or None"
    _emit_from_to_change(scope, header, [f"{part}={value}"], TRUE_LITERAL)


# -- the body -------------------------------------------------------------------------------------


def _convert_has_body(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `has_body("application/sdp")` and similar tests. They also search the parts of a
    multipart body, except for Kamailio's `has_body()`.
    """
    message, content_type = (request_or_reply_variable_name(scope), argument_text(scope, call).lower())
    received = python_expression_for_received_message(scope)
    scope.update_data_flow_facts(STATE_SCRIPT_TESTED_FOR_BODY)
    searches_parts = call.name != "has_body" or not scope.is_kamailio
    if call.name == "sdp_content" or (content_type == "application/sdp" and searches_parts):
        return PythonExpression(f"bool({message}.sdp)", BOOL_TYPE)
    has_body = PythonExpression(f"bool({received}.body)", BOOL_TYPE)
    if not content_type:
        return has_body
    if not re.fullmatch(r"[\w/+.-]+", content_type):
        return reject_script_function_call(scope, call, "the content type must be a constant")
    default = "" if searches_parts else "application/sdp"  # as Kamailio assumes
    header = f'{received}.headers.get("Content-Type", "{default}")'
    text = f'{header}.lower().startswith("{content_type}")'
    if searches_parts:
        part = quote_python_string(f"content-type: {content_type}")
        return PythonExpression(f"{text} or b{part} in {received}.body.lower()", BOOL_TYPE, OR_PRECEDENCE)
    return logical_and(has_body, PythonExpression(text, BOOL_TYPE))


def _convert_set_body(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `set_body("text", "text/plain")` and `remove_body()`."""
    arguments = [translate_argument_to_str(scope, call, at).text for at in range(2 * (call.name == "set_body"))]
    warn_if_change_affects_all_branches(scope, "body")
    arguments_code = ", ".join(arguments or [_EMPTY_STRING_AS_PYTHON_CODE])
    scope.emit_line(f"{request_or_reply_variable_name(scope)}.replace_body({arguments_code})")
    return TRUE_LITERAL


def _convert_substitute(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `subst()`, `replace()` and similar, if they change only the body, or only headers
    that a policy can change.
    """
    texts = [argument_text(scope, call, at) for at in range(max(len(call.arguments), 2))]
    rule = texts[call.name == "subst_hf"]
    if call.name.startswith("replace"):  # the replacement is plain text
        text = re.sub(r"[\\$]" if scope.is_kamailio else r"\\", r"\\\g<0>", texts[1])
        rule = f"\0{texts[0]}\0{text}\0i{'g' * call.name.endswith('all')}"
    target, names = request_or_reply_variable_name(scope), _SUBST_ON_ONE_HEADER_PATTERN.match(rule)
    if call.name == "subst_hf":
        function, headers = "substitute_header", texts[:1]
        target += f", {quote_python_string(texts[0])}, {quote_python_string([*texts, 'a'][2])}"
    elif "body" in call.name or re.match(r".\^[a-z]=[^|]*$", rule):
        function, headers = "substitute_body", []
        warn_if_change_affects_all_branches(scope, "body")
    else:
        function, headers = "substitute_header_lines", names[1].split("|") if names else ["Via"]
        target += f", {quote_python_string(headers[0])}"
    is_limited = not any(map(_is_header_managed_by_sipherd, headers)) and "$" not in f"{headers}"
    is_limited &= not re.search(r"(?<!\\)\$[a-z(]", rule[1:].partition(rule[:1] or "/")[0])
    if not is_limited or not (
        code := translate_sed_substitution(scope, PythonExpression(target, STR_TYPE), rule, function)
    ):
        return reject_script_function_call(scope, call, "edit the message in Python: request.headers, request.sdp")
    return PythonExpression(code.text, BOOL_TYPE)


CALL_TRANSLATORS_BY_MODE: Final[dict[str, ScriptFunctionTranslator]] = {
    "is_method": _convert_is_method,
    "has_totag": _convert_has_totag,
    "is_first_hop": _convert_is_first_hop,
    "max_forwards": _convert_max_forwards,
    "add_header": _convert_add_header,
    "remove_header": _convert_remove_header,
    "add_diversion": _convert_add_diversion,
    "replace_address": _convert_uac_replace_from_or_to,
    "has_body": _convert_has_body,
    "set_body": _convert_set_body,
    "substitute": _convert_substitute,
}
ASSIGNMENT_TRANSLATORS_BY_VARIABLE: Final[dict[str, Callable[..., None]]] = dict.fromkeys(
    ("fu", "fn", "fU", "fd", "tu", "tn", "tU", "td"), _convert_from_or_to_header_assignment
)
