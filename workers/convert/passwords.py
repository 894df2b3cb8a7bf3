"""Translates `pv_auth_check()` and similar, where the script reads the password by SQL."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from workers.convert.arguments import argument_text
from workers.convert.code import PythonExpression, quote_python_string
from workers.convert.grammar import Call, Literal, format_expression
from workers.convert.identity import SUBSCRIBERS, emit_authorize
from workers.convert.layout import COLUMNS, IfNode, LineNode, Nodes, flatten_code
from workers.convert.mappings import SAFETY
from workers.convert.scope import TranslationScope
from workers.convert.tokens import TEXT
from workers.convert.variables import translate_format_string

NOTE_UNKNOWN_SOURCE: Final = "external password source: write find_password(server, name, realm)"
SOURCE_KNOWN_AFTER: Final = 2  # passes after which the source of each password is known
PASSWORD_SPEC: Final = "password_spec of auth"
# last digits of flag values that have bit 1 (HA1) set
HA1_FLAG_ENDINGS: Final = ("1", "3", "5", "7", "9")
CALCULATE_HA1: Final = "calculate_ha1 of auth"
FIND_PASSWORD_TEMPLATE: Final = '''
async def find_password(server: Server, name: bytes, realm: bytes) -> str | bytes | None:
    """Return the password that authorize() checks against."""
    answer = await server.sql_query({})
    if not answer.ok:
        raise LookupError(answer.failure)
    return {} if answer.rows else None
'''


class SqlValueOrigin(NamedTuple):
    """The SQL query, and optionally the column, from which a generated variable got its value.

    It is used to trace the password in `pv_auth_check()` back to the query that read it.
    """

    query: re.Match[str]
    column: str = ""


def convert_pv_auth_check(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `pv_auth_check()` after an SQL query into `authorize()` plus `find_password`."""
    if scope.pass_number >= SOURCE_KNOWN_AFTER and scope.row not in scope.passwords:
        # also keeps the password out of the log
        return scope.report_unsupported(format_expression(call), NOTE_UNKNOWN_SOURCE, SAFETY)
    is_spec = call.name in ("pv_www_authorize", "pv_proxy_authorize")
    password = scope.constants.get(PASSWORD_SPEC, "") if is_spec else argument_text(scope, call, 1)
    is_hashed = (
        CALCULATE_HA1 not in scope.constants
        if is_spec
        else argument_text(scope, call, 2).endswith(HA1_FLAG_ENDINGS)
    )
    sides = "from|to" if scope.path.methods == {"REGISTER"} else "from"
    found = _build_find_password(
        scope, translate_format_string(scope, password).text, is_hashed, sides
    )
    if found and "=realm" in found and not re.fullmatch(r"\$[ft]d|", argument_text(scope, call)):
        found = None  # the realm is not the domain
    others = {text for row, text in scope.passwords.items() if row != scope.row}
    if found is None or others - {found} or scope.is_variable_assigned(SUBSCRIBERS):
        scope.passwords.pop(scope.row, None)
        return scope.report_unsupported(format_expression(call), NOTE_UNKNOWN_SOURCE, SAFETY)
    scope.passwords[scope.row] = found
    return emit_authorize(
        scope, Call("auth_check", [*call.arguments[:1], Literal(TEXT, '""'), CHECK_IDENTITY_FLAG])
    )


# flags: the authenticated user must be the caller
CHECK_IDENTITY_FLAG: Final = Literal(TEXT, '"1"')
_SQL_QUERY: Final = re.compile(
    r'answer = await request\.sql_query\(("(?:\\.|[^"\\])*")((?:, .*)?)\)'
)
_VALUE: Final = re.compile(r"(\w+)=([^,]+?)(?=, \w+=|$)")


