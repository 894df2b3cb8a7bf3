"""Translation of authentication, local domain and source address checks."""

from __future__ import annotations

import re
from typing import Final

from workers.convert.arguments import argument, first
from workers.convert.assignments import found_by, give
from workers.convert.code import (
    ANY,
    BOOL,
    BYTES,
    COMPARED,
    INT,
    TRUE,
    Code,
    as_bytes,
    as_int,
    as_text_argument,
)
from workers.convert.grammar import Call, text_of
from workers.convert.mappings import CALLS, SAFETY
from workers.convert.scope import REPLY, REQUEST, Scope
from workers.convert.variables import is_for_us, text_with_variables


def authorize(scope: Scope, call: Call) -> Code:
    """Translate `auth_check("$fd", "subscriber", "1")` into `request.authorize()`."""
    scope.keep(SUBSCRIBERS).kinds.add(ANY)
    table = first(scope, call, 1)
    if table not in ("", "subscriber", "0", "1"):
        text = f"authorize() reads the table subscriber, not {table}: create a view with that name"
        scope.remark(text, SAFETY)
    return asked(scope, call)


SUBSCRIBERS: Final = "the table subscriber"


def asked(scope: Scope, call: Call) -> Code:
    """Emit `request.authorize()`, which verifies credentials and sends the challenge itself."""
    if scope.function.context != REQUEST:
        return scope.missing(text_of(call), "on_reply cannot authenticate", SAFETY)
    realm = first(scope, call) if call.arguments else ""
    said = ""
    if realm and not re.fullmatch(r"\$(?:fd|td|rd|ad|ar)", realm):
        said = as_text_argument(as_bytes(text_with_variables(scope, realm)))
    if not scope.checks_identity and first(scope, call, 2) != "1":
        said += ", own=False" if said else "own=False"
    code = scope.given("user", Code(f"await request.authorize({said})", ANY))
    return Code(f"{code.text} is not None", BOOL, COMPARED)


def challenge(scope: Scope, call: Call) -> Code:
    """Translate `www_challenge()`; it is dropped if authorize() has already challenged."""
    if scope.path.acted == {True}:
        return TRUE
    scope.line("request.challenge()")
    scope.path.change(acted=True)
    return TRUE


def has_credentials(scope: Scope, call: Call) -> Code:
    """Translate `has_credentials()` into a test for a (Proxy-)Authorization header."""
    named = 'request.message.named("Authorization") or request.message.named("Proxy-Authorization")'
    return Code(f"({named})", BOOL)


def is_his(scope: Scope, call: Call) -> Code:
    """Translate `db_check_to()` into True, because authorize() already checks the identity."""
    return TRUE


def is_ours(scope: Scope, call: Call) -> Code:
    """Translate local domain tests such as `is_myself("$rd")` and `is_from_local()`."""
    if call.name == "is_from_local":
        return Code("request.is_from_us", BOOL)
    text = first(scope, call)
    if call.name == "is_uri_host_local" or text in ("", "$rd", "$ru"):
        return is_for_us(scope)
    if text in ("$fd", "$fu"):
        return Code("request.is_from_us", BOOL)
    if text in ("$td", "$tu") and scope.path.methods == {"REGISTER"}:
        return Code("request.is_for_us", BOOL)
    return scope.missing(
        text_of(call), "arbitrary names cannot be tested against the local domains", SAFETY
    )


def in_address_table(scope: Scope, call: Call) -> Code:
    """Translate `check_source_address()`, `allow_source_address()` and similar checks."""
    if scope.function.context == REPLY:
        return scope.missing(text_of(call), "use reply.target for the response's source", SAFETY)
    if call.name in ("check_address", "allow_address") and first(scope, call, 1) not in ("$si", ""):
        return scope.missing(text_of(call), "only the source address can be checked", SAFETY)
    if call.name == "allow_trusted":
        return scope.missing(
            text_of(call), "move the rows of table trusted to table address", SAFETY
        )
    if call.name == "get_source_group":
        give(scope, first(scope, call), Code("request.source_group", INT))
        return Code("request.source_group >= 0", BOOL, COMPARED)
    group = argument(scope, call.arguments[0]) if call.arguments else Code("1", INT)
    if partition := re.fullmatch(r"[a-z]\w*:(\d+)", first(scope, call)):
        group = Code(partition[1], INT)
    given = as_int(group).text
    at = 4 if call.name == "check_address" else 1  # index of the arguments that only OpenSIPS has
    context, pattern = (first(scope, call, each) for each in (at, at + 1))
    if not call.name.startswith("check_"):
        context = pattern = ""
    if pattern:
        given += f", {as_text_argument(as_bytes(argument(scope, call.arguments[at + 1])))}"
    asked = f"request.check_source_address({given})"
    if context:
        return found_by(scope, asked, {context: Code("found.context_info.encode()", BYTES)})
    return Code(f"{asked} is not None", BOOL, COMPARED)


def alias(scope: Scope, call: Call) -> Code:
    """Translate `alias_db_lookup("dbaliases")` into `request.alias_lookup()`."""
    if (table := first(scope, call)) not in ("", "dbaliases"):
        text = (
            f"alias_lookup() reads the table dbaliases, not {table}: create a view with that name"
        )
        scope.remark(text, CALLS)
    return Code("await request.alias_lookup()", BOOL)
