"""Translation of authentication, local domain and source address checks."""

from __future__ import annotations

import re
from typing import Final

from workers.convert.arguments import argument_text, translate_argument
from workers.convert.assignments import emit_lookup_with_outputs, emit_variable_assignment
from workers.convert.code import (
    ANY,
    BOOL,
    BYTES,
    COMPARED,
    INT,
    TRUE,
    PythonExpression,
    as_bytes,
    as_int,
    format_text_argument,
)
from workers.convert.grammar import Call, format_expression
from workers.convert.mappings import CALLS, SAFETY
from workers.convert.scope import REPLY, REQUEST, TranslationScope
from workers.convert.variables import build_local_uri_test, translate_format_string


def convert_auth_check(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `auth_check("$fd", "subscriber", "1")` into `request.authorize()`."""
    scope.get_variable_usage(SUBSCRIBERS).value_types.add(ANY)
    table = argument_text(scope, call, 1)
    if table not in ("", "subscriber", "0", "1"):
        text = f"authorize() reads the table subscriber, not {table}: create a view with that name"
        scope.add_report_note(text, SAFETY)
    return emit_authorize(scope, call)


SUBSCRIBERS: Final = "the table subscriber"


def emit_authorize(scope: TranslationScope, call: Call) -> PythonExpression:
    """Emit `request.authorize()`, which verifies credentials and sends the challenge itself."""
    if scope.function.context != REQUEST:
        return scope.report_unsupported(
            format_expression(call), "on_reply cannot authenticate", SAFETY
        )
    realm = argument_text(scope, call) if call.arguments else ""
    said = ""
    if realm and not re.fullmatch(r"\$(?:fd|td|rd|ad|ar)", realm):
        said = format_text_argument(as_bytes(translate_format_string(scope, realm)))
    if not scope.checks_identity and argument_text(scope, call, 2) != "1":
        said += ", own=False" if said else "own=False"
    code = scope.capture_in_variable(
        "user", PythonExpression(f"await request.authorize({said})", ANY)
    )
    return PythonExpression(f"{code.text} is not None", BOOL, COMPARED)


def convert_challenge(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `www_challenge()`; it is dropped if authorize() has already challenged."""
    if scope.path.replied_or_relayed_values == {True}:
        return TRUE
    scope.emit_line("request.challenge()")
    scope.path.set_fact_fields(acted=True)
    return TRUE


def convert_has_credentials(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `has_credentials()` into a test for a (Proxy-)Authorization header."""
    named = 'request.message.named("Authorization") or request.message.named("Proxy-Authorization")'
    return PythonExpression(f"({named})", BOOL)


def convert_check_identity(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `db_check_to()` into True, because authorize() already checks the identity."""
    return TRUE


def convert_is_myself(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate local domain tests such as `is_myself("$rd")` and `is_from_local()`."""
    if call.name == "is_from_local":
        return PythonExpression("request.is_from_us", BOOL)
    text = argument_text(scope, call)
    if call.name == "is_uri_host_local" or text in ("", "$rd", "$ru"):
        return build_local_uri_test(scope)
    if text in ("$fd", "$fu"):
        return PythonExpression("request.is_from_us", BOOL)
    if text in ("$td", "$tu") and scope.path.methods == {"REGISTER"}:
        return PythonExpression("request.is_for_us", BOOL)
    return scope.report_unsupported(
        format_expression(call),
        "arbitrary names cannot be tested against the local domains",
        SAFETY,
    )


def convert_check_address(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `check_source_address()`, `allow_source_address()` and similar checks."""
    if scope.function.context == REPLY:
        return scope.report_unsupported(
            format_expression(call), "use reply.target for the response's source", SAFETY
        )
    if call.name in ("check_address", "allow_address") and argument_text(scope, call, 1) not in (
        "$si",
        "",
    ):
        return scope.report_unsupported(
            format_expression(call), "only the source address can be checked", SAFETY
        )
    if call.name == "allow_trusted":
        return scope.report_unsupported(
            format_expression(call), "move the rows of table trusted to table address", SAFETY
        )
    if call.name == "get_source_group":
        emit_variable_assignment(
            scope, argument_text(scope, call), PythonExpression("request.source_group", INT)
        )
        return PythonExpression("request.source_group >= 0", BOOL, COMPARED)
    group = (
        translate_argument(scope, call.arguments[0])
        if call.arguments
        else PythonExpression("1", INT)
    )
    if partition := re.fullmatch(r"[a-z]\w*:(\d+)", argument_text(scope, call)):
        group = PythonExpression(partition[1], INT)
    given = as_int(group).text
    at = 4 if call.name == "check_address" else 1  # index of the arguments that only OpenSIPS has
    context, pattern = (argument_text(scope, call, each) for each in (at, at + 1))
    if not call.name.startswith("check_"):
        context = pattern = ""
    if pattern:
        given += (
            f", {format_text_argument(as_bytes(translate_argument(scope, call.arguments[at + 1])))}"
        )
    asked = f"request.check_source_address({given})"
    if context:
        return emit_lookup_with_outputs(
            scope, asked, {context: PythonExpression("found.context_info.encode()", BYTES)}
        )
    return PythonExpression(f"{asked} is not None", BOOL, COMPARED)


def convert_alias_lookup(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `alias_db_lookup("dbaliases")` into `request.alias_lookup()`."""
    if (table := argument_text(scope, call)) not in ("", "dbaliases"):
        text = (
            f"alias_lookup() reads the table dbaliases, not {table}: create a view with that name"
        )
        scope.add_report_note(text, CALLS)
    return PythonExpression("await request.alias_lookup()", BOOL)
