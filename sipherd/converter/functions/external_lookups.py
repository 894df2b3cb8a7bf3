"""Translation of a script's SQL queries and HTTP requests."""

from __future__ import annotations

import re
from keyword import iskeyword
from typing import Final

from proxy.features.lookups.sql_query import encode_sql_query, encode_sql_write
from proxy.limits.bounds import MAX_POLICY_LOOKUP_SECONDS, SQL_TIMEOUT_SECONDS
from sipherd.converter.language.arguments import argument_text, translate_argument
from sipherd.converter.language.assignments import emit_conditional_assignments, emit_variable_assignment
from sipherd.converter.language.flow_state import DataFlowFact
from sipherd.converter.language.outcomes import ScriptPathOutcome, predict_script_outcome
from sipherd.converter.language.scope import TranslationScope
from sipherd.converter.language.script_variables import build_avp_list_expression, sql_result_key
from sipherd.converter.language.variables import (
    NULL_AS_EMPTY_TRANSFORMATION,
    SCRIPT_VARIABLE_CLASSES,
    resolved_variable_name,
    script_constant_value,
    script_variable_name,
    translate_format_string,
    translate_interpolated_string,
    translate_variable,
)
from sipherd.converter.output.code import (
    ANY_TYPE,
    BOOL_TYPE,
    FALSE_LITERAL,
    INT_TYPE,
    STR_OR_INT_TYPE,
    STR_TYPE,
    TRUE_LITERAL,
    PythonExpression,
    as_str,
    logical_and,
    quote_python_string,
    split_outside_brackets,
    str_literal_value,
)
from sipherd.converter.runtime.values import to_int_or_zero
from sipherd.converter.script.grammar import (
    AssignStatement,
    BinaryOperation,
    Expression,
    FunctionCall,
    Variable,
    format_expression,
)
from sipherd.converter.script.variable_syntax import parse_variable, split_format_string
from sipherd.converter.tables.mappings import SEVERITY_RECORD_KEEPING, SEVERITY_SECURITY

_MAX_HTTP_RESPONSE_BYTES: Final = 65_536  # the limit of [lookups] answer_bytes
_SQL_URL_PARAMETERS: Final = "avpops.db_url", "sqlops.db_url", "sqlops.sqlcon", "db_default_url"
_SQL_READ_PATTERN: Final = re.compile(r"\s*(?:select|with)\b", re.I)
_SQL_WRITE_PATTERN: Final = re.compile(r"\s*(?:insert|update|delete|replace)\b", re.I)
# In a statement under analysis, each variable is its number between these two characters.
_VARIABLE_PLACEHOLDER_PATTERN: Final = re.compile("\x01(\\d+)\x02")
_SQL_VALUE_PATTERN: Final = re.compile(r"""'((?:[^'\\]|''|\\.)*)'|"([^"]*\x01[^"]*)"|(\x01\d+\x02)""", re.S)
_SQL_OPERATOR_REGEX: Final = r"[=<>|*/+-]|\b(?:[ri]?like|regexp|between|limit|offset)\b"
_SQL_KEYWORD_REGEX: Final = r"[,(]|\b(?:select|where|having|on|and|or|not|when|then|else|escape)"
_UNTYPED_SQL_PARAM_PATTERN: Final = re.compile(r"(?i)\b(?:concat\w*|format|jsonb?_build_\w+) ?\([^()]*:\w")
_LOCATION_OR_DIALOG_SQL_PATTERN: Final = re.compile(r"(?i)\b(?:from|join|update) `?(location|dialog)\b")
_SQL_SESSION_STATE_PATTERN: Final = re.compile(
    r"(?i)@\w|\b(?:last_insert_\w*id|lastval|currval|row_count|found_rows|get_lock) ?\("
)
# a write in a WITH clause, or a query that only calls a function other than common built-in ones
_SQL_MAY_WRITE_PATTERN: Final = re.compile(
    r"(?i)\b(?:insert into|delete from|update \S+ set|nextval)\b|(?:^select(?!.* from )|\bfrom) "
    r"(?!(?:now|uuid|md5|concat|unix_timestamp|date_format|inet_aton|exists|cast)\b)[\w.]+ ?\("
)
_SQL_ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t", "0": "\0", "%": "\\%", "_": "\\_"}
_SQL_ESCAPE_TRANSFORMATION: Final = re.compile(r"\{(?:s\.escape\.common|sql\.val(?:\.str|\.int)?)\}\)$")


