"""Translates each read of a pseudo-variable in an OpenSIPS or Kamailio script into a Python expression.

Routing variables, such as `$ru` and `$du`, use the handlers in
`scope.variable_read_translators`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from typing import Final

from sipherd.converter.functions.shared_tables import translate_shared_table_read
from sipherd.converter.language.flow_state import DataFlowFact
from sipherd.converter.language.scope import ROUTING_PHASE_REPLY, TranslationScope
from sipherd.converter.language.script_variables import (
    build_avp_list_expression,
    sql_result_key,
    translate_script_variable_read,
    translate_variable_index,
)
from sipherd.converter.language.transformations import translate_transformation
from sipherd.converter.language.variables import (
    SCRIPT_VARIABLE_CLASSES,
    translate_format_string,
    translate_interpolated_string,
)
from sipherd.converter.output.code import (
    ANY_TYPE,
    INT_TYPE,
    NONE_LITERAL,
    OPTIONAL_INT_TYPE,
    OPTIONAL_STR_TYPE,
    STR_TYPE,
    PythonExpression,
    as_str,
    parse_python_expression,
    quote_python_string,
    str_literal,
    str_literal_value,
)
from sipherd.converter.script.grammar import Literal
from sipherd.converter.script.tokens import WORD_TOKEN
from sipherd.converter.script.variable_syntax import ParsedVariable, parse_variable

MSG_APPLY_CHANGES_USED_MARKER: Final = "calls of msg_apply_changes()"
_CONTACT_HEADER_EXPR: Final = 'MESSAGE.headers.get("Contact", "")'
_LAST_CONTACT_EXPR: Final = f"last_contact({_CONTACT_HEADER_EXPR})"
_CONTACT_PARAMS_EXPR: Final = f'name_addr({_CONTACT_HEADER_EXPR}, "params") or ""'
_PPI_HEADER_EXPR: Final = 'MESSAGE.headers.get("P-Preferred-Identity", "")'
_SCHEME_TRANSPORT_EXPR: Final = '"tls" if request.original_uri.scheme == "sips" else "udp"'
# The headers whose comma-separated values `$hfl()` splits in some version, and computed names.
_LIST_HEADER_PATTERN: Final = re.compile(r"(?i)v|via|(?:record-)?route|m|contact|diversion|p-\w+-identity|.*\$.*")
_SECOND_VIA_HEADER_EXPR: Final = 'item_or_none(MESSAGE.headers.get_all("Via", split=True), 1)'
_PYTHON_FOR_MESSAGE_VARIABLES: Final = f"""
str(MESSAGE.from_uri) | {STR_TYPE} | fu from from.uri
uri_user(MESSAGE.from_uri) or None | {OPTIONAL_STR_TYPE} | fU from.user
uri_host(MESSAGE.from_uri) | {STR_TYPE} | fd from.domain
name_addr(MESSAGE.headers["From"], "name") or None | {OPTIONAL_STR_TYPE} | fn from.display
MESSAGE.from_tag or None | {OPTIONAL_STR_TYPE} | ft from.tag
str(MESSAGE.to_uri) | {STR_TYPE} | tu to to.uri
uri_user(MESSAGE.to_uri) or None | {OPTIONAL_STR_TYPE} | tU to.user
uri_host(MESSAGE.to_uri) | {STR_TYPE} | td to.domain
name_addr(MESSAGE.headers["To"], "name") or None | {OPTIONAL_STR_TYPE} | tn to.display
MESSAGE.to_tag or None | {OPTIONAL_STR_TYPE} | tt to.tag
MESSAGE.call_id | {STR_TYPE} | ci
str(MESSAGE.cseq) | {STR_TYPE} | cs
decode(MESSAGE.body) | {STR_TYPE} | rb
len(MESSAGE.body) | {INT_TYPE} | bs
to_int(MESSAGE.headers.get("Content-Length")) | {OPTIONAL_INT_TYPE} | cl
MESSAGE.text | {STR_TYPE} | mb
len(encode(MESSAGE.text)) | {INT_TYPE} | ml msg:len msg(len)
MESSAGE.headers.get("User-Agent") | {OPTIONAL_STR_TYPE} | ua
MESSAGE.headers.get("Contact") | {OPTIONAL_STR_TYPE} | ct
MESSAGE.headers.get("Content-Type") | {OPTIONAL_STR_TYPE} | cT
name_addr({_CONTACT_HEADER_EXPR}, "uri") | {OPTIONAL_STR_TYPE} | ct.fields(uri)
name_addr({_LAST_CONTACT_EXPR}, "uri") | {OPTIONAL_STR_TYPE} | sel(contact.uri)
uri_part(name_addr({_LAST_CONTACT_EXPR}, "uri") or "", "host") | {OPTIONAL_STR_TYPE} | \
sel(contact.uri.host)
param_value({_CONTACT_PARAMS_EXPR}, "expires") | {OPTIONAL_STR_TYPE} | ct.fields(expires)
param_value(name_addr({_LAST_CONTACT_EXPR}, "params") or "", "expires") | {OPTIONAL_STR_TYPE} | \
sel(contact.expires)
name_addr({_CONTACT_HEADER_EXPR}, "name") or None | {OPTIONAL_STR_TYPE} | ct.fields(name)
name_addr({_CONTACT_HEADER_EXPR}, "params") or None | {OPTIONAL_STR_TYPE} | ct.fields(params)
param_value(MESSAGE.headers["Via"], "branch") | {OPTIONAL_STR_TYPE} | sel(via[1].branch)
{_SECOND_VIA_HEADER_EXPR} | {OPTIONAL_STR_TYPE} | sel(via[2])
param_value({_SECOND_VIA_HEADER_EXPR} or "", "branch") | {OPTIONAL_STR_TYPE} | sel(via[2].branch)
name_addr(MESSAGE.headers.get("P-Asserted-Identity", ""), "uri") | {OPTIONAL_STR_TYPE} | ai
name_addr({_PPI_HEADER_EXPR}, "uri") | {OPTIONAL_STR_TYPE} | pu
uri_part(name_addr({_PPI_HEADER_EXPR}, "uri") or "", "user") or None | {OPTIONAL_STR_TYPE} | pU
uri_part(name_addr({_PPI_HEADER_EXPR}, "uri") or "", "host") or None | {OPTIONAL_STR_TYPE} | pd
name_addr({_PPI_HEADER_EXPR}, "name") or None | {OPTIONAL_STR_TYPE} | pn
name_addr(MESSAGE.headers.get("Remote-Party-ID", ""), "uri") | {OPTIONAL_STR_TYPE} | re
name_addr(MESSAGE.headers.get("Diversion", ""), "uri") | {OPTIONAL_STR_TYPE} | di
name_addr(MESSAGE.headers.get("Refer-To", ""), "uri") | {OPTIONAL_STR_TYPE} | rt
int(time.time()) | {INT_TYPE} | Ts TV(s) TV(sn)
time.time_ns() // 1000 % 1_000_000 | {INT_TYPE} | Tsm TV(u) TV(un)
format(time.time(), ".6f") | {STR_TYPE} | TV(Sn)
time.ctime() | {STR_TYPE} | Tf TF
time.localtime().tm_sec | {INT_TYPE} | time(sec)
time.localtime().tm_min | {INT_TYPE} | time(min)
time.localtime().tm_hour | {INT_TYPE} | time(hour)
time.localtime().tm_mday | {INT_TYPE} | time(mday)
time.localtime().tm_mon | {INT_TYPE} | time(mon)
time.localtime().tm_year | {INT_TYPE} | time(year)
time.localtime().tm_yday | {INT_TYPE} | time(yday)
int(time.strftime("%w")) + 1 | {INT_TYPE} | time(wday)
os.getpid() | {INT_TYPE} | pp
random.getrandbits(31) | {INT_TYPE} | RANDOM
str(uuid.uuid4()) | {STR_TYPE} | uuid uuid(g) uuid(r)
dialog_state(request) | {OPTIONAL_INT_TYPE} | DLG_status
request.dialog.id if request.dialog else None | {OPTIONAL_STR_TYPE} | DLG_did
"""
_PYTHON_FOR_REQUEST_VARIABLES: Final = f"""
request.method | {STR_TYPE} | rm
1 | {INT_TYPE} | mt
str(request.original_uri) | {STR_TYPE} | ou ouri
uri_user(request.original_uri) or None | {OPTIONAL_STR_TYPE} | oU
uri_host(request.original_uri) | {STR_TYPE} | od
request.source.host | {STR_TYPE} | si src_ip
str(request.source).rpartition(":")[0] | {STR_TYPE} | siz
request.source.port | {INT_TYPE} | sp
format_source_address_as_uri(request.source, omits_udp=True) | {STR_TYPE} | su
format_source_address_as_uri(request.source, omits_udp=False) | {STR_TYPE} | sut
request.transport | {STR_TYPE} | pr proto socket_in(proto)
request.socket.rpartition(":")[0].strip("[]") | {STR_TYPE} | Ri socket_in(ip)
int(request.socket.rpartition(":")[2]) | {INT_TYPE} | Rp socket_in(port)
request.transport + ":" + request.socket | {STR_TYPE} | socket_in
credentials_field(request, "user") | {OPTIONAL_STR_TYPE} | au auth.user
credentials_field(request, "username") | {OPTIONAL_STR_TYPE} | aU
credentials_field(request, "domain") | {OPTIONAL_STR_TYPE} | ad auth.domain
credentials_field(request, "realm") | {OPTIONAL_STR_TYPE} | ar auth.realm
credentials_field(request, "uri") | {OPTIONAL_STR_TYPE} | adu
accounting_user(request) | {STR_TYPE} | Au
accounting_user(request).rpartition("@")[0] | {STR_TYPE} | AU
request.dialog and ("downstream" if request.from_caller else "upstream") | str | None | DLG_dir
"""
_PYTHON_FOR_REPLY_VARIABLES: Final = f"""
reply.method | {STR_TYPE} | rm
2 | {INT_TYPE} | mt
getattr(reply.source, "host", "") | {STR_TYPE} | si src_ip
getattr(reply.source, "port", 0) | {INT_TYPE} | sp
getattr(reply.source, "transport", "") | {STR_TYPE} | pr proto socket_in(proto)
(reply.socket or ":0").rpartition(":")[0].strip("[]") | {STR_TYPE} | Ri socket_in(ip)
int((reply.socket or ":0").rpartition(":")[2]) | {INT_TYPE} | Rp socket_in(port)
"""
_PYTHON_FOR_KAMAILIO_VARIABLES: Final = f"""
int(time.time()) | {INT_TYPE} | TS
name_addr(MESSAGE.headers.get("Route", ""), "uri") | {OPTIONAL_STR_TYPE} | route_uri
str(uri_port_or_default(request.original_uri)) | {STR_TYPE} | op
request.original_uri.params.get("transport", "UDP") | {STR_TYPE} | oP
"""
_PYTHON_FOR_OPENSIPS_VARIABLES: Final = f"""
uri_port_or_default(request.original_uri) | {INT_TYPE} | op
request.original_uri.params.get("transport", {_SCHEME_TRANSPORT_EXPR}) | {STR_TYPE} | oP
decode(MESSAGE.body) or None | {OPTIONAL_STR_TYPE} | rb
item_or_none(MESSAGE.headers.get_all("Contact", split=True)) | {OPTIONAL_STR_TYPE} | ct
"""


@cache
def _message_variables(is_reply: bool, is_kamailio: bool) -> dict[str, PythonExpression]:
    """Return the Python expression for each pseudo-variable that reads the SIP message, by variable
    name. Each line of the source tables has the form `Python code | type | variable names`.
    """
    table = _PYTHON_FOR_MESSAGE_VARIABLES
    table += _PYTHON_FOR_KAMAILIO_VARIABLES if is_kamailio else _PYTHON_FOR_OPENSIPS_VARIABLES
    table += _PYTHON_FOR_REPLY_VARIABLES if is_reply else _PYTHON_FOR_REQUEST_VARIABLES
    return {
        name: parse_python_expression(text, kind)
        for text, kind, names in re.findall(r"(.+?) \| (.+) \| (.+)", table)
        for name in names.split()
        if not (is_reply and "original_uri" in text)
    }


def python_expression_for_received_message(scope: TranslationScope) -> str:
    """Return the Python expression for the SIP message from which script variables are read.

    As in the original server, this is the received message without the script's own changes.
    """
    if scope.routing_phase == ROUTING_PHASE_REPLY:
        return "reply.received"
    return (
        "message_with_applied_changes(request)"
        if scope.is_variable_assigned(MSG_APPLY_CHANGES_USED_MARKER)
        else "request.received"
    )


def translate_variable_read(scope: TranslationScope, text: str) -> PythonExpression:
    """Return the Python expression that reads the script's pseudo-variable `text` and applies its
    transformations, such as `{s.len}`.
    """
    variable = parse_variable(text)
    code = _translate_without_transformations(scope, text, variable)
    for change in variable.transformations:
        code = translate_transformation(scope, text, code, change)
    return code


def _translate_without_transformations(
    scope: TranslationScope, text: str, variable: ParsedVariable
) -> PythonExpression:
    if variable.variable_class in SCRIPT_VARIABLE_CLASSES:
        return translate_script_variable_read(scope, text, variable)
    if variable.variable_class == "hfl" and not _LIST_HEADER_PATTERN.fullmatch(variable.argument):
        variable = variable._replace(variable_class="hdr")
    if variable.variable_class == "hdr":
        return _translate_sip_header_read(scope, variable)
    if variable.variable_class.startswith("@"):  # the other spelling of a select
        variable = ParsedVariable("sel", text[1:], "", ())
    if variable.subscript:
        return scope.report_unsupported(text, "an index is not supported here")
    key = f"{variable.variable_class}({variable.argument})" if variable.argument else variable.variable_class
    code = _message_variables(scope.routing_phase == ROUTING_PHASE_REPLY, scope.is_kamailio).get(key)
    if code is not None:
        if "original_uri" in code.text and scope.is_variable_assigned(MSG_APPLY_CHANGES_USED_MARKER):
            scope.add_report_note(f"{text} does not change with msg_apply_changes()")
        is_contact_uri = key.startswith(("ct.fields(uri", "sel(contact.uri"))
        if is_contact_uri and scope.may_data_flow_fact_hold(DataFlowFact.NAT_CONTACT_FIXED):
            scope.add_report_note(f"{text} is the received URI, without the source address")
        return code._replace(text=code.text.replace("MESSAGE", python_expression_for_received_message(scope)))
    reader = scope.variable_read_translators.get(variable.variable_class) or _TRANSLATOR_BY_VARIABLE_CLASS.get(
        variable.variable_class
    )
    code = reader(scope, variable) if reader else None
    is_known = key in _message_variables(False, scope.is_kamailio)
    reason = "it is not available for a response" if is_known else "unknown variable"
    return code or scope.report_unsupported(text, reason)


def _translate_sip_header_read(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression:
    """Return the Python expression for a read of a SIP header: `$hdr(name)`, `$(hdr(name)[index])` or `$hdrc(name)`."""
    name = translate_interpolated_string(scope, variable.argument)
    headers = f"{python_expression_for_received_message(scope)}.headers"
    if not re.fullmatch(r"[\w.!%+~-]+", str_literal_value(name) or "variable") or not variable.argument:
        return scope.report_unsupported(f"$hdr({variable.argument})", "this is not a header name")
    lines = f"{headers}.get_all({name.text})"
    if variable.variable_class != "hdr":
        return PythonExpression(f"len({lines})", INT_TYPE)
    if variable.subscript in ("", "0"):
        return PythonExpression(f"{headers}.get({name.text})", OPTIONAL_STR_TYPE)
    if variable.subscript == "*":
        separator = ', ","' if scope.is_kamailio else ""
        return PythonExpression(f"join_values({lines}{separator})", OPTIONAL_STR_TYPE)
    return PythonExpression(
        f"item_or_none({lines}, {translate_variable_index(scope, variable.subscript)})", OPTIONAL_STR_TYPE
    )


def _translate_formatted_time(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression | None:
    """Return the Python expression for the formatted current time: Kamailio's `$timef(%H)` or OpenSIPS' `$time(%H)`."""
    code = PythonExpression(f"time.strftime({quote_python_string(variable.argument)})", STR_TYPE)
    return code if "%" in variable.argument else None


def _translate_environment_variable(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression:
    name = as_str(translate_format_string(scope, variable.argument))
    return PythonExpression(f"os.environ.get({name.text})", OPTIONAL_STR_TYPE)


def _translate_custom_parameter(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression | None:
    """Translate `$sel(cfg_get.pstn.gw_ip)`, a custom parameter, into a policy constant."""
    match = re.fullmatch(r"cfg_get\.(\w+)\.(\w+)", variable.argument)
    name = f"{match[1]}_{match[2]}".upper() if match else ""
    if name not in scope.constants:
        return None
    is_number = scope.constants[name].lstrip("-").isdigit()
    return PythonExpression(f"str({name})" if is_number else name, STR_TYPE)  # a select is a string


def _translate_preprocessor_define(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression | None:
    if variable.argument not in scope.defines:
        return NONE_LITERAL
    if variable.variable_class == "defn":
        return scope.translate_value_expression(Literal(WORD_TOKEN, variable.argument))
    text = scope.defines[variable.argument].strip()  # only $defv() removes the quotes of a string
    return str_literal(re.sub(r"""^(["'])(.*)\1$""", r"\2", text) if variable.variable_class == "defv" else text)


