"""Tests for validating in-dialog requests from a policy."""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from sipherd.testing.fake_worker import address
from sipherd.testing.policy_kit import PolicyKit

RESIDENTIAL = Path(__file__).parents[3] / "conf" / "examples" / "residential.py"
BOB = "192.0.2.2:5060"


@pytest.mark.parametrize(("number", "passes"), [("7", True), ("8", True), ("6", False)])
def test_spiralled_request_may_pass_twice_with_same_cseq(number, passes):
    """Another proxy routes the request back with its own branch and the same CSeq."""
    kit = PolicyKit(RESIDENTIAL, users={}, profiles=[])
    alice = ScriptedPhone("alice", address("192.0.2.1:5060"), domain="example.net")
    kit.register("sip:bob@example.com", f"sip:bob@{BOB}")
    invite = kit.receive(alice.request("INVITE", "sip:bob@example.com"))[-1]
    kit.receive(alice.ack(kit.answer(invite, 200)[-1].message))
    kit.receive(alice.in_dialog("INFO", cseq="7"))
    (datagram,) = kit.receive(alice.in_dialog("INFO", cseq=number))
    assert str(datagram) == (f"{BOB} INFO sip:bob@{BOB}" if passes else f"{alice.address} 403 Out of order")
