"""The memory limit, checked against the real allocator."""

import subprocess
import sys

import pytest

PROGRAM = """
from workers.system import memory
{preparation}
before = memory.private_bytes()
for _ in range(2):
    large = [bytearray(1_000_000) for _ in range(40)]
    small = [bytearray(10_000) for _ in range(1_000)]
    del large
memory.release_free_memory(0)
print((memory.private_bytes() - before) >> 20)
"""


@pytest.mark.parametrize(("preparation", "is_kept"), [("memory.set_memory_limit(1_024)", False), ("", True)])
def test_freed_blocks_do_not_count_against_the_limit(preparation, is_kept):
    command = [sys.executable, "-c", PROGRAM.format(preparation=preparation)]
    growth_mib = int(subprocess.run(command, capture_output=True, check=True, timeout=60).stdout)
    assert (growth_mib > 35) == is_kept, growth_mib
