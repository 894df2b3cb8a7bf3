"""The functions that convert individual core settings and module parameters to sipherd settings."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import urlsplit

from sipherd.converter.language.scope import SCRIPT_PROPERTY_EXTRA_CDR_FIELDS
from sipherd.converter.script.reading import read_script_text
from sipherd.converter.script.tokens import parse_script_number
from sipherd.converter.script.variable_syntax import ParsedVariable
from sipherd.converter.settings import listeners, tls
from sipherd.converter.settings.listeners import LOOPBACK_ADDRESS, is_unicast_ip
from sipherd.converter.tables.mappings import SEVERITY_MINOR, SEVERITY_RECORD_KEEPING, split_words
from workers.settings.database_url import USERINFO_PATTERN
from workers.settings.gateways import validate_sip_uri
from workers.settings.sections import Config

if TYPE_CHECKING:
    from sipherd.converter.settings.builder import SettingsBuilder

# Variables whose values are in the standard CDR fields `caller`, `callee`, `source` and `call_id`.
_STANDARD_CDR_VARIABLES: Final = split_words("$fU $fd $fu $tU $td $tu $si $ci")
# Variables that have the same value when a request is relayed as when it is accounted.
_VARIABLE_UNCHANGED_AFTER_RELAY_PATTERN: Final = re.compile(
    r"\$(?:[ft][Uudn]|ft|[ro][Uud]|s[ip]|ci|ua|a[uUrdi]|Au|pr|proto|R[ip]|hdr\([\w-]+\))"
)
# early versions of Kamailio took a timer up to this value for seconds
_MAX_TM_TIMER_READ_AS_SECONDS: Final = 120


class DispatcherEntry(NamedTuple):
    """One gateway entry from dispatcher.list."""

    uri: str
    flags: int
    priority: int
    attributes: str


def _convert_numeric_setting(builder: SettingsBuilder, name: str, value: str) -> None:
    """Convert a number, and report one that is outside the range of sipherd's setting."""
    match = re.fullmatch(r"(\d+)(?:\s+use_auto_scaling_profile.*)?", value)
    if not match:
        builder.report_setting_needs_review(f"{name}: {value} is not a number")
        return
    number: float = parse_script_number(match[1]) or (math.inf if name.startswith("registrar.max_") else 0)
    is_in_milliseconds = name.startswith("tm.") and builder.is_kamailio
    if is_in_milliseconds and number > _MAX_TM_TIMER_READ_AS_SECONDS:
        number = number / 1000 if name == "tm.fr_timer" else math.ceil(number / 1000)
    elif is_in_milliseconds:
        builder.report_setting_needs_review(f"{name}: taken for seconds, but Kamailio 5 reads milliseconds")
    section, key = builder.current_toml_setting_name[1:].split("] ")
    model: Any = Config.model_fields[section].annotation
    allowed = number
    for limits in model.model_fields[key].metadata:
        allowed = min(max(allowed, getattr(limits, "ge", 0)), getattr(limits, "le", math.inf))
    if allowed != number and number != math.inf:
        builder.report_setting_needs_review(f"{name}: sipherd uses {allowed}, not {number}", SEVERITY_MINOR)
    builder.set_setting(builder.current_toml_setting_name, allowed, name)


def _convert_database_url(builder: SettingsBuilder, name: str, value: str) -> None:
    """Convert a database URL into `[storage] urls`, keeping its password out of the report."""
    url = re.sub(r"^\s*(?:\w+\s*=>|\d+\s+)", "", value).strip()  # the connection's name or number
    scheme, _, path = url.partition("://")
    if path and scheme not in _DATABASE_DEFAULT_PORTS:
        builder.report_setting_needs_review(f"{name}: {scheme} databases are not supported")
        return
    # The old servers do not decode escapes in a password.
    account, sign, rest = url.rpartition("@")
    url = account.replace("%", "%25").replace("@", "%40") + sign + rest
    url = f"sqlite:///{path}" if scheme == "sqlite" else url
    location = _database_host_and_name(url) if path else ""
    if not location:
        builder.report_setting_needs_review(f"{name}: invalid host: set the database in [storage] urls")
        return
    # Redis stores registrations in addition to an SQL database
    is_redis = scheme.startswith("redis")
    listed = [item for item in builder.get_list_setting("storage", "urls") if item.startswith("redis") == is_redis]
    if not listed:
        builder.append_to_list_setting("storage", "urls", url)
    elif _database_host_and_name(listed[0]) != location:
        first = _database_host_and_name(listed[0])
        text = f"differs from {first}, but sipherd reads only one database"
        builder.report_setting_needs_review(f"{name}: {text}")
    elif len({tuple(re.findall(r"://([^:@/]*).*@", item)) for item in (listed[0], url)}) > 1:
        text = "sipherd uses the account of the first database URL, which needs these rights too"
        builder.report_setting_needs_review(f"{name}: {text}", SEVERITY_RECORD_KEEPING)


