"""Generates sipherd.toml from a script's listeners, module parameters and gateway lists."""

from __future__ import annotations

import ipaddress
import json
import math
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from workers.convert.code import bytes_literal
from workers.convert.grammar import GlobalSetting
from workers.convert.mappings import (
    CALLS,
    COMFORT,
    RECORDS,
    SAFETY,
    SETTING_MAP,
    NameMapping,
    split_words,
)
from workers.convert.reading import SourceLine, read_script_text
from workers.convert.report import CARRIED, DECIDE, NOTHING_TO_DO, ReportCollector
from workers.convert.scope import DIALOG_FLAG
from workers.settings.database_url import USERINFO_PATTERN
from workers.settings.gateways import validate_sip_uri
from workers.settings.sections import Config

Value = str | int | float | bool | list[str]
SECTIONS: Final = split_words(
    "node listen workers routing storage registrar nat auth dialog media flood lookups"
    " resolver tls trace metrics"
)
LOCAL: Final = "127.0.0.1"
TRANSPORTS: Final = split_words("udp tcp tls ws wss")
_KIND: Final = f"(?:{'|'.join(TRANSPORTS)}):"
_ADVERTISED: Final = re.compile(
    rf"\s(?:as|advertise)\s+[\"']?(?:{_KIND})?(\[[^\]]+\]|[\w.-]+)(?::(\w+))?", re.IGNORECASE
)
_NEXT_LISTENER: Final = re.compile(rf"(?i)(?<!\sas)(?<!\sadvertise)(?<!\s)\s+[\"']?(?={_KIND})")


class SettingValue(NamedTuple):
    """A setting's value and the trailing comment written after it."""

    value: Value
    trailing_comment: str


class DispatcherEntry(NamedTuple):
    """One gateway entry from dispatcher.list."""

    uri: str
    flags: int
    priority: int
    attributes: str


