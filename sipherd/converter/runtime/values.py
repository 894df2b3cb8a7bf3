"""Helpers that a policy converted from an OpenSIPS or Kamailio script calls at run time. They
implement the script's variables and operators. None stands for `$null`.
"""

from __future__ import annotations

import base64
import functools
import ipaddress
import json
import re
import time
import types
import urllib.parse
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import sipherd

    # defined by the converted policy
    IS_KAMAILIO = HAS_ESCAPES = True

# The converter omits a call of any other function in this module if its result is unused.
FUNCTIONS_WITH_SIDE_EFFECTS = frozenset({
    "change_user", "create_dialog", "delete_avp", "increment_table_entry", "push_avp",
    "set_dialog_variable", "set_table_entry", "set_var", "set_xavp", "store_dialog_variable",
    "substitute_in_avp",
})  # fmt: skip


def to_str_or_empty(value: Any) -> str:
    """Convert a value to a string; null becomes ""."""
    return "" if value is None else str(value)


def to_int_or_zero(value: Any) -> int:
    """Convert a value to an integer; null and non-numeric text become 0."""
    if isinstance(value, int):
        return value
    is_hex = re.fullmatch(r"0[xX][0-9a-fA-F]+", str(value))
    return int(value, 16) if is_hex else to_int(value) or 0


def to_int(value: Any) -> int | None:
    """Implement `{s.int}`: convert a decimal number to an int; return None for anything else."""
    return int(value) if re.fullmatch(r"[+-]?[0-9]{1,20}", str(value)) else None


def if_null(value: Any, default: Any) -> Any:
    """Return `value`, or `default` if it is null."""
    return default if value is None else value


def format_with_nulls(template: str, *values: Any) -> str:
    """Format `values` into a template, printing None as "<null>" as OpenSIPS and Kamailio do."""
    return template.format(*(if_null(value, "<null>") for value in values))


def encode(text: str) -> bytes:
    """Encode a string as UTF-8, restoring any invalid bytes that it was decoded from."""
    return text.encode(errors="surrogateescape")


def decode(data: bytes) -> str:
    """Decode bytes as UTF-8, preserving invalid bytes so that encoding restores them."""
    return data.decode(errors="surrogateescape")


def equals(left: Any, right: Any) -> bool:
    """Implement Kamailio's `==`: compare as integers if the first non-null operand is one, and
    otherwise as strings. Null counts as 0 or "".
    """
    if isinstance(right if left is None else left, int):
        return to_int_or_zero(left) == to_int_or_zero(right)
    return to_str_or_empty(left) == to_str_or_empty(right)


def compare(left: Any, operator_symbol: str, right: Any) -> bool:
    """Compare two values with an operator, such as "==" or "<=", by OpenSIPS' rules: strings ignore
    case, and null equals only null.
    """
    if left is None or right is None:
        return operator_symbol == "==" and left is right
    if not (isinstance(left, int) and isinstance(right, int)):
        left, right = str(left).lower(), str(right).lower()
    return ("<" if left < right else ">" if left > right else "=") in operator_symbol


def add_or_concatenate(left: Any, right: Any) -> str | int:
    """Implement the script operator `+`: add if `left` is an integer, otherwise concatenate."""
    return (
        left + to_int_or_zero(right)
        if isinstance(left, int)
        else to_str_or_empty(left) + to_str_or_empty(right)
    )


def divide_toward_zero(number: int, divisor: int) -> int:
    """Divide, rounding towards 0: -7 / 2 is -3. Division by 0 returns 0."""
    magnitude = abs(number) // abs(divisor) if divisor else 0
    return magnitude if (number < 0) == (divisor < 0) else -magnitude


def remainder(dividend: int, divisor: int) -> int:
    """Return the remainder with the sign of the dividend: -7 % 3 is -1."""
    return dividend - divisor * divide_toward_zero(dividend, divisor) if divisor else 0


