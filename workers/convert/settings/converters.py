"""The functions that convert individual core settings and module parameters to sipherd settings."""

from __future__ import annotations

import ipaddress
import math
import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import urlsplit

from workers.convert.language.scope import SCRIPT_CDR_FIELDS_KEY
from workers.convert.output.report import VERDICT_NOTHING_TO_DO
from workers.convert.script.reading import read_script_text
from workers.convert.tables.mappings import (
    SEVERITY_MINOR,
    SEVERITY_RECORDS,
    NameMapping,
    split_words,
)
from workers.convert.tables.settings import find_setting
from workers.settings.database_url import USERINFO_PATTERN
from workers.settings.gateways import validate_sip_uri
from workers.settings.sections import Config

if TYPE_CHECKING:
    from workers.convert.settings.builder import SettingsBuilder

LOOPBACK_ADDRESS: Final = "127.0.0.1"
TRANSPORTS: Final = split_words("udp tcp tls ws wss")
_TRANSPORT_PREFIX_REGEX: Final = f"(?:{'|'.join(TRANSPORTS)}):"
_ADVERTISED_ADDRESS_PATTERN: Final = re.compile(
    rf"\s(?:as|advertise)\s+[\"']?(?:{_TRANSPORT_PREFIX_REGEX})?(\[[^\]]+\]|[\w.-]+)(?::(\w+))?",
    re.IGNORECASE,
)
_LISTENER_PATTERN: Final = re.compile(
    r"(?:([a-zA-Z_]+):+(?!\d+(?:\s|$)))?(\[[^\]]+\]|[^:\s\"']*)(?::(\w+))?"
)
_LISTENER_OPTION_PATTERN: Final = re.compile(
    rf"{_ADVERTISED_ADDRESS_PATTERN.pattern}|\s(?:name|tag|use_(?:workers|children))\s+\S+", re.I
)
_LISTENER_SEPARATOR: Final = re.compile(
    rf"(?i)(?<!\sas)(?<!\sadvertise)(?<!\s)\s+[\"']?(?={_TRANSPORT_PREFIX_REGEX})"
)
# Variables whose values are in the standard CDR fields `caller`, `callee`, `source` and `call_id`.
_STANDARD_CDR_VARIABLES: Final = split_words("$fU $fd $fu $tU $td $tu $si $ci")
# Variables that have the same value when a request is relayed as when it is accounted.
_RELAY_INVARIANT_VARIABLE_PATTERN: Final = re.compile(
    r"\$(?:[ft][Uudn]|ft|[ro][Uud]|s[ip]|ci|ua|a[uUrdi]|Au|pr|proto|R[ip]|hdr\([\w-]+\))"
)
# early versions of Kamailio took a timer up to this value for seconds
MAX_TIMER_VALUE_MEANING_SECONDS: Final = 120


class DispatcherEntry(NamedTuple):
    """One gateway entry from dispatcher.list."""

    uri: str
    flags: int
    priority: int
    attributes: str


def _set_number(builder: SettingsBuilder, mapping: NameMapping, name: str, number: float) -> None:
    """Set a numeric sipherd setting, and report the value if it is outside the allowed range."""
    section, key = mapping.sipherd_equivalent[1:].split("] ")
    model: Any = Config.model_fields[section].annotation
    allowed = number
    for note in model.model_fields[key].metadata:
        allowed = min(max(allowed, getattr(note, "ge", 0)), getattr(note, "le", math.inf))
    if allowed != number and number != math.inf:
        builder.report_decision(f"{name}: sipherd uses {allowed}, not {number}", SEVERITY_MINOR)
    builder.set_setting(mapping, allowed, name)


def _convert_number(builder: SettingsBuilder, mapping: NameMapping, name: str, value: str) -> None:
    """Convert a numeric script setting. A limit of 0 becomes unlimited, and a timeout is converted
    to seconds.
    """
    match = re.fullmatch(r"(\d+)(?:\s+use_auto_scaling_profile.*)?", value)
    if not match:
        builder.report_decision(f"{name}: {value} is not a number")
        return
    number: float = int(match[1]) or (math.inf if mapping.conversion_mode == "limit" else 0)
    if (
        mapping.conversion_mode == "timeout"
        and builder.is_kamailio
        and number > MAX_TIMER_VALUE_MEANING_SECONDS
    ):
        number = (
            number / 1000 if "failover" in mapping.sipherd_equivalent else math.ceil(number / 1000)
        )
    elif mapping.conversion_mode == "timeout" and builder.is_kamailio:
        builder.report_decision(f"{name}: taken for seconds, but Kamailio 5 reads milliseconds")
    _set_number(builder, mapping, name, number)