_DATABASE_DEFAULT_PORTS: Final = {  # URL schemes and their default ports
    **dict.fromkeys(("mysql", "mariadb"), 3306),
    **dict.fromkeys(("postgres", "postgresql"), 5432),
    **dict.fromkeys(("redis", "rediss"), 6379),
    "sqlite": 0,
}


def _database_host_and_name(url: str) -> str:
    """Return a database URL's host, non-default port and name, or "" if it has none."""
    try:
        # the password may contain / ? #
        parts = urlsplit(USERINFO_PATTERN.sub("://", url, count=1))
        host, port = parts.hostname or "", parts.port
    except ValueError:
        return ""
    if port not in (None, _DATABASE_DEFAULT_PORTS[parts.scheme]):
        host = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return host + parts.path if parts.path.strip("/") or "redis" in parts.scheme else ""


def _convert_boolean(builder: SettingsBuilder, name: str, value: str) -> None:
    if not value.isdecimal():
        builder.report_setting_needs_review(f"{name}: {value} is neither yes nor no")
    builder.set_setting(builder.current_toml_setting_name, value != "0", name)


def _convert_use_domain(builder: SettingsBuilder, name: str, value: str) -> None:
    """Convert a module's `use_domain` parameter. sipherd cannot set it separately for
    authentication and registrations, so it is enabled if `auth_db` and `usrloc` disagree.
    """
    values = builder.script_setting_values
    if name.startswith("usrloc") and values.keys() & {"usrloc.db_url", "db_default_url"}:
        builder.set_setting("[storage] use_domain", value != "0", name)
    if values.get("usrloc.use_domain", value) != values.get("auth_db.use_domain", value):
        builder.report_setting_needs_review(
            "usrloc and auth_db differ in use_domain: sipherd separates the domains for both"
        )
        value = "1"
    _convert_boolean(builder, name, value)


def _convert_subdomains(builder: SettingsBuilder, name: str, value: str) -> None:
    listeners.convert_alias(builder, name, value)
    if not is_unicast_ip(value):
        builder.report_setting_needs_review(f"add the subdomains of {value} to [node] domains")


def _convert_path_mode(builder: SettingsBuilder, name: str, value: str) -> None:
    values = builder.script_setting_values
    mode = {"0": "off", "1": "lazy"}.get(values.get("registrar.path_mode", "2"), "strict")
    builder.set_setting(
        builder.current_toml_setting_name, "none" if values.get("registrar.use_path") == "0" else mode, name
    )


def _convert_usrloc_sql_only_mode(builder: SettingsBuilder, name: str, value: str) -> None:
    builder.apply_toml_setting_line(builder.current_toml_setting_name, name)
    if builder.is_kamailio:
        builder.report_setting_needs_review("servers that share the table location need [cluster] instead")
    else:
        builder.report_setting_needs_review(
            "in sql-only mode, lookup() queries only the local user to which an initial request"
            " was addressed: for aliases and other lookups, choose another [storage] mode"
        )


def _convert_dialog_db_mode(builder: SettingsBuilder, name: str, value: str) -> None:
    if mode := {"0": "none", "1": "realtime", "2": "delayed", "3": "shutdown"}.get(value):
        builder.set_setting(builder.current_toml_setting_name, mode, name)
    else:
        builder.report_setting_needs_review(f"{name}: {value} is not a known mode", SEVERITY_RECORD_KEEPING)


