"""Descriptions of the settings, and generators for the OpenSIPS/Kamailio equivalence tables."""

from __future__ import annotations

import ast
import inspect
import json
import re
import textwrap
from collections.abc import Iterator
from typing import Annotated, Any, Literal, get_args, get_origin

from annotated_types import Ge, Le, MaxLen, MinLen
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from sipherd.converter.tables.differences import load_behaviour_differences
from sipherd.converter.tables.functions import CONVERSION_BY_FUNCTION_NAME
from sipherd.converter.tables.settings import CONVERSION_RULE_BY_SETTING
from workers.settings.declaration import SettingUnitAnnotation
from workers.settings.gateways import GatewaySetSettings
from workers.settings.script_tables import TableSettings
from workers.settings.sections import Config
from workers.settings.value_types import SettingsSection

NAMED_SECTIONS: dict[str, type[SettingsSection]] = {"gateways": GatewaySetSettings, "tables": TableSettings}


def sections() -> Iterator[tuple[str, type[SettingsSection]]]:
    """Yield the name and the settings model of each configuration section."""
    for name, field in Config.model_fields.items():
        if name in NAMED_SECTIONS:
            yield name, NAMED_SECTIONS[name]
        elif isinstance(field.annotation, type) and issubclass(field.annotation, SettingsSection):
            yield name, field.annotation


def field_docstrings(model: type[SettingsSection]) -> dict[str, str]:
    """Return the docstring of each field of a settings model, by field name."""
    found: dict[str, str] = {}
    for base in reversed(model.__mro__):
        if not issubclass(base, SettingsSection) or base is SettingsSection:
            continue
        (node,) = ast.parse(textwrap.dedent(inspect.getsource(base))).body
        assert isinstance(node, ast.ClassDef)
        for field, text in zip(node.body, node.body[1:], strict=False):
            if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr):
                assert isinstance(field.target, ast.Name)
                found[field.target.id] = " ".join(ast.literal_eval(text.value).split())
    return found


def summary(model: type[SettingsSection]) -> str:
    """Return the docstring of a settings model as a single line."""
    return " ".join((model.__doc__ or "").split())


# -- accepted values ------------------------------------------------------------------------------


def describe_values(field: FieldInfo) -> str:
    """Describe the values that a setting accepts, for the manual."""
    return _describe_type(field.annotation, list(field.metadata))


def _describe_type(kind: Any, notes: list[Any]) -> str:
    kind, notes = _unwrap_type(kind, notes)
    what = next((note.text for note in reversed(notes) if isinstance(note, SettingUnitAnnotation)), "")
    least = next((note.ge for note in notes if isinstance(note, Ge)), None)
    most = next((note.le for note in notes if isinstance(note, Le)), None)
    if kind is bool:
        return "true, false"
    if get_origin(kind) is Literal:
        return ", ".join(f"`{json.dumps(each)}`" for each in get_args(kind))
    if kind in (int, float):
        return f"{least:,}–{most:,} {what}".strip()
    if get_origin(kind) is tuple:
        return _describe_list(what, get_args(kind)[0], notes)
    length = next((note.min_length for note in notes if isinstance(note, MinLen)), 0)
    return what or (f"{length} characters or more" if length else "text")


def _describe_list(what: str, kind: Any, notes: list[Any]) -> str:
    """Describe the values that a list setting accepts."""
    if what.startswith("`"):
        return f"list of {what}"
    each = what or _describe_type(kind, [])
    if each.startswith("`"):
        return each
    most = next((note.max_length for note in notes if isinstance(note, MaxLen)), None)
    several = f"{each}es" if each.endswith("s") else f"{each}s"
    return f"up to {most} {several}" if most else several


def _unwrap_type(kind: Any, notes: list[Any]) -> tuple[Any, list[Any]]:
    """Strip Annotated and Optional from a type; return the bare type and its metadata."""
    while True:
        choices = [each for each in get_args(kind) if each is not type(None)]
        if get_origin(kind) is Annotated:
            kind, *more = get_args(kind)
            for note in more:
                notes += note.metadata if isinstance(note, FieldInfo) else [note]
        elif len(choices) == 1 and type(None) in get_args(kind):
            kind = choices[0]
        else:
            return kind, notes


