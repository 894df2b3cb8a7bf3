"""Generates the password argument of `authorize()` for scripts that do not use the standard `subscriber` table."""

from __future__ import annotations

import re

from sipherd.converter.functions.external_lookups import emit_sql_column_to_avp_assignment, generate_sql_call_code
from sipherd.converter.language.arguments import argument_text, translate_argument_to_str
from sipherd.converter.language.scope import TranslationScope
from sipherd.converter.language.variables import resolved_variable_name, translate_format_string, translate_variable
from sipherd.converter.output.code import ANY_TYPE, STR_TYPE, TERNARY_PRECEDENCE, PythonExpression, as_str
from sipherd.converter.output.layout import IfNode
from sipherd.converter.script.grammar import FunctionCall, format_expression
from sipherd.converter.script.tokens import parse_script_number
from sipherd.converter.script.variable_syntax import parse_variable
from sipherd.converter.tables.mappings import SEVERITY_SECURITY


def realm_argument(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate the realm argument of an authentication function. An empty realm means the From
    domain. The exception is a REGISTER challenged with 401, for which it means the To domain.
    """
    if argument_text(scope, call):
        return translate_argument_to_str(scope, call)
    to_domain, from_domain = (as_str(translate_variable(scope, name)) for name in ("$td", "$fd"))
    methods = scope.flow_state.possible_sip_methods
    if "proxy" in call.name or "REGISTER" not in methods:
        return from_domain
    either = f'{to_domain.text} if request.method == "REGISTER" else {from_domain.text}'
    return to_domain if len(methods) == 1 else PythonExpression(either, STR_TYPE, TERNARY_PRECEDENCE)


def translate_password_for_authorize(scope: TranslationScope, call: FunctionCall) -> str | None:
    """Return Python code for the `password` argument of `authorize()`, or None if the standard
    subscriber lookup is sufficient.

    This may emit an SQL query, which also sets the AVPs of `load_credentials`.
    """
    if not call.name.startswith("pv_"):
        return _query_subscriber(scope, call)
    if call.name.endswith("authorize"):
        return _password_from_modparams(scope, call)
    flags = argument_text(scope, call, 2)
    if not re.fullmatch(r"\d+|0x[\da-fA-F]+", flags):
        return scope.report_unsupported(format_expression(call), "unknown flags", SEVERITY_SECURITY).text
    password = translate_format_string(scope, argument_text(scope, call, 1))
    return _build_password_code(password, is_hash=bool(parse_script_number(flags) & 1))


def _build_password_code(value: PythonExpression, is_hash: bool) -> str:
    return f"format_ha1_as_password({value.text})" if is_hash else as_str(value).text


def _password_from_modparams(scope: TranslationScope, call: FunctionCall) -> str:
    """Return Python code for the password that `pv_www_authorize()` takes from the `password_spec`
    modparam. It applies only to the user named by `username_spec`.
    """
    specs = [scope.modparam(f"auth.{item}_spec") for item in ("username", "password")]
    if not all(specs):
        reason = "username_spec or password_spec is not set"
        return scope.report_unsupported(format_expression(call), reason, SEVERITY_SECURITY).text
    user, password = (translate_variable(scope, item) for item in specs)
    is_user = f'compare(credentials_field(request, "username"), "==", {user.text})'
    return f'{_build_password_code(password, not scope.is_modparam_enabled("auth.calculate_ha1"))} if {is_user} else ""'


def _credential_column_by_avp(scope: TranslationScope) -> dict[str, str]:
    """Return the database column of each AVP that auth_db's `load_credentials` sets and the script reads."""
    column_by_avp = {}
    reads_rpid = scope.script.uses_of("$avp(rpid)")
    default = "rpid" if reads_rpid and not scope.is_kamailio else ""
    for item in (scope.modparam("auth_db.load_credentials") or default).split(";"):
        avp, _, column = (part.strip() for part in item.rpartition("="))
        avp = avp if avp.startswith("$") else f"$avp({avp or column})"
        if column and scope.is_variable_read(resolved_variable_name(scope, parse_variable(avp))):
            column_by_avp[avp] = column
    return column_by_avp


def _query_subscriber(scope: TranslationScope, call: FunctionCall) -> str | None:
    """Emit the SQL query that the auth_db module would run, unless `authorize()` already runs the same query."""
    is_plain = scope.is_modparam_enabled("auth_db.calculate_ha1")
    loaded = _credential_column_by_avp(scope)
    secret, user, domain = (
        (scope.modparam(f"auth_db.{name}_column") or default)
        for name, default in (("password", "ha1"), ("user", "username"), ("domain", "domain"))
    )
    names = argument_text(scope, call, 1) or "subscriber", secret, user, domain
    # Kamailio takes the hash for a user name such as alice@example.com from a second column.
    second = scope.modparam("auth_db.password_column_2") or "ha1b"
    secrets = [second, secret] if scope.is_kamailio and not is_plain else [secret]
    standard = "subscriber", "password" if is_plain else "ha1", "username", "domain"
    if names == standard and second == "ha1b" and not loaded:
        return None
    if not all(re.fullmatch(r"[\w.]+", item) for item in (*names, second, *loaded.values())):
        reason = "the table and its columns must be plain names"
        return scope.report_unsupported(format_expression(call), reason, SEVERITY_SECURITY).text
    rest = "".join(f", {item} AS c{at}" for at, item in enumerate(loaded.values(), 1))
    rest += f" FROM {names[0]} WHERE {user} = :user"
    values = {"user": 'credentials_field(request, "user")'}
    if scope.is_modparam_enabled("auth_db.use_domain"):
        rest += f" AND {domain} = :realm"
        values["realm"] = realm_argument(scope, call).text
    for column in secrets:
        query = generate_sql_call_code(f"SELECT {column} AS c0{rest} LIMIT 1", values)
        scope.emit_line(f"lookup_result = {query}")
    if len(secrets) > 1:
        *_, with_domain, without_domain = scope.emitted_nodes
        has_domain = PythonExpression('credentials_field(request, "domain")', STR_TYPE)
        scope.emitted_nodes[-2:] = [IfNode(has_domain, [with_domain], [without_domain])]
    for at, avp in enumerate(loaded, 1):
        emit_sql_column_to_avp_assignment(scope, avp, at, "(None,)" if scope.is_kamailio else '(None, "")')
    return _build_password_code(PythonExpression("sql_cell(lookup_result, 0, 0)", ANY_TYPE), not is_plain)
