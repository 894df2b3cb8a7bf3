"""Which responses to a dialog ping show that a gateway still has the call, and so extend what is billed."""

import pytest

from proxy.dialog.billing.call_detail import build_cdr
from sipherd.testing.fake_gateways import FakeGateways
from tests.support.calls.bench import records
from tests.support.calls.flow import Flow
from tests.support.calls.world import World
from workers.settings.storage import DialogSettings


async def pinging_policy(request) -> None:
    request.create_dialog("p")
    await request.relay_to("carriers")


@pytest.mark.parametrize(("status", "billed_s"), [(200, 60), (405, 60), (501, 60), (502, 30), (503, 30), (504, 30)])
def test_call_that_the_gateway_has_lost_is_billed_up_to_its_own_last_response(tmp_path, status, billed_s):
    flow = Flow(tmp_path)
    flow._world = World(tmp_path, pinging_policy, dialogs=DialogSettings(enabled=True, capacity=16))
    FakeGateways({"carriers": {"members": {"north": {"uri": "sip:192.0.2.50"}}}}, {}).install(flow.world)
    flow.run(["phone alice 192.0.2.1:5060", "phone north 192.0.2.50:5060"])
    flow.run(["request alice INVITE sip:4930123@example.com", "reply north 200", "ack alice"])
    for each in (200, status, 481):
        flow.run(["wait 30", "sweep", f"reply north {each} OPTIONS"])
    flow.run(["wait 1", "reply north 481 BYE"])
    (record,) = records(flow.world.dialog_table)
    assert build_cdr(record)["duration"] == billed_s
