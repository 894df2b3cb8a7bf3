"""Applies the rules to an installation, and formats the steps for `sipherd check`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from proxy.errors import ConfigError
from sipherd.upgrade_steps.installation import Installation
from sipherd.upgrade_steps.rules import RULES_BY_HEADING, Rule
from workers.settings.config_warnings import without_ignored

_INCOMPLETE: Final = "The upgrade from 1.4 may need further steps: correct the errors, and run this command again.\n"


def format_upgrade_steps(path: Path, text: str) -> Iterator[str]:
    """Yield a paragraph for each kind of step that a configuration file with this text and its policy need."""
    try:
        installation = Installation(path, text)
    except ConfigError:
        yield _INCOMPLETE
        return
    for heading, rules in RULES_BY_HEADING.items():
        if steps := without_ignored(installation.config, _list_steps(installation, rules)):
            yield "\n".join((heading, *steps, ""))
    if installation.script is None:
        yield _INCOMPLETE


def _list_steps(installation: Installation, rules: Iterable[Rule]) -> list[str]:
    """Return the steps that apply. Those with a place come first, in the order of their files and lines."""
    rules = [rule for rule in rules if rule.applies(installation)]
    located = sorted({(place, rule.text) for rule in rules if rule.locate for place in rule.locate(installation)})
    steps = [f"{place.file}:{place.line}: {text.replace('NAME', place.name)}." for place, text in located]
    return steps + [f"- {rule.text}." for rule in rules if rule.locate is None]
