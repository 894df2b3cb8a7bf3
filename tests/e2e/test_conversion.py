"""Compares Kamailio's default script with its `sipherd convert` translation."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from workers.convert.command import run

SCRIPT = Path("/etc/kamailio/kamailio.cfg")
PASSWORDS = ("WITH_MYSQL", "WITH_AUTH", "WITH_IPAUTH", "WITH_ALIASDB", "WITH_NAT")

pytestmark = [
    pytest.mark.skipif(not shutil.which("kamailio"), reason="kamailio is not installed"),
    pytest.mark.skipif(os.geteuid() != 0, reason="a network of its own takes root here"),
]


@pytest.mark.parametrize("names", [(), PASSWORDS], ids=["open", "passwords"])
def test_converted_default_script_behaves_like_kamailio(names, tmp_path, capsys):
    status = run(SCRIPT, tmp_path, list(names), "kamailio")
    said = capsys.readouterr().out
    assert "same     first call: bob < INVITE sip:bob@10.77.0.2:5060" in said
    assert status == 0, said