class SettingsBuilder:
    """Converts a script's global settings into the sections of sipherd.toml."""

    def __init__(
        self,
        account: ReportCollector,
        lines: list[SourceLine],
        defined: dict[str, str],
        folder: Path,
    ):
        self.account = account
        self.lines = lines
        self.defined = defined
        self.folder = folder
        self.sections: dict[str, dict[str, SettingValue]] = {}
        self.gateways: dict[str, dict[str, Value]] = {}
        self.members: dict[str, dict[str, dict[str, Value]]] = {}
        self.listed_gateways: dict[str, list[DispatcherEntry]] = {}  # by set
        self.constants: dict[str, str] = {}
        self.setting = GlobalSetting("", [], 0, 0)
        self.advertised_hosts: list[str] = []
        self.tables: dict[str, int] = {}  # entry lifetime in seconds, by table
        self.names: dict[str, str] = {}  # listener names, by address
        self.side_files: dict[str, Path] = {}  # by their names in the script
        self.ports: dict[str, str] = {}  # default port, by transport
        # listeners that need a TLS certificate first
        self.pending_tls_listeners: dict[str, Value] = {}

    # -- reading ------------------------------------------------------------------------------

    def convert_global_settings(self, settings: list[GlobalSetting]) -> None:
        """Convert the script's global parameters and modparam lines into sipherd settings.

        The result for each line is recorded in the conversion report.
        """
        for each in settings:
            name = ".".join(each.values[:2]) if each.name == "modparam" else each.name
            if found := re.fullmatch(r"port|proto_\w+\.(\w+)_port|(tls)_port_no", name):
                self.ports[found[1] or found[2] or ""] = self._resolve_defines(each.values[-1])
        for each in settings:
            self.setting = each
            if each.name in ("modparam", "modparamx") and len(each.values) >= 2:
                for module in each.values[0].split("|"):
                    value = each.values[2] if len(each.values) > 2 else ""
                    self._convert_setting(
                        f"{module}.{each.values[1]}", self._resolve_defines(value)
                    )
            elif each.name.startswith("loadmodule") or each.name in ("mpath", "loadpath"):
                self.record_verdict(NOTHING_TO_DO, "no modules need to be loaded")
            elif "." in each.name:
                self._custom(each)
            else:
                self._convert_setting(
                    each.name, self._resolve_defines(each.values[0] if each.values else "")
                )

    def _resolve_defines(self, value: str) -> str:
        """Return a value with the script's defined names substituted and quotes removed."""
        value = value.strip()
        if value in self.defined:
            value = self.defined[value].strip()
        return re.sub(
            r"\b[A-Z][A-Z0-9_]+\b",
            lambda found: self.defined.get(found[0], found[0]).strip("\"'"),
            value.strip("\"'"),
        )

    def _convert_setting(self, name: str, value: str) -> None:
        module, _, parameter = name.partition(".")
        word = (
            SETTING_MAP.get(name)
            or SETTING_MAP.get(f"*.{parameter}")
            or SETTING_MAP.get(f"{module}.*")
        )
        if word is None or word.conversion_mode == "nothing":
            self.record_verdict(
                NOTHING_TO_DO, word.sipherd_equivalent if word else "not needed in sipherd"
            )
        elif word.conversion_mode == "missing" and re.fullmatch(
            r"(?:\[.*\])?(?:0|no|off|false)", value, re.I
        ):
            self.record_verdict(NOTHING_TO_DO, "disabled in the original")
        elif word.conversion_mode == "missing":
            self.record_verdict(DECIDE, f"{name}: {word.sipherd_equivalent}", word.severity)
        else:
            self.record_verdict(CARRIED, f"sipherd.toml, {word.sipherd_equivalent}")
            _CONVERTERS[word.conversion_mode](self, word, name, value)

    def _custom(self, setting: GlobalSetting) -> None:
        """Convert a Kamailio custom parameter into a constant in the generated policy.

        For example, `pstn.gw_ip = "10.0.0.1" desc "..."` becomes the constant PSTN_GW_IP.
        """
        value = re.split(r"\s+desc(?:r|ription)?\s", setting.values[0])[0]
        found = re.match(r"[\"']?([^\"']*)[\"']?", self._resolve_defines(value))
        name = setting.name.replace(".", "_").upper()
        self.constants[name] = bytes_literal(found[1] if found else "").text
        self.record_verdict(CARRIED, f"routing.py, {name}")

    def record_verdict(self, verdict: str, text: str, cost: str = CALLS) -> None:
        """Record in the conversion report how the current script setting was converted."""
        self.account.record_verdict(
            self.setting.first_line, self.setting.last_line, verdict, text, cost
        )

    def set_setting(self, word: NameMapping | str, value: Value, note: str = "") -> None:
        """Set a value in the generated sipherd.toml, optionally with a trailing comment.

        `word` names the setting. It is a string such as "[routing] script", or a mapping table
        entry that contains one.
        """
        text = word if isinstance(word, str) else word.sipherd_equivalent
        found = re.match(r"\[(\w+)\] (\w+)", text)
        assert found is not None
        self.sections.setdefault(found[1], {})[found[2]] = SettingValue(value, note)

    def get_setting(self, section: str, key: str) -> Value | None:
        """Return the current value of a setting, or None if it is not set."""
        kept = self.sections.get(section, {}).get(key)
        return None if kept is None else kept.value

    def get_list_setting(self, section: str, key: str) -> list[str]:
        """Return the current value of a list setting, or [] if it is not set."""
        value = self.get_setting(section, key)
        return value if isinstance(value, list) else []

    def append_to_list_setting(self, section: str, key: str, value: str, note: str = "") -> None:
        """Append a value to a list setting, unless it is already there."""
        kept = self.sections.setdefault(section, {}).setdefault(key, SettingValue([], note))
        if isinstance(kept.value, list) and value not in kept.value:
            kept.value.append(value)

    def find_file(self, name: str) -> Path | None:
        """Find a file that the script names, at its path or next to the script; None if missing."""
        places = self.folder / name, self.folder / Path(name).name
        for each in filter(os.path.isfile, places):
            return self.side_files.setdefault(name, each.absolute())
        return None

    def default_port(self, kind: str) -> str:
        """Return the default port for listeners of a transport."""
        usual = "5061" if kind == "tls" else self.ports.get("", "5060")
        port = self.ports.get(kind, usual)
        return port if port.isdigit() else "5060"

    # -- writing ------------------------------------------------------------------------------

    def render_toml(self, title: str) -> str:
        """Return the complete text of sipherd.toml."""
        out = [f"# {title}"]
        for section in SECTIONS:
            keys = self.sections.get(section)
            if not keys:
                continue
            out += ["", f"[{section}]"]
            for key, kept in keys.items():
                line = f"{key} = {_toml(kept.value)}"
                out.append(
                    f"{line:<38} # {kept.trailing_comment}" if kept.trailing_comment else line
                )
            if section == "listen":
                out += [
                    f"# {kind} = {_toml(value)}"
                    for kind, value in self.pending_tls_listeners.items()
                ]
        for name, seconds in self.tables.items():
            out += ["", f"[tables.{name}]", f"seconds = {seconds}"]
        for name, values in self.gateways.items():
            out += ["", f"[gateways.{name}]"]
            out += [f"{key} = {_toml(value)}" for key, value in values.items()]
            if self.members.get(name):
                out += ["", f"[gateways.{name}.members]"]
                for member, said in self.members[name].items():
                    row = ", ".join(f"{key} = {_toml(value)}" for key, value in said.items())
                    out.append(f"{member} = {{ {row} }}")
        return "\n".join(out) + "\n"


