"""Generates sipherd.toml from a script's listeners, module parameters and gateway lists."""

from __future__ import annotations

import json
import os
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from workers.convert.language.scope import SCRIPT_IS_KAMAILIO_KEY, SCRIPT_USES_DISPATCHER_FILE_KEY
from workers.convert.output.code import quote_python_string
from workers.convert.output.report import (
    VERDICT_CONVERTED,
    VERDICT_NEEDS_DECISION,
    VERDICT_NOTHING_TO_DO,
    ReportCollector,
)
from workers.convert.script.grammar import GlobalSetting
from workers.convert.script.tokens import MAX_DEFINE_DEPTH
from workers.convert.settings.converters import (
    SETTING_CONVERTER_BY_MODE,
    DispatcherEntry,
    normalize_boolean_text,
)
from workers.convert.tables.mappings import SEVERITY_ROUTING, NameMapping
from workers.convert.tables.settings import ORIGINAL_MODPARAM_DEFAULTS, find_setting
from workers.settings.sections import Config

TomlValue = str | int | float | bool | list[str]


class SettingValue(NamedTuple):
    """A setting's value and the trailing comment written after it."""

    value: TomlValue
    trailing_comment: str


class SettingsBuilder:
    """Converts a script's global settings into the sections of sipherd.toml."""

    def __init__(
        self,
        report: ReportCollector,
        defines: dict[str, str],
        directory: Path,
        is_kamailio: bool,
        interfaces: Mapping[str, list[str]],
    ) -> None:
        self.interfaces = interfaces  # the IP addresses of this machine, by interface
        self.report = report
        self.defines = defines
        self.directory = directory
        self.is_kamailio = is_kamailio
        self.route_blocks_source = ""
        # the last value of each of the script's settings
        self.script_setting_values: dict[str, str] = {}
        self.sections: dict[str, dict[str, SettingValue]] = {}
        self.gateway_sets: dict[str, dict[str, TomlValue]] = {}
        self.members_by_gateway_set: dict[str, dict[str, dict[str, TomlValue]]] = {}
        self.dispatcher_list_gateways: dict[str, list[DispatcherEntry]] = {}  # by set
        self.constants: dict[str, str] = {SCRIPT_IS_KAMAILIO_KEY: ""} if is_kamailio else {}
        self.current_setting = GlobalSetting("", [], 0, 0)
        self.listeners: list[str] = []  # as the script has them
        self.advertised_hosts: list[str] = []
        self.referenced_files: dict[str, Path] = {}  # by their names in the script
        # listeners that need a TLS certificate first
        self.pending_tls_listeners: dict[str, TomlValue] = {}

    # -- reading ------------------------------------------------------------------------------

    def convert_global_settings(self, settings: list[GlobalSetting], routes_text: str) -> None:
        """Convert core settings, modules and their parameters, and report each line's result."""
        self.route_blocks_source = re.sub(
            r"(?<=avp\()\w+|(?<=flag\()[\s\"]*\w+\"?",
            lambda match: self.resolve_defines(match[0]),
            routes_text,
        )
        rows = [(item, *pair) for item in settings for pair in self._names_and_values(item)]
        self.script_setting_values = {
            name: normalize_boolean_text(value) for _, name, value in rows
        }
        self.listeners = [value for _, name, value in rows if name in ("listen", "socket")]
        for _, name, value in rows:
            known = self.constants.get(f"modparam {name}")
            is_list = known and name in ("alias", "htable.htable", "pv.varset", "pv.shvset")
            self.constants[f"modparam {name}"] = (
                f"{known}\n{value}" if is_list else normalize_boolean_text(value)
            )
        defaults = {
            name: values[not self.is_kamailio]
            for name, values in ORIGINAL_MODPARAM_DEFAULTS.items()
        }
        if self.is_kamailio and "dispatcher.db_url" not in self.script_setting_values:
            defaults["dispatcher.list_file"] = "dispatcher.list"
        defaults["uac_registrant.db_url"] = self.script_setting_values.get("db_default_url")
        if self.script_setting_values.get("tls_mgm.verify_cert", "").endswith("0"):
            del defaults["tls_mgm.require_cert"]
        if "myself" not in routes_text:
            del defaults["domain.register_myself"]
        loads = {name: item for item, name, _ in rows}
        for name, default in defaults.items():
            load = loads.get(f"{name.partition('.')[0]}.so")
            if load and default and name not in self.script_setting_values:
                self.script_setting_values[name] = default
                rows.insert(0, (load, name, default))
        if "dispatcher.list_file" in self.script_setting_values and not self.constants.get(
            "modparam dispatcher.db_url"
        ):
            self.constants[SCRIPT_USES_DISPATCHER_FILE_KEY] = ""
        rows.sort(key=lambda row: row[1] == "websocket.so")  # it needs all listeners
        for self.current_setting, name, value in rows:
            self.convert_setting(name, normalize_boolean_text(value))

    def _names_and_values(self, setting: GlobalSetting) -> list[tuple[str, str]]:
        """Return the names and values of the settings on one script line, with the names that
        tables/settings.py uses.
        """
        first, second, third, *_ = map(self.resolve_defines, [*setting.values, "", "", ""])
        if setting.name.startswith("modparam"):
            return [(f"{module}.{second}", third) for module in first.split("|")]
        if setting.name.startswith("loadmodule"):
            return [(f"{Path(first).name.removesuffix('.so')}.so", "")]
        if "." not in setting.name:
            return [(setting.name, first)]
        # A custom parameter: `pstn.gw_ip = "10.0.0.1" desc "..."` becomes the constant PSTN_GW_IP.
        value = re.split(r"\s+desc(?:r|ription)?\s", setting.values[0])[0]
        name, text = setting.name.replace(".", "_").upper(), self.resolve_defines(value)
        is_number = re.fullmatch(r"-?\d+", self.defines.get(value, value))
        self.constants[name] = str(int(text)) if is_number else quote_python_string(text)
        lines = setting.first_line, setting.last_line
        self.report.record_verdict(*lines, VERDICT_CONVERTED, f"routing.py, {name}")
        return []

    def resolve_defines(self, value: str) -> str:
        """Return a value with the script's defined names substituted and quotes removed."""
        value = value.strip()
        for _ in range(MAX_DEFINE_DEPTH):
            value = self.defines.get(value, value).strip()
        return re.sub(
            r"\b[A-Z][A-Z0-9_]+\b",
            lambda found: self.defines.get(found[0], found[0]).strip("\"'"),
            value.strip("\"'"),
        )

    def convert_setting(self, name: str, value: str) -> None:
        """Convert one script setting by its rule in tables/settings.py."""
        # tls_mgm has `[domain]value`
        word = find_setting(name, normalize_boolean_text(value.rpartition("]")[2]))
        text, mode = word.sipherd_equivalent, word.conversion_mode
        if mode == "set" and name.endswith("_flag") and not self._is_flag_set(value):
            self.record_verdict(VERDICT_NOTHING_TO_DO, "no route sets this flag")
        elif mode == "nothing":
            self.record_verdict(VERDICT_NOTHING_TO_DO, text)
        elif mode == "missing":
            self.report_decision(f"{name}: {text}", word.severity)
        else:
            self.record_verdict(
                VERDICT_CONVERTED, text if mode == "policy" else f"sipherd.toml, {text}"
            )
            SETTING_CONVERTER_BY_MODE[mode](self, word, name, value)

    def _is_flag_set(self, flag: str) -> bool:
        return bool(
            re.search(rf"\bsetflag(?:\(\$|\s|\({re.escape(flag)}\b)", self.route_blocks_source)
        )

    def record_verdict(self, verdict: str, text: str, severity: str = SEVERITY_ROUTING) -> None:
        """Record in the conversion report how the current script setting was converted."""
        self.report.record_verdict(
            self.current_setting.first_line, self.current_setting.last_line, verdict, text, severity
        )

    def report_decision(self, text: str, severity: str = SEVERITY_ROUTING) -> None:
        """Note in the conversion report that the current script setting needs manual review."""
        self.record_verdict(VERDICT_NEEDS_DECISION, text, severity)

    def set_setting(self, setting: NameMapping | str, value: TomlValue, note: str = "") -> None:
        """Set a value in the generated sipherd.toml, optionally with a trailing comment.

        `setting` names the setting. It is a string such as "[routing] script", or a mapping table
        entry that contains one.
        """
        text = setting if isinstance(setting, str) else setting.sipherd_equivalent
        match = re.match(r"\[([\w.-]+)\] (\w+)", text)
        assert match is not None
        self.sections.setdefault(match[1], {})[match[2]] = SettingValue(value, note)

    def set_from_toml(self, line: str, note: str = "") -> None:
        """Set a value from a line such as `[dialog] cdr_tables = true`."""
        self.set_setting(line, tomllib.loads(f"value = {line.partition('=')[2]}")["value"], note)

    def get_setting(self, section: str, key: str) -> TomlValue | None:
        """Return the current value of a setting, or None if it is not set."""
        setting_value = self.sections.get(section, {}).get(key)
        return None if setting_value is None else setting_value.value

    def get_list_setting(self, section: str, key: str) -> list[str]:
        """Return the current value of a list setting, or [] if it is not set."""
        value = self.get_setting(section, key)
        return value if isinstance(value, list) else []

    def append_to_list_setting(self, section: str, key: str, value: str, note: str = "") -> None:
        """Append a value to a list setting, unless it is already there."""
        setting_value = self.sections.setdefault(section, {}).setdefault(
            key, SettingValue([], note)
        )
        if isinstance(setting_value.value, list) and value not in setting_value.value:
            setting_value.value.append(value)

    def find_file(self, name: str) -> Path | None:
        """Find a file that the script names, next to the script or at its path; None if missing."""
        given, beside = self.directory / name, self.directory / Path(name).name
        candidates = (beside, given) if Path(name).is_absolute() else (given, beside)
        for path in filter(os.path.isfile, candidates):
            return self.referenced_files.setdefault(name, path.absolute())
        return None

    def default_port(self, kind: str) -> str:
        """Return the default port for listeners of a transport."""
        port = {"tls": "5061", "ws": "80", "wss": "443"}.get(kind, "5060")
        names = f"proto_{kind}.{kind}_port", "tls_port_no" if kind == "tls" else "port"
        ports = (self.script_setting_values.get(name, "") for name in names)
        return next((each for each in ports if each.isdecimal() and 0 < int(each) < 65_536), port)

    # -- writing ------------------------------------------------------------------------------

    def render_toml(self, title: str) -> str:
        """Return the complete text of sipherd.toml."""
        out = [f"# {_replace_forbidden_characters(title)}"]
        order = list(Config.model_fields)
        for section in sorted(self.sections, key=lambda name: order.index(name.split(".")[0])):
            keys = self.sections[section]
            out += ["", f"[{section}]"]
            for key, setting_value in (
                (key, setting_value)
                for key, setting_value in keys.items()
                if setting_value.value != []
            ):
                line = f"{key} = {_format_toml_value(setting_value.value)}"
                out.append(
                    f"{line:<38} # {_replace_forbidden_characters(setting_value.trailing_comment)}"
                    if setting_value.trailing_comment
                    else line
                )
            if section == "listen":
                out += [
                    f"# {kind} = {_format_toml_value(value)}"
                    for kind, value in self.pending_tls_listeners.items()
                ]
        for name, values in self.gateway_sets.items():
            out += ["", f"[gateways.{name}]"]
            out += [f"{key} = {_format_toml_value(value)}" for key, value in values.items()]
            if self.members_by_gateway_set.get(name):
                out += ["", f"[gateways.{name}.members]"]
                for member, settings in self.members_by_gateway_set[name].items():
                    row = ", ".join(
                        f"{key} = {_format_toml_value(value)}" for key, value in settings.items()
                    )
                    out.append(f"{member} = {{ {row} }}")
        return "\n".join(out) + "\n"


def format_toml(settings: dict[str, Any]) -> str:
    """Format a nested settings dict as TOML with dotted keys."""
    return "\n".join(_format_dotted_keys("", settings)) + "\n"


def _format_dotted_keys(head: str, value: Any) -> list[str]:
    if isinstance(value, dict) and value:
        return [
            line
            for key, item in value.items()
            for line in _format_dotted_keys(f"{head}.{_format_toml_value(key)}", item)
        ]
    return [f"{head[1:]} = {'{}' if value == {} else _format_toml_value(value)}"]


def _format_toml_value(value: TomlValue) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return _replace_forbidden_characters(json.dumps(value, ensure_ascii=False))


def _replace_forbidden_characters(text: str) -> str:
    """Replace the characters that TOML forbids in strings and comments."""
    return re.sub(r"[\x00-\x1f\x7f\ud800-\udfff]", "?", text)
