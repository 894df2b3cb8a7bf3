"""Golden tests (pieces.txt): script fragments and their `sipherd convert` output.

`.venv/bin/pytest tests/unit/sipherd/converter/test_pieces.py --rewrite` regenerates the file. Review the diff
to decide whether it is correct.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.convert.condensed_output import condensed_output
from tests.support.recorded import recorded, sections

PIECES = Path(__file__).parent / "pieces.txt"


def pieces() -> Iterator[tuple[str, str, str]]:
    """Yield the title, script lines and expected output of each fragment."""
    for title, text in sections(PIECES):
        lines, _, made = text.partition("\n----\n")
        yield title, lines, made


@pytest.mark.parametrize(("title", "lines", "made"), [pytest.param(*p, id=p[0]) for p in pieces()])
def test_converted_fragment_matches_the_golden_file(tmp_path, title, lines, made, request):
    known, now = (f"{lines}\n----\n{each}" for each in (made, condensed_output(tmp_path, title, lines)))
    assert now == recorded(request, PIECES, title, known, now)
