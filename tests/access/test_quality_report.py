"""A quality report counts for the party that sent it, also if that party has withheld its number."""

import pytest

from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.encoding.decoded import decode_dialog_record
from tests.access.careless_policy import ALICE, ALICES_PHONE, BOB, BOBS_PHONE, aor, make_kit, send_as_alice

POLICY = """
if request.method == "INVITE" and await request.authorize():
  request.relay(request.lookup())
elif request.method == "PUBLISH" and {check}:
  request.accept_quality_report()
"""
REPORT = "LocalMetrics:\r\nPacketLoss: NLR=2.5\r\nDialogID: {};to-tag={};from-tag={}\r\n"


@pytest.mark.parametrize("check", ["await request.authorize()", "True"])
@pytest.mark.parametrize(("user", "source", "party"), [(ALICE, ALICES_PHONE, "callee"), (BOB, BOBS_PHONE, "caller")])
def test_report_describes_the_other_party_of_an_anonymous_call(tmp_path, check, user, source, party):
    kit = make_kit(tmp_path, POLICY.format(check=check))
    invite = send_as_alice(kit, aor(BOB), {"From": "<sip:anonymous@anonymous.invalid>;tag=1"})[-1]
    answer = kit.answer(invite, 200)[-1].message
    body = REPORT.format(answer.call_id.decode(), answer.to_tag.decode(), answer.from_tag.decode())
    send_as_alice(kit, aor("collector"), {"Event": "vq-rtcpxr"}, method="PUBLISH", user=user, source=source, body=body)
    (row,) = kit.world.dialog_table.scan(0, 10_000)[0]
    assert list(build_cdr(decode_dialog_record(*row))["media"]) == [party]
