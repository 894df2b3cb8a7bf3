"""A call follows its phone to another address, and no other device can take its leg."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from loadtests.nodes.tutorial import edit_step
from loadtests.reliability.ledger.agent import DOMAIN
from proxy.features.dialog_tracking.in_dialog.leg_guard import LegGuard
from tests.simulation.billing import node
from tests.simulation.billing.moves import GAP_S, MOVES
from tests.simulation.billing.node import ALICE, BOB
from tests.simulation.billing.simulation import FEATURES, LANDLINE, Scenario, Simulation
from tests.simulation.billing.sites import TRANSPORTS, Site

on_each_transport = pytest.mark.parametrize("transport", TRANSPORTS)
with_and_without_hiding = pytest.mark.parametrize("hiding", ["", "b2bua"])


@pytest.mark.parametrize("move", MOVES)
def test_every_feature_survives_moves_on_each_transport(tmp_path, move):
    for seed, (feature, transport) in enumerate(product(FEATURES, TRANSPORTS), 100 * [*MOVES].index(move)):
        scenario = Scenario.from_seed(seed)._replace(feature=feature, phone_transport=transport, trouble="", move=move)
        assert Simulation(scenario, tmp_path).run() == [], scenario


def start(directory, transport="udp", move="NAT rebinding", hiding="", feature="transferred in"):
    run = Simulation(Scenario(0, feature, hiding, transport, "nat", "udp", "public", "", "", move=move), directory)
    run.register()
    return run


def call_carrier(run, seconds=3, number=LANDLINE):
    """Return Alice's leg and the carrier's, which answers after two seconds."""
    near = run.alice.dial(number, DOMAIN)
    run.wait(seconds)
    return near, run.trunks[0].legs[-1]


def move(run, phone=None, registers=True, reinvites=False):
    run.moves.move(phone or run.alice, registers, reinvites)
    run.wait(0.2)


def reinvite(run, leg):
    statuses = []
    leg.agent.reinvite(leg, statuses.append)
    run.wait(0.2)
    return statuses


def keep_ringing(party):
    party.on_incoming_call = lambda leg, _: party.send_180_ringing(leg)


@on_each_transport
@pytest.mark.parametrize("method", ["INVITE", "BYE"])
def test_request_sent_during_the_gap_reaches_the_new_address(tmp_path, transport, method):
    run = start(tmp_path, transport)
    _, far = call_carrier(run)
    run.alice.is_offline, statuses = True, []
    far.agent.send_request(far, method, lambda status, _: statuses.append(status))
    run.wait(GAP_S)
    move(run)
    run.wait(2)
    assert statuses[-1] == 200


@on_each_transport
@pytest.mark.parametrize("flags", ["Pp", "Rr"])
@pytest.mark.parametrize(("offline_s", "survives"), [(55, True), (70, False)])
def test_grace_period_applies_to_a_phone_that_goes_silent(tmp_path, monkeypatch, transport, flags, offline_s, survives):
    policy = edit_step(node.build_policy(), "prepare", ('"Pp"', f'"{flags}"'))
    monkeypatch.setattr(node, "build_policy", lambda: policy)
    run = start(tmp_path, transport)
    _, far = call_carrier(run, seconds=301)  # the next ping is a second away
    run.alice.is_offline = True
    run.wait(offline_s)
    assert far.is_up == survives
    move(run)
    run.wait(400)
    assert far.is_up == survives


@on_each_transport
def test_cancel_reaches_a_phone_that_has_moved_while_ringing(tmp_path, transport):
    run = start(tmp_path, transport)
    keep_ringing(run.alice)
    far = run.trunks[1].dial(ALICE, run.trunks[1].site.server)
    run.wait(1)
    move(run)
    far.agent.cancel(far)
    run.wait(1)
    assert (run.alice.legs[0].end_cause, far.invite_final_status) == ("CANCEL", 487)


@on_each_transport
def test_untracked_call_follows_a_phone_behind_nat(tmp_path, transport):
    run = start(tmp_path, transport)
    near, far = call_carrier(run)
    for key, _ in run.node.list_dialogs():
        run.node.dialog_table.commit(key, run.node.dialog_table.read_with_cas_token(key)[1], None, 0, 0)
    move(run)
    far.agent.hang_up(far)
    run.wait(0.1)
    assert near.end_cause == "BYE"


@pytest.mark.parametrize("transport", ["tcp", "tls"])
def test_info_from_a_new_port_moves_a_phone_that_has_not_registered_yet(tmp_path, transport):
    run = start(tmp_path, transport)
    near, far = call_carrier(run)
    run.alice.connection = None
    run.alice.send_request(near, "INFO", lambda *_: None)
    run.wait(1)
    assert reinvite(run, far) == [200]


@pytest.mark.parametrize("kind", ["NAT rebinding", "handover"])
def test_latest_of_many_registrations_and_reinvites_decides(tmp_path, kind):
    run = start(tmp_path, "tls", kind)
    _, far = call_carrier(run)
    for registers in (True, False) * 3 + (True,) * 10:
        move(run, registers=registers, reinvites=not registers)
        run.wait(30)
    assert reinvite(run, far) == [200]


def test_other_device_that_reconnects_first_gets_nothing(tmp_path):
    run = start(tmp_path, "tls", "reconnect")
    _, far = call_carrier(run)
    run.network.disconnect(run.alice)
    run.moves.move_bystanders()
    run.wait(1)
    assert reinvite(run, far) == [480]
    move(run)
    assert reinvite(run, far) == [200]


@with_and_without_hiding
@pytest.mark.parametrize("number", [BOB, LANDLINE])
@pytest.mark.parametrize("method", ["INVITE", "UPDATE", "INFO"])
def test_caller_cannot_move_the_callees_leg_to_itself(tmp_path, hiding, number, method):
    run = start(tmp_path, hiding=hiding)
    near = run.alice.dial(number, DOMAIN)
    run.wait(3)
    far = run.list_connected_legs()[1]
    forged = replace(far, agent=run.alice)  # she may know all identifiers
    run.alice.send_request(forged, method, lambda *_: None, "Supported: timer\r\nSession-Expires: 1800\r\n")
    run.wait(1)
    run.alice.hang_up(near)
    run.wait(1)
    assert far.end_cause == "BYE"


def forge(run, leg, method):
    """Let Eve send a request in another party's leg, with her own password. Return its final status."""
    eve, statuses = run.moves.eve, []
    headers = f"Refer-To: <sip:{eve.user}@{DOMAIN}>\r\n" * (method == "REFER")
    eve.send_request(replace(leg, agent=eve), method, lambda status, _: statuses.append(status), headers)
    run.wait(1)
    return statuses[-1]


