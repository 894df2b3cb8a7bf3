"""A call that ended while the server was stopped, as during a rollback, is not billed up to its timeout."""

from __future__ import annotations

import pytest

from proxy.api.request import Request
from proxy.dialog.call_detail import build_cdr
from proxy.dialog.outage import Outage
from tests.support.calls.bench import records
from tests.support.calls.flow import Flow
from tests.support.calls.world import World
from workers.settings.storage import DialogSettings


async def tracking_policy(request: Request) -> None:
    if not request.in_dialog:
        request.create_dialog("B", timeout=100)
    request.relay()


@pytest.mark.parametrize(("status", "seconds"), [(None, 5), (481, 5), (200, 105)])
def test_call_is_billed_until_the_outage_unless_a_party_still_has_it(tmp_path, status, seconds):
    flow = Flow(tmp_path)
    world = flow._world = World(tmp_path, tracking_policy, dialogs=DialogSettings(enabled=True, capacity=16))
    flow.run(["phone alice 192.0.2.1:5060", "phone bob 192.0.2.2:5060"])
    flow.run(["request alice INVITE sip:bob@192.0.2.2", "reply bob 200", "ack alice", "wait 5"])
    Outage(world.dialog_table).note_running(world.worker.wall_ms)
    flow.run(["wait 100"])
    Outage(world.dialog_table).on_server_start(world.worker.wall_ms)
    flow.run(["sweep", *([f"reply alice {status} BYE", f"reply bob {status} BYE"] if status else ["wait 33"])])
    (record,) = records(world.dialog_table)
    assert round(build_cdr(record)["duration"]) == seconds
