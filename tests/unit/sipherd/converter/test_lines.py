"""Golden tests for single script lines: lines.txt, routes.txt and calls.txt.

Each line is converted with a `t_relay()` after it, and is followed by the result. Manual decisions
(!) and settings come first; `end` is the end of the script, `refuse` an error, and ¶ a new line.

`.venv/bin/pytest tests/unit/sipherd/converter/test_lines.py --rewrite` regenerates the files. Review the diff
to decide whether it is correct.
"""

from __future__ import annotations

import re
from pathlib import Path
from textwrap import wrap

import pytest

from tests.support.convert.condensed_output import WIDTH, condensed_output
from tests.support.recorded import recorded, sections

FILES = [Path(__file__).parent / name for name in ("lines.txt", "routes.txt", "calls.txt")]
SECTIONS = [pytest.param(path, *each, id=f"{path.stem}: {each[0]}") for path in FILES for each in sections(path)]
SHORT = (
    (r"   <- .*|  +#.*|x\.cfg:\d+ ", ""),
    (r'\[storage\] urls = \["sqlite:///sipherd.db"\].*\n', ""),
    (r'table = "(?:dispatcher|dr_gateways|load_balancer)"(?:; )?', ""),
    (r"\[dialog\] enabled = true", "[dialog]"),
    (r"request\.drop\(\)(?:; return)?", "end"),
    (r"raise NotImplementedError\(.*\)", "refuse"),
)
FRAMES = {  # per section: the enclosing script, and a regex for the part shown
    "after which answers the next gateway is tried": (
        'route { ds_select_dst(1, 4); t_on_failure("F"); t_relay(); }\nfailure_route[F] { %s }\n'
        "route[NEXT] { if (ds_next_dst()) t_relay(); }",
        r'(?s:"""failure_route\[F\]\."""\n(.*?)(?=\n(?:async )?def |\Z))',
    ),
    "after a failure": (
        'route { t_on_failure("F"); t_relay(); }\nfailure_route[F] { %s }',
        r'(?s:"""failure_route\[F\]\."""\n(.*?)(?=\n(?:async )?def |\Z))',
    ),
    "while an answer goes by": (
        'route { t_on_reply("R"); t_relay(); }\nonreply_route[R] { %s }',
        r'(?s:"""onreply_route\[R\]\."""\n(.*?)(?=\ndef |\Z))',
    ),
}
BECOMES = "  =>  "


def becomes(directory: Path, title: str, line: str) -> str:
    """Return the conversion of a script line as a single line."""
    frame, shown = FRAMES.get(title, ("%s" if "route {" in line else "%s\nt_relay();", ""))
    text = condensed_output(directory, title, frame.replace("%s", line).replace(" ¶ ", "\n"), width=999)
    if shown:
        found = re.search(shown, text)
        text = "\n".join([*re.findall("(?m)^!.*", text), (found and found[1]) or "nothing"])
    for found, instead in SHORT:
        text = re.sub(found, instead, text)
    rows = [row.strip() for row in text.split("\n")]
    if len(rows) > 1 and rows[-1] == "request.relay()":
        rows.pop()
    return "; ".join(rows)


@pytest.mark.slow
@pytest.mark.parametrize(("path", "title", "text"), SECTIONS)
def test_converted_line_matches_the_golden_file(path, title, text, tmp_path, request):
    lines = [re.split(" +=>(?: |$)", row)[0] for row in text.replace("\n    ", " ").split("\n")]
    rows = (f"{line}{BECOMES}{becomes(tmp_path, title, line)}" for line in lines)
    found = "\n".join(
        part for row in rows for part in wrap(row, WIDTH, subsequent_indent="    ", break_on_hyphens=False)
    )
    assert found == recorded(request, path, title, text, found)
