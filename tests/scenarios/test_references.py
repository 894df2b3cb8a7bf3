"""Headers that refer to a CSeq are translated when the legs number requests differently."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.sip.message import parse
from proxy.sip.references import renumber_cseq_in_rack_and_event
from tests.support.calls.flow import Flow
from tests.support.calls.scenario_steps import SET_UP, TRANSFER_ANSWER_STEPS, expect

PINGED = ("wait 30", "sweep", "reply carrier 200 OPTIONS", "reply bob 200 OPTIONS")
TRANSFERRED = (
    'dialog bob REFER headers="Refer-To: <sip:carol@example.com>"',
    "wait 0",
    *(line for command, _ in TRANSFER_ANSWER_STEPS for line in (command, "wait 0")),
)
CALLS = {  # policy, preceding commands, and the carrier's peer afterwards
    "pinged": ("with_pings", PINGED, "bob"),
    "b2bua": ("b2bua", (), "bob"),
    "transferred": ("transfers_for_bob", TRANSFERRED, "carol"),
    "transferred b2bua": ("b2bua_transfers_for_bob", TRANSFERRED, "carol"),
}


@pytest.mark.parametrize("before", ["wait 0", "crash"])
@pytest.mark.parametrize(("policy", "setup_commands", "peer"), CALLS.values(), ids=CALLS)
def test_refer_event_id_is_translated_in_both_directions(tmp_path: Path, policy, setup_commands, peer, before) -> None:
    """Otherwise a phone rejects the NOTIFY with 481 and never learns the transfer's result."""
    flow = Flow(tmp_path)
    flow.run([f"world policy={policy} dialogs=100", *SET_UP, *setup_commands])
    differences = []
    for requester, recipient in (("carrier", peer), (peer, "carrier")):
        expect(flow, (f'dialog {requester} REFER headers="Refer-To: <sip:x@example.com>"', "<- REFER"))
        expect(flow, (f"reply {recipient} 202 REFER", f"{requester} <- 202"))
        own_cseq, forwarded_cseq = (flow.phones[requester].received[-1].cseq, flow.phones[recipient].last("REFER").cseq)
        differences.append(own_cseq - forwarded_cseq)
        for method, sender, sent_id, receiver, received_id in (
            ("NOTIFY", recipient, forwarded_cseq, requester, own_cseq),
            ("SUBSCRIBE", requester, own_cseq, recipient, forwarded_cseq),
        ):
            flow.run([before, f'dialog {sender} {method} headers="Event: refer;id={sent_id}"'])
            assert flow.phones[receiver].last(method).named(b"Event") == [b"refer;id=%d" % received_id]
            expect(flow, (f"reply {receiver} 200 {method}", f"{sender} <- 200"))
    assert any(differences)


@pytest.mark.parametrize(
    ("method", "line", "value"),
    [
        ("NOTIFY", "o: REFER ; x=1; ID = 12 ;y", b"REFER ; x=1; ID = 2 ;y"),
        ("NOTIFY", "Event: refer;id=10", b"refer;id=0"),
        ("NOTIFY", "Event: refer;id=9", None),
        ("NOTIFY", "Event: refer", None),
        ("NOTIFY", "Event: refer;id=12x", None),
        ("NOTIFY", "Event: refer;sid=12", None),
        ("NOTIFY", "Event: referral;id=12", None),
        ("SUBSCRIBE", "Event: dialog;id=12", None),
        ("PRACK", "RAck: 12  2147483647 INVITE", b"12  2147483637 INVITE"),
        ("PRACK", "RAck: 12 2147483648 INVITE", None),
        ("PRACK", f"RAck: 12 {'9' * 30} INVITE", None),
    ],
)
def test_only_cseq_references_are_shifted(method: str, line: str, value: bytes | None) -> None:
    request = parse(
        f"{method} sip:a@b SIP/2.0\r\nVia: SIP/2.0/UDP a;branch=z9hG4bK1\r\nTo: <sip:a@b>\r\n"
        f"From: <sip:a@b>;tag=1\r\nCall-ID: 1\r\nCSeq: 20 {method}\r\n{line}\r\n\r\n".encode()
    )
    assert [*renumber_cseq_in_rack_and_event(request, lambda number: number - 10).values()] == (
        [value] if value else []
    )


def test_each_rack_is_shifted_unless_it_would_overflow() -> None:
    request = parse(
        b"PRACK sip:a@b SIP/2.0\r\nv: SIP/2.0/UDP a\r\nt: <sip:a@b>\r\nf: <sip:a@b>\r\ni: 1\r\n"
        b"CSeq: 1 PRACK\r\nRAck: 1 2147483638 INVITE\r\nRAck: 2 2147483637 INVITE\r\n\r\n"
    )
    assert renumber_cseq_in_rack_and_event(request, lambda number: number + 10) == {6: b"2 2147483647 INVITE"}