def _convert_listeners(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    for part in _LISTENER_SEPARATOR.split(value):
        match = _LISTENER_PATTERN.match(part)
        assert match is not None
        if rest := _LISTENER_OPTION_PATTERN.sub("", part[match.end() :]).strip(" \t\"';"):
            builder.report_decision(f"{rest} is not converted")
        # Since OpenSIPS 2.1, each transport is a module, and a listener has only one.
        has_both = builder.is_kamailio or (
            name == "listen" and "proto_udp.so" not in builder.script_setting_values
        )
        kinds = [match[1].lower()] if match[1] else ["udp", "tcp"][: 1 + has_both]
        has_tls = (
            builder.script_setting_values.get("enable_tls") == "1"
            or builder.script_setting_values.get("disable_tls") == "0"
        )
        if has_tls and not match[1]:
            builder.report_decision("this also listened for TLS: see [listen]")
        for kind in kinds:
            if kind not in TRANSPORTS:
                builder.report_decision(f"{kind} is not a supported transport")
            elif builder.script_setting_values.get(f"disable_{kind}") != "1":
                for at, host in enumerate(_listener_hosts(builder, match[2])):
                    _convert_listener(builder, kind, host, match[3] or "", "" if at else part)


def _listener_hosts(builder: SettingsBuilder, host: str) -> list[str]:
    """Return the addresses on which the original listens for a wildcard or an interface name."""
    is_any = host in ("*", "0.0.0.0", "[::]")
    names = sorted(builder.interfaces, key=lambda name: name == "lo") if is_any else [host]
    found = [
        f"[{each}]" if ":" in each else each
        for name in names
        for each in builder.interfaces.get(name, ())
        if (":" in each) == (host == "[::]")
    ]
    if found:
        text = f"{host} became this machine's {', '.join(found)}: change [listen] for another one"
        builder.report_decision(text, SEVERITY_MINOR)
    return found or [LOOPBACK_ADDRESS if host == "localhost" else host]


def _valid_port_or_default(builder: SettingsBuilder, text: str, default: str) -> str:
    """Return a port, or `default` if there is none; report one that is invalid."""
    if text.isdecimal() and 0 < int(text) < 65_536:
        return text
    if text:
        builder.report_decision(f"{text} is not a port")
    return default


def _check_port(builder: SettingsBuilder, mapping: NameMapping, name: str, value: str) -> None:
    _valid_port_or_default(builder, value, "")  # `SettingsBuilder.default_port` reads it


def _convert_listener(
    builder: SettingsBuilder, kind: str, host: str, port: str, value: str
) -> None:
    """Convert one listener, such as `udp:10.0.0.5:5060 as 203.0.113.5`."""
    if not _is_unicast_ip(host):
        builder.report_decision(f"replace {host or '*'} with an IP address")
        host = LOOPBACK_ADDRESS
    port = _valid_port_or_default(builder, port, builder.default_port(kind))
    address = f"{host}:{port}"
    if any(item.partition("=")[0] == address for item in builder.get_list_setting("listen", kind)):
        return
    if match := re.search(r"\s(?:name|tag)\s+[\"']?([\w.-]+)", value):
        builder.constants[f"listener {match[1]}"] = f"{kind}:{address}"
    outside = _ADVERTISED_ADDRESS_PATTERN.search(value)
    if outside and _is_unicast_ip(outside[1]) and (":" in host) == (":" in outside[1]):
        address += f"={outside[1]}:{_valid_port_or_default(builder, outside[2] or '', port)}"
    elif outside:
        builder.report_decision(f"advertise an address of {host}'s family, not {outside[1]}")
        if not _is_unicast_ip(outside[1]):
            _convert_domain(builder, find_setting("alias", ""), "alias", outside[1])
    builder.append_to_list_setting("listen", kind, address)


def _convert_websocket_listeners(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    """Convert the Kamailio TCP and TLS listeners that accept WebSocket into WS and WSS listeners,
    because sipherd cannot serve both protocols on one port.

    They are those that the HTTP route requires by `$Rp != PORT`, or else the only one.
    """
    route = re.search(r"(?s)xhttp:request.*?ws_handle_handshake", builder.route_blocks_source)
    tests = re.findall(r"\$Rp\s*!=\s*(\S+?)(?=[\s)&])", route[0] if route else "")
    ports = {builder.resolve_defines(each) for each in tests}
    streams = [
        (kind, each) for kind in ("tcp", "tls") for each in builder.get_list_setting("listen", kind)
    ]
    port_by_address = {each: each.partition("=")[0].rpartition(":")[2] for _, each in streams}
    if not ports and route and len({*port_by_address.values()}) == 1:
        ports = {*port_by_address.values()}
    moved = [(kind, each) for kind, each in streams if port_by_address[each] in ports]
    for kind, address in moved:
        builder.get_list_setting("listen", kind).remove(address)
        builder.append_to_list_setting("listen", "ws" if kind == "tcp" else "wss", address)
    if moved:
        text = f"port {' and '.join(sorted(ports))} now accepts only WebSocket, and no plain SIP"
        builder.report_decision(text, SEVERITY_MINOR)
    else:
        text = "move the listeners that browsers use from tcp and tls to [listen] ws and wss"
        builder.report_decision(text)


def _is_unicast_ip(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host.strip("[]"))
        return not (address.is_unspecified or address.is_multicast)
    except ValueError:
        return False


def _convert_domain(builder: SettingsBuilder, mapping: NameMapping, name: str, value: str) -> None:
    for part in re.split(r"[\s,]+", value.replace('"', " ")):
        host = re.sub(r"^(?:udp|tcp|tls|ws|wss|sctp):", "", part.strip("\"'"))
        host = re.sub(r":\w+$", "", host).lower()
        if re.fullmatch(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?", host):
            builder.append_to_list_setting("node", "domains", host)
        elif host:
            builder.report_decision(f"{host} is not a valid domain")


def _convert_advertised_address(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    if name == "advertised_port":
        # applied with the address
        builder.script_setting_values[name] = _valid_port_or_default(builder, value, "5060")
    elif _is_unicast_ip(value):
        builder.advertised_hosts.append(f"[{value.strip('[]')}]" if ":" in value else value)
    else:
        builder.report_decision(f"replace {value} with an IP address")


def _convert_database_url(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    """Convert a database URL into `[storage] urls`, keeping its password out of the report."""
    url = re.sub(r"^\s*(?:\w+=>|\d+\s+)", "", value).strip()  # strip the connection name or number
    scheme, _, path = url.partition("://")
    if path and scheme not in DATABASE_DEFAULT_PORTS:
        builder.report_decision(f"{name}: {scheme} databases are not supported")
        return
    url = f"sqlite:///{path}" if scheme == "sqlite" else url
    location = _database_location(url) if path else ""
    if not location:
        builder.report_decision(f"{name}: invalid host: set the database in [storage] urls")
        return
    # Redis stores registrations in addition to an SQL database
    is_redis = scheme.startswith("redis")
    listed = [
        item
        for item in builder.get_list_setting("storage", "urls")
        if item.startswith("redis") == is_redis
    ]
    if not listed:
        builder.append_to_list_setting("storage", "urls", url)
    elif _database_location(listed[0]) != location:
        text = (
            f"{name}: differs from {_database_location(listed[0])}, but sipherd reads only one "
            "database"
        )
        builder.report_decision(text)


DATABASE_DEFAULT_PORTS: Final = {  # URL schemes and their default ports
    **dict.fromkeys(("mysql", "mariadb"), 3306),
    **dict.fromkeys(("postgres", "postgresql"), 5432),
    **dict.fromkeys(("redis", "rediss"), 6379),
    "sqlite": 0,
}


def _database_location(url: str) -> str:
    """Return a database URL's host, non-default port and name, or "" if it has none."""
    try:
        # the password may contain / ? #
        parts = urlsplit(USERINFO_PATTERN.sub("://", url, count=1))
        host, port = parts.hostname or "", parts.port
    except ValueError:
        return ""
    if port not in (None, DATABASE_DEFAULT_PORTS[parts.scheme]):
        host = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return host + parts.path


def _convert_boolean(builder: SettingsBuilder, mapping: NameMapping, name: str, value: str) -> None:
    if not value.isdecimal():
        builder.report_decision(f"{name}: {value} is neither yes nor no")
    builder.set_setting(mapping, value != "0", name)


def _convert_use_domain(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    """Convert a module's `use_domain`. sipherd has a single such setting for both subscribers and
    registrations.
    """
    if name.startswith("usrloc") and builder.script_setting_values.get("usrloc.db_url"):
        builder.set_setting("[storage] use_domain", value != "0", name)
    if builder.script_setting_values.get(
        "usrloc.use_domain", value
    ) != builder.script_setting_values.get("auth_db.use_domain", value):
        builder.report_decision("usrloc and auth_db differ in use_domain: sipherd uses it")
        value = "1"
    _convert_boolean(builder, mapping, name, value)


def _convert_path_mode(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    modes = {"0": "off", "1": "lazy", "2": "strict"}
    mode = modes.get(builder.script_setting_values.get("registrar.path_mode", "2"), "strict")
    builder.set_setting(
        mapping,
        "none" if builder.script_setting_values.get("registrar.use_path") == "0" else mode,
        name,
    )


def _convert_dialog_db_mode(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    if mode := {"0": "none", "1": "realtime", "2": "delayed", "3": "shutdown"}.get(value):
        builder.set_setting(mapping, mode, name)
    else:
        builder.report_decision(f"{name}: {value} is not a known mode", SEVERITY_RECORDS)


def _convert_dialog_profiles(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    """Convert a modparam list of dialog profile names into the matching `[dialog]` setting.

    If the script declares a profile both with and without values, the last declaration applies.
    """
    key = mapping.sipherd_equivalent.partition(" ")[2]
    others = builder.get_list_setting(
        "dialog", "profiles_no_value" if key == "profiles" else "profiles"
    )
    names = [re.sub(r"/\w+$", "", item.strip()) for item in re.split("[;,]", value)]
    if re.search(r"/\w", value):
        builder.report_decision(f"{name}: configure [cluster] to share profiles")
    others[:] = [item for item in others if item not in names]
    for item in filter(None, names):
        if re.fullmatch(r"[\w.-]{1,31}", item, re.ASCII):
            builder.append_to_list_setting("dialog", key, item, name)
        else:
            builder.report_decision(f"{item} is not a valid profile name")


def _convert_media_relays(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    """Convert a list such as `1 == udp:10.0.0.1:2223=2 udp:10.0.0.2:2223`."""
    number, _, sockets = value.rpartition("==")
    prefix = f"{number.strip()} == " if number.strip() not in ("", "0") else ""
    for part in sockets.replace("localhost:", f"{LOOPBACK_ADDRESS}:").split():
        match = re.fullmatch(r"(?:udp6?:)?((\[[^\]]+\]|[\w.-]+):\d+(?:=\d+)?)", part)
        if match and _is_unicast_ip(match[2]):
            builder.append_to_list_setting("media", "rtpengine", prefix + match[1])
        else:
            builder.report_decision(f"replace {part} with an IP address and a UDP port")


def _convert_dispatcher_list(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    """Read the gateways from dispatcher.list: `1 sip:10.0.0.1:5060 flags priority attrs`."""
    if builder.script_setting_values.get("dispatcher.db_url"):
        builder.record_verdict(VERDICT_NOTHING_TO_DO, "the dispatcher reads its database instead")
        return
    path, file = builder.find_file(value), Path(value).name
    builder.dispatcher_list_gateways.clear()  # only the last list_file counts
    for number, row in enumerate(read_script_text(path).split("\n") if path else [], 1):
        found = re.fullmatch(
            r"\s*(\d+)\s+(\S+)(?:\s+(\d+)(?:\s+(-?\d+)(?:\s+(\S+))?)?)?\s*",
            row := re.sub(r"(?:^|\s)#.*", "", row),
        )
        try:
            validate_sip_uri(found[2] if found else "")
        except ValueError:
            found = None
        if found:
            entry = DispatcherEntry(
                found[2], int(found[3] or 0), int(found[4] or 0), found[5] or ""
            )
            builder.dispatcher_list_gateways.setdefault(str(int(found[1])), []).append(entry)
            for item in re.findall(
                r"\b(socket|sockname|obproxy|maxload|ping_from|cc)=", entry.attributes
            ):
                builder.report_decision(f"{file}:{number}: {item} is not converted")
        elif row.strip():
            builder.report_decision(f"{file}:{number}: not a valid gateway: {row.strip()}")
    if not builder.dispatcher_list_gateways:
        reason = "has no gateways" if path else "was not found: put it next to the script"
        builder.report_decision(f"{file} {reason}, so the gateway sets are empty")


def _convert_registrant(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    """Configure outbound registrations with carriers from the `registrant` or `uacreg` table."""
    builder.gateway_sets["registrant"] = {"table": "registrant"}
    _convert_database_url(builder, mapping, name, value)


def _report_custom_table_name(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    """Report a table or column with a non-default name, because sipherd has no setting for it."""
    standard = mapping.sipherd_equivalent.split()
    if mapping.conversion_mode == "column_name":
        standard = [re.sub(r".*\.|_col(?:umn)?$", "", name).replace("user", "username")]
    if value in standard:
        builder.record_verdict(VERDICT_NOTHING_TO_DO, "sipherd uses the same name")
    else:
        builder.report_decision(f"{name}: sipherd cannot use {value}: create a view")


def _report_module_variable(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    """Flag a modparam that names a script variable for manual review, if the routes use that
    variable.
    """
    own = re.escape(re.sub(r"^\$\(?\w+\((?:[si]:)?|\)+$", "", value))
    is_used = re.search(rf"(?:av[piu]|var)\((?:[si]:)?{own}\b", builder.route_blocks_source)
    if is_used or re.match(r"\$(?!\(?(?:x?avp|var)\()", value):  # or another module sets it
        builder.report_decision(f"{name}: the policy does not connect {value} to the module")
    else:
        builder.record_verdict(VERDICT_NOTHING_TO_DO, "no route uses this variable")


def _report_if_function_called(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    """Flag a module parameter for manual review, but only if the script calls the function it
    affects.
    """
    if mapping.sipherd_equivalent in builder.route_blocks_source.replace('""', ""):
        builder.report_decision(f"{name} is not applied to {mapping.sipherd_equivalent}")
    else:
        builder.record_verdict(
            VERDICT_NOTHING_TO_DO, f"no route calls {mapping.sipherd_equivalent}"
        )


def _convert_address_family(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    """Convert `dns_try_ipv6=no`. It needs manual review only if the script has an IPv6 listener."""
    if any("[" in listener for listener in builder.listeners):
        builder.report_decision(f"{name}: with an IPv6 listener, sipherd uses AAAA", SEVERITY_MINOR)
    else:
        builder.record_verdict(
            VERDICT_NOTHING_TO_DO, "without an IPv6 listener, sipherd uses no AAAA records"
        )


def _convert_cdr_fields(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    """Convert acc's extra fields into dialog variables, which the policy sets and CDRs include."""
    for field in filter(None, map(str.strip, re.sub(r"^\s*\w+\s*:", "", value).split(";"))):
        column, _, source = map(str.strip, field.partition("="))
        if name == "acc.extra_fields":  # `tag->column`: the script assigns $acc_extra(tag)
            tag, _, column = map(str.strip, field.partition("->"))
            column = builder.constants.setdefault(f"acc_extra {tag}", column or tag)
        elif name == "acc.log_extra" and source in _STANDARD_CDR_VARIABLES:
            continue
        elif name in (
            "acc.db_extra",
            "acc.log_extra",
        ) and _RELAY_INVARIANT_VARIABLE_PATTERN.fullmatch(source):
            builder.constants[SCRIPT_CDR_FIELDS_KEY] = (
                f"{builder.constants.get(SCRIPT_CDR_FIELDS_KEY, '')} {column}={source}"
            )
        elif not re.fullmatch(rf"\$dlg_va[rl]\({re.escape(column)}\)", source):
            column = ""
        if column.isidentifier() and len(builder.get_list_setting("dialog", "cdr_variables")) < 32:
            builder.append_to_list_setting("dialog", "cdr_variables", column, name)
        else:
            text = f"{field} is not written: see docs/billing.md"
            builder.report_decision(text, SEVERITY_RECORDS)


def _convert_hep_collector(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    match = re.search(r"([\w.-]+):(\d+)", value.replace("sip:", ""))
    if match and _is_unicast_ip(match[1]):
        builder.set_setting(
            mapping, f"{'tcp' if 'tcp' in value else 'udp'}:{match[1]}:{match[2]}", name
        )
    else:
        builder.report_decision(
            "the HEP collector must be given as an IP address", SEVERITY_RECORDS
        )


def _convert_certificate(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    path = re.sub(r"^\[[^\]]*\]", "", value)
    if not (found := builder.find_file(path)):
        builder.report_decision(f"{path} was not found: set it in [tls]")
    elif builder.get_setting("tls", mapping.sipherd_equivalent.split()[1]) in (None, str(found)):
        builder.set_setting(mapping, str(found), name)
    else:
        builder.report_decision(f"add {path} to [tls] more")


def _convert_tls_cfg(builder: SettingsBuilder, mapping: NameMapping, name: str, value: str) -> None:
    """Convert the options in Kamailio's tls.cfg, under names such as `tls.server_method`."""
    path = builder.find_file(value)
    if path is None:
        builder.report_decision(f"{Path(value).name} was not found: set [tls] yourself")
        return
    sections = re.findall(r"(?ms)^\s*\[(.*?)\](.*?)(?=^\s*\[|\Z)", read_script_text(path))
    for title, text in sorted(sections, key=lambda item: not item[0].endswith("default")):
        side = "server" if title.startswith("s") else "client"
        options = re.findall(r"(?m)^\s*(\w+)\s*=\s*[\"']?([^\"'\s]+)", text)
        # require_certificate comes last, because it turns verification on in any case
        for key, option_value in sorted(options, key=lambda each: each[0].startswith("require")):
            is_general = title.endswith("default") or key in ("certificate", "private_key")
            builder.convert_setting(
                f"tls.{side if is_general else title}_{key}", normalize_boolean_text(option_value)
            )


def normalize_boolean_text(value: str) -> str:
    """Return "1" or "0" for any spelling of yes or no, and other values unchanged."""
    flags = dict.fromkeys(("yes", "on", "true"), "1") | dict.fromkeys(("no", "off", "false"), "0")
    return flags.get(value.lower(), value)


def _report_htable_options(
    builder: SettingsBuilder, mapping: NameMapping, name: str, value: str
) -> None:
    """Report the options of an htable definition, such as `a=>size=8;dbtable=x`, that are not
    converted.
    """
    table, _, rest = value.partition("=>")
    options = dict(re.findall(r"(\w+)\s*=\s*([^;\s]*)", rest))
    if "dbtable" in options:
        builder.report_decision(f"load {table} from its database table in an on_start handler")
    if options.get("dmqreplicate", "0") != "0":
        builder.report_decision(f"configure [cluster] to replicate {table}")


def _ignore_setting(builder: SettingsBuilder, mapping: NameMapping, name: str, value: str) -> None:
    """Do nothing, because this setting is converted together with another one."""


SETTING_CONVERTER_BY_MODE: Final[
    dict[str, Callable[[SettingsBuilder, NameMapping, str, str], None]]
] = {
    **dict.fromkeys(("number", "limit", "timeout"), _convert_number),
    **dict.fromkeys(("table_name", "column_name"), _report_custom_table_name),
    **dict.fromkeys(("listener_option", "probe", "policy"), _ignore_setting),
    "set": lambda made, word, name, _: made.set_from_toml(word.sipherd_equivalent, name),
    "port": _check_port,
    "listener": _convert_listeners,
    "websocket": _convert_websocket_listeners,
    "domain": _convert_domain,
    "advertised": _convert_advertised_address,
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
    "only_affects": _report_if_function_called,
    "address_family": _convert_address_family,
    "record_fields": _convert_cdr_fields,
    "tracing": _convert_hep_collector,
    "certificate": _convert_certificate,
    "tls_file": _convert_tls_cfg,
    "tables": _report_htable_options,
}