def return_code(value: Any) -> int:
    """Convert a variable's value to the return code of a route, as OpenSIPS' `return($var(x))`
    does. An integer is returned unchanged, a string gives 1, and null gives -1.
    """
    return 1 if isinstance(value, str) else if_null(value, -1)


def to_list_unless_none(value: Any) -> list[Any]:
    """Return `[value]`, or an empty list if the value is None (the script's null)."""
    return [] if value is None else [value]


def join_values(values: list[Any], separator: str = ", ") -> str | None:
    """Implement the script index `[*]`: join all values into one string; None if there are none."""
    return separator.join(map(str, values)) if values else None


def item_or_none(values: list[Any], index: int = 0) -> Any:
    """Return the item of a list at an index, or None if the index is out of range."""
    return values[index] if -len(values) <= index < len(values) else None


# -- variables ------------------------------------------------------------------------------------


@functools.cache
def get_per_worker_script_variables() -> dict[str, Any]:
    """Return the dict in which this worker process keeps `$var()` values between requests."""
    return {}


def var(request: sipherd.Request, name: str, initial: Any = None) -> Any:
    """Read `$var(name)`. Until the current request sets it, it keeps an earlier request's value."""
    return request.values.get(name, get_per_worker_script_variables().get(name, initial))


def set_var(request: sipherd.Request, name: str, value: Any) -> None:
    """Implement `$var(name) = value`. The value also persists for this worker's later requests."""
    request.values[name] = get_per_worker_script_variables()[name] = value


def server_with_script_variables(server: sipherd.Server) -> Any:
    """Return a stand-in for `server` with a `values` dict for the variables of a timer route."""
    methods = {name: getattr(server, name) for name in dir(server) if name[0] != "_"}
    return types.SimpleNamespace(**methods, values={})


def avps(request: sipherd.Request, name: str) -> list[Any]:
    """Return the stack of an AVP's or XAVP's values, the newest first."""
    stack: list[Any] = request.values.setdefault(name, [])
    return stack


def avp(request: sipherd.Request, name: str, index: int = 0) -> Any:
    """Read `$(avp(name)[index])`; return None if the AVP has no value at that index."""
    return item_or_none(avps(request, name), index)


def push_avp(request: sipherd.Request, name: str, value: Any) -> None:
    """Implement `$avp(name) = value`: push a value, or remove the newest one if `value` is None."""
    if value is None:
        del avps(request, name)[:1]
    else:
        avps(request, name).insert(0, value)


def delete_avp(avp_values: list[Any], every: bool) -> bool:
    """Implement `avp_delete()`: remove an AVP's newest value, or all; False if it had none."""
    had_value = bool(avp_values)
    del avp_values[: None if every else 1]
    return had_value


def xavp(request: sipherd.Request, name: str, field: str, index: int = 0) -> Any:
    """Read `$xavp(name[index]=>field)`; return None if it is not set."""
    return item_or_none((avp(request, name, index) or {}).get(field, []))


def set_xavp(
    request: sipherd.Request, name: str, field: str, value: Any, index: int | None = None
) -> None:
    """Implement `$xavp(name[index]=>field) = value`. Without an index, push a new XAVP first."""
    if index is None and value is not None:
        push_avp(request, name, {})
    stack = if_null(avp(request, name, index or 0), {}).setdefault(field, [])
    stack[:] = stack[1:] if value is None else [value, *stack]


def selected_gateway_attribute(request: sipherd.Request, name: str) -> str | None:
    """Return the "uri", "name" or "attrs" of the selected gateway; null if it has none."""
    return str(getattr(request.values.get("gateway"), name, "")) or None


def dialog_variable(request: sipherd.Request, name: str) -> str | None:
    """Read `$dlg_var(name)` from the dialog, or from the request if there is no dialog yet."""
    stored = request.dialog.variable(name) if request.dialog else None
    return request.values.get(f"dlg {name}") if stored is None else stored


