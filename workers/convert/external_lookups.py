"""Translation of a script's SQL queries and HTTP requests."""

from __future__ import annotations

import re
from keyword import iskeyword
from typing import Final

from workers.convert.arguments import argument_text, literal_text, translate_argument
from workers.convert.assignments import emit_conditional_assignments, emit_variable_assignment
from workers.convert.code import (
    ANY,
    BOOL,
    BYTES,
    INT,
    SQL_RETURN_CODE_PREFIX,
    PythonExpression,
    as_bytes,
    format_text_argument,
    quote_python_string,
)
from workers.convert.grammar import Call, format_expression
from workers.convert.mappings import CALLS, RECORDS, SAFETY
from workers.convert.scope import TranslationScope
from workers.convert.variables import (
    SCRIPT_VARIABLE_CLASSES,
    build_uri_part_code,
    parse_variable,
    resolved_variable_name,
    sql_result_name,
    translate_format_string,
    translate_variable,
)


def convert_sql_query(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate an SQL call, turning values interpolated into the statement into parameters."""
    at = 0 if _VERB.match(argument_text(scope, call)) or len(call.arguments) < 2 else 1
    statement = argument_text(scope, call, at)
    statement = _TRUNCATE.sub("DELETE FROM ", statement)
    if "::" in _INTERPOLATED_VALUE.sub("", statement):
        return scope.report_unsupported(
            format_expression(call), "PostgreSQL's :: casts are not supported: use CAST()", RECORDS
        )
    if not _VERB.match(statement):
        return scope.report_unsupported(
            format_expression(call), "the SQL statement is built at run time", SAFETY
        )
    reads = _READS.match(statement)
    if not reads and not _CHANGES.match(statement):
        return scope.report_unsupported(
            format_expression(call), "the statement neither reads nor changes rows", RECORDS
        )
    values: dict[str, str] = {}
    made = _parameterize(scope, statement, values)
    if made is None:
        hole = "SQL injection risk: an identifier comes from a variable"
        return scope.report_unsupported(format_expression(call), hole, SAFETY)
    given = "".join(f", {name}={value}" for name, value in values.items())
    asked = (
        "await "
        f"request.{'sql_query' if reads else 'sql_execute'}({quote_python_string(made)}{given})"
    )
    results, columns = argument_text(scope, call, at + 1), _columns(made) or []
    if len(set(columns)) < len(columns):  # result rows are keyed by column name
        return scope.report_unsupported(
            format_expression(call), "duplicate column name: rename one with AS", CALLS
        )
    # with no rows, Kamailio's sqlops succeeds and the other modules fail
    if reads and (results or not at):
        scope.rc = PythonExpression(
            f"{SQL_RETURN_CODE_PREFIX}({2 if at else -2} if answer.ok else -1))", INT
        )
    if results and not results.startswith(("$", "(")):  # a named result set, as in Kamailio
        scope.emit_line(f"answer = {asked}")
        scope.write_variable(sql_result_name(results), PythonExpression("answer", ANY))
        key, names = f"columns of {results}", " ".join(columns)
        scope.constants[key] = names if scope.constants.get(key, names) == names else ""
        return PythonExpression("answer.ok", BOOL)
    scope.emit_line(f"answer = {asked}")
    cells = {}
    for number, target in enumerate(re.findall(r"\$\w+(?:\([^)]*\))?", results)):
        text = f"cell_of(answer, 0, {number})"
        if number < len(columns):
            text = f'(answer.first.get({quote_python_string(columns[number])}) or b"")'
        cells[target] = PythonExpression(text, BYTES)
    if any(_may_have_value(scope, target) for target in cells):
        emit_conditional_assignments(scope, "answer.rows", cells)
    else:
        for target, cell in cells.items():
            emit_variable_assignment(scope, target, cell)
    return PythonExpression("answer.ok" if at else "answer.rows", BOOL)


def _may_have_value(scope: TranslationScope, target: str) -> bool:
    """Return True if a script variable may already be set before an SQL query assigns to it.

    The generated code must then keep the old value when the query returns no rows.
    """
    named = parse_variable(target)
    name = resolved_variable_name(scope, named)
    if named.base not in SCRIPT_VARIABLE_CLASSES or scope.get_variable_usage(name).writing_routes:
        return True
    kept = scope.previous_variables.get(name)
    return bool(kept and kept.writing_routes - {scope.function.name})


_READS: Final = re.compile(r"\s*(?:select|with)\b", re.IGNORECASE)
_CHANGES: Final = re.compile(r"\s*(?:insert|update|delete|replace)\b", re.IGNORECASE)
_TRUNCATE: Final = re.compile(r"^\s*truncate(?:\s+table)?\s+", re.IGNORECASE)
_VERB: Final = re.compile(
    r"\s*(?:select|with|insert|update|delete|replace|call|truncate|create|drop|set|begin)\b", re.I
)


_INTERPOLATED_VALUE: Final = re.compile(
    r"'((?:[^']|'')*)'|(\$\((?:[^()]|\([^()]*\))*\)|\$\w+(?:\([^()]*\))?)"
)


def _parameterize(scope: TranslationScope, statement: str, values: dict[str, str]) -> str | None:
    """Replace strings and variables in a statement with `:name` parameters, added to `values`.

    Returns None if a variable is used as something other than a value, such as a table name.
    """
    out, at = "", 0
    for found in _INTERPOLATED_VALUE.finditer(statement):
        before = statement[at : found.start()]
        if found[2] and not re.search(
            r"(?:[=<>,(+-]|\b(?:like|in|and|limit|values|between))\s*$", before, re.I
        ):
            return None
        value = found[1].replace("''", "'") if found[1] is not None else found[2]
        value = re.sub(r"\{(?:s\.escape\.common|sql\.val(?:\.str)?)\}", "", value)
        code = translate_format_string(scope, value)
        name = re.sub(r"\W+", "_", value, flags=re.ASCII).strip("_").lower() or "text"
        name = re.sub(r"^(?:avp|var)_", "", name)
        name = _NAMES.get(name, name if not name[0].isdigit() else f"value_{name}")[:30]
        while (
            name in ("self", "timeout", "statement")
            or iskeyword(name)
            or (name in values and values[name] != code.text)
        ):
            name = f"{name}_{len(values) + 1}"
        values[name] = code.text
        out += f"{before}:{name}"
        at = found.end()
    return re.sub(r"\s+", " ", out + statement[at:]).strip().rstrip(";")


_NAMES: Final = {
    "fu": "caller",
    "ru": "number",
    "tu": "called",
    "si": "source",
    "td": "domain",
    "fd": "domain",
}


# Only plain lower-case names: databases differ in how they name expressions and fold case.
_COLUMN: Final = re.compile(r"(?:.*\s(?i:as)\s+|[\w.`\"]*\.)?[`\"]?([a-z_][a-z0-9_]*)[`\"]?")


def _columns(statement: str) -> list[str] | None:
    """Return the column names of a SELECT, or None if they cannot be determined."""
    found = re.match(r"select\s+(?:distinct\s+)?(.*?)\s+from\b", statement, re.I)
    if not found:
        return None
    names = []
    for part in re.split(r",(?![^(]*\))", found[1]):
        name = _COLUMN.fullmatch(part.strip())
        if not name:
            return None
        names.append(name[1])
    return names


def convert_does_uri_exist(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `db_does_uri_exist()` and `is_subscriber()` into a subscriber table query."""
    scope.emit_line(
        'answer = await request.sql_query("SELECT username FROM subscriber WHERE username = :name",'
        f" name={_user_of(scope, argument_text(scope, call))})"
    )
    return PythonExpression("answer.rows", BOOL)


def convert_is_user_in(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `db_is_user_in("From", "int")` into a query of the `grp` table."""
    group = format_text_argument(as_bytes(translate_argument(scope, call.arguments[1])))
    scope.emit_line(
        "answer = await request.sql_query("
        '"SELECT username FROM grp WHERE username = :name AND grp = :wanted",'
        f" name={_user_of(scope, argument_text(scope, call))}, wanted={group})"
    )
    return PythonExpression("answer.rows", BOOL)


def _user_of(scope: TranslationScope, which: str) -> str:
    """Return the Python code for the username that a script argument selects.

    `which` is the name of a part of the request ("from", "to", "credentials" or "request-uri"), or
    a URI whose user part is taken.
    """
    known = {"from": "$fU", "to": "$tU", "credentials": "$au", "request-uri": "$rU", "": "$rU"}
    known |= {"$ru": "$rU", "$fu": "$fU", "$tu": "$tU"}
    if which.lower() in known:
        return translate_variable(scope, known[which.lower()]).text
    return build_uri_part_code(as_bytes(translate_format_string(scope, which)).text, "user").text


def convert_http_request(scope: TranslationScope, call: Call) -> PythonExpression:
    """Translate `rest_get()`, `rest_post()` and `http_client_query()` into HTTP lookups."""
    if call.name == "http_async_query":
        return scope.report_unsupported(
            format_expression(call), "use await request.http_get(url) and continue after it", CALLS
        )
    url = format_text_argument(as_bytes(translate_argument(scope, call.arguments[0])))
    rest = call.arguments[1:]
    sent, kind = [], ""
    if call.name == "rest_post":
        sent, rest, kind = rest[:1], rest[2:], argument_text(scope, call, 2)
    elif call.name.startswith("http"):  # url, body, headers, result
        lines = argument_text(scope, call, 2) if len(rest) > 2 else ""
        if found := re.fullmatch(r"content-type:\s*([^\s\\]+)(?:\\r\\n|\s)*", lines, re.I):
            kind = found[1]
        elif lines:
            scope.add_report_note(
                f"{format_expression(call)}: custom HTTP headers are not sent", CALLS
            )
        sent, rest = rest[:-1][:1], rest[-1:]
        if "post" not in call.name and not argument_text(scope, call, 1):
            sent = []
    if sent:
        given = [url, format_text_argument(as_bytes(translate_argument(scope, sent[0])))]
        if kind != "application/json":
            said = translate_format_string(scope, kind or "application/x-www-form-urlencoded")
            given.append(f"content_type={format_text_argument(as_bytes(said))}")
        scope.emit_line(f"answer = await request.http_post({', '.join(given)})")
    else:
        scope.emit_line(f"answer = await request.http_get({url})")
    targets = [literal_text(scope, each) for each in rest]
    if targets and targets[0].startswith("$"):
        emit_variable_assignment(scope, targets[0], PythonExpression("answer.body", BYTES))
    if call.name.startswith("rest") and len(targets) > 2:
        emit_variable_assignment(scope, targets[2], PythonExpression("answer.status", INT))
    scope.rc = (
        PythonExpression("answer.status", INT)
        if not call.name.startswith("rest")
        else PythonExpression("(1 if answer.status else -1)", INT)
    )
    return PythonExpression("answer.status", BOOL)
