"""Translates `pv_auth_check()` and similar, where the script reads the password by SQL."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from workers.convert.arguments import first
from workers.convert.code import Code, quoted
from workers.convert.grammar import Call, Literal, text_of
from workers.convert.identity import SUBSCRIBERS, asked
from workers.convert.layout import COLUMNS, Fork, Line, Nodes, flat
from workers.convert.mappings import SAFETY
from workers.convert.scope import Scope
from workers.convert.tokens import TEXT
from workers.convert.variables import text_with_variables

ELSEWHERE: Final = "external password source: write find_password(server, name, realm)"
SETTLED: Final = 2  # passes after which the source of each password is known
SPEC: Final = "password_spec of auth"
HASHED: Final = ("1", "3", "5", "7", "9")  # last digits of flag values that have bit 1 (HA1) set
PLAIN: Final = "calculate_ha1 of auth"
FINDS: Final = '''
async def find_password(server: Server, name: bytes, realm: bytes) -> str | bytes | None:
    """Return the password that authorize() checks against."""
    answer = await server.sql_query({})
    if not answer.ok:
        raise LookupError(answer.failure)
    return {} if answer.rows else None
'''


class Origin(NamedTuple):
    """The SQL query whose result a variable holds, and optionally the column."""

    question: re.Match[str]
    column: str = ""


def own_password(scope: Scope, call: Call) -> Code:
    """Translate `pv_auth_check()` after an SQL query into `authorize()` plus `find_password`."""
    if scope.number >= SETTLED and scope.row not in scope.passwords:
        # also keeps the password out of the log
        return scope.missing(text_of(call), ELSEWHERE, SAFETY)
    is_spec = call.name in ("pv_www_authorize", "pv_proxy_authorize")
    password = scope.constants.get(SPEC, "") if is_spec else first(scope, call, 1)
    is_hashed = PLAIN not in scope.constants if is_spec else first(scope, call, 2).endswith(HASHED)
    sides = "from|to" if scope.path.methods == {"REGISTER"} else "from"
    found = _function(scope, text_with_variables(scope, password).text, is_hashed, sides)
    if found and "=realm" in found and not re.fullmatch(r"\$[ft]d|", first(scope, call)):
        found = None  # the realm is not the domain
    others = {text for row, text in scope.passwords.items() if row != scope.row}
    if found is None or others - {found} or scope.is_kept(SUBSCRIBERS):
        scope.passwords.pop(scope.row, None)
        return scope.missing(text_of(call), ELSEWHERE, SAFETY)
    scope.passwords[scope.row] = found
    return asked(scope, Call("auth_check", [*call.arguments[:1], Literal(TEXT, '""'), OWN]))


OWN: Final = Literal(TEXT, '"1"')  # flags: the authenticated user must be the caller
_ASKS: Final = re.compile(r'answer = await request\.sql_query\(("(?:\\.|[^"\\])*")((?:, .*)?)\)')
_VALUE: Final = re.compile(r"(\w+)=([^,]+?)(?=, \w+=|$)")


def _function(scope: Scope, password: str, is_hashed: bool, sides: str) -> str | None:
    """Return the source of `find_password`, or None if no earlier query gives the password.

    The query must depend only on the user name, the realm and constants.
    """
    held: dict[str, Origin | None] = {}
    for node in scope.nodes:
        if isinstance(node, Line):
            name, _, value = node.text.partition(" = ")
            asks = _ASKS.fullmatch(node.text)
            held[_plain(name)] = Origin(asks) if asks else _origin(value, held)
        elif " = " in flat([node]):  # the password variable may have been reassigned
            held = {}
    origin = _origin(password, held)
    if origin is None or not origin.column:
        return None
    question, column = origin
    given = []
    for name, value in _VALUE.findall(question[2].removeprefix(", ")):
        ours = _whose(value, sides)
        if ours is None:
            return None
        given.append(f"{name}={ours}")
    if len(given) != question[1].count(":") or not any(each.endswith("=name") for each in given):
        return None
    secret = f"answer.first[{quoted(column)}]"
    said = ", ".join([question[1], *given])
    if len(said) > COLUMNS - 36:
        said = "".join(f"\n        {each}," for each in [question[1], *given]) + "\n    "
    return FINDS.format(said, f'b"0x%b" % {secret}' if is_hashed else secret)


def _origin(value: str, held: dict[str, Origin | None]) -> Origin | None:
    """Return the query and column that a value comes from, or None if unknown."""
    found = re.fullmatch(r'\(?(.+)\.first\.get\("(\w+)"\) or b""\)?', value)
    origin = held.get(_plain(found[1] if found else value))
    return Origin(origin.question, found[2]) if origin and found else origin


def _plain(text: str) -> str:
    """Return a variable's name, whether it is local or one of request.values."""
    kept = re.fullmatch(r'request\.values(?:\.get\(|\[)"(\w+)".*', text)
    return kept[1] if kept else text


def _whose(value: str, sides: str) -> str | None:
    """Map a query parameter to "name" or "realm"; keep constants; return None for anything else."""
    if re.fullmatch(r'b?"[^"\\]*"|\d+', value):
        return value
    if value == "claimed_user(request)":
        return "name"
    found = re.fullmatch(rf"parse_uri\(request\.message\.(?:{sides})_uri\)\.(user|host)", value)
    return {"user": "name", "host": "realm"}[found[1]] if found else None


def without_question(nodes: Nodes, passwords: Iterable[str]) -> Nodes:
    """Remove the password queries that `find_password()` now performs."""
    asked = re.findall(r'server\.sql_query\(\s*("(?:\\.|[^"\\])*")', "".join(passwords))
    whole = ""
    while asked and whole != flat(nodes):
        whole = flat(nodes)
        nodes = _without(nodes, asked, whole)
    return nodes


def _without(nodes: Nodes, asked: list[str], whole: str) -> Nodes:
    """Remove the given queries and the assignments of their results, if they are unused."""
    made: Nodes = []
    for node in nodes:
        if isinstance(node, Fork):
            node.then = _without(node.then, asked, whole)
            node.other = _without(node.other, asked, whole)
        text = node.text if isinstance(node, Line) else ""
        name = text.partition(" = ")[0]
        takes = re.match(r"\w+ = \(?(?:answer$|\w+\.first\.get\()", text)
        asks = any(text.startswith(f"answer = await request.sql_query({each}") for each in asked)
        # ignore strings, where a column may have the same name
        code = re.sub(r'"(?:\\.|[^"\\])*"', "", whole)
        if not (takes or asks) or len(re.findall(rf"\b{name}\b", code)) > 1:
            made.append(node)
    return made