@pytest.mark.parametrize("feature", ["outgoing", "incoming", "transferred in", "parked"])
@with_and_without_hiding
@on_each_transport
def test_another_user_cannot_take_a_phones_leg(tmp_path, feature, hiding, transport):
    run = start(tmp_path, transport, hiding=hiding, feature=feature)
    run.set_up_call()
    near, far = run.list_connected_legs()
    seen = len(run.network.deliveries)
    assert [forge(run, near, method) for method in ("INVITE", "UPDATE", "REFER")] == [403] * 3
    assert {each.party for each in run.network.deliveries[seen:] if each.message.method != "OPTIONS"} == {run.moves.eve}
    move(run, near.agent, registers=False, reinvites=True)
    assert reinvite(run, far) == [200]


def test_another_user_behind_the_same_nat_cannot_take_a_leg(tmp_path):
    run = start(tmp_path, "tcp")
    near, far = call_carrier(run)
    own_connection, run.alice.connection, run.alice.user = run.alice.connection, None, run.moves.eve.user
    run.moves.eve = run.alice
    assert [forge(run, near, method) for method in ("INFO", "INVITE")] == [403] * 2
    run.alice.connection = own_connection
    assert reinvite(run, far) == [200]


def test_another_user_cannot_take_a_ringing_leg(tmp_path):
    run = start(tmp_path)
    keep_ringing(run.bob)
    run.alice.dial(BOB, DOMAIN)
    run.wait(1)
    assert forge(run, run.bob.legs[0], "UPDATE") == 403


