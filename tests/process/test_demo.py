"""`sipherd demo` keeps its calls, cleans up, and objects to each kind of loss."""

import asyncio
import os
import subprocess
import sys
from contextlib import closing

import pytest

from sipherd.demo.phone import Phone, PhoneDialog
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


def test_phone_hangs_up_on_two_callees_of_one_call_at_once():
    """Both BYEs have the same Call-ID and CSeq."""

    async def hang_up_twice():
        with closing(callee := Phone("callee", ("127.0.0.1", 9))):
            address = (await callee.open_socket("127.0.0.1")).get_extra_info("sockname")
            with closing(caller := Phone("caller", address)):
                callee._server = (await caller.open_socket("127.0.0.1")).get_extra_info("sockname")
                callee._ended_calls.add("forked")
                legs = [PhoneDialog("<sip:a@x>;tag=a", f"<sip:b@x>;tag={tag}", "sip:b@x", "forked") for tag in "12"]
                return await asyncio.gather(*(caller._request(leg, "BYE") for leg in legs))

    assert [response["To"] for response in asyncio.run(hang_up_twice())] == ["<sip:b@x>;tag=1", "<sip:b@x>;tag=2"]