def _convert_dialog_profiles(builder: SettingsBuilder, name: str, value: str) -> None:
    """Convert a modparam list of dialog profile names into the matching `[dialog]` setting.

    If the script declares a profile both with and without values, the last declaration applies.
    """
    key = builder.current_toml_setting_name.partition(" ")[2]
    other_key = "profiles_no_value" if key == "profiles" else "profiles"
    others = builder.get_list_setting("dialog", other_key)
    names = [re.sub(r"/\w+$", "", item.strip()) for item in re.split("[;,]", value)]
    if re.search(r"/\w", value):
        builder.report_setting_needs_review(f"{name}: configure [cluster] to share profiles")
    others[:] = [item for item in others if item not in names]
    for item in filter(None, names):
        if re.fullmatch(r"[\w.-]{1,31}", item, re.ASCII):
            builder.append_to_list_setting("dialog", key, item, name)
        else:
            builder.report_setting_needs_review(f"{item} is not a valid profile name")


def _convert_media_relays(builder: SettingsBuilder, name: str, value: str) -> None:
    """Convert a list of media relay sockets into `[media] rtpengine`. In `1 == udp:10.0.0.1:2223=2
    udp:10.0.0.2:2223`, 1 is the set ID and `=2` is a weight.
    """
    number, _, sockets = value.rpartition("==")
    prefix = f"{number.strip()} == " if number.strip() not in ("", "0") else ""
    for part in sockets.replace("localhost:", f"{LOOPBACK_ADDRESS}:").split():
        match = re.fullmatch(r"(?:udp6?:)?((\[[^\]]+\]|[\w.-]+):\d+(?:=\d+)?)", part)
        if match and is_unicast_ip(match[2]):
            builder.append_to_list_setting("media", "rtpengine", prefix + match[1])
        else:
            builder.report_setting_needs_review(f"replace {part} with an IP address and a UDP port")


def _convert_media_relay_table(builder: SettingsBuilder, name: str, value: str) -> None:
    if builder.is_kamailio:
        builder.report_setting_needs_review(f"{name}: copy the rows of its table to [media] rtpengine")
    else:
        builder.set_setting(builder.current_toml_setting_name, "rtpengine", name)
        _convert_database_url(builder, name, value)


def _convert_rtpproxy(builder: SettingsBuilder, name: str, value: str) -> None:
    """Report that rtpproxy is not supported. If the script uses an rtpproxy on localhost and no
    rtpengine, configure rtpengine at its usual local address instead.
    """
    builder.report_setting_needs_review(
        f"{name}: rtpproxy is not supported: install rtpengine and check [media] rtpengine"
    )
    is_local = name.endswith("sock") and re.search(r"localhost|127\.0\.0\.1|unix:", value)
    if is_local and "rtpengine.rtpengine_sock" not in builder.script_setting_values:
        _convert_media_relays(builder, name, f"{value.rpartition('==')[0]}==localhost:2223")


def _convert_dispatcher_list(builder: SettingsBuilder, name: str, value: str) -> None:
    """Read the gateways from dispatcher.list: `1 sip:10.0.0.1:5060 flags priority attrs`."""
    if builder.script_setting_values.get("dispatcher.db_url"):
        builder.report_setting_has_no_effect("the dispatcher reads its database instead")
        return
    path, file = builder.find_file(value), Path(value).name
    builder.dispatcher_list_gateways.clear()  # only the last list_file counts
    for number, line in enumerate(read_script_text(path).split("\n") if path else [], 1):
        row = re.sub(r"(?:^|\s)#.*", "", line).strip()
        match = re.fullmatch(r"(\d+)\s+(\S+)(?:\s+(\d+)(?:\s+(-?\d+)(?:\s+(\S+))?)?)?", row)
        try:
            validate_sip_uri(match[2] if match else "")
        except ValueError:
            match = None
        if match:
            group, uri, flags, priority, attributes = match.groups("")
            entry = DispatcherEntry(uri, int(flags or 0), int(priority or 0), attributes)
            builder.dispatcher_list_gateways.setdefault(str(int(group)), []).append(entry)
            for key in re.findall(r"\b(socket|sockname|obproxy|maxload|ping_from|cc)=", attributes):
                builder.report_setting_needs_review(f"{file}:{number}: {key} is not converted")
        elif row:
            builder.report_setting_needs_review(f"{file}:{number}: not a valid gateway: {row}")
    if not builder.dispatcher_list_gateways:
        reason = "has no gateways" if path else "was not found: put it next to the script"
        builder.report_setting_needs_review(f"{file} {reason}, so the gateway sets are empty")


