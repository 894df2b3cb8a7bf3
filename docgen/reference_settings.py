"""Generator for the settings reference."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from pydantic.fields import FieldInfo

from docgen import tables
from docgen.reference_markdown import code_block, page, paragraph
from workers.settings.dependencies import POLICY_REQUIREMENTS, REQUIREMENTS
from workers.settings.gateways import GatewaySettings
from workers.settings.reloadable import RELOADABLE_SETTINGS, SCRIPT_TABLES_SECTION_NAME
from workers.settings.value_types import SettingsSection

INTRODUCTION = """\
This page lists every setting of `sipherd.toml` with its default and the values that it accepts.
Write only those that you change, as [conf/sipherd.toml](../../conf/sipherd.toml) does.

Relative paths are resolved from the directory of the configuration file. `sipherd check -c FILE`
reports every error with its line number. A change takes effect either on `sipherd reload` or on a
restart, as stated for each setting."""


def render_settings() -> str:
    """Render docs/reference/settings.md."""
    blocks = [INTRODUCTION]
    for name, model in tables.sections():
        title = f"{name}.NAME" if name in tables.NAMED_SECTIONS else name
        blocks += _section(title, model)
        if name == "gateways":
            blocks += _section(f"{title}.members.MEMBER", GatewaySettings)
    return page("Settings reference", blocks)


def _section(title: str, model: type[SettingsSection]) -> Iterator[str]:
    """Yield the blocks that describe one section and its settings."""
    yield f"## `[{title}]`"
    yield paragraph(tables.summary(model))
    texts = tables.field_docstrings(model)
    for name, field in model.model_fields.items():
        yield f"### `[{title}] {name}`"
        yield paragraph(texts[name])
        when = "reload" if _is_reloadable(title, name) else "restart"
        facts = (_default(field), f"Values: {tables.describe_values(field)}", *_requirements(title, name))
        yield "\n".join(paragraph(fact, "- ") for fact in (*facts, f"Takes effect on {when}"))
        if field.examples:
            lines = (f"{name} = {tables.format_toml_value(each)}" for each in field.examples)
            yield "Example:"
            yield code_block("\n".join(lines), "toml")


def _requirements(title: str, name: str) -> Iterator[str]:
    for requirement, names in REQUIREMENTS.get(title, {}).items():
        if requirement.text and name in names.split():
            yield f"No effect without {requirement.text}"
    if methods := POLICY_REQUIREMENTS.get((title, name)):
        yield f"Used by the policy, as with `{methods.split()[0]}()`"


def _is_reloadable(title: str, name: str) -> bool:
    """Return True if a reload applies the setting, as `restart_only_settings` decides."""
    if title in RELOADABLE_SETTINGS:
        return name in RELOADABLE_SETTINGS[title]
    return (title, name) != (f"{SCRIPT_TABLES_SECTION_NAME}.NAME", "capacity")


def _default(field: FieldInfo) -> str:
    if field.default_factory not in (None, dict):
        return "Default: computed at start-up"
    if field.is_required():
        return "Required"
    if isinstance(field.default, Path) and field.default.is_absolute():  # depends on the machine
        return f"Default: the bundled `conf/{field.default.name}`"
    default = tables.default_of(field)
    return "Default: " + ("not set" if default is None else f"`{tables.format_toml_value(default)}`")
