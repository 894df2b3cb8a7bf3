"""Generator for the reference of the control commands."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable, Iterator
from typing import Any

from docgen.reference_markdown import code_block, page, paragraph, table
from workers.control.commands import _opensips4_name, command_help, commands_by_topic
from workers.control.commands.declaration import get_declaration

INTRODUCTION = """\
This page lists every management command of `sipherd ctl` with its parameters and result
fields. The commands have the
names and result formats of the corresponding OpenSIPS MI functions, where those exist.

Give parameters by position or as `name=value`. A boolean is `1` or `0`, `yes` or `no`, `on` or
`off`. The items of a list are separated by commas. The result is a table on a terminal, and JSON
otherwise. `sipherd ctl help` prints the same descriptions and needs no running server."""
TYPE_NAMES = {
    "bool": "boolean",
    "float": "number",
    "int": "integer",
    "list[str]": "list",
    "str": "text",
    "str | int": "text or integer",
}


def render_commands() -> str:
    """Render docs/reference/commands.md."""
    blocks = [INTRODUCTION]
    for topic, commands in commands_by_topic().items():
        blocks.append(f"## {topic}")
        for name, method in commands.items():
            blocks += _command(name, method)
    return page("Control command reference", blocks)


def _command(name: str, method: Callable[..., Any]) -> Iterator[str]:
    """Yield the blocks that describe one command."""
    _, *parameters = inspect.signature(method).parameters.values()
    texts = command_help(name)
    usage = f" {texts['Parameters']}" if parameters else ""
    yield f"### `{name}`"
    yield code_block(f"sipherd ctl {name}{usage}", "text")
    yield from map(paragraph, texts["Help"].split("\n\n"))
    declaration = get_declaration(method)
    rows = [(*_parameter(each), _markdown(declaration.parameters[each.name])) for each in parameters]
    yield table(("Parameter", "Type", "Default", "Meaning"), rows)
    fields = [(f"`{field}`", _markdown(text)) for field, text in declaration.fields.items()]
    if not fields:
        yield f"Result: {declaration.result}"
    yield table(("Result field", "Meaning"), fields)
    if declaration.is_for_support:
        yield "An account with the access level `support` may run it."
    if (alias := _opensips4_name(name, method)) != name:
        yield f"OpenSIPS 4 name: `{alias}`."


def _markdown(text: str) -> str:
    """Format the names of configuration sections as code."""
    return re.sub(r"\[[\w.]+\]", r"`\g<0>`", text)


def _parameter(parameter: inspect.Parameter) -> tuple[str, str, str]:
    """Return a parameter's name, type and default."""
    if parameter.default is parameter.empty:
        default = "required"
    else:
        default = "not set" if parameter.default in (None, "") else f"`{json.dumps(parameter.default)}`"
    return f"`{parameter.name}`", TYPE_NAMES[parameter.annotation.removesuffix(" | None")], default