def _build_find_password(
    scope: TranslationScope, password: str, is_hashed: bool, sides: str
) -> str | None:
    """Return the source of `find_password`, or None if no earlier query gives the password.

    The query must depend only on the user name, the realm and constants.
    """
    held: dict[str, SqlValueOrigin | None] = {}
    for node in scope.nodes:
        if isinstance(node, LineNode):
            name, _, value = node.text.partition(" = ")
            asks = _SQL_QUERY.fullmatch(node.text)
            held[_variable_name(name)] = SqlValueOrigin(asks) if asks else _origin(value, held)
        elif " = " in flatten_code([node]):  # the password variable may have been reassigned
            held = {}
    origin = _origin(password, held)
    if origin is None or not origin.column:
        return None
    question, column = origin
    given = []
    for name, value in _VALUE.findall(question[2].removeprefix(", ")):
        ours = _query_parameter(value, sides)
        if ours is None:
            return None
        given.append(f"{name}={ours}")
    if len(given) != question[1].count(":") or not any(each.endswith("=name") for each in given):
        return None
    secret = f"answer.first[{quote_python_string(column)}]"
    said = ", ".join([question[1], *given])
    if len(said) > COLUMNS - 36:
        said = "".join(f"\n        {each}," for each in [question[1], *given]) + "\n    "
    return FIND_PASSWORD_TEMPLATE.format(said, f'b"0x%b" % {secret}' if is_hashed else secret)


def _origin(value: str, held: dict[str, SqlValueOrigin | None]) -> SqlValueOrigin | None:
    """Return the SQL query and column from which a generated expression gets its value.

    `held` maps the variables assigned so far to their origins. Return None if the origin is
    unknown.
    """
    found = re.fullmatch(r'\(?(.+)\.first\.get\("(\w+)"\) or b""\)?', value)
    origin = held.get(_variable_name(found[1] if found else value))
    return SqlValueOrigin(origin.query, found[2]) if origin and found else origin


def _variable_name(text: str) -> str:
    """Return the name of the variable that a piece of generated code refers to.

    Both the local `password` and `request.values["password"]` give "password".
    """
    kept = re.fullmatch(r'request\.values(?:\.get\(|\[)"(\w+)".*', text)
    return kept[1] if kept else text


def _query_parameter(value: str, sides: str) -> str | None:
    """Rewrite a parameter of the script's password query for use inside `find_password()`.

    Code for the username becomes "name", code for the domain becomes "realm", and a constant is
    unchanged. Return None for any other value, which `find_password()` cannot access.
    """
    if re.fullmatch(r'b?"[^"\\]*"|\d+', value):
        return value
    if value == "claimed_user(request)":
        return "name"
    found = re.fullmatch(rf"parse_uri\(request\.message\.(?:{sides})_uri\)\.(user|host)", value)
    return {"user": "name", "host": "realm"}[found[1]] if found else None


def drop_password_queries(nodes: Nodes, passwords: Iterable[str]) -> Nodes:
    """Remove the password queries that `find_password()` now performs."""
    asked = re.findall(r'server\.sql_query\(\s*("(?:\\.|[^"\\])*")', "".join(passwords))
    whole = ""
    while asked and whole != flatten_code(nodes):
        whole = flatten_code(nodes)
        nodes = _drop_unused_queries(nodes, asked, whole)
    return nodes


def _drop_unused_queries(nodes: Nodes, asked: list[str], whole: str) -> Nodes:
    """Remove the SQL queries listed in `asked` from generated code if nothing reads their result.

    Assignments that only copy such a result are removed too.
    """
    made: Nodes = []
    for node in nodes:
        if isinstance(node, IfNode):
            node.then = _drop_unused_queries(node.then, asked, whole)
            node.other = _drop_unused_queries(node.other, asked, whole)
        text = node.text if isinstance(node, LineNode) else ""
        name = text.partition(" = ")[0]
        takes = re.match(r"\w+ = \(?(?:answer$|\w+\.first\.get\()", text)
        asks = any(text.startswith(f"answer = await request.sql_query({each}") for each in asked)
        # ignore strings, where a column may have the same name
        code = re.sub(r'"(?:\\.|[^"\\])*"', "", whole)
        if not (takes or asks) or len(re.findall(rf"\b{name}\b", code)) > 1:
            made.append(node)
    return made
