"""The descriptions of the management commands' parameters and result fields, from help.toml."""

from __future__ import annotations

import inspect
import tomllib
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, Final

_HELP_FILE: Final = Path(__file__).with_name("help.toml")


@cache
def load_help() -> dict[str, dict[str, Any]]:
    """Return the sections of help.toml by name."""
    return tomllib.loads(_HELP_FILE.read_text(encoding="utf-8"))


def describe_parameters(method: Callable[..., Any]) -> dict[str, str]:
    """Return the description of each parameter of an unbound command method, in their order."""
    texts = load_help()["common_parameters"] | _help_section(method.__name__).get("parameters", {})
    _, *names = inspect.signature(method).parameters
    return {name: texts[name] for name in names}


def describe_result_fields(command: str) -> dict[str, str]:
    """Return the description of each field in a command's result, at any depth."""
    section = _help_section(command)
    inherited = describe_result_fields(section["like"]) if "like" in section else {}
    return {**section.get("fields", {}), **inherited}


def describe_result(command: str) -> str:
    """Return one sentence about a command's result as a whole."""
    default = "The following fields." if describe_result_fields(command) else '"OK".'
    return str(_help_section(command).get("result", default))


def _help_section(command: str) -> dict[str, Any]:
    return load_help().get(command, {})