def set_dialog_variable(
    request: sipherd.Request, name: str, value: Any, creates: bool = True
) -> None:
    """Implement `$dlg_var(name) = value`. With `creates`, an initial INVITE gets a dialog if it has
    none. Without a dialog, the value is kept in the request until one is created.
    """
    if creates and request.dialog is None and request.method == "INVITE" and not request.in_dialog:
        request.create_dialog()
    request.values[f"dlg {name}"] = text = None if value is None else str(value)
    store_dialog_variable(request, name, text)


def select_for_acc(request: sipherd.Request, is_accounted: object) -> None:
    """Keep a call out of the table `acc` unless the script has turned accounting on for it."""
    set_dialog_variable(request, "skip_acc", None if is_accounted else 1, not is_accounted)


def store_dialog_variable(request: sipherd.Request, name: str, text: str | None) -> None:
    """Store a variable in the dialog, if there is one. Log an error if the value does not fit."""
    dialog = request.dialog
    if dialog and not dialog.set_variable(name, text) and dialog.state != "terminated":
        request.log("dialog variable does not fit", level="error", variable=name)


def create_dialog(request: sipherd.Request, flags: str = "") -> bool:
    """Implement `dlg_manage()`: create the dialog, and copy into it the `$dlg_var()` values that
    were set before it existed. `flags` is passed to `Request.create_dialog`. Return True if the
    dialog was created.
    """
    is_created = request.create_dialog(flags)
    for key, value in request.values.items():
        if key.startswith("dlg "):
            store_dialog_variable(request, key[len("dlg ") :], value)
    return is_created


def dialog_state(request: sipherd.Request) -> int | None:
    """Return `$DLG_status`: the dialog's state as a number from 1 to 5, or None without a
    dialog.
    """
    states = ["trying", "early", "answered", "confirmed", "terminated"]
    if request.dialog is None:
        return None
    return states.index("terminated" if request.method == "BYE" else request.dialog.state) + 1


def set_table_entry(table: sipherd.Table, key: str, value: Any, seconds: int | None = None) -> None:
    """Implement `$sht(table=>key) = value`; a value of None removes the entry."""
    if value is None:
        table.remove(key)
    else:
        table.set(key, value, seconds)


def to_int_if_numeric(text: str) -> str | int:
    """Convert a numeric string to an int before `cache_store()`, so that it can be incremented."""
    return int(text) if re.fullmatch(r"0|-?[1-9][0-9]{0,8}", text) else text


def increment_table_entry(
    table: sipherd.Table, key: str, amount: int, initial: int | None, **expiry: Any
) -> int | None:
    """Implement `$shtinc()` and `$shtdec()`: add `amount` to a table entry and return the new
    value. Return None if the entry is a string, or is missing and `initial` is None.
    """
    value = table.get(key) if initial is None else table.setdefault(key, initial)
    return table.increment(key, amount, **expiry) if isinstance(value, int) else None


# -- the message ----------------------------------------------------------------------------------


def message_with_applied_changes(request: sipherd.Request) -> Any:
    """Return the message that the script's variables read from: the request as of the last
    `msg_apply_changes()`, or as it was received if that was never called.
    """
    return request.values.get("applied changes") or request.received


def authorization_headers(request: sipherd.Request) -> list[str]:
    """Return the values of the received Proxy-Authorization and Authorization headers."""
    headers = request.received.headers
    return headers.get_all("Proxy-Authorization") + headers.get_all("Authorization")


def credentials_field(request: sipherd.Request, name: str) -> str | None:
    """Return one parameter, such as "username", of the request's digest credentials.

    After authentication, "user" and "realm" are the verified ones. Otherwise, if the credentials
    name several users, return their whole text: it equals no user, but filters still match it.
    """
    lines, user = authorization_headers(request), request.values.get("user")
    if user and name in ("user", "realm"):
        return str(user.name if name == "user" else user.realm)
    pairs = [pair for line in lines for pair in parse_param_list(line[len("Digest") :], ",")]
    names = [value for key, value in pairs if key.lower() == "username"]
    if len(set(names)) != 1 or len(names) != len(re.findall(r"(?i)username\W*=", " ".join(lines))):
        return ", ".join(lines) or None
    fields = {key.lower(): value for key, value in reversed(pairs)}
    fields["user"], _, fields["domain"] = fields["username"].partition("@")
    return fields.get(name) if IS_KAMAILIO else fields.get(name) or None


