"""Run-time helpers that give a converted policy the script language's values.

The converter copies the source of each function that a policy uses into that policy. So a function
may use only the others, the imports below and the built-ins. None stands for `$null`.
"""

from __future__ import annotations

import base64
import functools
import ipaddress
import json
import re
import urllib.parse
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import sipherd

# fmt: off
__all__ = [
    "accounting_user", "add_to_entry", "applied", "avp", "avps", "cache_value", "cell", "column",
    "compare", "create_dialog", "credential", "decode", "delete_avp", "dialog_state",
    "dialog_variable", "encode", "equals", "escape", "field_at", "fill", "from_base64",
    "gateway_field", "ha1_password", "if_null", "index_of", "is_within", "item", "joined",
    "json_field", "matches", "name_addr", "non_null", "number_of", "param_value", "params_of",
    "parse_network", "plus", "push_avp", "python_regex", "quotient", "remainder",
    "set_dialog_variable", "set_entry", "set_var", "set_xavp", "sql_number", "substitute",
    "substring", "text_of", "to_int", "transform", "transport_suffix", "uri_param", "uri_part",
    "var", "worker_variables", "xavp", "xavp_rows",
]
# fmt: on


def text_of(value: Any) -> str:
    """Convert a value to a string; null becomes ""."""
    return "" if value is None else str(value)


def number_of(value: Any) -> int:
    """Convert a value to an integer; null and non-numeric text become 0."""
    if isinstance(value, int):
        return value
    is_hex = re.fullmatch(r"0[xX][0-9a-fA-F]+", str(value))
    return int(value, 16) if is_hex else to_int(value) or 0


def to_int(value: Any) -> int | None:
    """{s.int}: the value of a decimal number; null for anything else."""
    return int(value) if re.fullmatch(r"[+-]?[0-9]{1,20}", str(value)) else None


def if_null(value: Any, default: Any) -> Any:
    """Return `value`, or `default` if it is null."""
    return default if value is None else value


def fill(template: str, *values: Any) -> str:
    """Insert values into a string; null becomes "<null>"."""
    return template.format(*(if_null(each, "<null>") for each in values))


def encode(text: str) -> bytes:
    """Return the bytes of a string, as they were received."""
    return text.encode(errors="surrogateescape")


def decode(data: bytes) -> str:
    """Return bytes as a string, without losing any."""
    return data.decode(errors="surrogateescape")


def equals(left: Any, right: Any) -> bool:
    """Kamailio's ==: the left operand's type decides; null is 0 or "", as the right one needs."""
    if isinstance(right if left is None else left, int):
        return number_of(left) == number_of(right)
    return text_of(left) == text_of(right)


def compare(left: Any, sign: str, right: Any) -> bool:
    """OpenSIPS' comparisons: strings ignore case, and null equals only null."""
    if left is None or right is None:
        return sign == "==" and left is right
    if not (isinstance(left, int) and isinstance(right, int)):
        left, right = str(left).lower(), str(right).lower()
    return ("<" if left < right else ">" if left > right else "=") in sign


def plus(left: Any, right: Any) -> str | int:
    """Add if the left operand is an integer; otherwise concatenate."""
    return left + number_of(right) if isinstance(left, int) else text_of(left) + text_of(right)


def quotient(number: int, by: int) -> int:
    """Divide, rounding towards 0: -7 / 2 is -3. Division by 0 returns 0."""
    found = abs(number) // abs(by) if by else 0
    return found if (number < 0) == (by < 0) else -found


def remainder(number: int, by: int) -> int:
    """Return the remainder with the sign of the dividend: -7 % 3 is -1."""
    return number - by * quotient(number, by) if by else 0


def non_null(value: Any) -> list[Any]:
    """Return a list with the value; an empty list for null."""
    return [] if value is None else [value]


def joined(values: list[Any], separator: str = ", ") -> str | None:
    """The index [*]: all values in one string; null if there are none."""
    return separator.join(map(str, values)) if values else None


