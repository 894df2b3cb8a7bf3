"""A transfer's call stays with its gateway while this node may not receive the responses, and only then."""

import pytest

from proxy.shm.verdicts import PublishedVerdict, Verdict, write_verdict
from proxy.sip.header_ids import RECORD_ROUTE
from sipherd.testing.policy_kit import CALLER, credentials
from tests.support.features.takeover_node import NORTH, POLICY, SOUTH, Node, summary

TRANSFERS = """
@sipherd.on_in_dialog("REFER")
async def transfer(request):
    await request.transfer()
"""


@pytest.mark.parametrize(("outage_s", "earliest_s", "latest_s"), [(0, 4, 5), (8, 12, 15)])
def test_silent_gateway_is_given_up_only_after_this_node_has_been_reachable(tmp_path, outage_s, earliest_s, latest_s):
    node = Node(tmp_path, POLICY + TRANSFERS)
    answer = node.answer(node.dial("bob", Auth="yes"), 200)[-1]
    node.follow_up(answer, "ACK")
    uri = answer.header("Contact").strip("<>")

    def refer(cseq, *headers):
        lines = [
            f"REFER {uri} SIP/2.0",
            f"Via: SIP/2.0/UDP {CALLER};branch=z9hG4bKrefer{cseq}",
            *(f"Route: {route.decode()}" for route in answer.message.values(RECORD_ROUTE)[::-1]),
            *(f"{name}: {answer.header(name)}" for name in ("From", "To", "Call-ID")),
            f"CSeq: {cseq} REFER",
            "Refer-To: <sip:+4940123456@example.com>",
        ]
        return node.receive("\n".join([*lines, *headers]))

    sent = refer(101, credentials(refer(100)[-1].message, "REFER", uri, "alice", "secret"))
    assert f"INVITE {NORTH}" in summary(node.answer(sent[-1], 200) + node.advance(0))  # after the NOTIFY
    for second in range(latest_s):
        verdict = Verdict.ISOLATED if second < outage_s else Verdict.SOLE
        for tag in ("", "vip"):
            write_verdict(node.cluster, tag, PublishedVerdict(verdict))
        sent = node.tick() + node.advance(1)
        if f"INVITE {SOUTH}" in summary(sent):
            break
    assert f"INVITE {SOUTH}" in summary(sent)
    assert second + 1 >= earliest_s
