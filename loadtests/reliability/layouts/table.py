"""Generates the manual's list of features by layout: `python -m loadtests.reliability.layouts.table`."""

from __future__ import annotations

import re
from typing import Final

from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.reliability.layouts.definitions import LAYOUTS
from loadtests.reliability.layouts.scenarios import SCENARIOS

PAGE: Final = PROJECT_ROOT / "docs/cluster.md"


def format_table() -> str:
    """Return the tested features, and a table of what the matrix leaves out of a failover."""
    features = [f"- {title}" for title in dict.fromkeys(scenario.feature for scenario in SCENARIOS.values())]
    rows = [f"| {each.title} | {reason} |" for each in LAYOUTS.values() for reason in each.lost_in_failover.values()]
    header = ["| Layout | Exception in a failover |", "|---|---|"]
    return "\n".join(["The tested features are:", "", *features, "", *header, *rows, ""])


if __name__ == "__main__":
    PAGE.write_text(re.sub(r"(?s)The tested features are:.*?(?=\n## )", format_table(), PAGE.read_text(), count=1))
