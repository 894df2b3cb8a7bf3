"""The allocator of the UDP workers. Each test has its own process, because it cannot be removed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

pytestmark = [pytest.mark.compiled, pytest.mark.optimised]

PRELUDE = """
import random, re
from workers.system import allocator, memory

def status_mb(field):
    return int(re.search(field + r":\\s*(\\d+)", open("/proc/self/status").read())[1]) // 1024

older_objects = [bytearray(size) for size in range(600)]
allocator.install_object_allocator()
"""


def run_with_allocator(code: str, **environment: str) -> None:
    """Run Python code in a process that has installed the allocator; fail if it raises."""
    command = [sys.executable, "-c", PRELUDE + dedent(code)]
    subprocess.run(command, cwd=Path(__file__).parents[4], env=os.environ | environment, check=True, timeout=60)


def test_objects_keep_their_contents_while_others_are_created_resized_and_freed():
    run_with_allocator("""
        chance = random.Random(1)
        blocks = {index: (block, bytes(block)) for index, block in enumerate(older_objects)}
        for _ in range(40_000):
            index, size = chance.randrange(2_000), chance.randrange(chance.choice((64, 700, 5_000)))
            block, expected = blocks.pop(index, (bytearray(), b""))
            assert block == expected
            assert not any(bytes(size))
            if chance.random() < 0.7:
                del block[size:]
                block += chance.randbytes(size - len(block))
                assert block.startswith(expected[:size])
                blocks[index] = block, bytes(block)
    """)


def test_memory_of_freed_objects_goes_back_to_the_system():
    run_with_allocator("""
        before = status_mb("VmData")
        flood = [b"%1000d" % number for number in range(60_000)]
        assert status_mb("VmData") > before + 55
        del flood
        assert status_mb("VmData") < before + 10
    """)


def test_scattered_survivors_of_a_flood_keep_only_their_own_pages():
    run_with_allocator("""
        before = status_mb("RssAnon")
        survivors = [b"%1000d" % number for number in range(60_000)][::1_000]
        assert status_mb("RssAnon") > before + 50
        allocator.release_unused_pages()
        assert status_mb("RssAnon") < before + 10
        assert survivors == [b"%1000d" % number for number in range(0, 60_000, 1_000)]
    """)


def test_releasing_memory_keeps_live_objects_on_a_kernel_with_64_kb_pages(tmp_path):
    library = tmp_path / "large_pages.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("large_pages.c")], check=True)
    code = """
        survivors = [b"%1000d" % number for number in range(60_000)][::333]
        before = status_mb("RssAnon")
        allocator.release_unused_pages()
        assert status_mb("RssAnon") < before - 40
        assert survivors == [b"%1000d" % number for number in range(0, 60_000, 333)]
    """
    run_with_allocator(code, LD_PRELOAD=str(library))


def test_memory_limit_applies_and_freed_memory_can_be_used_for_a_large_object():
    run_with_allocator("""
        memory.set_memory_limit(status_mb("VmData") + 40)
        hog = []
        try:
            for number in range(100_000):
                hog.append(b"%1000d" % number)
        except MemoryError:
            count = len(hog)
            del hog
        assert 30_000 < count < 42_000
        assert len(bytes(25 << 20)) == 25 << 20
    """)