def _convert_registrant(builder: SettingsBuilder, name: str, value: str) -> None:
    """Configure outbound registrations with carriers from the `registrant` or `uacreg` table."""
    builder.gateway_sets["registrant"] = {"table": "registrant", "probe": 0}
    _convert_database_url(builder, name, value)


def _check_registrant_contact(builder: SettingsBuilder, name: str, value: str) -> None:
    address = builder.get_list_setting("listen", "udp")[0].rpartition("=")[2]
    if address not in (value, f"{value}:5060"):
        builder.report_setting_needs_review(f"{name}: sipherd registers {address} by default")


def _check_column_name(builder: SettingsBuilder, name: str, value: str) -> None:
    """Report a column with a non-default name, because sipherd has no setting for it."""
    if value == re.sub(r".*\.|_col(?:umn)?$", "", name).replace("user", "username"):
        builder.report_setting_has_no_effect("sipherd uses the same name")
    else:
        builder.report_setting_needs_review(f"{name}: sipherd cannot use {value}: create a view")


def _report_module_variable(builder: SettingsBuilder, name: str, value: str) -> None:
    """Report a parameter that names a script variable, if the script uses that variable."""
    wanted = re.sub(r"^\$\(?\w+\((?:[si]:)?|\)+$", "", value).lower()  # Kamailio ignores case
    script, classes = builder.script, ("avp", "xavp", "xavi", "xavu", "var")

    def is_among(variables: Iterable[ParsedVariable]) -> bool:
        names = (builder.script.resolve_defines(each.argument).lower() for each in variables)
        return any(re.match(rf"(?:[si]:)?{re.escape(wanted)}\b", name) for name in names)

    text = f"{name}: the policy does not connect {value} to the module"
    loaded = builder.script_setting_values.get("auth_db.load_credentials", "")
    if (
        re.match(r"\$(?!\(?(?:x?avp|var)\()", value)  # such as $fU, which needs no assignment
        or wanted in re.findall(r"\w+", loaded.lower())
        or is_among(each.variable for each in script.assignments(*classes))
        or is_among(script.find_variable_reads(*classes, include_log_statements=False))
    ):
        builder.report_setting_needs_review(text)
    elif is_among(script.find_variable_reads(*classes)):
        builder.report_setting_needs_review(text, SEVERITY_MINOR)
    else:
        builder.report_setting_has_no_effect("no route uses this variable")


def _convert_address_family(builder: SettingsBuilder, name: str, value: str) -> None:
    if any("[" in listener for listener in builder.listeners):
        text = f"{name}: with an IPv6 listener, sipherd uses AAAA"
        builder.report_setting_needs_review(text, SEVERITY_MINOR)
    else:
        builder.report_setting_has_no_effect("sipherd uses AAAA records only with an IPv6 listener")


