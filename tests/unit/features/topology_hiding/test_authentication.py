"""Tests for digest authentication in topology-hidden calls.

The phone computes its digest over the rewritten Contact that it was given.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.sip.header_ids import CONTACT
from proxy.sip.headers import contact_uri
from sipherd.testing.fake_worker import address
from sipherd.testing.policy_kit import CALLER, PolicyKit, credentials

CARRIERS = {"carriers": {"members": {"north": {"uri": "sip:192.0.2.50"}}}}
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method == "REFER":
        await request.transfer()
    elif request.is_transfer:
        request.relay()
    elif request.in_dialog:
        request.relay()
    elif await request.authorize():
        request.{}
        await request.relay_to("carriers")
"""


@pytest.mark.parametrize("hides", ["hide_topology()", "hide_topology(keep_user=True)", "b2bua()"])
def test_transferor_authenticates_in_topology_hidden_call(tmp_path: Path, hides: str) -> None:
    script = tmp_path / "routing.py"
    script.write_text(POLICY.format(hides))
    kit = PolicyKit(script, users={"alice": "pw"}, gateways=CARRIERS)
    invite = kit.request("INVITE", "sip:4930111@example.com", password="pw")[-1]
    answer = kit.answer(invite, 200)[-1]
    kit.follow_up(answer, "ACK")
    alice, to = ScriptedPhone("alice", address(CALLER)), "Refer-To: <sip:carol@192.0.2.60>"
    alice.enter_dialog(answer.message, caller=True)
    (datagram,) = kit.receive(alice.in_dialog("REFER", headers=to, cseq="70"))
    assert datagram.message.status == 407

    contact = contact_uri(answer.message.headers(CONTACT)[0]).decode()
    for uri, status in (("sip:carol@192.0.2.60", 407), (contact, 202)):
        line = credentials(datagram.message, "REFER", uri, "alice", "pw")
        sent = kit.receive(alice.in_dialog("REFER", headers=f"{to}|{line}"))
        assert sent[0].message.status == status
    (invite,) = [sent_message for sent_message in kit.advance(0) if sent_message.message.method == "INVITE"]
    assert invite.header("Record-Route"), "added regardless of the policy, because the BYE must pass the server"
