"""Generates sipherd.toml from a script's listeners, module parameters and gateway lists."""

from __future__ import annotations

import fnmatch
import json
import os
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from sipherd.converter.functions.shared_tables import policy_table_name
from sipherd.converter.language.scope import SCRIPT_PROPERTY_IS_KAMAILIO, SCRIPT_PROPERTY_USES_DISPATCHER_FILE
from sipherd.converter.output.code import quote_python_string
from sipherd.converter.output.report import (
    VERDICT_CONVERTED,
    VERDICT_NEEDS_DECISION,
    VERDICT_NOTHING_TO_DO,
    ReportCollector,
)
from sipherd.converter.script.grammar import GlobalSetting
from sipherd.converter.script.index import ScriptIndex, ScriptSetting
from sipherd.converter.script.reading import NUMBER_BY_BOOLEAN_KEYWORD, normalize_bool_or_hex_setting
from sipherd.converter.script.tokens import parse_script_number
from sipherd.converter.settings.converters import SETTING_CONVERTER_BY_CONVERSION_KIND, DispatcherEntry
from sipherd.converter.settings.listeners import apply_listener_defaults
from sipherd.converter.tables.mappings import SEVERITY_ROUTING
from sipherd.converter.tables.settings import (
    FUNCTIONS_BY_PASSIVE_MODULE,
    KAMAILIO_AND_OPENSIPS_MODPARAM_DEFAULTS,
    SCRIPT_FEATURES_NEEDED_BY_SETTINGS,
    find_setting_conversion_rule,
)
from workers.settings.sections import Config

TomlValue = str | int | float | bool | list[str]
_PLACE_OF_POLICY_PARAMETER = "routing.py, if a converted statement uses it: apply it yourself to those that you rewrite"


class SettingValue(NamedTuple):
    """A setting's value and the trailing comment written after it."""

    value: TomlValue
    trailing_comment: str


