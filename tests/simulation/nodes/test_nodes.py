"""Seeded faults on two whole nodes: no call and no CDR may be lost.

The simulation replaces the interpreter's clocks, so it runs in a process of its own.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.reliability.layouts.definitions import LAYOUTS
from loadtests.reliability.layouts.table import PAGE, format_table


def simulate(*arguments: str, before: str = "", module: str = "__main__") -> subprocess.CompletedProcess[str]:
    """Run the simulation's command, after the Python statements in `before`."""
    code = f"from tests.simulation.nodes.{module} import main\n{before}\nraise SystemExit(main())"
    return subprocess.run(
        [sys.executable, "-c", code, *arguments],
        cwd=PROJECT_ROOT,
        env=os.environ | {"PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize("seeds", ["0-19", "20-99 --short"])
def test_ledger_agrees_with_the_nodes(seeds):
    result = simulate(*seeds.split())
    assert result.returncode == 0, result.stdout + result.stderr
    totals = json.loads(result.stdout)
    assert totals["calls"] >= 4 * totals["seeds"]
    assert totals["excused_calls"] < totals["calls"] / 20


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_feature_works_in_layout(layout):
    faults = ["power cut", "none"] if len(LAYOUTS[layout].places) > 1 else ["power cut"]
    result = simulate("--quick", "--layouts", layout, "--faults", *faults, module="layouts")
    assert result.returncode == 0, result.stdout + result.stderr


def test_outage_is_not_billed():
    result = simulate("--quick", "--layouts=sites", "--scenarios=unseen-end", "--faults=blackout", module="layouts")
    assert result.returncode == 0, result.stdout + result.stderr


def test_calls_survive_races_with_replication():
    result = simulate(module="races")
    assert result.returncode == 0, result.stdout + result.stderr


def test_manual_has_current_feature_table():
    assert format_table() in PAGE.read_text(), "run python -m loadtests.reliability.layouts.table"


def test_seed_gives_same_trace_regardless_of_earlier_seeds():
    alone, later = (simulate(*seeds, "--short", "--trace").stdout.splitlines()[:-1] for seeds in (["3"], ["0", "3"]))
    assert len(alone) > 50
    assert later[-len(alone) :] == alone


@pytest.mark.parametrize(
    ("sabotage", "violation"),
    [
        ("workers.timekeeper.dialogs.CdrFile.append = lambda *_: True", "CDR missing"),
        ("tests.simulation.nodes.network.Network.send_frame = lambda *_: None", "failed"),
    ],
)
def test_ledger_detects_a_broken_node(sabotage, violation):
    before = f"import workers.timekeeper.dialogs, tests\n{sabotage}"
    result = simulate("0-1", "--short", "--faults=kill", "--layout=vip", before=before)
    assert result.returncode == 1, result.stderr
    assert f": {violation}" in result.stdout
