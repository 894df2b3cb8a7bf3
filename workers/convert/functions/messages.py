"""Translation of the functions that test or change the method, the headers and the body."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from workers.convert.language.arguments import (
    CallTranslator,
    argument_text,
    message_object_name,
    reject_call,
    text_argument,
    translate_argument,
)
from workers.convert.language.flow_state import Fact, methods_tested_by_condition
from workers.convert.language.matching import build_method_test
from workers.convert.language.scope import (
    BRANCH_ROUTE_CONTEXT,
    REPLY_ROUTE_CONTEXT,
    SCRIPT_CHECKS_PRELOADED_ROUTE_KEY,
    TranslationScope,
)
from workers.convert.language.variables import ParsedVariable, translate_text
from workers.convert.output.code import (
    ATOM_PRECEDENCE,
    BOOL_TYPE,
    COMPARISON_PRECEDENCE,
    FALSE_LITERAL,
    INT_TYPE,
    NOT_PRECEDENCE,
    OR_PRECEDENCE,
    TRUE_LITERAL,
    PythonExpression,
    as_int,
    as_str,
    constant_value,
    logical_and,
    quote_python_string,
    regex_literal,
    str_literal,
)
from workers.convert.runtime.values import python_regex
from workers.convert.script.grammar import OMITTED_ARGUMENT, Call
from workers.convert.tables.mappings import (
    SEVERITY_MINOR,
    SEVERITY_SECURITY,
    split_words,
)

ADDED_HEADER_FACT_PREFIX: Final = "added header "  # the prefix of a fact; "*" stands for any name
_HEADERS_MANAGED_BY_SIPHERD: Final = split_words(
    "via route record-route from to call-id cseq max-forwards content-length max-breadth v f t i l"
)
_EMPTY_LITERAL: Final = '""'
_HEADER_MANAGED_BY_SIPHERD_NOTE: Final = "sipherd manages this header itself"


def build_initial_request_test(scope: TranslationScope) -> PythonExpression:
    """Return the condition that the request is outside a dialog."""
    if scope.flow_state.in_dialog is None:
        return PythonExpression("not request.in_dialog", BOOL_TYPE, NOT_PRECEDENCE)
    return FALSE_LITERAL if scope.flow_state.in_dialog else TRUE_LITERAL


def _convert_is_method(scope: TranslationScope, call: Call) -> PythonExpression:
    methods = methods_tested_by_condition(call, scope.defines)
    if methods is None:
        return reject_call(scope, call, "the method name must be a constant")
    return build_method_test(scope, methods)


def _convert_has_totag(scope: TranslationScope, call: Call) -> PythonExpression:
    if scope.context == REPLY_ROUTE_CONTEXT:
        return PythonExpression("bool(reply.received.to_tag)", BOOL_TYPE)
    known = scope.flow_state.in_dialog
    return (
        PythonExpression("request.in_dialog", BOOL_TYPE)
        if known is None
        else TRUE_LITERAL
        if known
        else FALSE_LITERAL
    )


def _convert_is_first_hop(scope: TranslationScope, call: Call) -> PythonExpression:
    if scope.context == REPLY_ROUTE_CONTEXT:
        return PythonExpression("is_first_hop(request, reply)", BOOL_TYPE)
    return PythonExpression(
        'len(request.headers.get_all("Via", split=True)) == 1', BOOL_TYPE, COMPARISON_PRECEDENCE
    )


def _convert_max_forwards(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `mf_process_maxfwd_header(10)`; sipherd itself decrements or adds the header."""
    if call.name != "is_maxfwd_lt":
        codes = "{0: -1, None: 2}.get(request.max_forwards, 1)"
        scope.return_code = PythonExpression(codes, INT_TYPE)
        return PythonExpression("request.max_forwards != 0", BOOL_TYPE, COMPARISON_PRECEDENCE)
    limit = as_int(translate_argument(scope, call.arguments[0])).text
    return PythonExpression(
        f"request.max_forwards in range({limit})", BOOL_TYPE, COMPARISON_PRECEDENCE
    )


# -- headers --------------------------------------------------------------------------------------


def _is_header_managed_by_sipherd(name: str) -> bool:
    return name.lower() in _HEADERS_MANAGED_BY_SIPHERD


def translate_header_lines(
    scope: TranslationScope, call: Call
) -> list[str] | str | PythonExpression:
    """Translate the header lines in a call's first argument.

    Return the code `name, value` for each line, or the code for a list of pairs if the names are
    only known at run time. An expression is the result if the call is not converted.
    """
    text = re.sub(r"\r?\n[ \t]+", " ", argument_text(scope, call)).strip()
    lines = [part.partition(":") for part in re.split(r"\r?\n", text)]
    if not all(colon and re.fullmatch(r"[\w.-]+ *", name) for name, colon, _ in lines):
        if "$" not in text:
            return reject_call(scope, call, "this is not a header line")
        return f"header_pairs({text_argument(scope, call).text})"
    if any(_is_header_managed_by_sipherd(name.strip()) for name, _, _ in lines):
        return reject_call(scope, call, _HEADER_MANAGED_BY_SIPHERD_NOTE)
    if not argument_text(scope, call).endswith("\n") and "$" not in text.split()[-1]:
        reason = "this header has no CRLF, so the original joined it with the next line"
        scope.add_report_note(reason, SEVERITY_MINOR)
    return [
        f'"{name.strip()}", {translate_text(scope, value.strip()).text}' for name, _, value in lines
    ]


