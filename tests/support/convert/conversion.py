"""Converts script text and returns parts of the generated policy."""

from __future__ import annotations

from pathlib import Path

import pytest

from sipherd.converter.conversion import ConversionResult, convert_script
from workers.policy.lint.errors import lint_script
from workers.policy.policy_script import compile_script, run_script
from workers.settings.file import load_server_config

needs_m4 = pytest.mark.slow  # the quick tests need no Debian package

ROUTE = "route{{\n{}\n}}\n"


def convert_text(directory: Path, text: str | bytes, name: str = "opensips.cfg", **defined: str) -> ConversionResult:
    """Convert a script text, write the output files next to it and return the result."""
    script = directory / name
    script.write_bytes(text if isinstance(text, bytes) else text.encode())
    made = convert_script(script, defined)
    for file, content in made.output_text_by_file_name.items():
        (directory / file).write_text(content)
    return made


def lint_errors(directory: Path) -> list[str]:
    """Return the lint errors that `sipherd check` would report."""
    settings = load_server_config(directory / "sipherd.toml")
    script = settings.routing.script
    code = compile_script(script)
    return lint_script(code, run_script(code, script), script, settings)


REFUSAL = """\
    if not request.in_dialog and request.has_route:
        request.reply(403, "Preload Route denied")
        return
"""
METHOD_CHECK = """\
    if not request.method.isupper() and is_known_method(request.method):
        request.reply(501)
        return
"""


def body(made: ConversionResult) -> str:
    """Return the body of `on_request`, without the checks that the converter adds."""
    text = made.output_text_by_file_name["routing.py"].partition("async def on_request")[2]
    text = text.partition("\n\n\n")[0].partition('."""\n')[2]
    return text.replace(METHOD_CHECK, "", 1).replace(REFUSAL, "", 1)


def one(directory: Path, text: str) -> str:
    """Return the Python code generated for a few lines of the main route."""
    made = convert_text(directory, ROUTE.format(text))
    assert lint_errors(directory) == []
    return "\n".join(line.strip() for line in body(made).strip().split("\n"))
