"""Parsing time must be linear in the input size, or one datagram could stall a worker.

The test compares the instructions for a small and a large input, so the machine's speed and load do not matter.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys

import pytest

from loadtests.nodes.servers import PROJECT_ROOT
from tests.hostile import large_inputs

pytestmark = [
    pytest.mark.slow,
    pytest.mark.optimised,
    pytest.mark.skipif(not shutil.which("valgrind"), reason="valgrind is missing"),
]

SMALL_BYTES = 8_400  # already over the header line limit, like the large input
SIZE_RATIO = 7  # size ratio of the large input
MAX_COST_RATIO = 1.5 * SIZE_RATIO  # quadratic growth would be the square of the size ratio


def test_parse_time_grows_linearly(tmp_path):
    profile = tmp_path / "profile"
    valgrind = "valgrind", "-q", "--tool=callgrind", "--dump-before=getppid", "--combine-dumps=yes"
    program = sys.executable, "-m", large_inputs.__name__, str(SMALL_BYTES), str(SIZE_RATIO * SMALL_BYTES)
    subprocess.run([*valgrind, f"--callgrind-out-file={profile}", *program], cwd=PROJECT_ROOT, check=True)
    counts = [*map(int, re.findall(r"(?m)^summary: (\d+)", profile.read_text()))]
    for name, small, large in zip(large_inputs.INPUTS, counts[1::4], counts[3::4], strict=True):
        assert large < MAX_COST_RATIO * small, name