def item(values: list[Any], index: int = 0) -> Any:
    """Return a list's item; null if the index is out of range."""
    return values[index] if -len(values) <= index < len(values) else None


# -- variables ------------------------------------------------------------------------------------


@functools.cache
def worker_variables() -> dict[str, Any]:
    """Return the last value of each $var() in this worker process."""
    return {}


def var(request: sipherd.Request, name: str, initial: Any = None) -> Any:
    """$var(name). Until this request sets it, it has the value from an earlier request."""
    return request.values.get(name, worker_variables().get(name, initial))


def set_var(request: sipherd.Request, name: str, value: Any) -> None:
    """$var(name) = value."""
    request.values[name] = worker_variables()[name] = value


def avps(request: sipherd.Request, name: str) -> list[Any]:
    """Return the stack of an AVP's or XAVP's values, the newest first."""
    stack: list[Any] = request.values.setdefault(name, [])
    return stack


def avp(request: sipherd.Request, name: str, index: int = 0) -> Any:
    """$(avp(name)[index])."""
    return item(avps(request, name), index)


def push_avp(request: sipherd.Request, name: str, value: Any) -> None:
    """$avp(name) = value. Null removes the newest value."""
    if value is None:
        del avps(request, name)[:1]
    else:
        avps(request, name).insert(0, value)


def delete_avp(stack: list[Any], every: bool) -> bool:
    """avp_delete(): remove the newest value, or every one. Return False if there was none."""
    had_value = bool(stack)
    del stack[: None if every else 1]
    return had_value


def xavp(request: sipherd.Request, name: str, field: str, index: int = 0) -> Any:
    """$xavp(name[index]=>field)."""
    return item((avp(request, name, index) or {}).get(field, []))


def set_xavp(
    request: sipherd.Request, name: str, field: str, value: Any, index: int | None = None
) -> None:
    """$xavp(name[index]=>field) = value. Without an index, the value starts a new XAVP."""
    if index is None and value is not None:
        push_avp(request, name, {})
    stack = if_null(avp(request, name, index or 0), {}).setdefault(field, [])
    stack[:] = stack[1:] if value is None else [value, *stack]


def gateway_field(request: sipherd.Request, name: str) -> str | None:
    """Return the "uri", "name" or "attrs" of the selected gateway; null if it has none."""
    return str(getattr(request.values.get("gateway"), name, "")) or None


def dialog_variable(request: sipherd.Request, name: str) -> str | None:
    """$dlg_var(name). Until there is a dialog, the request holds the value."""
    stored = request.dialog.variable(name) if request.dialog else None
    return request.values.get(f"dlg {name}") if stored is None else stored


def set_dialog_variable(
    request: sipherd.Request, name: str, value: Any, creates: bool = True
) -> None:
    """$dlg_var(name) = value. Unless it `creates` a dialog, the value waits for create_dialog()."""
    if creates and request.dialog is None and request.method == "INVITE" and not request.in_dialog:
        request.create_dialog()
    request.values[f"dlg {name}"] = text = None if value is None else str(value)
    if request.dialog:
        request.dialog.set_variable(name, text)


def create_dialog(request: sipherd.Request, flags: str = "") -> bool:
    """dlg_manage(): start tracking the call, with the $dlg_var() values that were set before."""
    is_created = request.create_dialog(flags)
    for key, value in request.values.items():
        if key.startswith("dlg ") and request.dialog:
            request.dialog.set_variable(key[len("dlg ") :], value)
    return is_created


def dialog_state(request: sipherd.Request) -> int | None:
    """$DLG_status."""
    states = ["trying", "early", "answered", "confirmed", "terminated"]
    if request.dialog is None:
        return None
    return states.index("terminated" if request.method == "BYE" else request.dialog.state) + 1