def has_credentials(request: sipherd.Request, realm: str) -> bool:
    """Return True if any of the request's digest credentials are for `realm`."""
    return any(
        ("realm", realm.lower()) in parse_param_list(line[len("Digest") :].lower(), ",")
        for line in authorization_headers(request)
    )


def format_ha1_as_password(value: Any) -> str:
    """Prefix a hexadecimal HA1 hash with "0x", so that `authorize()` accepts it in place of a
    password. If `value` is not such a hash, return "", which never authenticates.
    """
    return f"0x{value}" if re.fullmatch("[0-9a-fA-F]{32,}", to_str_or_empty(value)) else ""


def uri_user(uri: sipherd.Uri) -> str:
    """Return `$rU`, `$fU` or `$tU`: a URI's user, without the parameters of a telephone number."""
    user = uri.user
    if HAS_ESCAPES or uri.scheme == "urn":
        return to_str_or_empty(if_null(uri_part(str(uri), "user"), user))
    if ";" in user and (uri.scheme == "tel" or (IS_KAMAILIO and uri.params.get("user") == "phone")):
        return user.partition(";")[0]
    return user


def uri_host(uri: sipherd.Uri) -> str:
    """Return a URI's host as written, keeping upper case and IPv6 brackets. This implements `$rd`,
    `$fd` and `$td`.
    """
    text = str(uri)
    is_plain = uri.host and text.islower() and "[" not in text
    return uri.host if is_plain else uri_part(text, "host") or uri.host


def change_user(request: sipherd.Request, user: str) -> None:
    """Implement `$rU = user`, which keeps the parameters of a telephone number, such as ";npdi"."""
    if ";" in request.uri.user and ";" not in uri_user(request.uri):
        user += ";" + request.uri.user.partition(";")[2]
    if request.uri.scheme == "tel":
        request.uri = f"tel:{user}"
    else:
        request.change_uri(user=user.replace(" ", "%20"))


def format_source_address_as_uri(address: sipherd.Address, omits_udp: bool) -> str:
    """Return a request's source address as a SIP URI with a transport parameter, for `$su` and
    `$sut`. With `omits_udp`, ";transport=udp" is left out.
    """
    uri = f"sip:{address};transport={address.transport.replace('wss', 'ws')}"
    return uri.removesuffix(";transport=udp") if omits_udp else uri


def accounting_user(request: sipherd.Request) -> str:
    """Return `$Au`: the authenticated user@realm, or the From URI's user@host if
    unauthenticated.
    """
    user, caller = request.values.get("user"), request.received.from_uri
    return f"{user.name}@{user.realm}" if user else f"{uri_user(caller)}@{uri_host(caller)}"


def sdp_of(message: sipherd.Snapshot) -> str:
    """Return a message's SDP, which may be part of a multipart/mixed body; "" if it has none."""
    content_type, body = message.headers.get("Content-Type", "").lower(), decode(message.body)
    if content_type.startswith("multipart/mixed"):
        for part in re.split("(?m)^--", body):
            headers, *content = re.split(r"\n\r?\n", part, maxsplit=1)
            if re.search("(?im)^content-type: *application/sdp", headers):
                return "".join(content)
    return body if content_type.startswith("application/sdp") else ""


def sdp_lines(sdp: str, prefix: str) -> list[str]:
    """Return the lines of an SDP that start with `prefix`; none if `prefix` is empty."""
    return [line for line in re.split(r"\r?\n", sdp) if prefix and line.startswith(prefix)]


