"""Descriptors that some builds of Python cannot create themselves."""

import os
import select
import subprocess

import pytest

from workers.system.descriptors import create_memory_file, open_pidfd


@pytest.fixture(autouse=True, params=[(), ("memfd_create", "pidfd_open")], ids=["native", "through libc"])
def _python_build(request, monkeypatch):
    for name in request.param:
        monkeypatch.delattr(os, name, raising=False)


def test_memory_file_stores_data_and_is_closed_on_exec():
    with open(create_memory_file("test"), "wb", buffering=0) as file:
        file.write(b"data")
        assert (os.pread(file.fileno(), 9, 0), os.get_inheritable(file.fileno())) == (b"data", False)


def test_pidfd_becomes_readable_at_exit():
    poller = select.poll()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        poller.register(fd := open_pidfd(process.pid), select.POLLIN)
        assert not poller.poll(0)
    assert poller.poll(0)
    os.close(fd)
    with pytest.raises(ProcessLookupError):
        open_pidfd(process.pid)
