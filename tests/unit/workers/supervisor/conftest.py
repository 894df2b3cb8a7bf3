"""Closes the descriptors that a supervisor holds as plain numbers until its process ends."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest


def list_eventfds_and_pipes() -> set[int]:
    found = set()
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # the descriptor of the listing itself
            if str(link.readlink()).startswith(("anon_inode:[eventfd]", "pipe:")):
                found.add(int(link.name))
    return found


@pytest.fixture(autouse=True)
def _close_eventfds_and_pipes() -> Iterator[None]:
    before = list_eventfds_and_pipes()
    yield
    for fd in list_eventfds_and_pipes() - before:
        os.close(fd)