def sdp_media_line_fields(
    sdp: str, start_field_index: int, end_field_index: int | None = None
) -> list[str]:
    """Return a slice of the fields of all `m=` lines: media, port, transport and payload types."""
    return [
        field
        for line in sdp_lines(sdp, "m=")
        for field in line[2:].split()[start_field_index:end_field_index]
    ]


def has_codec(sdp: str, names: str) -> bool:
    """Implement `sdp_with_codecs_by_name()`: True if the SDP has one of the comma-separated codecs.
    An audio codec with a static payload type (RFC 3551 §6) is found only by that type.
    """
    static = "PCMU,,,GSM,G723,DVI4,DVI4,LPC,PCMA,G722,L16,L16,QCELP,CN,MPA,G728,DVI4,DVI4,G729"
    mapped = re.findall(r"(?m)^A=RTPMAP:(\d+) +([^/\s]+)", sdp.upper())
    codecs = [*enumerate(static.split(","))]
    codecs += [(number, name) for number, name in mapped if name not in static.split(",")]
    wanted, offered = names.upper().replace(",", " ").split(), sdp_media_line_fields(sdp, 3)
    return any(name in wanted and str(number) in offered for number, name in codecs)


# -- transformations ------------------------------------------------------------------------------


def apply_unless_null(value: Any, function: Any) -> Any:
    """Apply a script transformation: call `function` with the value as a string. None (the script's
    null) is returned unchanged.
    """
    return None if value is None else function(str(value))


def substring(text: str, start: int, length: int) -> str | None:
    """Implement `{s.substr,start,length}`: return a substring, to the end if `length` is 0. Return
    None if `start` is outside the text.
    """
    return text[start:][: length or None] if -len(text) <= start < len(text) else None


def split_and_get_field(
    value: Any, index: int, separator: str, default: str | None = None
) -> str | None:
    """Implement `{s.select,index,separator}`: split a value and return one field, or `default`."""
    fields = str(value).split(separator)
    return None if value is None else if_null(item_or_none(fields, index), default)


def position_or_none(position: int) -> int | None:
    """Return the position that `str.find()` has found, or None if it found nothing (-1). This is
    the result of `{s.index}` and `{s.rindex}`.
    """
    return None if position < 0 else position


def escape(text: str, safe: str) -> str:
    """Percent-encode a string, with hex digits in lower case."""
    return re.sub("%..", lambda match: match[0].lower(), urllib.parse.quote(encode(text), safe))


def from_base64(text: str, needs_padding: bool = True) -> str | None:
    """Decode Base64 text; return None if it is invalid. If `needs_padding` is False, missing
    padding and characters outside the alphabet are tolerated.
    """
    try:
        return decode(
            base64.b64decode(text if needs_padding else text + "==", validate=needs_padding)
        )
    except ValueError:
        return None


def decode_hex_string(text: str) -> str | None:
    """Decode pairs of hex digits, and ignore an odd last character; None for other text."""
    match = re.fullmatch(r"(?s)((?:[0-9a-fA-F]{2})*).?", text)
    return decode(bytes.fromhex(match[1])) if match else None


def uri_part(uri: str, name: str) -> str | None:
    """Implement `{uri.user}` and similar: return a URI part, "" if absent, None if the URI is
    invalid.
    """
    sip = (
        r"(?P<scheme>sips?):(?:(?P<user>[^:@]+)(?::(?P<passwd>[^@]*))?@)?"
        r"(?P<host>\[[0-9a-f:.]+\]|[\w.+-]+)(?::(?P<port>[0-9]*))?"
        r"(?:;(?P<params>[^?]*))?(?:\?(?P<headers>.*))?"
    )
    match = (
        re.fullmatch(sip, uri, re.I)
        or re.fullmatch(r"(?P<scheme>tel):(?P<user>[^;]+)(?:;(?P<params>.*))?", uri, re.I)
        or re.fullmatch(r"(?P<scheme>urn):(?P<user>[^:]+):(?P<host>[^;]+).*", uri, re.I)
    )
    if match is None:
        return None
    parts = match.groupdict("")
    if IS_KAMAILIO and "user=phone" in parts.get("params", "").split(";"):
        parts["user"] = parts["user"].partition(";")[0]
    elif not IS_KAMAILIO and parts["scheme"].lower() == "urn":
        parts["user"] = ""
    return parts.get(name, "")


