"""OpenSIPS-compatible b2b_* commands, which bridge a call leg to another party."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from loadtests.nodes.servers import ServerFailed, Sipherd, wait_until
from loadtests.phones.party import AutoReplyUserAgent
from loadtests.phones.phone import Phone
from loadtests.reliability.ledger.agent import Leg
from tests.e2e.conftest import run_server
from tests.e2e.worker_crash import WorkerCrash
from tests.support.servers.transfers import expect_bridged

pytestmark = pytest.mark.ours


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sipherd]:
    yield from run_server(tmp_path_factory.mktemp("server"), settings="[dialog]\nenabled = true\n")


@pytest.fixture
def phones(party) -> Callable[[str], list[AutoReplyUserAgent]]:
    """A factory of three registered phones."""

    def make(mark: str) -> list[AutoReplyUserAgent]:
        parties = [party(name + mark) for name in ("ann", "bob", "c")]
        for phone in parties:
            phone.register()
        return parties

    return make


@pytest.fixture
def phones_in_call(phones) -> Callable[[str], tuple[list[AutoReplyUserAgent], Leg]]:
    """A factory of three registered phones, with a call from the first to the second."""

    def make(mark: str) -> tuple[list[AutoReplyUserAgent], Leg]:
        parties = phones(mark)
        return parties, parties[0].establish_call_with_party(parties[1])[0]

    return make


def bridge(server: Sipherd, call: str, to: str, **params: int) -> None:
    assert server.ctl("b2b_bridge", dialog_id=call, new_uri=to, **params) == "OK"


def end(server: Sipherd, call: str) -> None:
    assert server.ctl("b2b_terminate_call", key=call) == "OK"


def session(server: Sipherd, party: AutoReplyUserAgent) -> dict:
    """Return the b2b_list entry of the session that includes a party."""
    sessions = server.ctl("b2b_list")["Tuples"]
    return next(entry for entry in sessions if party.user in str(entry["BRIDGE_ENTITIES"]))


def test_leg_can_be_bridged_repeatedly(sipherd, phones_in_call):
    (ann, bob, carl), dialog = phones_in_call("-again")
    bridge(sipherd, dialog.call_id, f"sip:{carl.user}@example.com")
    carl.expect("INVITE", "m=audio")
    carl.expect("ACK")
    ann.expect("INVITE", "m=audio")
    bob.expect("BYE")
    assert not bob.received_requests("NOTIFY")
    ann.wait_until_bridged(dialog, carl)

    expect_bridged(sipherd, carl)
    entry = session(sipherd, carl)
    first, second = entry["BRIDGE_ENTITIES"]
    assert (entry["state"], first["type"], second["type"]) == (4, 0, 1)
    assert (first["key"], second["key"]) == (second["peer"], first["peer"])

    # Now Carl stays in the call and Ann is replaced.
    (dora, emil, _), other_dialog = phones_in_call("-other")
    bridge(sipherd, entry["key"], f"sip:{dora.user}@example.com", flag=1)
    dora.expect("INVITE", "m=audio")  # Carl's stored SDP is the offer
    dora.expect("ACK")
    ann.expect("BYE")
    dora.wait_until_bridged(dora.wait_for_incoming_dialog(), carl)

    end(sipherd, session(sipherd, carl)["key"])
    dora.expect("BYE")
    carl.expect("BYE")
    dora.wait_until_bridged(other_dialog, emil)  # Dora's other call continues


def test_original_call_continues_if_bridge_target_fails(sipherd, phones_in_call):
    (ann, bob, _), dialog = phones_in_call("-alone")
    bridge(sipherd, dialog.call_id, "sip:nobody@example.com")
    assert wait_until(lambda: not sipherd.ctl("b2b_list")["Tuples"], 10.0)
    ann.wait_until_bridged(dialog, bob)
    assert not ann.received_requests("BYE") + bob.received_requests("BYE")


def test_ringing_bridge_target_is_cancelled_when_call_ends(sipherd, phones_in_call):
    (ann, bob, _), dialog = phones_in_call("-early")
    with Phone("dora", (sipherd.host, sipherd.port)) as dora:
        dora.register()
        bridge(sipherd, dialog.call_id, "sip:dora@example.com")
        dora.respond(dora.expect(method="INVITE"), 180, "Ringing")
        with pytest.raises(ServerFailed, match="already in progress"):
            bridge(sipherd, dialog.call_id, "sip:nobody@example.com")
        assert session(sipherd, ann)["state"] == 3
        end(sipherd, dialog.call_id)
        dora.expect(method="CANCEL")
    ann.expect("BYE")
    bob.expect("BYE")


def test_invalid_bridge_parameters_are_rejected(sipherd, phones_in_call):
    _, dialog = phones_in_call("-refused")
    for uri in ("carl", "tel:123", "sip:carl@example.com\r\nX: y", "sip:c@example.com?Replaces=1"):
        with pytest.raises(ServerFailed, match="Invalid uri"):
            bridge(sipherd, dialog.call_id, uri)
    with pytest.raises(ServerFailed, match="Invalid 'flag'"):
        bridge(sipherd, dialog.call_id, "sip:carl@example.com", flag=2)
    for name in ("nobody", "a;b;c"):
        with pytest.raises(ServerFailed, match="B2B session not found"):
            end(sipherd, name)


def connect(server: Sipherd, first: AutoReplyUserAgent, second: AutoReplyUserAgent) -> None:
    entities = [f"{party.user},sip:{party.user}@example.com" for party in (first, second)]
    params = {"scenario_id": "desk", "entity1": entities[0], "entity2": entities[1] + ",Ann"}
    assert server.ctl("b2b_trigger_scenario", **params, context=["ticket=17"]) == "OK"


# The first party is called and waits; then the second is called and the first gets its offer.
CONNECT_STEPS = [
    ("ann", "before", "INVITE"),
    ("ann", "after", "INVITE"),
    ("ann", "before", "ACK a=inactive"),
    ("c", "before", "INVITE"),
    ("c", "after", "INVITE"),
    ("ann", "before", "INVITE m=audio"),
    ("ann", "after", "INVITE m=audio"),
    ("c", "before", "ACK"),
    ("nobody", "", ""),
]


@pytest.mark.parametrize(("party_name", "when", "trigger"), CONNECT_STEPS)
def test_trigger_scenario_connects_two_parties(sipherd, phones, party_name, when, trigger):
    """The parties are connected even if all workers are killed at any one step."""
    ann, _, carl = phones(f"-start-{CONNECT_STEPS.index((party_name, when, trigger))}")
    crash = WorkerCrash(sipherd, ann if party_name == "ann" else carl, when, trigger) if when else None
    connect(sipherd, ann, carl)
    invite = carl.expect("INVITE", "m=audio")  # with Ann's SDP
    assert invite.get("From").startswith(f'"Ann" <sip:{ann.user}@example.com>')
    carl.expect("ACK")
    if crash is not None:
        crash.wait()
    ann.wait_until_bridged(ann.wait_for_incoming_dialog(), carl)
    carl.end_call(carl.wait_for_incoming_dialog(), ann)
    assert [len(phone.received_requests("INVITE")) for phone in (ann, carl)] == [2, 1]


def test_first_party_gets_bye_if_second_party_fails(sipherd, phones):
    ann, *_ = phones("-waits")
    first, second = f"ann,sip:{ann.user}@example.com", "nobody,sip:nobody@example.com"
    params = {"scenario_id": "desk", "entity1": first, "entity2": second}
    assert sipherd.ctl("b2b_trigger_scenario", **params) == "OK"
    ann.expect("ACK", "a=inactive")
    ann.expect("BYE")


STEPS = [
    ("c", "before", "INVITE"),  # the transfer target is called
    ("c", "after", "INVITE"),  # the transfer target has answered
    ("ann", "before", "INVITE"),  # the remaining party gets the offer
    ("ann", "after", "INVITE"),  # the remaining party has answered
    ("c", "before", "ACK"),  # the legs are bridged
    ("bob", "before", "BYE"),  # the replaced party gets a BYE
]


@pytest.mark.parametrize(("party_name", "when", "trigger"), STEPS)
def test_bridging_survives_worker_crash_at_each_step(sipherd, phones_in_call, party_name, when, trigger):
    """All workers are killed at the given step."""
    parties, dialog = phones_in_call(f"-{STEPS.index((party_name, when, trigger))}")
    ann, bob, carl = parties
    crash = WorkerCrash(sipherd, parties[["ann", "bob", "c"].index(party_name)], when, trigger)
    bridge(sipherd, dialog.call_id, f"sip:{carl.user}@example.com")
    carl.expect("INVITE", "m=audio")
    carl.expect("ACK")
    bob.expect("BYE")
    crash.wait()
    assert len(carl.received_requests("INVITE")) == 1
    ann.wait_until_bridged(dialog, carl)
    end(sipherd, dialog.call_id)
    ann.expect("BYE")
    carl.expect("BYE")
