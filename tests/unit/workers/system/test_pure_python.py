"""Tests that a process runs either compiled modules or plain Python, never a mix."""

from __future__ import annotations

import os
import sys

import pytest

from workers.system import pure_python
from workers.system.pure_python import (
    PURE_PYTHON_ENV_VAR,
    SOURCE_ROOT_DIRECTORY,
    PurePythonImportFinder,
    unset_pure_python_env_var,
    use_pure_python_unless_fully_compiled,
)


def test_finder_finds_only_project_source_modules():
    find = PurePythonImportFinder().find_spec
    for name in ("proxy/sip/message", "workers/system/wakeups"):
        assert find(name.replace("/", "."), None).origin == f"{SOURCE_ROOT_DIRECTORY / name}.py"
    others = ("workers.streams.socket_calls", "workers.udp", "tests.support.recorded")
    assert [find(name, None) for name in others] == [None] * 3


@pytest.mark.parametrize("is_compiled", [False, True])
def test_plain_sources_are_used_only_until_all_is_compiled(is_compiled, monkeypatch):
    monkeypatch.setattr(pure_python, "is_compiled", lambda: is_compiled)
    monkeypatch.setattr(sys, "meta_path", [None])
    monkeypatch.setenv(PURE_PYTHON_ENV_VAR, "1")
    use_pure_python_unless_fully_compiled(), unset_pure_python_env_var()
    observed = (isinstance(sys.meta_path[0], PurePythonImportFinder), PURE_PYTHON_ENV_VAR in os.environ)
    monkeypatch.undo()
    assert observed == (not is_compiled, not is_compiled)
