"""A call that ended while the server was stopped, as during a rollback, is not billed up to its timeout."""

from __future__ import annotations

import pytest

import sipherd
from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.billing.last_seen import store_last_seen
from proxy.dialog.billing.outage import Outage
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.rules import DialogTrackingSettings
from tests.support.calls.bench import records
from tests.support.calls.flow import Flow
from tests.support.calls.world import World
from workers.settings.storage import DialogSettings


async def tracking_policy(request: sipherd.Request) -> None:
    if not request.in_dialog:
        request.create_dialog("B", timeout=100)
    request.relay()


def talk(tmp_path, seconds):
    """Return a flow with a call that has lasted so long, and its world."""
    flow = Flow(tmp_path)
    world = flow._world = World(tmp_path, tracking_policy, dialogs=DialogSettings(enabled=True, capacity=16))
    flow.run(["phone alice 192.0.2.1:5060", "phone bob 192.0.2.2:5060"])
    flow.run(["request alice INVITE sip:bob@192.0.2.2", "reply bob 200", "ack alice", f"wait {seconds}"])
    return flow, world


def stop_server(flow, world, seconds):
    Outage(world.dialog_table).note_running(world.worker.wall_ms)
    flow.run([f"wait {seconds}"])
    Outage(world.dialog_table).on_server_start(world.worker.wall_ms)


def load_call(world):
    (record,) = records(world.dialog_table)
    return world.worker.dialog_tracker.get_dialog(record.key)


def time_out(flow, world, status):
    """Let the server end the call, with this response to its BYEs. Return the billed seconds."""
    flow.run(["sweep", *([f"reply alice {status} BYE", f"reply bob {status} BYE"] if status else ["wait 33"])])
    return round(build_cdr(load_call(world).record())["duration"])


BILLS = [(None, 5), (481, 5), (200, 105)]


@pytest.mark.parametrize(("status", "seconds"), BILLS)
def test_call_is_billed_until_the_outage_unless_a_party_still_has_it(tmp_path, status, seconds):
    flow, world = talk(tmp_path, 5)
    stop_server(flow, world, 100)
    assert time_out(flow, world, status) == seconds


@pytest.mark.parametrize(("is_confirmed", "seconds"), [(False, 5), (True, 65)])
def test_later_outage_does_not_prolong_a_call_that_no_party_has_confirmed(tmp_path, is_confirmed, seconds):
    flow, world = talk(tmp_path, 5)
    stop_server(flow, world, 20)
    load_call(world).update(Outage(world.dialog_table).mark_unverified)
    if is_confirmed:
        store_last_seen(load_call(world))
    flow.run(["wait 40"])
    stop_server(flow, world, 40)
    assert time_out(flow, world, 481) == seconds


@pytest.mark.parametrize(("has_peer_served", "seconds"), [(False, 5), (True, 105)])
def test_old_call_that_a_peer_brings_to_a_new_node_is_billed_until_its_last_activity(
    tmp_path, has_peer_served, seconds
):
    flow, world = talk(tmp_path, 5)
    store_last_seen(load_call(world))
    flow.run(["wait 100"])
    outage, now_ms = Outage(world.dialog_table), world.worker.wall_ms
    outage.record(0, now_ms)  # as a node does that starts without calls
    outage.on_peer_running_since(now_ms - 200_000 if has_peer_served else now_ms)
    assert time_out(flow, world, 481) == seconds


@pytest.mark.parametrize("is_foreign", [True, False])
@pytest.mark.parametrize(("status", "seconds"), BILLS)
def test_call_at_the_address_of_a_lost_peer_is_billed_until_that_loss(tmp_path, status, seconds, is_foreign):
    def move_to_peer(call):
        call.caller.socket = call.callees[0].socket = b"192.0.2.77:5060"
        return is_foreign

    flow, world = talk(tmp_path, 5)
    world.worker.dialog_tracker.store.rules = DialogTrackingSettings(replicated=True)
    load_call(world).update(move_to_peer)
    DialogReplicationTimestamps(world.dialog_table).on_dialogs_synced_with_peers(world.worker.wall_ms, 0, 0)
    flow.run(["wait 100"])
    assert time_out(flow, world, status) == (seconds if is_foreign else 105)