def _translate_dialog_variable(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression:
    name = as_str(translate_format_string(scope, variable.argument.strip('"')))
    return PythonExpression(f"dialog_variable(request, {name.text})", OPTIONAL_STR_TYPE)


def _translate_sql_result(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression | None:
    """Return the Python expression for a read of an SQL result: `$dbr(name=>rows)` or `$dbr(name=>[row,column])`."""
    name, _, selector = variable.argument.replace(" ", "").partition("=>")
    result = f"request.values.get({sql_result_key(name)})"
    if selector == "rows":
        return PythonExpression(f"len(sql_column_values({result}, 0))", INT_TYPE)
    if not (match := re.fullmatch(r"\[([^,]+),([^,]+)\]", selector)):
        return None
    row, column = (translate_variable_index(scope, group) for group in match.groups())
    return PythonExpression(f"sql_cell({result}, {row}, {column})", ANY_TYPE)


def _translate_avp_count(scope: TranslationScope, variable: ParsedVariable) -> PythonExpression | None:
    """Return the Python expression for `$cnt($avp(name))`, the number of values of an AVP."""
    counted = parse_variable(variable.argument)
    is_stack = counted.variable_class == "avp" and re.fullmatch(r"[\w:-]+", counted.argument)
    return PythonExpression(f"len({build_avp_list_expression(scope, counted)})", INT_TYPE) if is_stack else None


# A reader returns None for an argument that it does not know.
_TRANSLATOR_BY_VARIABLE_CLASS: Final[
    dict[str, Callable[[TranslationScope, ParsedVariable], PythonExpression | None]]
] = {
    "rz": lambda scope, named: translate_variable_read(scope, "$(ru{uri.scheme}{s.tolower})"),
    "dbr": _translate_sql_result,
    "env": _translate_environment_variable,
    "cnt": _translate_avp_count,
    "sel": _translate_custom_parameter,
    "_s": lambda scope, named: translate_interpolated_string(scope, named.argument),
    **dict.fromkeys(("time", "timef"), _translate_formatted_time),
    **dict.fromkeys(("def", "defn", "defv"), _translate_preprocessor_define),
    **dict.fromkeys(("sht", "shtinc", "shtdec", "shv"), translate_shared_table_read),
    **dict.fromkeys(("hdrc", "hdrcnt"), _translate_sip_header_read),
    **dict.fromkeys(("dlg_var", "dlg_val"), _translate_dialog_variable),
    **dict.fromkeys(("null", "NULL"), lambda scope, named: NONE_LITERAL),
}
