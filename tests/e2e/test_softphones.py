"""Two real softphones: register, call, answer, talk, hang up."""

import pytest

from loadtests.phones.baresip import call_and_check_audio


@pytest.mark.parametrize(
    ("local", "outbound"),
    [("127.0.0.1", True), ("127.0.0.1", False), ("::1", False)],
    ids=["outbound-proxy", "address-as-domain", "ipv6"],
)
def test_two_softphones_have_two_way_audio(baresip, local, outbound):
    alice = baresip("alice", tone=440.0, local=local, outbound=outbound)
    bob = baresip("bob", tone=700.0, local=local, outbound=outbound)
    alice.wait_registered()
    bob.wait_registered()
    call_and_check_audio(alice, bob)
    call_and_check_audio(bob, alice)


def test_rejection_reaches_the_caller(baresip):
    alice, bob = baresip("alice"), baresip("bob")
    alice.wait_registered()
    bob.wait_registered()
    alice.command("dial", f"sip:{bob.user}@{bob.domain}")
    bob.wait_event("CALL_INCOMING")
    bob.command("hangup")
    assert "486" in alice.wait_event("CALL_CLOSED")["param"]


def test_caller_cancels_ringing_call(baresip):
    alice, bob = baresip("alice"), baresip("bob")
    alice.wait_registered()
    bob.wait_registered()
    alice.command("dial", f"sip:{bob.user}@{bob.domain}")
    bob.wait_event("CALL_INCOMING")
    alice.wait_event("CALL_RINGING")
    alice.command("hangup")
    bob.wait_event("CALL_CLOSED")
    bob.command("reginfo")  # the phone is still running after the call