def uri_param(uri: str, name: str, default: str | None = None) -> str | None:
    """Implement `{uri.param,name}`: return a URI parameter's value. Return `default` if the
    parameter is absent, and None if the URI is invalid.
    """
    params = uri_part(uri, "params")
    return None if params is None else param_value(params + ";", name, default=default)


def last_contact(header: str) -> str:
    """Return the last value in a Contact header line, which Kamailio's `$sel(contact)` reads."""
    values: list[str] = re.findall(r'(?:"(?:\\.|[^"\\])*"?|<[^>]*>?|[^,"<])+', header)
    return values[-1].strip() if values else ""


def name_addr(text: str, part: str, bare: bool = False) -> str | None:
    """Return one part ("name", "uri" or "params") of a name-addr such as `"Bob" <sip:bob@x>;tag=1`.

    `bare` is for Kamailio's {nameaddr}: without angle brackets, all of the text is the URI, and a
    name keeps the blanks behind it.
    """
    if bare and "<" not in text:
        return (text if part == "uri" else "") if text else None
    match = re.match(
        r'(?P<name>(?:"(?:\\.|[^"\\])*"|[^"<])*)<(?P<uri>[^>]*)>\s*;?(?P<params>(?:".*?"|[^,])*)',
        text,
    ) or re.match(r"(?P<uri>[^;,<]+)(?:;(?P<params>[^,]*))?(?:,|$)", text)
    return (match.groupdict().get(part) or "").strip("" if bare else None) if match else None


def parse_to_header_part(text: str, part: str) -> str | None:
    """Implement `{tobody.uri}` and similar, which give None for a list of addresses."""
    is_list = re.match("[^>@;]*[>@;].*,", re.sub(r'"(?:\\.|[^"\\])*"|<[^>]*', "", text))
    return None if is_list else name_addr(text, part)


def parse_param_list(text: str, separator: str = ";") -> list[tuple[str, str]]:
    """Parse a parameter list such as `a=1;b="x"` into (name, unquoted value) pairs."""
    mark = re.escape(separator)
    if separator != ",":  # a comma starts the next value of a header
        text = re.sub(r'(?s)^((?:"(?:\\.|[^"\\])*"|[^,"])*),.*', r"\1", text)
    pairs = re.findall(rf'([^={mark}]+)(?:=\s*(?:"((?:\\.|[^"\\])*)"|([^{mark}]*)))?', text)
    return [(name.strip(), quoted or token.strip()) for name, quoted, token in pairs]


def param_value(
    text: str, name: str, separator: str = ";", default: str | None = None
) -> str | None:
    """Implement `{param.value,name}`: return a parameter's value from a parameter list. Return
    `default` if the parameter is absent, and None if the list is empty.

    Of repeated parameters, OpenSIPS (no `default`) takes the first, and Kamailio the last.
    """
    values = [
        value for key, value in parse_param_list(text, separator) if key.lower() == name.lower()
    ]
    return values[0 if default is None else -1] if values else default if text else None


# -- regular expressions --------------------------------------------------------------------------