def default_of(field: FieldInfo) -> Any:
    """Return a field's default as a JSON/TOML value, or None if there is no default."""
    value = field.get_default() if field.default is not PydanticUndefined else None
    return None if value is None else json.loads(json.dumps(value, default=str))


def format_toml_key(key: object) -> str:
    """Format a TOML key, quoting it if necessary."""
    return str(key) if re.fullmatch(r"[\w-]+", str(key), re.ASCII) else f'"{key}"'


def format_toml_value(value: Any) -> str:
    """Format a value as readable TOML."""
    if isinstance(value, dict) and value:
        return "{ " + ", ".join(f"{format_toml_key(k)} = {format_toml_value(v)}" for k, v in value.items()) + " }"
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(map(format_toml_value, value)) + "]"
    if isinstance(value, int) and not isinstance(value, bool) and value >= 10_000:
        return f"{value:_}"
    return json.dumps(value, ensure_ascii=False)


# -- OpenSIPS and Kamailio equivalents ----------------------------------------------------------


# Names that most scripts use. convert.txt reports on all others, line by line.
COMMON_SCRIPT_NAMES = {
    "Settings": """listen socket alias children udp_workers auth_db.db_url usrloc.db_mode=2
        registrar.max_expires tm.fr_inv_timeout tm.fr_inv_timer
        dialog.profiles_with_value nathelper.natping_interval
        rtpengine.rtpengine_sock acc.db_flag acc.db_extra""",
    "Functions": """is_method has_totag loose_route t_relay t_on_failure t_on_reply
        t_check_status sl_send_reply send_reply save lookup record_route append_hf remove_hf
        nat_uac_test fix_nated_contact force_rport rtpengine_manage www_authorize auth_check
        create_dialog dlg_manage set_dlg_profile
        uac_replace_from strip prefix is_myself check_source_address allow_source_address
        pike_check_req rl_check ds_select_dst load_balance
        do_routing setflag isflagset dp_translate""",
}


def render_equivalents() -> str:
    """Render tables of the converter's equivalents for common OpenSIPS/Kamailio names."""
    out = []
    for title, known in (("Settings", CONVERSION_RULE_BY_SETTING), ("Functions", CONVERSION_BY_FUNCTION_NAME)):
        rows: dict[str, list[str]] = {}
        for word in map(known.__getitem__, COMMON_SCRIPT_NAMES[title].split()):
            rows.setdefault(word.sipherd_equivalent, []).append(f"`{word.original_name}`")
        out += [f"| {title} | sipherd |", "|---|---|"]
        out += [f"| {' '.join(names)} | {_as_cell(ours)} |" for ours, names in rows.items()]
        out.append("")
    return "\n".join(out).rstrip("\n")


DIFFERENCES_OPENING = """# Known differences after a conversion

<!-- Generated from the source by docgen. Do not edit. -->

This page lists how a policy from [`sipherd convert`](migrate.md) behaves differently from the OpenSIPS or Kamailio
script, even if the conversion is complete. The report, `convert.txt`, quotes each row whose first column names
something that the script uses. It does not repeat the rows that concern every script.
"""


def render_differences() -> str:
    """Render the page on the known differences of converted policies, with one table per topic."""
    lines = [DIFFERENCES_OPENING]
    for title, differences in load_behaviour_differences().items():
        lines += [f"## {title}", "", "| Concerns | In the old server | In sipherd |", "|---|---|---|"]
        for names, old, new in differences:
            concerns = " ".join(f"`{name}`" for name in names.split()) or "Every script"
            lines.append(f"| {concerns} | {old} | {new} |")
        lines.append("")
    return re.sub(r"\]\((?=\S+\.md[#)])", "](../", "\n".join(lines))  # the links are written relative to docs/


def _as_cell(text: str) -> str:
    """Format a Markdown table cell, adding backticks if the text looks like code."""
    is_code = "`" not in text and re.match(r"\[\w|(?:await |def )?\w+[.(]|b?\"", text)
    return f"`{text}`" if is_code else text
