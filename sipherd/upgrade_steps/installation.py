"""The configuration and the policy that are to be upgraded, with the lines of their settings and statements."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from proxy.errors import ConfigError
from workers.policy.lint.analysis import ScriptAnalysis
from workers.policy.policy_script import RoutingScript, load_policy
from workers.settings.certain_mistakes import is_bundled_policy
from workers.settings.file import load_config
from workers.settings.secret_values import NeededSecrets
from workers.settings.toml_file import parse_config_toml
from workers.settings.toml_lines import find_key_lines, line_of_key


class Place(NamedTuple):
    """A line that a step concerns. `name` replaces NAME in the step's text."""

    file: Path
    line: int
    name: str = ""


class Installation:
    """A configuration file and its policy. Both may still have the errors that the upgrade must correct.

    Raises:
        ConfigError: The settings are invalid, or name a file or an address that is unavailable.
    """

    def __init__(self, path: Path, text: str) -> None:
        self.config = load_config(path, NeededSecrets.NONE, text)
        self._settings = parse_config_toml(path, text)
        self._key_lines = find_key_lines(text)
        self.script: RoutingScript | None = None  # None if the policy does not load
        with suppress(ConfigError):
            self.script = load_policy(self.config.routing.script, self.config.service)

    def get_written(self, *key_path: str) -> Any:
        """Return a setting as it is written in the file, or None if it is omitted."""
        value: Any = self._settings
        for key in key_path:
            value = value.get(key) if isinstance(value, dict) else None
        return value

    def omits(self, *key_path: str) -> bool:
        """Return True if the file does not have a setting."""
        return self.get_written(*key_path) is None

    def locate_setting(self, *key_path: str, name: str = "") -> Place:
        """Return the line of a setting, else the first line of its section, else the first line of the file."""
        inner_lines = [line for key, line in self._key_lines.items() if key[: len(key_path)] == key_path]
        return Place(self.config.path, min(inner_lines, default=line_of_key(self._key_lines, key_path) or 1), name)

    @cached_property
    def analysis(self) -> ScriptAnalysis | None:
        """The analysis of the operator's own policy; None if there is none, or if it does not load."""
        routing = self.config.routing
        if self.script is None or "script" not in routing.model_fields_set or is_bundled_policy(routing.script):
            return None
        return ScriptAnalysis(self.script, routing.script)

    def walk_policy(self) -> Iterator[tuple[Path, ast.expr | ast.pattern]]:
        """Yield each expression and pattern of the operator's own policy and its local modules, with its file."""
        for source in self.analysis.sources if self.analysis else ():
            for node in ast.walk(source.tree):
                if isinstance(node, ast.expr | ast.pattern):
                    yield source.path, node