def _convert_cdr_fields(builder: SettingsBuilder, name: str, value: str) -> None:
    """Convert acc's extra fields into dialog variables, which the policy sets and CDRs include."""
    for field in filter(None, map(str.strip, re.sub(r"^\s*\w+\s*:", "", value).split(";"))):
        column, _, source = map(str.strip, field.partition("="))
        if name == "acc.extra_fields":  # `tag->column`: the script assigns $acc_extra(tag)
            tag, _, column = map(str.strip, field.partition("->"))
            column = builder.constants_for_route_translation.setdefault(f"acc_extra {tag}", column or tag)
        elif name == "acc.log_extra" and source in _STANDARD_CDR_VARIABLES:
            continue
        elif name != "acc.cdr_extra" and _VARIABLE_UNCHANGED_AFTER_RELAY_PATTERN.fullmatch(source):
            fields = builder.constants_for_route_translation.get(SCRIPT_PROPERTY_EXTRA_CDR_FIELDS, "")
            builder.constants_for_route_translation[SCRIPT_PROPERTY_EXTRA_CDR_FIELDS] = f"{fields} {column}={source}"
        elif not re.fullmatch(rf"\$dlg_va[rl]\({re.escape(column)}\)", source):
            column = ""
        if column.isidentifier() and len(builder.get_list_setting("dialog", "cdr_variables")) < 31:
            builder.append_to_list_setting("dialog", "cdr_variables", column, name)
        else:
            text = f"{field} is not written: see docs/billing.md"
            builder.report_setting_needs_review(text, SEVERITY_RECORD_KEEPING)


def _convert_hep_collector(builder: SettingsBuilder, name: str, value: str) -> None:
    match = re.search(r"([\w.-]+):(\d+)", value.replace("sip:", ""))
    get, is_hep_id = builder.script_setting_values.get, name.endswith("hep_id")
    is_hep = is_hep_id or "1" in (get("siptrace.hep_mode_on"), get("siptrace.duplicate_with_hep"))
    # TCP is the default of hep_id, except with the versions 1 and 2
    is_tcp = is_hep_id and not re.search(r"(?i)=\s*udp|version\s*=\s*[12]", value)
    if is_hep_id and "0" in (get("tracer.trace_on"), get("siptrace.trace_on")):
        builder.report_setting_has_no_effect("tracing is off")
    elif match and is_hep and is_unicast_ip(match[1]):
        builder.set_setting(builder.current_toml_setting_name, f"{'tcp' if is_tcp else 'udp'}:{match[0]}", name)
    else:
        builder.report_setting_needs_review("sipherd sends only HEP, to an IP address", SEVERITY_RECORD_KEEPING)


def _report_htable_options(builder: SettingsBuilder, name: str, value: str) -> None:
    """Report the unconverted options of an htable definition such as `a=>size=8;dbtable=x`."""
    table, _, rest = value.partition("=>")
    options = dict(re.findall(r"(\w+)\s*=\s*([^;\s]*)", rest))
    if "dbtable" in options:
        builder.report_setting_needs_review(f"load {table} from its database table in an on_start handler")
    if options.get("dmqreplicate", "0") != "0":
        builder.report_setting_needs_review(f"configure [cluster] to replicate {table}")


SETTING_CONVERTER_BY_CONVERSION_KIND: Final[dict[str, Callable[[SettingsBuilder, str, str], None]]] = {
    "number": _convert_numeric_setting,
    **dict.fromkeys(("together", "policy"), lambda *_: None),
    "set": lambda builder, name, _: builder.apply_toml_setting_line(builder.current_toml_setting_name, name),
    "port": listeners.check_port,
    "listener": listeners.convert_listeners,
    "websocket": listeners.convert_websocket_listeners,
    "domain": listeners.convert_alias,
    "subdomains": _convert_subdomains,
    "advertised": listeners.check_advertised_address,
    "column_name": _check_column_name,
    "sql_only": _convert_usrloc_sql_only_mode,
    "engine_table": _convert_media_relay_table,
    "rtpproxy": _convert_rtpproxy,
    "registrant_contact": _check_registrant_contact,
    "database": _convert_database_url,
    "boolean": _convert_boolean,
    "use_domain": _convert_use_domain,
    "path_mode": _convert_path_mode,
    "dialog_mode": _convert_dialog_db_mode,
    "profiles": _convert_dialog_profiles,
    "engines": _convert_media_relays,
    "gateway_list": _convert_dispatcher_list,
    "registrant": _convert_registrant,
    "variable": _report_module_variable,
    "address_family": _convert_address_family,
    "record_fields": _convert_cdr_fields,
    "tracing": _convert_hep_collector,
    "certificate": tls.convert_certificate,
    "ca_list": tls.convert_ca_list,
    "tls_file": tls.convert_tls_cfg,
    "tls_domains": tls.convert_tls_domains,
    "tables": _report_htable_options,
}