class UnsafeStatementError(ValueError):
    """Raised for an SQL statement whose variables cannot be turned into bound parameters."""


# -- SQL ------------------------------------------------------------------------------------------


def convert_sql_query(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate an SQL call; the values in its statement become bound parameters."""
    is_sqlops = scope.is_kamailio and call.name != "avp_db_query"  # with a connection name first
    text, outputs = (argument_text(scope, call, is_sqlops + at) for at in (0, 1))
    text = _resolve_sql_variable(scope, text)
    text = re.sub(r"(?i)^\s*truncate(?:\s+table)?\s+", "DELETE FROM ", text)
    is_read = bool(_SQL_READ_PATTERN.match(text))
    database_id = argument_text(scope, call, is_sqlops + 2) or "0"
    urls = [url for name in _SQL_URL_PARAMETERS for url in scope.script.parameter_values(name)]
    try:
        # a db_url that names another database is reported where it is set
        if database_id != "0" and not any(url.split()[:1] == [database_id] for url in urls):
            raise UnsafeStatementError("sipherd runs all statements on the [storage] databases")
        if not is_read and not _SQL_WRITE_PATTERN.match(text):
            raise UnsafeStatementError("it is not a literal SELECT, INSERT, UPDATE or DELETE")
        if is_sqlops and call.name != "sql_pvquery" and not re.fullmatch(r"\w*", outputs):
            raise UnsafeStatementError("the name of the result must be a constant")
        statement, values = _parameterize_sql(scope, text)
        statement = statement if call.name == "sql_xquery" else _alias_ambiguous_columns(statement)
        if any("postgres" in url for url in urls) and _UNTYPED_SQL_PARAM_PATTERN.search(statement):
            raise UnsafeStatementError("PostgreSQL needs CAST(:name AS text) in this function")
        (encode_sql_query if is_read else encode_sql_write)(statement, dict.fromkeys(values), 1)
    except ValueError as error:
        return scope.report_unsupported(format_expression(call), str(error), SEVERITY_SECURITY)
    _report_sql_differences(scope, statement)
    if call.name == "sql_query_async" or not (is_read or scope.can_await):
        scope.emit_line(_build_python_call_for_sql(statement, values))
        return TRUE_LITERAL if is_sqlops else FALSE_LITERAL
    if not scope.can_await:
        return scope.report_unsupported(format_expression(call), "this route cannot wait", SEVERITY_RECORD_KEEPING)
    if is_read or not scope.may_data_flow_fact_hold(DataFlowFact.REQUEST_RELAYED):
        scope.emit_line(f"lookup_result = {generate_sql_call_code(statement, values)}")
    else:  # a lost write must not end a call that is already under way
        scope.emit_line(f"lookup_result = await {_build_python_call_for_sql(statement, values)}")
    if is_read:
        _emit_sql_result_assignments(scope, call, outputs)
    elif is_sqlops and call.name == "sql_query" and outputs and scope.script.find_variable_reads("dbr"):
        scope.emit_line(f"request.values.pop({sql_result_key(outputs)}, None)")
    # without rows, sqlops succeeds and the other modules fail
    no_rows = f"({2 if is_sqlops else -2} if lookup_result.ok else -1)"
    with_rows = 3 if is_sqlops and not outputs else 1
    scope.return_code = PythonExpression(
        f"({with_rows} if lookup_result.rows else {no_rows})" if is_read else no_rows, INT_TYPE
    )
    if is_sqlops or is_read:
        return PythonExpression("lookup_result.ok" if is_sqlops else "lookup_result.rows", BOOL_TYPE)
    return FALSE_LITERAL


def _build_python_call_for_sql(statement: str, values: dict[str, str]) -> str:
    """Return the Python source of the `request.sql_query()` or `request.sql_execute()` call that
    runs an SQL statement. `values` maps each bound parameter to the Python source of its value.
    """
    method = "sql_query" if _SQL_READ_PATTERN.match(statement) else "sql_execute"
    arguments = [quote_python_string(statement), *map("=".join, values.items())]
    code = f"request.{method}({', '.join(arguments)}, timeout={SQL_TIMEOUT_SECONDS})"
    has_unquoted_text = any(value.startswith("to_numeric_sql_parameter(") for value in values.values())
    return f"run_sql_with_unquoted_variables(request, lambda: {code})" if has_unquoted_text else code


def generate_sql_call_code(statement: str, values: dict[str, str]) -> str:
    """Return the Python source that runs an SQL statement and awaits its result. That code rejects
    the request with 500 if the statement fails at a limit that only sipherd has.
    """
    query = _build_python_call_for_sql(statement, values)
    return f"raise_if_query_hit_limit(request, await {query})"


def _report_sql_differences(scope: TranslationScope, statement: str) -> None:
    if scope.is_kamailio and (table := _LOCATION_OR_DIALOG_SQL_PATTERN.search(statement)):
        scope.add_report_note(f"sipherd does not write the table {table[1]}")
    if _SQL_SESSION_STATE_PATTERN.search(statement):
        text = "successive statements do not share a database connection"
        scope.add_report_note(text, SEVERITY_RECORD_KEEPING)
    if _SQL_READ_PATTERN.match(statement) and _SQL_MAY_WRITE_PATTERN.search(statement):
        text = "a query is read-only here, so it fails if it, or a function that it calls, writes"
        scope.add_report_note(text, SEVERITY_RECORD_KEEPING)


def _resolve_sql_variable(scope: TranslationScope, text: str) -> str:
    """If `text` names the variable that the preceding script statement assigned, return the
    assigned SQL. Otherwise return `text`.
    """
    last = scope.preceding_statements[-1] if scope.preceding_statements else None
    if not isinstance(last, AssignStatement) or format_expression(last.target) != text:
        return text
    parts: list[Expression] = []
    value = last.value
    while isinstance(value, BinaryOperation) and value.operator == "+":
        parts, value = [value.right, *parts], value.left
    statement = ""
    for item in (value, *parts):
        constant = script_constant_value(scope, item)
        if isinstance(item, Variable) and item.text != text:
            is_text = parse_variable(item.text).variable_class == "_s"
            statement += (
                item.text[4:-1]
                if is_text
                else f"{_strip_sql_escaping(item.text)[:-1]}{{{NULL_AS_EMPTY_TRANSFORMATION}}})"
            )
        elif constant is None or last.operator != "=":
            return text
        else:
            statement += str(constant).replace("$", "$$")
    return statement


def _emit_sql_result_assignments(scope: TranslationScope, call: FunctionCall, outputs: str) -> None:
    """Emit code that copies an SQL result into the output variables named by the script's call.

    The generated policy holds the result in its variable `lookup_result`.
    """
    targets = [item.text for item in split_format_string(outputs) if isinstance(item, Variable)]
    if call.name == "sql_xquery":
        stack = build_avp_list_expression(scope, parse_variable(f"$xavp({outputs})"), ANY_TYPE)
        scope.emit_line(f"{stack}[:0] = xavp_rows(lookup_result)")
    elif call.name == "sql_query" and scope.is_kamailio:
        if outputs:
            scope.emit_line(f"request.values[{sql_result_key(outputs)}] = lookup_result")
    elif not targets:  # the AVPs are named by the number of their column
        names = (avp.argument.removeprefix("i:") for avp in scope.script.find_variable_reads("avp"))
        last = max((int(name) for name in names if re.fullmatch(r"\d\d?", name)), default=0)
        targets = [f"$avp({'i:' * scope.is_kamailio}{at + 1})" for at in range(last)]
    others = {}
    for at, target in enumerate(targets):
        if parse_variable(target).variable_class == "avp" and call.name != "sql_query_one":
            skipped = '(None, "")' if call.name == "avp_db_query" else "(None,)"
            emit_sql_column_to_avp_assignment(scope, target, at, skipped if scope.is_kamailio else "")
        else:
            others[target] = PythonExpression(f"sql_cell(lookup_result, 0, {at})", ANY_TYPE)
    emit_conditional_assignments(scope, PythonExpression("lookup_result.rows"), others)


def emit_sql_column_to_avp_assignment(
    scope: TranslationScope, avp: str, column_index: int, ignored_values_code: str
) -> None:
    """Emit code that pushes one column of an SQL result onto an AVP, with the first row on top.

    `ignored_values_code` is Python code for the values that set no AVP. If it is "", NULL becomes
    "<null>".
    """
    variable = parse_variable(avp)
    if "$" in script_variable_name(variable):
        scope.emit_expression_as_statement(scope.report_unsupported(avp, "the name is computed at run time"))
        return
    values = f'if_null(value, "<null>") for value in sql_column_values(lookup_result, {column_index})'
    if ignored_values_code:
        column = f"sql_column_values(lookup_result, {column_index})"
        values = f"value for value in {column} if value not in {ignored_values_code}"
    scope.emit_line(f"{build_avp_list_expression(scope, variable, STR_OR_INT_TYPE)}[:0] = [{values}]")


def _parameterize_sql(scope: TranslationScope, text: str) -> tuple[str, dict[str, str]]:
    """Replace the string literals and script variables in an SQL statement with `:name` parameters.
    Return the new statement and the Python code for each parameter.
    """
    parts = list(split_format_string(text))
    masked = "".join(item if isinstance(item, str) else f"\x01{at}\x02" for at, item in enumerate(parts))
    variables = {str(at): item.text for at, item in enumerate(parts) if isinstance(item, Variable)}
    values: dict[str, str] = {}

    def bind(literal: re.Match[str]) -> str:
        before = masked[: literal.start()].rstrip()
        if not _can_bind_parameter(before, masked[literal.end() :], is_quoted=not literal[3]):
            raise UnsafeStatementError("a variable or string is part of the SQL syntax, not a value")
        if literal[3]:
            code = _translate_unquoted_variable(scope, variables[literal[3][1:-1]])
        else:
            inner = re.sub(r"''|\\(.)", _resolve_sql_escape, literal[1] or literal[2] or "", flags=re.S)
            inner = inner.replace("$", "$$")
            inner = _VARIABLE_PLACEHOLDER_PATTERN.sub(
                lambda at: _unescape_quoted_variable(scope, variables[at[1]]), inner
            )
            code = translate_interpolated_string(scope, inner).text
        column = re.search(r"([A-Za-z]\w*)\W*(?:\b(?i:like)\s*|[=<>]\s*)$", before)
        name = column[1].lower() if column else "value"
        while name in ("self", "timeout", "statement") or iskeyword(name) or values.get(name, code) != code:
            name = f"{name}_{len(values) + 1}"
        values[name] = code
        return f":{name}"

    return re.sub(r"\s+", " ", _SQL_VALUE_PATTERN.sub(bind, masked)).strip(" ;"), values


def _can_bind_parameter(before: str, after: str, is_quoted: bool) -> bool:
    """Return True if SQL allows a bound parameter between the texts `before` and `after`."""
    if re.match("[\\w.'\x01]", after):
        return False
    if re.search(rf"(?i)(?:{_SQL_OPERATOR_REGEX}|\bbetween \S+ and)$", before):
        return True
    is_list = re.search(r"(?i)\b(?:in|values|where|and|or) ?\($", before) and after.strip()[:1] == ")"
    is_argument = before[-1] in ",(" and before.count("(") > before.count(")") and not is_list
    is_operand = is_quoted or re.match(rf"(?i)\s*(?:{_SQL_OPERATOR_REGEX})", after)
    return bool(is_argument or (is_operand and re.search(rf"(?i)(?:{_SQL_KEYWORD_REGEX})$", before)))


def _resolve_sql_escape(match: re.Match[str]) -> str:
    return _SQL_ESCAPES.get(match[1], match[1]) if match[1] else "'"


def _strip_sql_escaping(variable: str) -> str:
    """Return a variable as `$(name)`, without the escaping that a bound value does not need."""
    return _SQL_ESCAPE_TRANSFORMATION.sub(")", variable) if variable[1] == "(" else f"$({variable[1:]})"


def _unescape_quoted_variable(scope: TranslationScope, variable: str) -> str:
    """Rewrite a script variable that occurs inside an SQL string literal so that its value is not
    SQL-escaped, because it becomes a bound parameter.
    """
    plain = _strip_sql_escaping(variable)
    is_own = parse_variable(variable).variable_class in SCRIPT_VARIABLE_CLASSES
    is_undone = (
        is_own
        and not _SQL_ESCAPE_TRANSFORMATION.search(variable)
        and any(
            "{s.escape.common}" in assignment.text for assignment in scope.script.assignments(*SCRIPT_VARIABLE_CLASSES)
        )
    )
    if is_undone:
        return re.sub(rf"(\{{{NULL_AS_EMPTY_TRANSFORMATION}\}})?\)$", r"{s.unescape.common}\1)", plain, count=1)
    return plain


def _translate_unquoted_variable(scope: TranslationScope, variable: str) -> str:
    """Return the Python code for a script variable that occurs unquoted in SQL. The value must be a
    number, unless `{sql.val}` quotes it.
    """
    code = translate_variable(scope, _strip_sql_escaping(variable))
    last = variable.rpartition("{")[2]
    if last.startswith("sql.val"):
        default = {"sql.val.str})": '""', "sql.val.int})": "0"}.get(last)
        return f"if_null({code.text}, {default})" if default else code.text
    return code.text if code.kind == INT_TYPE else f"to_numeric_sql_parameter({code.text})"


def _alias_ambiguous_columns(statement: str) -> str:
    """Add aliases to the columns of a SELECT that might have the same name, because result rows are dicts."""
    if not re.match(r"(?i)select\b", statement):
        return statement
    head, *rest = split_outside_brackets(statement, (" FROM ", " from ", " From "))
    columns = split_outside_brackets(head, (",",))
    if any(item.endswith("*") for item in columns) and re.search(r"(?i)\bjoin\b", statement):
        raise UnsafeStatementError("list the columns: those of joined tables may share a name")
    names = [re.split(r"[\s.,]", item)[-1].lower() for item in columns]
    for at, item in enumerate(columns if columns[1:] else ()):
        if item.endswith(")") or names[at] in names[:at]:
            columns[at] = re.sub(r"(?i) as \w+$", "", item) + f" AS column_{at}"
    return "".join([*columns, *rest])


def convert_subscriber_query(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `does_uri_exist()` and `is_user_in()` into a query."""
    which, second = argument_text(scope, call), argument_text(scope, call, 1)
    is_group = call.name.endswith("user_in")
    module = "group" if is_group else "auth_db" if len(call.arguments) > 1 else "uri_db"
    table = (scope.modparam("group.table") or "grp") if is_group else second or "subscriber"
    if not scope.can_await or not re.fullmatch(r"\w+", table) or len(call.arguments) > 2:
        return scope.report_unsupported(format_expression(call), "use request.sql_query()")
    uri = {"from": "$fu", "to": "$tu", "request-uri": "$ru", "": "$ru"}.get(which.lower(), which)
    is_known = TRUE_LITERAL
    if which.lower() == "credentials":  # unlike for `$au`, only verified ones count
        is_known = PythonExpression('request.values.get("user")', BOOL_TYPE)
        user, domain = 'request.values["user"].name', 'request.values["user"].realm'
    else:
        text = as_str(translate_format_string(scope, uri)).text
        user, domain = (f'uri_part({text}, "{item}")' for item in ("user", "host"))
    values = {"username": user}
    if any(scope.is_modparam_enabled(f"{item}.use_domain") for item in (module, module[:-3])):
        values["domain"] = domain
    if is_group:
        values["grp"] = as_str(translate_argument(scope, call.arguments[1])).text
    columns = {name: scope.modparam(f"{module}.{name.removesuffix('name')}_column") or name for name in values}
    tests = " AND ".join(f"{column} = :{name}" for name, column in columns.items())
    statement = f"SELECT {columns['username']} FROM {table} WHERE {tests} LIMIT 1"
    has_row = PythonExpression(f"{generate_sql_call_code(statement, values)}.rows", BOOL_TYPE)
    return logical_and(is_known, has_row)


# -- HTTP -----------------------------------------------------------------------------------------


def _emit_http_request(scope: TranslationScope, call: FunctionCall, body: str, content_type: str, timeout: str) -> None:
    """Emit an HTTP GET, or a POST if `body` is not empty.

    The generated policy stores the response in its variable `lookup_result`.
    """
    url = as_str(translate_argument(scope, call.arguments[0]))
    if not re.fullmatch("https?://[!-~]+", str_literal_value(url) or ""):
        url = PythonExpression(f"normalize_http_url({url.text})", STR_TYPE)
    timeout = str(min(to_int_or_zero(timeout) or MAX_POLICY_LOOKUP_SECONDS, MAX_POLICY_LOOKUP_SECONDS))  # 0: no limit
    code = f"http_get({url.text}, timeout={timeout})"
    if body:
        kind = translate_interpolated_string(scope, content_type or "application/x-www-form-urlencoded").text
        sent = as_str(translate_format_string(scope, body)).text
        code = f"http_post({url.text}, {sent}, timeout={timeout}, content_type={kind})"
    scope.constants["[lookups] answer_bytes"] = str(_MAX_HTTP_RESPONSE_BYTES)
    scope.emit_line(f"lookup_result = raise_if_query_hit_limit(request, await request.{code})")


def convert_http_client_query(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate Kamailio's `http_client_query(url, [body, [headers,]] result)`."""
    _, *options, result = (argument_text(scope, call, at) for at in range(max(len(call.arguments), 2)))
    body, headers = [*options, "", ""][:2]
    content_type = re.fullmatch(r"(?i)(?:content-type:\s*([^\r\n]+?))?\s*", headers)
    if not content_type or not scope.can_await or (body and call.name == "http_client_get"):
        reason = "a policy cannot " + (
            "send custom HTTP headers, or a body with GET" if scope.can_await else "wait in this route"
        )
        return scope.report_unsupported(format_expression(call), reason)
    timeout = scope.modparam("http_client.connection_timeout") or "4"
    _emit_http_request(scope, call, body, content_type[1], timeout)
    text = 'decode(lookup_result.body if lookup_result.status < 500 else b"")'
    if (scope.modparam("http_client.query_result") or "1") != "0":
        text += '.partition("\\n")[0]'
    emit_variable_assignment(scope, result, PythonExpression(text, STR_TYPE))
    # without a response, http_client returns curl's error code, which is true in a condition
    is_legacy = call.name == "http_query"
    error = "-1" if is_legacy else "(7 if lookup_result.is_unreachable else 28)"
    scope.return_code = PythonExpression(f"(lookup_result.status or {error})", INT_TYPE)
    return PythonExpression("lookup_result.status", BOOL_TYPE) if is_legacy else TRUE_LITERAL


def _is_read(scope: TranslationScope, variable: str) -> bool:
    return scope.is_variable_read(resolved_variable_name(scope, parse_variable(variable)))


def convert_rest_request(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate OpenSIPS' `rest_get(url, body, type, status)` and `rest_post()`."""
    arguments = [argument_text(scope, call, at) for at in range(1, 6)]
    body, content_type, result, result_type, status = (
        arguments if call.name == "rest_post" else ["", "", *arguments[:3]]
    )
    if not result:
        return scope.report_unsupported(format_expression(call), "it has no result variable")
    if not scope.can_await or (call.name == "rest_post" and not body):
        return scope.report_unsupported(format_expression(call), "use request.http_post()")
    is_used = predict_script_outcome(scope, call, False) is not ScriptPathOutcome.CONTINUES
    is_used |= _is_read(scope, result) or bool(scope.script.find_variable_reads("rc", "retcode", "?"))
    is_new = any(isinstance(each, Variable) for each in call.arguments)  # unquoted only since 3.0
    if is_used and not is_new and scope.script.is_before_opensips_3_1() is not False:
        text = "HTTP status 400 or more succeeds and sets the body, unlike in early OpenSIPS 2"
        scope.add_report_note(f"{text}: test lookup_result.status", SEVERITY_SECURITY)
    timeout = scope.modparam("rest_client.curl_timeout") or "20"
    _emit_http_request(scope, call, body, content_type, timeout)
    if status:
        emit_variable_assignment(scope, status, PythonExpression("lookup_result.status", INT_TYPE))
    outputs = {result: PythonExpression("decode(lookup_result.body).strip()", STR_TYPE)}
    if result_type and _is_read(scope, result_type):
        outputs[result_type] = scope.report_unsupported(result_type, "a result has no content type")
    is_connected = "not lookup_result.is_unreachable"  # a timeout gives an empty body
    emit_conditional_assignments(scope, PythonExpression(is_connected), outputs)
    return PythonExpression("lookup_result.status", BOOL_TYPE)
