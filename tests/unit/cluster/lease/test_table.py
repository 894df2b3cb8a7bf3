"""The documents show the lease's transitions and reasons as the code has them."""

import re

from loadtests.nodes.servers import PROJECT_ROOT
from proxy.cluster.lease.table import TRANSITIONS, Reason

README = (PROJECT_ROOT / "proxy/cluster/lease/README.md").read_text()
MANUAL = (PROJECT_ROOT / "docs/ha-failover.md").read_text()


def test_readme_lists_the_transitions_in_their_order():
    rows = re.findall(r"(?m)^\| ([a-z, ]+) \| \*\*([a-z ]+)\*\*:.* \| ([a-z ]+) \|$", README)
    assert rows == [(", ".join(row.sources), row.condition, row.target) for row in TRANSITIONS]


def test_diagram_has_an_arrow_for_each_transition():
    arrows = {*re.findall(r"(?m)^  (\w+) --> (\w+):", README)}
    assert arrows == {(source.name.lower(), row.target.name.lower()) for row in TRANSITIONS for source in row.sources}


def test_manual_explains_each_reason():
    assert [reason for reason in Reason if f"| {reason} |" not in MANUAL] == []