def _convert_add_header(scope: TranslationScope, call: Call) -> PythonExpression:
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


def _build_header_addition(
    scope: TranslationScope, function: str, name: str, value_code: str
) -> str:
    """Return the code that adds a header line, and record that the header has been added.

    The old servers send the inserted lines first, then the received and the appended ones.
    `name` is "*" if it is only known at run time.
    """
    message, name = message_object_name(scope), name.lower()
    was_appended, was_inserted = (
        any(
            scope.may_have_fact(f"{ADDED_HEADER_FACT_PREFIX}{item} by {verb}")
            for item in ("*", name)
        )
        or (
            name == "*"
            and any(
                item.endswith(verb)
                for item in scope.flow_state.facts_with_prefix(ADDED_HEADER_FACT_PREFIX)
            )
        )
        for verb in ("append_hf", "insert_hf")
    )
    if name == "*" or name in _removed_header_names(scope.script_text):
        scope.add_facts(ADDED_HEADER_FACT_PREFIX + name)
    inserted = _inserted_header_names(scope.script_text)
    if inserted and (name == "*" or inserted & {"*", name}):
        scope.add_facts(f"{ADDED_HEADER_FACT_PREFIX}{name} by {function}")
    if function == "append_hf":
        return f"{message}.headers.append({value_code})"
    if not was_appended:
        return f"{message}.headers.add({value_code})"
    if was_inserted:
        scope.add_report_note(
            "this header comes before those that were inserted earlier", SEVERITY_MINOR
        )
    return f"insert_header({message}, {value_code})"


@lru_cache(1)
def _inserted_header_names(script: str) -> frozenset[str]:
    """Return the lower-case names of the headers that the script adds with `insert_hf()`; "*"
    stands for a name that cannot be determined.
    """
    calls = re.findall(r'insert_hf\s*\(\s*(?:"([\w.-]+) *:(?:[^"\\]|\\")*(?:\\r\\n)?")?', script)
    return frozenset(call.lower() or "*" for call in calls)


@lru_cache(1)
def _removed_header_names(script: str) -> frozenset[str]:
    return frozenset(re.findall(r"remove_hf\(\s*.([\w.-]+)", script.lower()))