def format_toml(settings: dict[str, Any]) -> str:
    """Format a nested settings dict as TOML with dotted keys."""
    return "\n".join(_dotted("", settings)) + "\n"


def _dotted(head: str, value: Any) -> list[str]:
    if isinstance(value, dict) and value:
        return [
            line for key, each in value.items() for line in _dotted(f"{head}.{_toml(key)}", each)
        ]
    return [f"{head[1:]} = {'{}' if value == {} else _toml(value)}"]


def _toml(value: Value) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return json.dumps(value, ensure_ascii=False)


# -- converters for individual settings -----------------------------------------------------------


def _number(value: str) -> int | None:
    found = re.match(r"\s*(\d+)", value)
    return int(found[1]) if found else None


def _clamp_to_setting(word: NameMapping, number: float) -> float:
    """Clamp a number to the range that the sipherd setting allows."""
    section, key = word.sipherd_equivalent[1:].split("] ")
    model: Any = Config.model_fields[section].annotation
    for note in model.model_fields[key].metadata:
        number = min(max(number, getattr(note, "ge", 0)), getattr(note, "le", math.inf))
    return number


def _listeners(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    for each in _NEXT_LISTENER.split(value):
        _listener(made, word, name, each)


def _listener(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    """Convert one listener, such as `udp:10.0.0.5:5060 as 203.0.113.5`."""
    found = re.match(r"(?:(\w+):+)?(\[[^\]]+\]|[^:\s\"']*)(?::(\w+))?", value)
    assert found is not None
    kind, host, port = (found[1] or "udp").lower(), found[2], found[3] or ""
    if kind in ("hep_udp", "hep_tcp", "bin", "sctp", "smpp", "msrp"):
        is_missed = kind in ("sctp", "msrp")
        made.record_verdict(
            DECIDE if is_missed else NOTHING_TO_DO, f"{kind} is not a supported transport", CALLS
        )
        return
    if kind not in TRANSPORTS:
        kind, host, port = "udp", found[1] or host, host if found[1] and host.isdigit() else port
    outside = _ADVERTISED.search(value)
    if not _is_address(host):
        made.record_verdict(DECIDE, f"replace {host or '*'} with an IP address", CALLS)
        host = LOCAL
    port = port if port.isdigit() and 0 < int(port) < 65_536 else made.default_port(kind)
    address = f"{host}:{port}"
    if outside and _is_address(outside[1]) and (":" in host) != (":" in outside[1]):
        made.record_verdict(
            DECIDE, f"{outside[1]} and {host} are addresses of different families", CALLS
        )
    elif outside and _is_address(outside[1]):
        address += f"={outside[1]}:{outside[2] if (outside[2] or '').isdigit() else port}"
    elif outside:
        _domain(made, word, name, outside[1])
    same = made.get_setting("listen", kind)
    if isinstance(same, list) and any(each.partition("=")[0] == f"{host}:{port}" for each in same):
        return
    made.append_to_list_setting("listen", kind, address)
    if named := re.search(r"\sname\s+[\"']?([\w.-]+)", value):
        made.names[f"{host}:{port}"] = named[1]


def _is_address(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host.strip("[]"))
        return not (address.is_unspecified or address.is_multicast)
    except ValueError:
        return False


def _domain(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    for each in re.split(r"[\s,]+", value.replace('"', " ")):
        host = re.sub(r"^(?:udp|tcp|tls|ws|wss|sctp):", "", each.strip("\"'"))
        host = re.sub(r":\w+$", "", host).lower()
        if re.fullmatch(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?", host):
            made.append_to_list_setting("node", "domains", host)
        elif host:
            made.record_verdict(DECIDE, f"{host} is not a valid domain", CALLS)


def _port(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    """Do nothing for the script's `port` setting, which needs no conversion of its own.

    `SettingsBuilder.convert_global_settings` has already stored it as the listeners' default port.
    """


def _workers(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    number = _number(value)
    if number:
        made.set_setting(word, _clamp_to_setting(word, number), name)


def _advertised(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    if name == "advertised_port":
        made.ports["outside"] = value
    elif _is_address(value):
        made.advertised_hosts.append(f"[{value.strip('[]')}]" if ":" in value else value)
    else:
        made.record_verdict(DECIDE, f"replace {value} with an IP address", CALLS)


def _database(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    """Convert a database URL into `[storage] urls`, keeping its password out of the report."""
    url = re.sub(r"^\s*(?:\w+=>|\d+\s+)", "", value).strip()  # strip the connection name or number
    scheme, _, path = url.partition("://")
    if path and scheme not in DATABASES:
        made.record_verdict(DECIDE, f"{name}: {scheme} databases are not supported", CALLS)
        return
    url = f"sqlite:///{path}" if scheme == "sqlite" else url
    place = _database_location(url) if path else ""
    if not place:
        made.record_verdict(
            DECIDE, f"{name}: invalid host: set the database in [storage] urls", CALLS
        )
        return
    # Redis stores registrations in addition to an SQL database
    is_redis = scheme.startswith("redis")
    listed = [
        each
        for each in made.get_list_setting("storage", "urls")
        if each.startswith("redis") == is_redis
    ]
    if not listed:
        made.append_to_list_setting("storage", "urls", url)
    elif _database_location(listed[0]) != place:
        text = (
            f"{name}: differs from {_database_location(listed[0])}, but sipherd reads only one "
            "database"
        )
        made.record_verdict(DECIDE, text, CALLS)


DATABASES: Final = {  # URL schemes and their default ports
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
    if port not in (None, DATABASES[parts.scheme]):
        host = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return host + parts.path


def _storage_mode(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    names = {"1": "single-instance-sql-write-through", "2": "single-instance-sql-write-back"}
    names |= {"0": "single-instance-no-db", "3": "sql-only", "sql-only": "sql-only"}
    value = names.get(value, value)
    known = {*names.values(), "full-sharing-cachedb-cluster"}
    if value in known:
        made.set_setting(word, value, f"usrloc {name.partition('.')[2]}")
    else:
        made.record_verdict(DECIDE, f"{value}: see docs/cluster.md", CALLS)


def _seconds(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    number = _number(value)
    if number or (
        number == 0 and word.sipherd_equivalent in ("[nat] ping", "[registrar] min_expires")
    ):
        made.set_setting(word, _clamp_to_setting(word, number), name.replace(".", " "))


def _boolean(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    made.set_setting(word, value.lower() in ("1", "yes", "on", "true"), name.replace(".", " "))


def _match_call_id(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    if value == "1":
        made.set_setting(word, True, "usrloc matching_mode 1")


def _contacts(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    made.set_setting(
        word, _clamp_to_setting(word, _number(value) or math.inf), "registrar max_contacts"
    )


def _answer_seconds(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    number = _number(value)
    if number:
        seconds = number // 1000 if number >= 1000 and name.endswith("timer") else number
        made.set_setting(word, _clamp_to_setting(word, seconds), name.replace(".", " "))


def _failover_seconds(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    number = _number(value)
    if number:
        seconds = number / 1000 if number >= 500 else number
        made.set_setting(word, float(_clamp_to_setting(word, seconds)), name.replace(".", " "))


def _dialog_mode(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    modes = {"0": "none", "1": "realtime", "2": "delayed", "3": "shutdown"}
    if value in modes:
        made.set_setting(word, modes[value], f"dialog db_mode {value}")


def _profiles(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    """Convert a modparam list of dialog profile names into the matching `[dialog]` setting.

    If the script declares a profile both with and without values, the last declaration applies.
    """
    key = word.sipherd_equivalent.partition(" ")[2]
    others = made.get_list_setting(
        "dialog", "profiles_no_value" if key == "profiles" else "profiles"
    )
    names = [re.sub(r"/\w+$", "", each.strip()) for each in re.split("[;,]", value)]
    others[:] = [each for each in others if each not in names]
    for each in filter(None, names):
        made.append_to_list_setting("dialog", key, each, name.replace(".", " "))


def _media_relays(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    for each in value.split():
        found = re.fullmatch(r"(?:udp6?:)?((?:\[[^\]]+\]|[\w.-]+):\d+)(=\d+)?", each)
        if not found:
            continue
        host, _, port = found[1].replace("localhost:", f"{LOCAL}:").rpartition(":")
        if _is_address(host):
            made.append_to_list_setting("media", "rtpengine", f"{host}:{port}{found[2] or ''}")
        else:
            made.record_verdict(DECIDE, f"replace {host} with an IP address", CALLS)


def _rtpproxy(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    made.record_verdict(
        DECIDE, "rtpproxy is not supported: install rtpengine and configure it", CALLS
    )


def _gateway_list(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    """Read the gateways from dispatcher.list: `1 sip:10.0.0.1:5060 flags priority attrs`."""
    path = made.find_file(value)
    if path is None:
        why = "was not found: put it next to the script and convert again"
        made.record_verdict(DECIDE, f"{Path(value).name} {why}", CALLS)
        return
    for row in read_script_text(path).split("\n"):
        words = row.split("#")[0].split()
        if len(words) < 2 or not words[0].isdecimal():
            continue
        try:
            validate_sip_uri(words[1])
        except ValueError:
            made.record_verdict(DECIDE, f"{path.name}: {words[1]} is not a valid address", CALLS)
            continue
        flags, priority, attributes, *_ = [*words[2:], "", "", ""]
        numbers = [int(each) if re.fullmatch(r"-?\d+", each) else 0 for each in (flags, priority)]
        listed = DispatcherEntry(words[1], numbers[0], numbers[1], attributes)
        made.listed_gateways.setdefault(words[0], []).append(listed)


def _registrant(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    """Configure outbound registrations with carriers from the `registrant` table."""
    made.gateways["registrant"] = {"table": "registrant"}
    _database(made, word, name, value)


def _table_name(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    """Report a non-default table name, because sipherd only reads the standard names."""
    if value != word.sipherd_equivalent.rpartition(" ")[2]:
        text = (
            f"{name}: sipherd reads {word.sipherd_equivalent}, not {value}: create a view with "
            "that name"
        )
        made.record_verdict(DECIDE, text, CALLS)


def _dialog_flag(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    made.constants[DIALOG_FLAG] = value


def _probe(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    made.constants[f"probe {name.partition('.')[0]}"] = str(_number(value) or 0)


def _flood(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    made.set_setting("[flood] enabled", True, "pike")
    number = _number(value)
    if number:
        made.set_setting(word, _clamp_to_setting(word, number), name.replace(".", " "))


def _cdr_output(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    if "db_flag" in name or "cdrs_table" in name:
        made.set_setting("[dialog] cdr_tables", True, name.replace(".", " "))
    made.set_setting("[dialog] cdr_file", "calls.jsonl", name.replace(".", " "))


def _cdr_fields(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    """Convert the acc module's extra CDR fields into `[dialog] cdr_variables`.

    Only fields whose value is a `$dlg_var(name)` are carried over.
    """
    for each in re.findall(r"\$dlg_var\((\w+)\)", value):
        made.append_to_list_setting("dialog", "cdr_variables", each, name.replace(".", " "))


def _tracing(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    found = re.search(r"([\w.-]+):(\d+)", value.replace("sip:", ""))
    if found and _is_address(found[1]):
        made.set_setting(word, f"{'tcp' if 'tcp' in value else 'udp'}:{found[1]}:{found[2]}", name)
    else:
        made.record_verdict(DECIDE, "the HEP collector must be given as an IP address", RECORDS)


def _certificate(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    path = re.sub(r"^\[[^\]]*\]", "", value)
    if found := made.find_file(path):
        made.set_setting(word, str(found), name.replace(".", " "))
    else:
        made.record_verdict(DECIDE, f"{path} was not found: set it in [tls]", CALLS)


def _tls_file(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    """Copy the certificate and key paths from Kamailio's tls.cfg into the `[tls]` settings.

    If the file has several server sections, `[server:default]` is preferred.
    """
    path = made.find_file(value)
    if path is None:
        why = "was not found: set the certificate in [tls]"
        made.record_verdict(DECIDE, f"{Path(value).name} {why}", CALLS)
        return
    servers = re.findall(r"(?ms)^\s*\[(?:server|srv|s):(.*?)(?=^\s*\[|\Z)", read_script_text(path))
    text = "\n".join(sorted(servers, key=lambda each: not each.startswith("default")))
    for key, ours in (("certificate", "certificate"), ("private_key", "key")):
        found = re.search(rf"^\s*{key}\s*=\s*[\"']?([^\"'\s]+)", text, re.MULTILINE)
        if found:
            _certificate(made, SETTING_MAP[f"tls.{key}"], f"{path.name} {ours}", found[1])
    if re.search(r"(?im)^\s*require_certificate\s*=\s*(?:yes|on|true|1)", text):
        needs = SETTING_MAP["tls.require_certificate"]
        made.record_verdict(
            DECIDE,
            f"require_certificate of {path.name}: {needs.sipherd_equivalent}",
            needs.severity,
        )


def _tables(made: SettingsBuilder, word: NameMapping, name: str, value: str) -> None:
    """Convert an htable definition such as `abroad=>size=8;autoexpire=300;dbtable=x`."""
    table, _, rest = value.partition("=>")
    found = re.search(r"autoexpire=(\d+)", rest)
    made.tables[re.sub(r"\W+", "_", table.strip())] = int(found[1]) if found else 0
    if first := re.search(r"\binitval=(\d+)", rest):
        made.constants[f"{table.strip()} begins with"] = str(int(first[1]))
    if "dbtable=" in rest:
        made.record_verdict(
            DECIDE, f"{table} was loaded from a database: fill it with sipherd ctl table_set", CALLS
        )


_Converter = Callable[[SettingsBuilder, NameMapping, str, str], None]
_CONVERTERS: Final[dict[str, _Converter]] = {
    "listener": _listeners,
    "domain": _domain,
    "port": _port,
    "workers": _workers,
    "advertised": _advertised,
    "database": _database,
    "storage_mode": _storage_mode,
    "seconds": _seconds,
    "truth": _boolean,
    "match_call_id": _match_call_id,
    "contacts": _contacts,
    "answer_seconds": _answer_seconds,
    "failover_seconds": _failover_seconds,
    "dialog_mode": _dialog_mode,
    "profiles": _profiles,
    "engines": _media_relays,
    "rtpproxy": _rtpproxy,
    "gateway_list": _gateway_list,
    "registrant": _registrant,
    "table_name": _table_name,
    "dialog_flag": _dialog_flag,
    "probe": _probe,
    "flood": _flood,
    "records": _cdr_output,
    "record_fields": _cdr_fields,
    "tracing": _tracing,
    "certificate": _certificate,
    "tls_file": _tls_file,
    "tables": _tables,
}
__all__ = ["COMFORT", "RECORDS", "SAFETY", "SettingsBuilder"]
