"""Finds the settings that have no effect, from the requirements in dependencies.py."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from workers.settings.dependencies import GATEWAY, GATEWAY_SET, POLICY_REQUIREMENTS, REQUIREMENTS, SCRIPT_TABLE
from workers.settings.value_types import SettingsSection

if TYPE_CHECKING:
    from workers.settings.sections import Config


def find_ineffective_settings(config: Config) -> Iterator[str]:
    """Yield a warning for each unmet requirement, with the settings that it leaves without effect."""
    for kind, title, section in _sections(config):
        for requirement, names in REQUIREMENTS.get(kind, {}).items():
            changed = [name for name in names.split() if _is_changed(section, name)]
            if changed and not requirement.is_met(config, section):
                verb = "has" if len(changed) == 1 else "have"
                yield f"{title} {', '.join(changed)} {verb} no effect without {requirement.text}"


def find_settings_unused_by_policy(config: Config, identifiers: frozenset[str]) -> Iterator[str]:
    """Yield a warning for each setting that needs a call which is not among the policy's `identifiers`."""
    for kind, title, section in _sections(config):
        for name in type(section).model_fields:
            methods = POLICY_REQUIREMENTS.get((kind, name), "").split()
            if methods and _is_changed(section, name) and identifiers.isdisjoint(methods):
                yield f"{title} {name} is set, but the policy never calls {methods[0]}()"


def _sections(config: Config) -> Iterator[tuple[str, str, SettingsSection]]:
    """Yield each section's key in `REQUIREMENTS`, its title in a warning, and its values."""
    for name, section in config:
        if isinstance(section, SettingsSection):
            yield name, f"[{name}]", section
    for name, table in config.tables.items():
        yield SCRIPT_TABLE, f"[tables.{name}]", table
    for name, gateway_set in config.gateways.items():
        yield GATEWAY_SET, f"[gateways.{name}]", gateway_set
        for member, gateway in gateway_set.members.items():
            yield GATEWAY, f"[gateways.{name}] {member}:", gateway


def _is_changed(section: SettingsSection, name: str) -> bool:
    """Return True if the file sets a value other than the default. The sample configuration lists all defaults."""
    if name not in section.model_fields_set:
        return False
    return bool(getattr(section, name) != type(section).model_fields[name].get_default(call_default_factory=True))
