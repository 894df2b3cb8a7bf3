"""Golden tests (values.txt): script conditions on a value and their Python, one per row.

`.venv/bin/pytest tests/unit/convert/test_values.py --rewrite` regenerates the file. Review the diff
to decide whether it is correct.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.convert.condensed_output import folded, statements
from tests.support.convert.conversion import convert_text
from tests.support.recorded import recorded, sections

VALUES = Path(__file__).parent / "values.txt"
GIVEN = """
    $var(number) = $(rU{s.len});
    $avp(text) = $rd;
    if ($rU == "1") $avp(perhaps) = $hdr(X-P);
    if ($rU == "2") { $var(later) = 5; $avp(count) = 7; }
"""
QUESTIONS = (
    *("%s", "!%s", "%s == 5", '%s == "5"', "%s == 0", '%s == ""', '%s == "Ab"'),
    *('%s != "Ab"', "%s == $null", "%s == $rU", "%s == $var(number)", "%s < 5"),
    *("%s >= $var(number)", '%s =~ "^Ab"', '%s =~ "5"', "%s == $avp(perhaps)", '%s == "$rU-a"'),
    *("%s + 1 == 5", "5 == %s", "%s == $var(later)", "%s == $avp(count)"),
)


def asked(folder: Path, value: str, head: str) -> list[str]:
    """Return the Python condition generated for each test of `value`."""
    lines = (
        f'if ({question % value}) append_hf("A: {number}\\r\\n");'
        for number, question in enumerate(QUESTIONS)
    )
    text = f"{head}route {{{GIVEN}{chr(10).join(lines)}\nt_relay();\n}}\n"
    policy = convert_text(folder, text, "x.cfg").files["routing.py"]
    found = ["never"] * len(QUESTIONS)
    for row in folded(statements(policy.partition("async def on_request")[2])):
        condition, is_asked, _ = row.strip().partition(": request.add_header(")
        for number in re.findall(r'add_header\("A", "(\d+)"\)', row):
            found[int(number)] = condition.removeprefix("if ") if is_asked else "always"
    return found


@pytest.mark.parametrize(("value", "text"), sections(VALUES), ids=dict(sections(VALUES)))
def test_converted_conditions_match_the_golden_file(value, text, tmp_path, request):
    ours = asked(tmp_path, value, "")
    kamailio = asked(tmp_path, value, 'loadmodule "kex.so"\n')
    rows = [
        f"{question % value}  =>  {one}{f'  |  Kamailio: {other}' * (other != one)}"
        for question, one, other in zip(QUESTIONS, ours, kamailio, strict=True)
    ]
    found = "\n".join(rows)
    assert found == recorded(request, VALUES, value, text, found)
