"""Transfers in calls whose callee knows another Call-ID, and neither side the other."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.sip.header_ids import CONTACT
from tests.scenarios.flow import Flow

POLICIES = {  # and who knows another Call-ID than the caller's
    "hides_and_transfers": {"bob", "carol"},
    "stands_and_transfers": {"bob", "carol"},
    "stands_before_bob": {"bob"},
    "stands_before_carol": {"carol"},
}
SET_UP = (
    "phone carrier 198.51.100.7:5060 user=49301234567",
    "registered bob 192.0.2.2:5060",
    "registered carol 192.0.2.3:5060",
    'invite carrier bob from="<sip:49301234567@carrier.example>;tag=a" call_id=x',
    "reply bob 200",
    "ack carrier",
)
MOVED = (
    ('reply carol 200 headers="Content-Type: application/sdp" body=offer', "carrier <- INVITE"),
    ('reply carrier 200 headers="Content-Type: application/sdp" body=answer', "carol <- ACK"),
)
JOINED = (
    ("dialog carrier INFO", "carol <- INFO"),
    ("reply carol 200 INFO", "carrier <- 200"),
    ("dialog carol INFO", "carrier <- INFO"),
    ("reply carrier 200 INFO", "carol <- 200"),
    ("bye carol", "carrier <- BYE"),
)


@pytest.fixture(params=POLICIES)
def policy(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def expect(flow: Flow, *steps: tuple[str, str]) -> None:
    """Run each line, and find what has to come of it."""
    for line, wanted in steps:
        printed = flow.run([line, "wait 0"])
        assert any(wanted in each for each in printed), (line, printed)


def numbers_rise(flow: Flow) -> None:
    """Each phone gets what it may not refuse for its numbers or tags (RFC 3261 §12.2.2)."""
    for phone in flow.phones.values():
        last: dict[bytes, int] = {}
        for message in phone.received:
            if message.is_request and message.method != "ACK":
                assert message.cseq > last.get(message.call_id, 0), (phone.name, message)
                last[message.call_id] = message.cseq
        calls = {(one.call_id, *sorted((one.from_tag, one.to_tag))) for one in phone.received}
        calls = {call for call in calls if call[1]}
        assert len(calls) == len({call_id for call_id, *_ in calls}), "one other side in each"


def known(flow: Flow, name: str) -> set[str]:
    """The Call-IDs that a phone has seen, but for its registration."""
    seen = {message.call_id.decode() for message in flow.phones[name].received}
    return {call_id for call_id in seen if not call_id.startswith("reg-")}


def test_blind(tmp_path: Path, policy: str) -> None:
    """Nobody hears of another Call-ID than his own."""
    flow = Flow(tmp_path)
    flow.run([f"world policy={policy} dialogs=100", *SET_UP])
    refer = 'dialog bob REFER cseq=70000 headers="Refer-To: <sip:carol@example.com>"'
    expect(flow, (refer, "carol <- INVITE"), *MOVED)
    expect(flow, ("reply bob 200 NOTIFY", "bob <- BYE"), *JOINED)
    numbers_rise(flow)
    assert known(flow, "carrier") == {"x"}
    assert len(known(flow, "carol")) == 1
    assert known(flow, "carol").isdisjoint(known(flow, "bob"))
    assert ("x" not in known(flow, "carol")) == ("carol" in POLICIES[policy])
    if "carol" in POLICIES[policy]:
        asked = (flow.phones["carol"].last(method) for method in ("INVITE", "INFO"))
        assert len({each.header(CONTACT) for each in asked}) == 1, "that of her own call"


def test_who_moves_in_his_answer_gets_the_ack_with_the_number_that_he_knows(tmp_path: Path) -> None:
    flow = Flow(tmp_path)
    flow.run(["world policy=stands_and_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f"{SET_UP[3]} cseq=70", *SET_UP[4:]])
    refer = 'dialog carrier REFER headers="Refer-To: <sip:carol@example.com>"'
    expect(flow, (refer, "carol <- INVITE"), (MOVED[0][0], "bob <- INVITE"))
    answer = MOVED[1][0].replace("carrier", "bob") + " contact=sip:new@192.0.2.2"
    expect(flow, (answer, "bob <- ACK sip:new@"))
    assert flow.phones["bob"].last("ACK").cseq == flow.phones["bob"].last("INVITE").cseq


def test_after_a_consultation(tmp_path: Path, policy: str) -> None:
    """Bob, who was called in both calls, names the first one as he knows it."""
    flow = Flow(tmp_path)
    flow.run([f"world policy={policy} dialogs=100", *SET_UP])
    named = flow.phones["bob"].call_id
    other = flow.phones["bob"].remote.partition(";tag=")[2]
    flow.run(["invite carol bob call_id=y", "reply bob 200", "ack carol"])
    replaces = f"{named}%3Bto-tag%3D{other}%3Bfrom-tag%3Dbob"
    refer_to = f"<sip:49301234567@example.com?Replaces={replaces}>"
    refer = f'dialog bob REFER cseq=70000 headers="Refer-To: {refer_to}"'
    offer, answer = (f'headers="Content-Type: application/sdp" body={what}' for what in "oa")
    expect(
        flow,
        (refer, "carrier <- INVITE"),
        (f"reply carrier 200 {offer}", "carol <- INVITE"),
        (f"reply carol 200 {answer}", "carrier <- ACK"),
        ("again carrier 200", "carrier <- ACK"),  # it was lost
        *JOINED,
    )
    numbers_rise(flow)
    assert known(flow, "carrier") == {"x"}
    assert known(flow, "carol") == {"y"}


def test_who_was_asked_is_on_hold_if_nobody_comes(tmp_path: Path) -> None:
    """Until whoever has asked him talks to him again."""
    flow = Flow(tmp_path)
    flow.run(["world policy=hides_and_transfers dialogs=100", *SET_UP])
    named = flow.phones["bob"].call_id
    other = flow.phones["bob"].remote.partition(";tag=")[2]
    flow.run(["invite carol bob call_id=y", "reply bob 200", "ack carol"])
    replaces = f"{named}%3Bto-tag%3D{other}%3Bfrom-tag%3Dbob"
    refer_to = f"<sip:49301234567@example.com?Replaces={replaces}>"
    offer = 'headers="Content-Type: application/sdp" body="m=audio 4000 RTP/AVP 0"'
    expect(
        flow,
        (f'dialog bob REFER cseq=70000 headers="Refer-To: {refer_to}"', "carrier <- INVITE"),
        (f"reply carrier 200 {offer}", "carol <- INVITE"),
        ("reply carol 488", "carrier <- ACK"),
    )
    assert b"a=inactive" in flow.phones["carrier"].last("ACK").body


def test_both_keep_their_sessions(tmp_path: Path) -> None:
    """Who is joined gets the refreshes that each was promised before."""
    flow = Flow(tmp_path)
    timer = "Allow: INVITE, UPDATE|Supported: timer|Session-Expires"
    flow.run(["world policy=stands_and_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob call_id=x headers="{timer}: 600;refresher=uas"'])
    flow.run([f'reply bob 200 headers="{timer}: 300;refresher=uas"', "ack carrier"])
    offer = f'body=o headers="Content-Type: application/sdp|{timer}: 800;refresher=uac"'
    expect(
        flow,
        ('dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "carol <- INVITE"),
        (f"reply carol 200 {offer}", "carrier <- INVITE"),
        MOVED[1],
        ("reply bob 200 NOTIFY", "bob <- BYE"),
    )
    flow.run(["reply bob 200 BYE", "wait 301"])
    expect(flow, ("sweep", "carrier <- UPDATE"))
    flow.run(["reply carrier 200 UPDATE", "wait 100"])
    expect(flow, ("sweep", "carol <- UPDATE"))


@pytest.mark.parametrize("kind", ["hides", "stands"])
def test_a_media_server_does_not_see_who_waits(tmp_path: Path, kind: str) -> None:
    flow = Flow(tmp_path)
    flow.run(
        [f"world policy={kind}_and_plays_music dialogs=100", "phone moh 192.0.2.9:5060", *SET_UP]
    )
    expect(flow, ('dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "moh <- INVITE"))
    invite = flow.phones["moh"].last("INVITE")
    assert b"198.51.100.7" not in invite.data
    assert [name.startswith(b"B2B.") for name in (invite.from_tag, invite.call_id)] == [
        kind == "stands"
    ] * 2


@pytest.mark.parametrize("death", [[], ["forget"]])
@pytest.mark.parametrize(("asker", "other"), [("carrier", "carol"), ("carol", "carrier")])
def test_what_one_joined_side_asks_refreshes_both_sessions(
    tmp_path: Path, asker: str, other: str, death: list[str]
) -> None:
    """RFC 4028 §7.4: who has answered a re-INVITE counts his time from there."""
    flow = Flow(tmp_path)
    asks, answers = (
        f"Supported: timer|Session-Expires: 600;refresher={who}" for who in ("uac", "uas")
    )
    said = f'body=o headers="Content-Type: application/sdp|{answers}"'
    flow.run(["world policy=stands_and_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob call_id=x headers="{asks}"', *SET_UP[4:]])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "wait 0"])
    flow.run([f"reply carol 200 {said}", "wait 0", f"reply carrier 200 {said}", "wait 0"])
    flow.run(["reply bob 200 NOTIFY", "reply bob 200 BYE", "wait 290"])
    flow.run([f'dialog {asker} INVITE headers="{asks}"', *death])
    flow.run([f"reply {other} 200 {said.replace('600', '900')}", f"ack {asker}"])
    assert flow.run(["wait 290", "sweep"])[1:] == []
    flow.run([f'dialog {asker} UPDATE headers="{asks.replace("600", "2000")}"'])
    assert flow.run(["wait 577", "sweep"])[1:] == []
    assert f"{other} <- BYE" in " ".join(flow.run(["wait 1", "sweep"]))


@pytest.mark.parametrize("death", [[], ["forget"]])
@pytest.mark.parametrize(
    ("called", "asker", "other"), [("carol", "carrier", "carol"), ("bob", "carol", "carrier")]
)
def test_a_session_is_refreshed_from_a_call_that_has_none(
    tmp_path: Path, called: str, asker: str, other: str, death: list[str]
) -> None:
    """Who asks hears nothing of it: nobody would refresh a session of his."""
    flow = Flow(tmp_path)
    asks = "Supported: timer|Session-Expires: 600;refresher=uac"
    plain = 'body=o headers="Content-Type: application/sdp"'
    timed = plain[:-1] + '|Require: timer|Session-Expires: 600;refresher=uas"'
    said = {asker: plain, other: timed}
    flow.run([f"world policy=stands_before_{called} dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob call_id=x headers="{asks}"', *SET_UP[4:]])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "wait 0"])
    flow.run([f"reply carol 200 {said['carol']}", "wait 0"])
    flow.run([f"reply carrier 200 {said['carrier']}", "wait 0", "reply bob 200 NOTIFY"])
    flow.run(["reply bob 200 BYE", "wait 290", f'dialog {asker} INVITE headers="{asks}"', *death])
    answer = flow.run(["show Session-Expires Require", f"reply {other} 200 {timed}"])
    assert answer == [f"{asker} <- 200 Answer (INVITE)"]
    assert flow.run([f"ack {asker}", "wait 567", "sweep"])[2:] == []
    assert f"{other} <- BYE" in " ".join(flow.run(["wait 1", "sweep"]))


@pytest.mark.parametrize(
    ("refresher", "said", "seconds", "then"),
    [
        ("uac", "Session-Expires: 500;refresher=uas", 468, "BYE"),
        ("uac", "Subject: no timer any more", 5_000, ""),
        ("uas", "Session-Expires: 500;refresher=uac", 250, "UPDATE"),
        ("uas", "Subject: it is left to us", 300, "UPDATE"),
    ],
)
def test_the_session_of_who_is_moved_counts_from_there(
    tmp_path: Path, refresher: str, said: str, seconds: int, then: str
) -> None:
    """Any re-INVITE is a refresh, and one without a word of it ends the timer (RFC 4028 §7)."""
    flow = Flow(tmp_path)
    asks = f"Allow: UPDATE|Supported: timer|Session-Expires: 600;refresher={refresher}"
    flow.run(["world policy=stands_and_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob call_id=x headers="{asks}"', *SET_UP[4:], "wait 290"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>|Refer-Sub: false"'])
    flow.run(["wait 0", MOVED[0][0], "wait 0"])
    turned = b"600;refresher=" + (b"uas" if refresher == "uac" else b"uac")
    assert flow.phones["carrier"].last("INVITE").named(b"Session-Expires") == [turned]
    flow.run([f'reply carrier 200 body=a headers="Content-Type: application/sdp|{said}"'])
    assert flow.run(["reply bob 200 BYE", f"wait {seconds - 1}", "sweep"])[1:] == []
    heard = [line.split()[2] for line in flow.run(["wait 1", "sweep"]) if "carrier <-" in line]
    assert heard == then.split()


def test_a_callee_who_is_to_be_moved_is_refreshed_as_well(tmp_path: Path) -> None:
    flow = Flow(tmp_path)
    timer = "Allow: UPDATE|Supported: timer|Session-Expires: 120;refresher=uac"
    flow.run(["world policy=stands_and_transfers dialogs=100", *SET_UP[:3]])
    flow.run(["request bob INVITE sip:49301234567@198.51.100.7"])
    flow.run([f'reply carrier 200 headers="{timer}"', "ack bob", "wait 50"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>|Refer-Sub: false"'])
    flow.run(["wait 0", "reply carol 180", "wait 10"])
    expect(flow, ("sweep", "carrier <- UPDATE"))


def test_a_refresh_that_has_crossed_the_callers_comes_again_soon(tmp_path: Path) -> None:
    flow = Flow(tmp_path)
    timer = "Allow: UPDATE|Supported: timer|Session-Expires: 120;refresher=uas"
    flow.run(["world policy=stands_and_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob headers="{timer}"', *SET_UP[4:]])
    for seconds in (60, 5):
        flow.run([f"wait {seconds}"])
        expect(flow, ("sweep", "carrier <- UPDATE"))
        flow.run(["reply carrier 491 UPDATE"])


def test_a_session_is_refreshed_while_the_new_party_rings(tmp_path: Path) -> None:
    """That of who is to be moved; who transfers may be gone."""
    flow = Flow(tmp_path)
    timer = "Allow: UPDATE|Supported: timer|Session-Expires: 120;refresher="
    flow.run(["world policy=stands_and_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob headers="{timer}uas"', f'reply bob 200 headers="{timer}uac"'])
    flow.run(["ack carrier", "wait 50"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>|Refer-Sub: false"'])
    assert flow.run(["wait 0", "reply carol 180", "bye bob", "wait 9", "sweep"])[3:] == []
    for seconds in (1, 60):
        (refresh,) = flow.run([f"wait {seconds}", "sweep"])[1:]
        assert refresh.startswith("carrier <- UPDATE")
        assert flow.run(["reply carrier 200 UPDATE", "sweep"])[1:] == []
    expect(flow, *MOVED)


@pytest.mark.parametrize("policy", ["hides_and_transfers", "stands_and_transfers"])
def test_another_phone_than_who_transfers_has_consulted(tmp_path: Path, policy: str) -> None:
    """The server cannot join that call: the new party is told to replace it, by its own names."""
    flow = Flow(tmp_path)
    flow.run([f"world policy={policy} dialogs=100", *SET_UP, "registered dave 192.0.2.4:5060"])
    flow.run(["invite dave carol call_id=y", "reply carol 200", "ack dave"])
    dave, carol = flow.phones["dave"], flow.phones["carol"]
    own, other = (each.partition(";tag=")[2] for each in (dave.local, dave.remote))
    refer_to = f"<{dave.peer}?Replaces=y%3Bto-tag%3D{other}%3Bfrom-tag%3D{own}>"
    there = f"{carol.call_id};to-tag=carol;from-tag={carol.remote.partition(';tag=')[2]}"
    expect(flow, (f'dialog bob REFER headers="Refer-To: {refer_to}"', "carol <- INVITE"))
    assert carol.last("INVITE").named(b"Replaces") == [there.encode()]
    expect(flow, *MOVED, ("reply bob 200 NOTIFY", "bob <- BYE"), *JOINED)


@pytest.mark.parametrize("times", [1, 2])
def test_to_a_contact_that_is_hidden_in_itself(tmp_path: Path, times: int) -> None:
    """As calls without a record show it. Hidden twice it leads here again, as for any request."""
    (tmp_path / "before").mkdir()
    before, contact = Flow(tmp_path / "before"), "sip:carol@192.0.2.3:5060"
    before.run(["world policy=hides", *SET_UP[:3]])
    for _ in range(times):
        before.run(["invite bob carol", f"reply carol 200 contact={contact}", "ack bob"])
        contact, behind = before.phones["bob"].peer, contact
    flow = Flow(tmp_path)
    flow.run(["world policy=hides_and_transfers dialogs=100", *SET_UP])
    refer = f'dialog bob REFER headers="Refer-To: <{contact}>"'
    expect(flow, (refer, f"<- INVITE {behind[:20]}"))
    assert len(flow.world.dialog_table.scan(0, 9)[0]) == 2
    flow.run(["reply bob 200 NOTIFY", "wait 40"])
    assert flow.phones["bob"].last("NOTIFY").body.startswith(b"SIP/2.0 408 ")


@pytest.mark.parametrize("death", [[], ["forget"]])
def test_the_answer_to_an_update_of_ours_counts(tmp_path: Path, death: list[str]) -> None:
    """With a shorter session, and another Contact."""
    flow = Flow(tmp_path)
    timer = "Allow: UPDATE|Supported: timer|Session-Expires: 600;refresher=uas"
    flow.run(["world policy=stands_and_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob headers="{timer}"', *SET_UP[4:], "wait 300"])
    expect(flow, ("sweep", "carrier <- UPDATE"))
    said = 'headers="Session-Expires: 100;refresher=uac" contact=sip:new@198.51.100.7'
    flow.run([*death, f"reply carrier 200 UPDATE {said}", "wait 50"])
    expect(flow, ("sweep", "carrier <- UPDATE sip:new@"))


def ringing(folder: Path, method: str, policy: str = "stands_and_transfers") -> Flow:
    """Bob, who leaves the refreshes to us, has transferred; in ten seconds one is due."""
    flow = Flow(folder)
    lines = f"Content-Type: application/sdp|Allow: {method}|Session-Expires: 120;refresher=uac"
    flow.run([f"world policy={policy} dialogs=100", "phone moh 192.0.2.9:5060", *SET_UP[:3]])
    flow.run([f'{SET_UP[3]} headers="Content-Type: application/sdp" body=carrier'])
    flow.run([f'reply bob 200 headers="{lines}" body=bob', "ack carrier", "wait 50"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>|Refer-Sub: false"'])
    flow.run(["wait 0", "reply carol 180"])
    return flow


@pytest.mark.parametrize(("method", "body"), [("UPDATE", b""), ("INVITE", b"carrier")])
def test_who_transfers_and_stays_is_refreshed_while_it_rings(
    tmp_path: Path, method: str, body: bytes
) -> None:
    """He gets his call back if nobody answers."""
    flow = ringing(tmp_path, method)
    for seconds in (10, 60):
        (refresh,) = flow.run([f"wait {seconds}", "sweep"])[1:]
        assert refresh.startswith(f"bob <- {method}")
        assert flow.phones["bob"].last(method).body == body
        flow.run([f"reply bob 200 {method}"])
    expect(flow, *MOVED)


@pytest.mark.parametrize("steps", range(3))
def test_who_transfers_and_knows_the_call_no_more_has_left(tmp_path: Path, steps: int) -> None:
    """The others talk all the same."""
    flow = ringing(tmp_path, "UPDATE")
    flow.run(["wait 10"])
    expect(flow, ("sweep", "bob <- UPDATE"), *MOVED[:steps])
    flow.run(["reply bob 481 UPDATE"])
    expect(flow, *MOVED[steps:], *JOINED)


def test_no_refresh_takes_who_transfers_off_hold(tmp_path: Path) -> None:
    flow = ringing(tmp_path, "INVITE", "stands_and_plays_music")
    said = 'headers="Content-Type: application/sdp" body="m=audio 4000 RTP/AVP 0"'
    flow.run([f"reply moh 200 {said}", "wait 0", f"reply carrier 200 {said}", "wait 1"])
    hold = flow.phones["bob"].last("INVITE")
    flow.run(["wait 10", "sweep"])
    assert flow.phones["bob"].last("INVITE").data == hold.data
    flow.run([f"reply bob 200 {said}", "wait 60", "sweep"])
    refresh = flow.phones["bob"].last("INVITE")
    assert (refresh.cseq, refresh.body) == (hold.cseq + 1, hold.body)