@functools.lru_cache(256)
def python_regex(pattern: str, by_line: bool = False) -> str:
    """Convert a POSIX extended regular expression, as glibc reads it, to Python's syntax.

    `by_line` is for REG_NEWLINE, with which a class such as `[^>]` does not match a line break.
    """
    classes = {"digit": "0-9", "alpha": "A-Za-z", "alnum": "A-Za-z0-9", "upper": "A-Z"}
    classes |= {"lower": "a-z", "xdigit": "0-9A-Fa-f", "space": r"\s", "blank": r" \t"}
    classes |= {"print": " -~", "graph": "!-~", "punct": r"!-/:-@\[-`{-~", "cntrl": r"\0-\x1f\x7f"}
    gnu_anchors = {r"\<": r"\b(?=\w)", r"\>": r"\b(?<=\w)", r"\`": r"\A", r"\'": r"\Z"}
    converted = ""
    for token in re.findall(r"(?s)\[\^?\]?(?:\[:\w+:\]|[^\]])*\]|\\.|[*+?]{2,}|.", pattern):
        if token[0] == "[" and token[1:]:  # a backslash is an ordinary character here
            parts = re.findall(r"\[:(\w+):\]|([\\\[&|~])|(.)", token[1:], re.S)
            members = "".join(classes.get(a, a) + re.escape(b) + c for a, b, c in parts)
            if by_line and members[0] == "^":
                members = r"^\n" + "\\" * (members[1] in "]-") + members[1:]
            converted += "[" + members
        elif token in gnu_anchors:
            converted += gnu_anchors[token]
        elif re.fullmatch(r"\\[^\WwWsSbB1-9]", token):  # \d is the letter d
            converted += token[1]
        elif token[0] in "*+?":  # there are no lazy or possessive quantifiers
            converted += token[0] if len(set(token)) == 1 else "*"
        else:
            converted += token
    return converted


@functools.lru_cache(256)  # most tested values, such as User-Agent, recur
def matches(text: str | None, pattern: str, flags: int | None = None) -> bool:
    """Return True if the regular expression `pattern` matches anywhere in `text`. If `flags` is
    None, this behaves like the script operator `=~`, which ignores case. Return False if `text` is
    None or the pattern is invalid.
    """
    if flags is None and text and text.endswith("\n"):  # Python's $ would also match before it
        pattern = re.sub(r"(?<!\\)\$(?=$|[|)])", r"\\Z", pattern)
    try:
        # Inline flags, because combining re.I and re.S takes longer than most searches.
        pattern = f"(?is){pattern}" if flags is None else pattern
        return text is not None and bool(re.search(pattern, text, flags or 0))
    except re.error:
        return False


def substitute(text: str, pattern: str, replacement: str, count: int = 1) -> str | None:
    """Implement `{re.subst}`: replace the first `count` matches of `pattern` in `text`, or all
    matches if `count` is 0. Return None if `text` is empty, or if a match to be replaced has zero
    length.
    """
    is_valid = text and all(match[0] for match in [*re.finditer(pattern, text)][: count or None])
    return re.sub(pattern, replacement, text, count=count) if is_valid else None


def substitute_in_avp(
    avp_values: list[Any], pattern: str, replacement: str, count: int = 1
) -> bool:
    """Implement `avp_subst()`: change the first matching string, and make it the newest value."""
    for at, old in enumerate(avp_values):
        is_match = isinstance(old, str) and re.search(pattern, old)
        if is_match and (new := substitute(old, pattern, replacement, count)) is not None:
            avp_values[: at + 1] = [new, *avp_values[:at]]
            return True
    return False


@functools.lru_cache(1024)
def is_ip_in_networks(address: str, *networks: str) -> bool:
    """Return True if the text is an IP address in one of the networks."""
    try:
        parsed = ipaddress.ip_address(address.strip("[]"))
        return any(parsed in parse_network(network) for network in networks)
    except ValueError:
        return False


@functools.lru_cache(256)
def parse_network(text: str) -> Any:
    """Return the network in a text such as "10.0.0.0/8"; an empty tuple if there is none."""
    try:
        return ipaddress.ip_network(text.strip(), strict=False)
    except ValueError:
        return ()


# -- SQL and JSON ---------------------------------------------------------------------------------


