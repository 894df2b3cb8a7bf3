"""While a peer is missing, a timeout ends no call, because the peer may have got the response."""

from __future__ import annotations

from pathlib import Path

import pytest

import sipherd
from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.encoding.layout import LEG_FLAG_GATEWAY
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.rules import DialogTrackingSettings
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC, PEERS_RESYNC_PENDING, SharedClusterState
from tests.support.calls.bench import records
from tests.support.calls.flow import Flow
from tests.support.calls.world import World
from tests.support.cluster.peer_states import set_peer_state
from workers.settings.storage import DialogSettings


async def pinging_policy(request: sipherd.Request) -> None:
    if not request.in_dialog:
        request.create_dialog("p")
    request.relay()


def answered_call(directory: Path, peer_state: int) -> Flow:
    settings = DialogSettings.model_validate({"enabled": True, "capacity": 16})
    flow, page = Flow(directory), SharedClusterState.create(None, 1)
    set_peer_state(page, peer_state)
    flow._world = World(directory, pinging_policy, dialogs=settings, cluster=page)
    flow.world.worker.dialog_tracker.store.rules = DialogTrackingSettings(replicated=True)
    flow.world.worker.features[CallTracker].forks.stores_sdp = False  # or both parties would have to respond 481
    flow.run(["phone alice 192.0.2.1:5060", "phone bob 192.0.2.2:5060"])
    flow.run(["request alice INVITE sip:bob@192.0.2.2", "reply bob 200"])
    return flow


@pytest.mark.parametrize("peer_state", [PEERS_IN_SYNC, PEERS_RESYNC_PENDING])
@pytest.mark.parametrize(
    ("steps", "reason", "is_timeout"),
    [
        (["ack alice", "wait 30", "sweep", "wait 30", "sweep", "wait 33"], "Ping Timeout", True),
        (["ack alice", "wait 30", "sweep", "reply bob 481 OPTIONS", "wait 1"], "Ping Timeout", False),
        (["wait 61", "sweep"], "Setup Timeout", True),
    ],
)
def test_only_a_response_ends_a_call_during_the_wait(tmp_path, peer_state, steps, reason, is_timeout):
    flow = answered_call(tmp_path, peer_state)
    flow.run(steps)
    (record,) = records(flow.world.dialog_table)
    assert record.end_reason_text == ("" if is_timeout and peer_state else reason)


@pytest.mark.parametrize(
    ("steps", "inferred"),
    [
        (["wait 61", "sweep", "reply bob 200 BYE"], None),
        (["wait 61", "sweep", "reply bob 481 BYE"], ["end"]),
        (["ack alice", "wait 30", "sweep", "reply bob 481 OPTIONS", "wait 1", "reply bob 200 BYE"], ["end"]),
    ],
)
def test_accepted_bye_confirms_the_end_unless_a_party_was_gone_before(tmp_path, steps, inferred):
    flow = answered_call(tmp_path, PEERS_IN_SYNC)
    flow.run(steps)
    (record,) = records(flow.world.dialog_table)
    assert (record.ended_ms > 0, build_cdr(record).get("inferred")) == (True, inferred)


@pytest.mark.parametrize(("is_gateway", "bye_status", "seconds"), [(False, 481, 30), (False, 200, 93), (True, 481, 93)])
def test_call_that_neither_phone_has_is_billed_until_the_first_missed_ping(tmp_path, is_gateway, bye_status, seconds):
    def assign_role(call):
        callee = call.callees[0]
        callee.flags = callee.flags & ~LEG_FLAG_GATEWAY | LEG_FLAG_GATEWAY * is_gateway
        return True

    flow = answered_call(tmp_path, PEERS_IN_SYNC)
    flow.run(["ack alice"])
    flow.world.worker.dialog_tracker.get_dialog(records(flow.world.dialog_table)[0].key).update(assign_role)
    flow.run(["wait 30", "sweep", "wait 30", "sweep", "wait 33", f"reply alice {bye_status} BYE"])
    assert build_cdr(records(flow.world.dialog_table)[0])["duration"] == pytest.approx(seconds, abs=1)


def test_pending_bye_takes_precedence_over_a_missing_ack(tmp_path):
    flow = answered_call(tmp_path, PEERS_IN_SYNC)
    flow.run(["wait 59", "bye bob", "wait 2", "sweep", "reply alice 200 BYE"])
    assert records(flow.world.dialog_table)[0].end_reason_text == "Upstream BYE"


def test_481_ends_no_call_in_a_split_brain(tmp_path):
    flow = answered_call(tmp_path, PEERS_RESYNC_PENDING)
    flow.run(["ack alice", "wait 30", "sweep"])
    DialogReplicationTimestamps(flow.world.dialog_table).record_split_brain_evidence(flow.world.worker.wall_ms)
    flow.run(["reply bob 481 OPTIONS", "wait 1"])
    assert [record.ended_ms for record in records(flow.world.dialog_table)] == [0]