def set_entry(table: sipherd.Table, key: str, value: Any, seconds: int | None = None) -> None:
    """$sht(table=>key) = value. Null removes the entry."""
    if value is None:
        table.remove(key)
    else:
        table.set(key, value, seconds)


def cache_value(text: str) -> str | int:
    """Return a value for cache_store(); a number becomes an int, so that it can be incremented."""
    return int(text) if re.fullmatch(r"0|-?[1-9][0-9]{0,8}", text) else text


def add_to_entry(
    table: sipherd.Table, key: str, by: int, initial: int | None, **expiry: Any
) -> int | None:
    """$shtinc() and $shtdec(): null for a string, and for a missing key without `initval`."""
    value = table.get(key) if initial is None else table.setdefault(key, initial)
    return table.increment(key, by, **expiry) if isinstance(value, int) else None


# -- the message ----------------------------------------------------------------------------------


def applied(request: sipherd.Request) -> Any:
    """Return the request as it was received, or as of the last msg_apply_changes()."""
    return request.values.get("applied changes") or request.received


def credential(request: sipherd.Request, name: str) -> str | None:
    """Return a parameter of the digest credentials.

    If they name several users, only the verified ones count. Before authentication, the result is
    then their whole text, which equals no user, and in which a filter still finds its pattern.
    """
    headers, user = request.received.headers, request.values.get("user")
    lines = headers.get_all("Proxy-Authorization") + headers.get_all("Authorization")
    if user and name in ("user", "realm"):
        return str(user.name if name == "user" else user.realm)
    pairs = [pair for line in lines for pair in params_of(line[len("Digest") :], ",")]
    names = [value for key, value in pairs if key.lower() == "username"]
    if len(set(names)) != 1 or len(names) != len(re.findall(r"(?i)username\W*=", " ".join(lines))):
        return ", ".join(lines) or None
    found = {key.lower(): value for key, value in reversed(pairs)}
    found["user"], _, found["domain"] = found["username"].partition("@")
    return found.get(name)


def ha1_password(value: Any) -> str:
    """Return an HA1 in the form for authorize(); without one, "", which always fails."""
    return f"0x{value}" if re.fullmatch("[0-9a-fA-F]{32,}", text_of(value)) else ""


def transport_suffix(address: sipherd.Address) -> str:
    """Return the URI parameter for an address's transport; "" for UDP."""
    return "" if address.transport == "udp" else f";transport={address.transport}"


def accounting_user(request: sipherd.Request) -> str:
    """$Au: user@realm after authentication, and user@host of From before it."""
    user, caller = request.values.get("user"), request.received.from_uri
    return f"{user.name}@{user.realm}" if user else f"{caller.user}@{caller.host}"


# -- transformations ------------------------------------------------------------------------------


def transform(value: Any, function: Any) -> Any:
    """Apply a function to a value as a string; null stays null."""
    return None if value is None else function(str(value))


def substring(text: str, start: int, length: int) -> str | None:
    """{s.substr,start,length}: length 0 takes the rest; null if `start` is outside the text."""
    return text[start:][: length or None] if -len(text) <= start < len(text) else None


def field_at(value: Any, index: int, separator: str, default: str | None = None) -> str | None:
    """{s.select,index,separator}; `default` if there is no such field."""
    fields = str(value).split(separator)
    return None if value is None else if_null(item(fields, index), default)


def index_of(position: int) -> int | None:
    """{s.index} and {s.rindex}: null in place of the -1 of str.find()."""
    return None if position < 0 else position


def escape(text: str, safe: str) -> str:
    """Percent-encode a string, with hex digits in lower case."""
    return re.sub("%..", lambda found: found[0].lower(), urllib.parse.quote(encode(text), safe))


def from_base64(text: str, needs_padding: bool = True) -> str | None:
    """Decode Base64; null if it is invalid."""
    try:
        return decode(
            base64.b64decode(text if needs_padding else text + "==", validate=needs_padding)
        )
    except ValueError:
        return None