def _convert_remove_header(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `remove_hf("Name")` and `remove_hf_re("^X-")`, which remove received headers but
    not those that the script has added.
    """
    name, message = argument_text(scope, call), message_object_name(scope)
    if call.name != "remove_hf":
        pattern = "^" + fnmatch.translate(name) if "glob" in call.name else python_regex(name)
        if re.search(r"\$[\w(]", name) or any(
            re.search(pattern, item, re.I) for item in _HEADERS_MANAGED_BY_SIPHERD[:9]
        ):
            return reject_call(scope, call, "remove each header by its name", SEVERITY_SECURITY)
        test = f"re.search({regex_literal(pattern)}, each, re.I)"
        names = f"[each for each in {message}.received.headers if {test}]"
        return PythonExpression(f"remove_received({message}, {names})", BOOL_TYPE)
    if name.lower() == "route" and message == "request":
        scope.constants[SCRIPT_CHECKS_PRELOADED_ROUTE_KEY] = ""
        scope.emit_line("request.remove_routes()")
        scope.add_facts(removed=[Fact.PRELOADED_ROUTE_UNCHECKED])
        return PythonExpression(
            '"Route" in request.received.headers', BOOL_TYPE, COMPARISON_PRECEDENCE
        )
    if _is_header_managed_by_sipherd(name):
        return reject_call(scope, call, _HEADER_MANAGED_BY_SIPHERD_NOTE)
    if not re.fullmatch(r"[\w.-]+|.*\$.*", name):
        scope.add_report_note(f"{name} is not a header name, so nothing is removed", SEVERITY_MINOR)
        return FALSE_LITERAL
    code = text_argument(scope, call).text
    is_added = name.lower() not in _removed_header_names(scope.script_text) or any(
        scope.may_have_fact(ADDED_HEADER_FACT_PREFIX + item) for item in ("*", name.lower())
    )
    if is_added or call is not scope.call_with_ignored_result:
        return PythonExpression(f"remove_received({message}, [{code}])", BOOL_TYPE)
    scope.emit_line(f"del {message}.headers[{code}]")
    return TRUE_LITERAL


def _convert_add_diversion(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `add_diversion("user-busy")`; the URI defaults to the original Request-URI."""
    reason, uri = argument_text(scope, call), argument_text(scope, call, 1) or "$ou"
    value = translate_text(scope, f"<{uri}>;reason={reason}")
    scope.emit_line(f'request.headers.add("Diversion", {value.text})')
    if "diversion" in _removed_header_names(scope.script_text):
        scope.add_facts(f"{ADDED_HEADER_FACT_PREFIX}diversion")
    return TRUE_LITERAL


# -- From and To ----------------------------------------------------------------------------------


def _emit_from_to_change(scope: TranslationScope, header: str, arguments: list[str]) -> None:
    """Emit a `change_from()` or `change_to()` call that runs only for initial requests."""
    test = (
        FALSE_LITERAL if scope.context == REPLY_ROUTE_CONTEXT else build_initial_request_test(scope)
    )
    if test == FALSE_LITERAL:
        text = f"{header.title()} is not changed here; sipherd keeps the initial request's change"
        scope.add_report_note(text, SEVERITY_MINOR)
    _report_change_to_all_branches(scope, header.title())
    scope.emit_guarded(test, f"request.change_{header}({', '.join(arguments)})")


def _report_change_to_all_branches(scope: TranslationScope, part: str) -> None:
    if scope.context == BRANCH_ROUTE_CONTEXT and scope.may_have_fact(Fact.MULTIPLE_BRANCHES):
        scope.add_report_note(f"parallel branches all get the {part} of the last one")


def _unquote_display_name(code: PythonExpression) -> str:
    """Return Python code that yields a display name with its surrounding quotes removed."""
    constant = constant_value(as_str(code))
    if constant is None:
        return f"""{as_str(code).as_parenthesized_operand(ATOM_PRECEDENCE)}.strip('" ')"""
    return str_literal(constant.strip('" ')).text


def _convert_replace_address(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `uac_replace_from(name, uri)`. An empty name removes the display name; an empty URI
    leaves the URI unchanged.
    """
    arguments, last = [], len(call.arguments) - 1
    if last and call.arguments[0] is not OMITTED_ARGUMENT:
        arguments.append(
            f"name={_unquote_display_name(translate_argument(scope, call.arguments[0]))}"
        )
    if argument_text(scope, call, last):
        arguments.append(f"uri={text_argument(scope, call, last).text}")
    _emit_from_to_change(scope, call.name.rpartition("_")[2], arguments)
    return TRUE_LITERAL


def _assign_from_to_variable(
    scope: TranslationScope, variable: ParsedVariable, code: PythonExpression
) -> None:
    part = {"n": "name", "u": "uri", "U": "user", "d": "host"}[variable.variable_class[1]]
    value = _unquote_display_name(code) if part == "name" else as_str(code).text
    header = "from" if variable.variable_class[0] == "f" else "to"
    if part == "host":  # `host=` would drop the port
        uri = f"request.{header}_uri"
        part, value = "uri", f"{uri}.replace(host={value}, port={uri}.port)"
    _emit_from_to_change(scope, header, [f"{part}={value}"])


# -- the body -------------------------------------------------------------------------------------


def _convert_has_body(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `has_body("application/sdp")`. Only Kamailio's does not search multipart bodies."""
    message, content_type = message_object_name(scope), argument_text(scope, call).lower()
    searches_parts = call.name != "has_body" or not scope.is_kamailio
    if call.name == "sdp_content" or (content_type == "application/sdp" and searches_parts):
        return PythonExpression(f"bool({message}.sdp)", BOOL_TYPE)
    has_body = PythonExpression(f"bool({message}.received.body)", BOOL_TYPE)
    if not content_type:
        return has_body
    if not re.fullmatch(r"[\w/+.-]+", content_type):
        return reject_call(scope, call, "the content type must be a constant")
    default = "" if searches_parts else "application/sdp"  # as Kamailio assumes
    header = f'{message}.received.headers.get("Content-Type", "{default}")'
    text = f'{header}.lower().startswith("{content_type}")'
    if searches_parts:
        part = quote_python_string(f"content-type: {content_type}")
        return PythonExpression(
            f"{text} or b{part} in {message}.received.body.lower()", BOOL_TYPE, OR_PRECEDENCE
        )
    return logical_and(has_body, PythonExpression(text, BOOL_TYPE))


def _convert_set_body(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `set_body("text", "text/plain")` and `remove_body()`."""
    arguments = [text_argument(scope, call, at).text for at in range(2 * (call.name == "set_body"))]
    _report_change_to_all_branches(scope, "body")
    scope.emit_line(
        f"{message_object_name(scope)}.replace_body({', '.join(arguments or [_EMPTY_LITERAL])})"
    )
    return TRUE_LITERAL


HANDLERS: Final[dict[str, CallTranslator]] = {
    "is_method": _convert_is_method,
    "has_totag": _convert_has_totag,
    "is_first_hop": _convert_is_first_hop,
    "max_forwards": _convert_max_forwards,
    "add_header": _convert_add_header,
    "remove_header": _convert_remove_header,
    "add_diversion": _convert_add_diversion,
    "replace_address": _convert_replace_address,
    "has_body": _convert_has_body,
    "set_body": _convert_set_body,
}
VARIABLE_ASSIGNERS: Final[dict[str, Callable[..., None]]] = dict.fromkeys(
    ("fu", "fn", "fU", "fd", "tu", "tn", "tU", "td"), _assign_from_to_variable
)
