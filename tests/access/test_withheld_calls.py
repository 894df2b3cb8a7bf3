"""A withheld number reaches the callee in no message of a call, whichever way the call takes."""

from __future__ import annotations

import pytest

from tests.access.provider import ANN, BOB, CAY, OURS, Provider
from tests.access.talkative_caller import find_leaks
from tests.support.features.toll_fraud_agents import Call

POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    request.relay(request.lookup())
"""


@pytest.mark.parametrize("identifier", ["tag", "Call-ID"])
@pytest.mark.parametrize("is_tracked", [True, False])
@pytest.mark.parametrize("layout", ["udp", "tls", "two sites"])
def test_no_message_has_the_number(tmp_path, layout, is_tracked, identifier):
    provider = Provider(tmp_path, POLICY, layout, is_tracked)
    for caller, number in ((provider.ann, ANN), (provider.carrier, "+4940999999")):
        assert find_leaks(caller, number, provider.bob, identifier) == []
        assert provider.bob.requests("BYE")
    assert provider.list_errors() == []


def test_transfer_target_does_not_get_the_number(tmp_path):
    provider = Provider(tmp_path, POLICY)

    def transfer(call: Call, answered: Call) -> None:
        assert answered.refer(f"sip:{CAY}@{OURS}") == 202
        provider.wait(1)
        assert (call.send("INVITE"), provider.cay.calls[-1].send("INVITE"), call.send("BYE")) == (200, 200, 200)

    assert find_leaks(provider.ann, ANN, provider.bob, "Call-ID", transfer) == []
    assert provider.cay.requests("BYE")
    assert [message.data for message in provider.cay.received if ANN[1:].encode() in message.data] == []


def test_sdp_of_a_presented_caller_is_unchanged(tmp_path):
    provider = Provider(
        tmp_path, POLICY.replace("    request.relay", "    request.b2bua()\n    request.relay"), "two sites"
    )
    provider.ann.sdp = provider.ann.sdp.replace("o=-", f"o={ANN}")
    assert provider.ann.dial(BOB).status == 200
    assert provider.bob.requests("INVITE")[0].body == provider.ann.sdp.encode()
