"""Golden tests: complete scripts and the full output of `sipherd convert`.

`.venv/bin/pytest tests/unit/sipherd/converter/test_recorded.py --rewrite` regenerates the output. Review the
diff line by line against the script to decide whether it is correct.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from sipherd.converter import command
from tests.support.convert.conversion import lint_errors

RECORDED = Path(__file__).parent / "recorded"


@pytest.mark.parametrize("name", ["carrier", "company"])
def test_converted_script_matches_the_golden_file(tmp_path, name, request):
    directory = tmp_path / "new"
    command.run(RECORDED / f"{name}.cfg", directory, [])
    assert lint_errors(directory) == []
    files = {path.name: path.read_text() for path in sorted(directory.iterdir()) if path.is_file()}
    made = "\n".join(f"==== {file}\n{text}" for file, text in files.items())
    if request.config.getoption("--rewrite"):
        (RECORDED / f"{name}.txt").write_text(made)
    assert made == (RECORDED / f"{name}.txt").read_text()


def test_example_in_the_manual_is_the_converters_output(tmp_path):
    page = (Path(__file__).parents[4] / "docs/migrate.md").read_text().partition("### An example")[2]
    routes, functions = re.findall(r"(?ms)^```\w*\n(.*?)^```", page)[:2]
    script = tmp_path / "kamailio.cfg"
    script.write_text(f"#!KAMAILIO\nlisten=udp:192.0.2.10:5060\n{routes}")
    command.run(script, tmp_path / "new", [])
    assert functions in (tmp_path / "new/routing.py").read_text()
