"""Generates the manual's table of features by layout: `python -m loadtests.reliability.layouts.table`."""

from __future__ import annotations

import re
from typing import Final

from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.reliability.layouts.definitions import LAYOUTS
from loadtests.reliability.layouts.scenarios import SCENARIOS

PAGE: Final = PROJECT_ROOT / "docs/cluster.md"


def format_table() -> str:
    """Return the table, with a note for each cell that the matrix leaves out of a failover."""
    layouts = LAYOUTS.values()
    notes = list(dict.fromkeys(reason for layout in layouts for reason in layout.lost_in_failover.values()))
    rows = [["Feature", *(layout.title for layout in layouts)], ["---"] * (len(layouts) + 1)]
    for feature, state in {scenario.feature: scenario.state for scenario in SCENARIOS.values()}.items():
        reasons = [layout.lost_in_failover.get(state) for layout in layouts]
        rows.append([feature, *(f"Yes, but see {notes.index(reason) + 1}" if reason else "Yes" for reason in reasons)])
    lines = [f"| {' | '.join(row)} |" for row in rows]
    return "\n".join([*lines, "", *(f"{n}. Not across a failover. {note}" for n, note in enumerate(notes, 1)), ""])


if __name__ == "__main__":
    PAGE.write_text(re.sub(r"(?s)\| Feature \|.*?(?=\n## )", format_table(), PAGE.read_text(), count=1))