class SettingsBuilder:
    """Converts a script's global settings into the sections of sipherd.toml."""

    def __init__(
        self,
        report: ReportCollector,
        script: ScriptIndex,
        script_directory: Path,
        is_kamailio: bool,
        addresses_by_interface: Mapping[str, list[str]],
    ) -> None:
        self.addresses_by_interface = addresses_by_interface  # of this machine
        self.report = report
        self.script = script
        self.script_directory = script_directory
        self.is_kamailio = is_kamailio
        # function names, also as `name()` if called without arguments, and `myself`
        self._used_words: set[str] = set()
        self._reason_against_review = ""  # why the current setting is no line to decide
        # the last value of each of the script's settings
        self.script_setting_values = {name: value for _, name, value in script.settings}
        self.sections: dict[str, dict[str, SettingValue]] = {}
        self.gateway_sets: dict[str, dict[str, TomlValue]] = {}
        self.members_by_gateway_set: dict[str, dict[str, dict[str, TomlValue]]] = {}
        self.dispatcher_list_gateways: dict[str, list[DispatcherEntry]] = {}  # by set
        self.constants_for_route_translation: dict[str, str] = {SCRIPT_PROPERTY_IS_KAMAILIO: ""} if is_kamailio else {}
        self.current_script_setting = GlobalSetting("", [], 0, 0)
        self.current_toml_setting_name: str = ""  # what it becomes, such as "[nat] ping"
        self._carried_over: list[tuple[GlobalSetting, str, str]] = []  # line, section, key
        self.listeners = [row.value for row in script.settings if row.name in ("listen", "socket")]
        self.referenced_files: dict[str, Path] = {}  # by their names in the script
        # listeners that need a TLS certificate first
        self.pending_tls_listeners: dict[str, TomlValue] = {}

    # -- reading ------------------------------------------------------------------------------

    def convert_global_settings(self) -> None:
        """Convert core settings, modules and their parameters, and report each line's result."""
        for setting in self.script.custom_parameters:
            self._convert_custom_parameter(setting)
        self._used_words = {"myself"} if self.script.has_myself else set()
        for call in self.script.calls_matching(".*"):
            self._used_words |= {call.name, call.name + "()" * (not any(call.arguments))}
        for name, value in self.script_setting_values.items():
            is_list = name in ("alias", "htable.htable") or name.endswith(("varset", "shvset"))
            self.constants_for_route_translation[f"modparam {name}"] = (
                "\n".join(self.script.parameter_values(name)) if is_list else value
            )
        defaults = self._add_default_values()
        has_database = any(self.script.parameter_values("dispatcher.db_url"))
        if "dispatcher.list_file" in self.script_setting_values and not has_database:
            self.constants_for_route_translation[SCRIPT_PROPERTY_USES_DISPATCHER_FILE] = ""
        # Other settings depend on the listeners, and tls.cfg overrides the parameters of `tls`.
        # An unused module must not choose the database.
        first, last = ("listen", "socket", "alias", "websocket.so"), ("websocket.so", "tls.config")
        rows = sorted(
            defaults + self.script.settings,
            key=lambda row: row[1] in last or bool(self._find_reason_against_review(row[1])),
        )
        for self.current_script_setting, name, value in (row for row in rows if row[1] in first):
            self.convert_setting(name, value)
        apply_listener_defaults(self)
        for self.current_script_setting, name, value in rows:
            if name not in first:
                self._reason_against_review = self._find_reason_against_review(name)
                self.convert_setting(name, value)

    def _find_reason_against_review(self, name: str) -> str:
        """Return why a module or parameter needs no decision of its own; "" if it may need one."""
        module = name.partition(".")[0] if "." in name else ""
        functions = FUNCTIONS_BY_PASSIVE_MODULE.get(module)
        if functions and self.script.is_complete and not self._uses_any(functions):
            return f"no route calls a function of {module}"
        for loading in (f"{module.partition('_')[0]}.so", f"{module}.so"):  # presence_xml too
            is_other = loading != name and loading in self.script_setting_values
            is_missing = find_setting_conversion_rule(loading, "").conversion_mode == "missing"
            if is_other and is_missing and not self._unmet_precondition(loading):
                return f"belongs to the decision on the line that loads {loading}"
        return ""

    def _add_default_values(self) -> list[ScriptSetting]:
        """Add and return the original server's defaults for the module parameters that the script
        does not set. The report attributes each default to its module's `loadmodule` line.
        """
        values = self.script_setting_values
        defaults = {name: pair[not self.is_kamailio] for name, pair in KAMAILIO_AND_OPENSIPS_MODPARAM_DEFAULTS.items()}
        if self.is_kamailio and "dispatcher.db_url" not in values:
            defaults["dispatcher.list_file"] = "dispatcher.list"
        defaults["uac_registrant.db_url"] = values.get("db_default_url")
        lines = {name: setting for setting, name, _ in self.script.settings}
        added: list[ScriptSetting] = []
        for name, default in defaults.items():
            line = lines.get(f"{name.partition('.')[0]}.so")
            if line and default and name not in values and not self._unmet_precondition(name):
                values[name] = default
                added.insert(0, ScriptSetting(line, name, default))
        return added

    def _unmet_precondition(self, name: str) -> str:
        """Return "" if the setting `name` has an effect in this script. Otherwise return a list of
        functions or settings, one of which the script would have to use for it to have an effect.
        """
        keys = name, f"{name}={self.script_setting_values.get(name)}"
        for settings, words in SCRIPT_FEATURES_NEEDED_BY_SETTINGS.items():
            is_concerned = any(fnmatch.filter(keys, pattern) for pattern in settings.split())
            if is_concerned and not self._uses_any(words):
                return ", ".join(words.split()).replace("()", "() without arguments")
        return ""

    def _uses_any(self, patterns: str) -> bool:
        """Return True if one of the patterns matches a called function, or a `setting=value`. A
        parameter that names a flag counts only if a route sets that flag.
        """
        values = [
            f"{key}={value}"
            for key, value in self.script_setting_values.items()
            if not key.endswith("_flag") or self._is_flag_set(value)
        ]
        return any(
            fnmatch.filter(values if "=" in pattern else self._used_words, pattern) for pattern in patterns.split()
        )

    def _convert_custom_parameter(self, setting: GlobalSetting) -> None:
        """Convert `pstn.gw_ip = "10.0.0.1" desc "..."` into the policy constant PSTN_GW_IP."""
        value = re.split(r"\s+desc(?:r|ription)?\s", setting.values[0])[0]
        name, token = setting.name.replace(".", "_").upper(), self.script.defines.get(value, value)
        token = NUMBER_BY_BOOLEAN_KEYWORD.get(token, token)
        if re.fullmatch(r"-?\d+|0x[\da-fA-F]+", token):
            constant = str(parse_script_number(token))
        else:
            constant = quote_python_string(self.script.resolve_defines(value))
        self.constants_for_route_translation[name] = constant
        lines = setting.first_line, setting.last_line
        self.report.record_verdict(*lines, VERDICT_CONVERTED, f"routing.py, {name}")

    def convert_setting(self, name: str, value: str) -> None:
        """Convert one script setting by its rule in tables/settings.py."""
        # tls_mgm has `[domain]value`
        row = find_setting_conversion_rule(name, normalize_bool_or_hex_setting(value.rpartition("]")[2]))
        text, mode = row.sipherd_equivalent, row.conversion_mode
        is_switched_later = {value, self.script_setting_values.get(name)} == {"0", "1"}
        if mode == "nothing":
            self.report_setting_has_no_effect(text)
        elif words := self._unmet_precondition(name):
            self.report_setting_has_no_effect(f"matters only to scripts with {words}")
        elif mode == "set" and name.endswith("_flag") and not self._is_flag_set(value):
            self.report_setting_has_no_effect("no route sets this flag")
        elif mode in ("missing", "set") and is_switched_later:
            self.report_setting_has_no_effect("a later line overrides it")
        elif mode == "missing":
            self.report_setting_needs_review(f"{name}: {text}", row.severity)
        else:
            place = _PLACE_OF_POLICY_PARAMETER if mode == "policy" else f"sipherd.toml, {text}"
            self._report_setting_conversion_result(VERDICT_CONVERTED, place)
            self.current_toml_setting_name = text
            verdict_count = len(self.report.verdicts_with_line_ranges)
            SETTING_CONVERTER_BY_CONVERSION_KIND[mode](self, name, value)
            if mode == "tables":
                text = f"[tables.{policy_table_name(value.partition('=>')[0])}] seconds"
            target = re.fullmatch(r"\[(?!listen)(\w+|tables\.[\w-]+)\] (\w+)(?: = .*)?", text)
            if target and verdict_count == len(self.report.verdicts_with_line_ranges):
                self._carried_over.append((self.current_script_setting, target[1], target[2]))

    def report_settings_missing_from_output(self) -> None:
        """Correct the verdict of each line that was carried over to a setting which the finished sipherd.toml lacks."""
        self._reason_against_review = ""
        for line, section, key in self._carried_over:
            if self.get_setting(section, key) in (None, []):
                self.current_script_setting = line
                self.report_setting_has_no_effect(f"it gives no value for [{section}] {key}")

    def report_overridden_setting(self, section: str, key: str, reason: str) -> None:
        """Correct the verdict of each line that was carried over to a setting which has since got another value."""
        for line, *setting in self._carried_over:
            if setting == [section, key]:
                self.current_script_setting = line
                self.report_setting_has_no_effect(reason)

    def _is_flag_set(self, flag: str) -> bool:
        if not self.script.is_complete or self.script.assignments("mf", "mF"):
            return True
        arguments = {call.constant_argument() for call in self.script.find_function_calls("setflag")}
        return any(text is None or self.script.resolve_defines(text) == flag for text in arguments)

    def _report_setting_conversion_result(self, verdict: str, text: str, severity: str = SEVERITY_ROUTING) -> None:
        lines = self.current_script_setting.first_line, self.current_script_setting.last_line
        self.report.record_verdict(*lines, verdict, text, severity)

    def report_setting_has_no_effect(self, reason: str) -> None:
        """Note in the conversion report why the current script setting needs no conversion."""
        self._report_setting_conversion_result(VERDICT_NOTHING_TO_DO, reason)

    def report_setting_needs_review(self, text: str, severity: str = SEVERITY_ROUTING) -> None:
        """Note in the conversion report that the current script setting needs manual review."""
        if self._reason_against_review:
            self.report_setting_has_no_effect(self._reason_against_review)
        else:
            self._report_setting_conversion_result(VERDICT_NEEDS_DECISION, text, severity)

    def set_setting(self, setting: str, value: TomlValue, note: str = "") -> None:
        """Set a setting such as "[routing] script", optionally with a trailing comment."""
        section, key = setting[1:].replace("]", "").split()[:2]
        self.sections.setdefault(section, {})[key] = SettingValue(value, note)

    def apply_toml_setting_line(self, line: str, note: str = "") -> None:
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
        values = self.sections.setdefault(section, {}).setdefault(key, SettingValue([], note)).value
        if isinstance(values, list) and value not in values:
            values.append(value)

    def find_file(self, name: str) -> Path | None:
        """Find a file that the script names, next to the script or at its path; None if missing."""
        given, beside = self.script_directory / name, self.script_directory / Path(name).name
        candidates = (beside, given) if Path(name).is_absolute() else (given, beside)
        for path in filter(os.path.isfile, candidates):
            return self.referenced_files.setdefault(name, path.absolute())
        return None

    # -- writing ------------------------------------------------------------------------------

    def render_toml(self, title: str) -> str:
        """Return the complete text of sipherd.toml."""
        out = [f"# {_replace_forbidden_characters(title)}"]
        order = list(Config.model_fields)
        filled = filter(self.sections.get, self.sections)
        for section in sorted(filled, key=lambda name: order.index(name.split(".")[0])):
            out += ["", f"[{section}]"]
            for key, (value, comment) in self.sections[section].items():
                line = f"{key} = {_format_toml_value(value)}"
                if value != []:
                    comment_text = _replace_forbidden_characters(comment)
                    out.append(f"{line:<38} # {comment_text}" if comment else line)
            if section == "listen":
                out += [f"# {line}" for line in _format_toml_assignments(self.pending_tls_listeners)]
        for name, values in self.gateway_sets.items():
            out += ["", f"[gateways.{name}]", *_format_toml_assignments(values)]
            if members := self.members_by_gateway_set.get(name):
                out += ["", f"[gateways.{name}.members]"]
                out += [f"{key} = {{ {', '.join(_format_toml_assignments(members[key]))} }}" for key in members]
        return "\n".join(out) + "\n"


def _format_toml_assignments(values: dict[str, TomlValue]) -> list[str]:
    return [f"{key} = {_format_toml_value(value)}" for key, value in values.items()]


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