def to_numeric_sql_parameter(value: Any) -> int | float | None:
    """Convert a value to a number for use as an SQL parameter. A DATETIME becomes a Unix time, as
    which the original reads it. Raise SyntaxError for "", and ValueError for any other text.
    """
    if value == "":
        raise SyntaxError("an unquoted variable is empty")
    if date := re.fullmatch(r"([0-9-]{10})[ T]([0-9:]{8})(\.[0-9]+)?", str(value)):
        return int(time.mktime(time.strptime(f"{date[1]} {date[2]}", "%Y-%m-%d %H:%M:%S")))
    if value is not None and not re.fullmatch(r"[+-]?[0-9]+(\.[0-9]+)?", str(value)):
        raise ValueError(f"{value!r} is not a number, and must not become part of an SQL statement")
    return float(value) if "." in str(value) else to_int(value)


def sql_column_values(result: sipherd.SqlResult | None, index: int) -> list[Any]:
    """Return the values in column `index` of an SQL result, one per row, each as an int, a str or
    None.
    """
    values = [item_or_none([*row.values()], index) for row in (result.rows if result else [])]
    values = [decode(value) if isinstance(value, bytes) else value for value in values]
    values = ["ft"[value] if isinstance(value, bool) else value for value in values]  # PostgreSQL's
    return [value if isinstance(value, int) else apply_unless_null(value, str) for value in values]


def sql_cell(result: sipherd.SqlResult | None, row: int, index: int) -> Any:
    """Implement `$dbr(result=>[row,index])`: return one cell of an SQL result, or None."""
    return item_or_none(sql_column_values(result, index), row)


def xavp_rows(result: sipherd.SqlResult) -> list[dict[str, list[Any]]]:
    """Convert the rows of an SQL result to XAVP values: one dict per row, keyed by column name."""
    columns = {name: sql_column_values(result, at) for at, name in enumerate(result.first)}
    return [{name: [columns[name][at]] for name in row} for at, row in enumerate(result.rows)]


def format_json(value: Any) -> str:
    """Format a value as the library json-c does, with blanks in brackets and escaped slashes."""
    text = json.dumps(value, ensure_ascii=False, indent=0).replace("\n", " ").replace("/", "\\/")
    return re.sub(r'("(?:\\.|[^"\\])*")|(?<=[\[{])(?=[]}])', lambda match: match[1] or " ", text)


def set_json_path(text: Any, value: Any, *path: str) -> Any:
    """Implement `$json(name/key) = value`: return the JSON text with the member at `path` set, or
    removed for None. The text is unchanged if the member's parent is no object.
    """
    try:
        parent = document = json.loads(text)
        for key in path[:-1]:
            parent = parent[key]
        parent[path[-1]] = value
    except (ValueError, LookupError, TypeError):
        return text
    if value is None:
        del parent[path[-1]]
    return json.dumps(document)


def read_json_path(text: str, *path: str | int, quoted: bool | None = None) -> list[Any]:
    """Parse JSON text and return the value at `path` as a one-item list, or [] if it is absent.

    For Kamailio's json module, `quoted=True` returns any value as JSON text, and False any but a
    string. For OpenSIPS, every value except strings and integers is returned as JSON text.
    """
    try:
        value = json.loads(text)
        for step in path:
            value = (value if isinstance(value, dict | list) else {})[step]  # type: ignore[index]
    except (ValueError, LookupError, TypeError):
        return []
    if not IS_KAMAILIO:
        return [value if value is None or type(value) in (str, int) else format_json(value)]
    if quoted is not None and value is not None and (quoted or not isinstance(value, str)):
        return [format_json(value)]
    if isinstance(value, dict | list):
        return [json.dumps(value, separators=(",", ":"), ensure_ascii=False)]
    if isinstance(value, int):  # a number that needs more than 32 bits becomes a string
        return [int(value) if -(2**31) <= value < 2**31 else str(value)]
    return [f"{value:.15g}" if isinstance(value, float) else value]