def uri_part(uri: str, name: str) -> str | None:
    """{uri.user} and the other parts: "" if the part is absent, null if the URI is invalid."""
    found = re.fullmatch(
        r"(?P<scheme>sips?):(?:(?P<user>[^:@]+)(?::(?P<passwd>[^@]*))?@)?"
        r"(?P<host>\[[0-9a-f:.]+\]|[\w.-]+)(?::(?P<port>[0-9]*))?"
        r"(?:;(?P<params>[^?]*))?(?:\?(?P<headers>.*))?",
        uri,
        re.I,
    ) or re.fullmatch(r"(?P<scheme>tel):(?P<user>[^;]+)(?:;(?P<params>.*))?", uri, re.I)
    return (found.groupdict().get(name) or "") if found else None


def uri_param(uri: str, name: str, default: str | None = None) -> str | None:
    """{uri.param,name}: `default` if the parameter is absent, null if the URI is invalid."""
    params = uri_part(uri, "params")
    return None if params is None else param_value(params + ";", name, default=default)


def name_addr(text: str, part: str, bare: bool = False) -> str | None:
    """Return the "name", "uri" or "params" of `"Bob" <sip:bob@example.com>;tag=1`.

    `bare` is for Kamailio's {nameaddr}: without angle brackets, all of the text is the URI, and a
    name keeps the blanks behind it.
    """
    if bare and "<" not in text:
        return (text if part == "uri" else "") if text else None
    found = re.match(
        r'(?P<name>(?:"(?:\\.|[^"\\])*"|[^"<])*)<(?P<uri>[^>]*)>\s*;?(?P<params>(?:".*?"|[^,])*)',
        text,
    ) or re.match(r"(?P<uri>[^;,<]+)(?:;(?P<params>[^,]*))?(?:,|$)", text)
    return (found.groupdict().get(part) or "").strip("" if bare else None) if found else None


def params_of(text: str, separator: str = ";") -> list[tuple[str, str]]:
    """Return the names and unquoted values of a parameter list."""
    mark = re.escape(separator)
    if separator != ",":  # a comma starts the next value of a header
        text = re.sub(r'(?s)^((?:"(?:\\.|[^"\\])*"|[^,"])*),.*', r"\1", text)
    pairs = re.findall(rf'([^={mark}]+)(?:=\s*(?:"((?:\\.|[^"\\])*)"|([^{mark}]*)))?', text)
    return [(name.strip(), quoted or token.strip()) for name, quoted, token in pairs]


def param_value(
    text: str, name: str, separator: str = ";", default: str | None = None
) -> str | None:
    """{param.value,name}: `default` if the parameter is absent, null if the list is empty.

    Of repeated parameters, OpenSIPS (no `default`) takes the first, and Kamailio the last.
    """
    values = [value for key, value in params_of(text, separator) if key.lower() == name.lower()]
    return values[0 if default is None else -1] if values else default if text else None


# -- regular expressions --------------------------------------------------------------------------


def python_regex(pattern: str) -> str:
    """Convert a POSIX extended regular expression, as glibc reads it, to Python's syntax."""
    classes = {"digit": "0-9", "alpha": "A-Za-z", "alnum": "A-Za-z0-9", "upper": "A-Z"}
    classes |= {"lower": "a-z", "xdigit": "0-9A-Fa-f", "space": r"\s", "blank": r" \t"}
    classes |= {"print": " -~", "graph": "!-~", "punct": r"!-/:-@\[-`{-~", "cntrl": r"\0-\x1f\x7f"}
    made = ""
    for token in re.findall(r"(?s)\[\^?\]?(?:\[:\w+:\]|[^\]])*\]|\\.|[*+?]{2,}|.", pattern):
        if token[0] == "[" and token[1:]:  # a backslash is an ordinary character here
            parts = re.findall(r"\[:(\w+):\]|([\\\[&|~])|(.)", token[1:], re.S)
            made += "[" + "".join(classes.get(a, a) + re.escape(b) + c for a, b, c in parts)
        elif token in (r"\<", r"\>"):
            made += r"\b"
        elif re.fullmatch(r"\\[^\WwWsSbB1-9]", token):  # \d is the letter d
            made += token[1]
        elif token[0] in "*+?":  # there are no lazy or possessive quantifiers
            made += token[0] if len(set(token)) == 1 else "*"
        else:
            made += token
    return made


