"""Golden tests (files.txt): scripts with companion files, and their settings and reports.

`-- NAME` starts another file, HERE is the script's directory, and a script without a main route
gets one that relays. Every result must pass `sipherd check`.

`.venv/bin/pytest tests/unit/sipherd/converter/test_files.py --rewrite` regenerates the file. Review the diff
to decide whether it is correct.
"""

from __future__ import annotations

import re
from pathlib import Path
from textwrap import wrap

import pytest

from sipherd.converter.conversion import (
    NOTE_NO_LISTEN_ADDRESS,
    NOTE_PRELOADED_ROUTE,
    NOTE_SERVER_GUESSED,
    NOTE_UNCONVERTED_STATEMENTS,
)
from sipherd.converter.output.report import POINTER_TO_DIFFERENCES_DOC
from sipherd.converter.runtime.source import SOURCE_BY_HELPER_FUNCTION
from tests.support.convert.condensed_output import BOILERPLATE, WIDTH, folded, section_of, statements
from tests.support.convert.conversion import METHOD_CHECK, REFUSAL, convert_text, lint_errors, needs_m4
from tests.support.recorded import recorded, sections

FILES = Path(__file__).parent / "files.txt"
MAIN = re.compile(r"\b(?:request_)?route *\{")
PLAIN = re.compile(
    r"(?m)^(?:(?:IS|HAS)_\w+ = \w+|RELAY_OPTIONS = \{\}|@sipherd.on_every_request.*)\n"
    r"|: sipherd\.Re\w+"
    r'|async def on_request.*\n    """The main route."""\n(?:    request.relay\(\)$)?'
)


def shown(directory: Path, title: str, files: str) -> str:
    """Return report, settings and policy, abridged unless the title has "report" or "laid out"."""
    script, *more = re.split(r"\n-- (\S+)", files.replace("HERE", str(directory)))
    for name, text in zip(more[::2], more[1::2], strict=True):
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text[1:] + "\n")
    made = convert_text(directory, script + "\nroute { t_relay(); }" * (not MAIN.search(files)), "x.cfg")
    report, settings = (
        made.output_text_by_file_name["convert.txt"],
        made.output_text_by_file_name["sipherd.toml"] + "\n",
    )
    # these certificates are empty files
    assert "\n[tls]" in settings or lint_errors(directory) == []
    report = re.sub(r"(?s)Known differences:.*?(?=Nothing to do:|Carried over:)", "", report)
    if "report" not in title:
        report = re.split("Carried over:|Nothing to do:", report)[0]
        report = re.sub("For you to decide.*|The conversion is.*|\n      .*", "", report)
    policy = re.sub(r"(?m)^(?:from|import) .*", "", made.output_text_by_file_name["routing.py"].split('"""', 2)[2])
    remarks = (
        NOTE_NO_LISTEN_ADDRESS,
        NOTE_UNCONVERTED_STATEMENTS,
        NOTE_PRELOADED_ROUTE,
        NOTE_SERVER_GUESSED,
        METHOD_CHECK,
        POINTER_TO_DIFFERENCES_DOC,
    )
    for usual in (*BOILERPLATE, REFUSAL, *remarks, *SOURCE_BY_HELPER_FUNCTION.values()):
        report, settings, policy = (each.replace(usual, "") for each in (report, settings, policy))
    tables = [section_of(each, WIDTH) if " = " in each else each for each in settings.split("\n\n")[1:]]
    policy = PLAIN.sub("", policy)
    lines = [policy] if "laid out" in title else folded(statements(policy))
    rows = "\n".join([report, *tables, *lines]).replace(str(directory), "HERE")
    cut = (wrap(row, WIDTH, subsequent_indent="    ") for row in rows.split("\n"))
    return "\n".join(part for parts in cut for part in parts)


@pytest.mark.parametrize(
    ("title", "text"), [pytest.param(*s, id=s[0], marks=[needs_m4] * ("of m4" in s[0])) for s in sections(FILES)]
)
def test_converted_files_match_the_golden_file(tmp_path, title, text, request):
    files = text.partition("\n----\n")[0]
    now = f"{files}\n----\n{shown(tmp_path, title, files)}"
    assert now == recorded(request, FILES, title, text, now)
