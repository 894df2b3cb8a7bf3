"""Generates the manual's table of the layouts' exceptions: `python -m loadtests.reliability.layouts.table`."""

from __future__ import annotations

import re
from typing import Final

from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.reliability.layouts.definitions import LAYOUTS

PAGE: Final = PROJECT_ROOT / "docs/cluster.md"


def format_table() -> str:
    """Return a table of what the matrix leaves out of a failover."""
    rows = [f"| {each.title} | {reason} |" for each in LAYOUTS.values() for reason in each.lost_in_failover.values()]
    header = ["| Layout | Exception in a failover |", "|---|---|"]
    return "\n".join([*header, *rows, ""])


if __name__ == "__main__":
    PAGE.write_text(re.sub(r"(?s)\| Layout \| Exception .*?(?=\n## )", format_table(), PAGE.read_text(), count=1))
