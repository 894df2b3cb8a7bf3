"""`sipherd demo` keeps its calls, cleans up, and objects to each kind of loss."""

import os
import subprocess
import sys

import pytest

from sipherd.demo.results import DemoResults
from tests.support.servers.process_harness import SOURCES

CDR = {"call_id": "a", "duration": 3.0}


def test_demo_keeps_all_calls_and_leaves_no_files(tmp_path):
    command, environment = [sys.executable, "-m", "sipherd", "demo"], {**os.environ, "TMPDIR": str(tmp_path)}
    done = subprocess.run(command, cwd=SOURCES, env=environment, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert "Calls kept      8 of 8" in done.stdout
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "loss",
    [
        {"kept_calls": 0},
        {"audio_gaps_s": []},
        {"is_new_call_answered": False},
        {"cdrs": []},
        {"cdrs": [CDR, CDR]},
        {"cdrs": [CDR | {"duration": 0}]},
    ],
)
def test_any_loss_fails_the_demo(loss):
    results = DemoResults(["a"], 1, 1.5, [2.0], True, [CDR])
    assert results.is_success
    assert not results._replace(**loss).is_success