@pytest.mark.parametrize(
    ("mode", "subnet", "statuses"),
    [("refuse", "198.51.100.", [403, 403]), ("relay", "198.51.100.", [200, 200]), ("refuse", "192.0.2.", [403, 200])],
    ids=["refuse", "relay", "sender in the gateway's subnet"],
)
def test_setting_decides_on_unknown_senders_for_a_phone_and_a_gateway(tmp_path, monkeypatch, mode, subnet, statuses):
    host, north = Site.host, node.TRUNK_HOSTS["north"]
    monkeypatch.setattr(
        Site, "host", lambda site, number: f"{subnet}{north}" if number == north else host(site, number)
    )
    run = start(tmp_path)
    run.node.worker.features[LegGuard].mode = mode
    run.bob.dial(LANDLINE, DOMAIN)
    near, _ = call_carrier(run)
    assert [forge(run, leg, "INVITE") for leg in (near, run.trunks[0].legs[0])] == statuses


@with_and_without_hiding
@pytest.mark.parametrize("feature", ["outgoing", "incoming", "transferred in", "local"])
@pytest.mark.parametrize("offline_s", [1, 58])
def test_phone_gets_the_bye_that_was_sent_while_its_connection_was_closed(tmp_path, hiding, feature, offline_s):
    run = start(tmp_path, "tls", "reconnect", hiding, feature.replace("local", "parked"))
    run.wait(1)  # Alice's second device has registered before the call
    run.alice.dial(BOB, DOMAIN) if feature == "local" else run.set_up_call()
    run.wait(3)
    near, far = run.list_connected_legs()
    run.network.disconnect(near.agent)
    far.agent.hang_up(far)
    run.wait(offline_s)
    move(run, near.agent)
    run.wait(10)
    assert near.end_cause == "BYE"
    longest_s = max(cdr["duration"] for cdr in run.node.cdrs)
    assert longest_s == pytest.approx(far.ended_at - far.final_response_at, abs=0.1)


def replaces(run, leg):
    ringing = next(
        each.message for each in run.network.deliveries if each.party is run.alice and each.message.status == 180
    )
    return f"Replaces: {leg.call_id};from-tag={leg.local_tag};to-tag={ringing.tag('to')}\r\nRequire: replaces\r\n"


@on_each_transport
@with_and_without_hiding
@pytest.mark.parametrize("has_replaces", [True, False])
def test_ringing_call_is_cancelled_when_its_caller_moves_and_calls_again(tmp_path, transport, hiding, has_replaces):
    run = start(tmp_path, transport, "handover", hiding)
    keep_ringing(run.trunks[0])
    near, _ = call_carrier(run)
    move(run)
    run.alice.dial(LANDLINE, DOMAIN, replaces(run, near) * has_replaces)
    run.wait(2)
    old, new = run.trunks[0].legs
    assert (old.end_cause, new.end_cause) == ("CANCEL", "")
    assert not new.invite.request.get("replaces") + new.invite.request.get("require")


@pytest.mark.parametrize("case", ["other user", "other device", "other number", "no move", "emergency"])
def test_ringing_call_stays_unless_its_own_device_replaces_it(tmp_path, case):
    run, number = start(tmp_path, move="handover"), "112" if case == "emergency" else LANDLINE
    keep_ringing(run.trunks[0])
    near, far = call_carrier(run, number=number)
    if case != "no move":
        move(run)
    caller = {"other user": run.bob, "other device": run.moves.second_device}.get(case, run.alice)
    caller.dial(number + "1" * (case == "other number"), DOMAIN, replaces(run, near) * (caller is not run.alice))
    run.wait(5)
    assert (len(run.trunks[0].legs), far.end_cause) == (2, "")


def test_contact_from_an_unlisted_host_of_the_carrier_is_logged(tmp_path):
    run = start(tmp_path, move="handover")
    _, far = call_carrier(run)
    move(run, far.agent, registers=False, reinvites=True)
    (fields,) = (fields for _, event, fields in run.node.log.events if event.startswith("Contact ignored"))
    assert (fields["source"].decode(), fields["contact"].decode()) == (f"{far.agent.host}:5060", far.agent.contact_uri)