@functools.lru_cache(256)
def matches(text: str | None, pattern: str) -> bool:
    """The operator =~, which ignores case. Null and an invalid pattern never match."""
    if text and text.endswith("\n"):  # Python's $ would also match before it
        pattern = re.sub(r"(?<!\\)\$(?=$|[|)])", r"\\Z", pattern)
    try:
        return text is not None and re.search("(?is)" + pattern, text) is not None
    except re.error:
        return False


def substitute(text: str, pattern: str, replacement: str, count: int = 1) -> str | None:
    """{re.subst}: null if the text or a match is empty."""
    first = re.search(pattern, text)
    is_valid = text and (first is None or first[0])
    replace = re.compile(pattern).sub
    return replace(lambda at: at[0] and at.expand(replacement), text, count) if is_valid else None


@functools.lru_cache(1024)
def is_within(address: str, *networks: str) -> bool:
    """Return True if the text is an IP address in one of the networks."""
    try:
        found = ipaddress.ip_address(address.strip("[]"))
        return any(found in parse_network(each) for each in networks)
    except ValueError:
        return False


@functools.lru_cache(256)
def parse_network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    """Return the network in a text such as "10.0.0.0/8"; raise ValueError if there is none."""
    return ipaddress.ip_network(text.strip(), strict=False)


# -- SQL and JSON ---------------------------------------------------------------------------------


def sql_number(value: Any) -> int | float | None:
    """Return a value that stood unquoted in an SQL statement, where only a number is data."""
    if value is not None and not re.fullmatch(r"[+-]?[0-9]+(\.[0-9]+)?", str(value)):
        raise ValueError(f"{value!r} is not a number, and must not become part of an SQL statement")
    return float(value) if "." in str(value) else to_int(value)


def column(result: sipherd.SqlResult | None, index: int) -> list[Any]:
    """Return the values of a result's column, as integers, strings and nulls."""
    values = [item([*row.values()], index) for row in (result.rows if result else [])]
    texts = [decode(each) if isinstance(each, bytes) else each for each in values]
    return [int(each) if isinstance(each, int) else transform(each, str) for each in texts]


def cell(result: sipherd.SqlResult | None, row: int, index: int) -> Any:
    """$dbr(result=>[row,index])."""
    return item(column(result, index), row)


def xavp_rows(result: sipherd.SqlResult) -> list[dict[str, list[Any]]]:
    """Return the rows of a result as XAVPs."""
    columns = {name: column(result, at) for at, name in enumerate(result.first)}
    return [{name: [columns[name][at]] for name in row} for at, row in enumerate(result.rows)]


def json_field(text: str, *path: str | int, quoted: bool | None = None) -> list[Any]:
    """Return a list with the JSON value at a path; an empty list if there is none.

    With `quoted`, the value is JSON text, as the json module gives it; if False, except a string.
    """
    try:
        found = json.loads(text)
        for step in path:
            found = (found if isinstance(found, dict | list) else {})[step]  # type: ignore[index]
    except (ValueError, LookupError, TypeError):
        return []
    if quoted is not None and found is not None and (quoted or not isinstance(found, str)):
        return [json.dumps(found, ensure_ascii=False).replace("/", "\\/")]
    if isinstance(found, dict | list):
        return [json.dumps(found, separators=(",", ":"), ensure_ascii=False)]
    if isinstance(found, float):
        return [f"{found:.15g}"]
    return [int(found) if isinstance(found, bool) else found]
