"""Transfers with topology hiding or in B2BUA mode, where the legs' Call-IDs differ."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.sip.header_ids import CONTACT
from tests.support.calls.flow import Flow
from tests.support.calls.scenario_steps import SET_UP, TRANSFER_ANSWER_STEPS, expect
from tests.support.media.fixtures import checked_sdp  # noqa: F401

POLICIES = {  # policy -> the phones that see a replaced Call-ID
    "hide_transfers": {"bob", "carol"},
    "b2bua_transfers": {"bob", "carol"},
    "b2bua_to_bob": {"bob"},
    "b2bua_to_carol": {"carol"},
}
BRIDGED_STEPS = (
    ("dialog carrier INFO", "carol <- INFO"),
    ("reply carol 200 INFO", "carrier <- 200"),
    ("dialog carol INFO", "carrier <- INFO"),
    ("reply carrier 200 INFO", "carol <- 200"),
    ("bye carol", "carrier <- BYE"),
)


@pytest.fixture(params=POLICIES)
def policy(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def assert_cseqs_increase(flow: Flow) -> None:
    """Assert that each phone saw rising CSeqs and consistent tags (RFC 3261 §12.2.2)."""
    for phone in flow.phones.values():
        last: dict[bytes, int] = {}
        for message in phone.received:
            if message.is_request and message.method != "ACK":
                assert message.cseq > last.get(message.call_id, 0), (phone.name, message)
                last[message.call_id] = message.cseq
        calls = {(message.call_id, *sorted((message.from_tag, message.to_tag))) for message in phone.received}
        calls = {call for call in calls if call[1]}
        assert len(calls) == len({call_id for call_id, *_ in calls}), "one dialog per Call-ID"


def call_ids_seen(flow: Flow, name: str) -> set[str]:
    """Return the Call-IDs that a phone has seen, except that of its registration."""
    seen = {message.call_id.decode() for message in flow.phones[name].received}
    return {call_id for call_id in seen if not call_id.startswith("reg-")}


def test_blind_transfer_keeps_call_ids_separate(tmp_path: Path, policy: str) -> None:
    """Each party sees only the Call-ID of its own leg."""
    flow = Flow(tmp_path)
    flow.run([f"world policy={policy} dialogs=100", *SET_UP])
    refer = 'dialog bob REFER cseq=70000 headers="Refer-To: <sip:carol@example.com>"'
    expect(flow, (refer, "carol <- INVITE"), *TRANSFER_ANSWER_STEPS)
    expect(flow, ("reply bob 200 NOTIFY", "bob <- BYE"), *BRIDGED_STEPS)
    assert_cseqs_increase(flow)
    assert call_ids_seen(flow, "carrier") == {"x"}
    assert len(call_ids_seen(flow, "carol")) == 1
    assert call_ids_seen(flow, "carol").isdisjoint(call_ids_seen(flow, "bob"))
    assert "x" not in call_ids_seen(flow, "carol")
    if "carol" in POLICIES[policy]:
        requests = (flow.phones["carol"].last(method) for method in ("INVITE", "INFO"))
        assert len({message.header(CONTACT) for message in requests}) == 1, (
            "Carol sees the same Contact throughout her call"
        )


def test_ack_to_new_contact_has_cseq_of_that_leg(tmp_path: Path) -> None:
    flow = Flow(tmp_path)
    flow.run(["world policy=b2bua_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f"{SET_UP[3]} cseq=70", *SET_UP[4:]])
    refer = 'dialog carrier REFER headers="Refer-To: <sip:carol@example.com>"'
    expect(flow, (refer, "carol <- INVITE"), (TRANSFER_ANSWER_STEPS[0][0], "bob <- INVITE"))
    answer = TRANSFER_ANSWER_STEPS[1][0].replace("carrier", "bob") + " contact=sip:new@192.0.2.2"
    expect(flow, (answer, "bob <- ACK sip:new@"))
    assert flow.phones["bob"].last("ACK").cseq == flow.phones["bob"].last("INVITE").cseq


def test_attended_transfer_keeps_call_ids_separate(tmp_path: Path, policy: str) -> None:
    """The callee of both calls identifies the first call by the IDs of its own leg."""
    flow = Flow(tmp_path)
    flow.run([f"world policy={policy} dialogs=100", *SET_UP])
    call_id = flow.phones["bob"].call_id
    remote_tag = flow.phones["bob"].remote.partition(";tag=")[2]
    flow.run(["invite carol bob call_id=y", "reply bob 200", "ack carol"])
    replaces = f"{call_id}%3Bto-tag%3D{remote_tag}%3Bfrom-tag%3Dbob"
    refer_to = f"<sip:49301234567@example.com?Replaces={replaces}>"
    refer = f'dialog bob REFER cseq=70000 headers="Refer-To: {refer_to}"'
    offer, answer = (f'headers="Content-Type: application/sdp" body={body}' for body in "oa")
    expect(
        flow,
        (refer, "carrier <- INVITE"),
        (f"reply carrier 200 {offer}", "carol <- INVITE"),
        (f"reply carol 200 {answer}", "carrier <- ACK"),
        ("retransmit carrier 200", "carrier <- ACK"),  # the first ACK was lost
        *BRIDGED_STEPS,
    )
    assert_cseqs_increase(flow)
    assert call_ids_seen(flow, "carrier") == {"x"}
    assert call_ids_seen(flow, "carol") == {"y"}


def test_target_stays_on_hold_if_attended_transfer_fails(tmp_path: Path) -> None:
    """The transfer target stays on hold until the transferor resumes that call."""
    flow = Flow(tmp_path)
    flow.run(["world policy=hide_transfers dialogs=100", *SET_UP])
    call_id = flow.phones["bob"].call_id
    remote_tag = flow.phones["bob"].remote.partition(";tag=")[2]
    flow.run(["invite carol bob call_id=y", "reply bob 200", "ack carol"])
    replaces = f"{call_id}%3Bto-tag%3D{remote_tag}%3Bfrom-tag%3Dbob"
    refer_to = f"<sip:49301234567@example.com?Replaces={replaces}>"
    offer = 'headers="Content-Type: application/sdp" body="m=audio 4000 RTP/AVP 0"'
    expect(
        flow,
        (f'dialog bob REFER cseq=70000 headers="Refer-To: {refer_to}"', "carrier <- INVITE"),
        (f"reply carrier 200 {offer}", "carol <- INVITE"),
        ("reply carol 488", "carrier <- ACK"),
    )
    assert b"a=inactive" in flow.phones["carrier"].last("ACK").body


def test_bridged_legs_keep_their_session_timers(tmp_path: Path) -> None:
    """After bridging, each party still gets the refreshes that it negotiated."""
    flow = Flow(tmp_path)
    timer = "Allow: INVITE, UPDATE|Supported: timer|Session-Expires"
    flow.run(["world policy=b2bua_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob call_id=x headers="{timer}: 600;refresher=uas"'])
    flow.run([f'reply bob 200 headers="{timer}: 300;refresher=uas"', "ack carrier"])
    offer = f'body=o headers="Content-Type: application/sdp|{timer}: 800;refresher=uac"'
    expect(
        flow,
        ('dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "carol <- INVITE"),
        (f"reply carol 200 {offer}", "carrier <- INVITE"),
        TRANSFER_ANSWER_STEPS[1],
        ("reply bob 200 NOTIFY", "bob <- BYE"),
    )
    flow.run(["reply bob 200 BYE", "wait 301"])
    expect(flow, ("sweep", "carrier <- UPDATE"))
    flow.run(["reply carrier 200 UPDATE", "wait 100"])
    expect(flow, ("sweep", "carol <- UPDATE"))


@pytest.mark.parametrize("kind", ["hide", "b2bua"])
def test_media_server_does_not_see_transferee_address(tmp_path: Path, kind: str) -> None:
    flow = Flow(tmp_path)
    flow.run([f"world policy={kind}_transfer_music dialogs=100", "phone moh 192.0.2.9:5060", *SET_UP])
    expect(flow, ('dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "moh <- INVITE"))
    invite = flow.phones["moh"].last("INVITE")
    assert b"198.51.100.7" not in invite.data
    assert [name.startswith(b"B2B.") for name in (invite.from_tag, invite.call_id)] == [kind == "b2bua"] * 2


@pytest.mark.parametrize("crash", [[], ["crash"]])
@pytest.mark.parametrize(("requester", "other"), [("carrier", "carol"), ("carol", "carrier")])
def test_reinvite_refreshes_sessions_of_both_bridged_legs(
    tmp_path: Path, requester: str, other: str, crash: list[str]
) -> None:
    """A party that answers a re-INVITE restarts its session timer (RFC 4028 §7.4)."""
    flow = Flow(tmp_path)
    request_timer, response_timer = (
        f"Supported: timer|Session-Expires: 600;refresher={refresher}" for refresher in ("uac", "uas")
    )
    answer = f'body=o headers="Content-Type: application/sdp|{response_timer}"'
    flow.run(["world policy=b2bua_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob call_id=x headers="{request_timer}"', *SET_UP[4:]])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "wait 0"])
    flow.run([f"reply carol 200 {answer}", "wait 0", f"reply carrier 200 {answer}", "wait 0"])
    flow.run(["reply bob 200 NOTIFY", "reply bob 200 BYE", "wait 290"])
    flow.run([f'dialog {requester} INVITE headers="{request_timer}"', *crash])
    flow.run([f"reply {other} 200 {answer.replace('600', '900')}", f"ack {requester}"])
    assert flow.run(["wait 290", "sweep"])[1:] == []
    flow.run([f'dialog {requester} UPDATE headers="{request_timer.replace("600", "2000")}"'])
    assert flow.run(["wait 577", "sweep"])[1:] == []
    assert f"{other} <- BYE" in " ".join(flow.run(["wait 1", "sweep"]))


@pytest.mark.parametrize("crash", [[], ["crash"]])
@pytest.mark.parametrize(
    ("b2bua_user", "requester", "other"), [("carol", "carrier", "carol"), ("bob", "carol", "carrier")]
)
def test_reinvite_from_leg_without_timer_refreshes_other_leg(
    tmp_path: Path, b2bua_user: str, requester: str, other: str, crash: list[str]
) -> None:
    """The sender sees no session timer headers, because its own leg has no refresher."""
    flow = Flow(tmp_path)
    request_timer = "Supported: timer|Session-Expires: 600;refresher=uac"
    plain = 'body=o headers="Content-Type: application/sdp"'
    timed = plain[:-1] + '|Require: timer|Session-Expires: 600;refresher=uas"'
    answers = {requester: plain, other: timed}
    flow.run([f"world policy=b2bua_to_{b2bua_user} dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob call_id=x headers="{request_timer}"', *SET_UP[4:]])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "wait 0"])
    flow.run([f"reply carol 200 {answers['carol']}", "wait 0"])
    flow.run([f"reply carrier 200 {answers['carrier']}", "wait 0", "reply bob 200 NOTIFY"])
    flow.run(["reply bob 200 BYE", "wait 290", f'dialog {requester} INVITE headers="{request_timer}"', *crash])
    output = flow.run(["show Session-Expires Require", f"reply {other} 200 {timed}"])
    assert output == [f"{requester} <- 200 Answer (INVITE)"]
    assert flow.run([f"ack {requester}", "wait 567", "sweep"])[2:] == []
    assert f"{other} <- BYE" in " ".join(flow.run(["wait 1", "sweep"]))


@pytest.mark.parametrize(
    ("refresher", "header", "seconds", "expected_method"),
    [
        ("uac", "Session-Expires: 500;refresher=uas", 468, "BYE"),
        ("uac", "Subject: no session timer", 5_000, ""),
        ("uas", "Session-Expires: 500;refresher=uac", 250, "UPDATE"),
        ("uas", "Subject: the server keeps refreshing", 300, "UPDATE"),
    ],
)
def test_transfer_reinvite_restarts_transferee_session_timer(
    tmp_path: Path, refresher: str, header: str, seconds: int, expected_method: str
) -> None:
    """Any re-INVITE is a refresh, and one without Session-Expires ends the timer (RFC 4028 §7)."""
    flow = Flow(tmp_path)
    request_timer = f"Allow: UPDATE|Supported: timer|Session-Expires: 600;refresher={refresher}"
    flow.run(["world policy=b2bua_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob call_id=x headers="{request_timer}"', *SET_UP[4:], "wait 290"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>|Refer-Sub: false"'])
    flow.run(["wait 0", TRANSFER_ANSWER_STEPS[0][0], "wait 0"])
    reversed_timer = b"600;refresher=" + (b"uas" if refresher == "uac" else b"uac")
    assert flow.phones["carrier"].last("INVITE").named(b"Session-Expires") == [reversed_timer]
    flow.run([f'reply carrier 200 body=a headers="Content-Type: application/sdp|{header}"'])
    assert flow.run(["reply bob 200 BYE", f"wait {seconds - 1}", "sweep"])[1:] == []
    methods = [line.split()[2] for line in flow.run(["wait 1", "sweep"]) if "carrier <-" in line]
    assert methods == expected_method.split()


def test_transferee_that_was_callee_is_also_refreshed(tmp_path: Path) -> None:
    flow = Flow(tmp_path)
    timer = "Allow: UPDATE|Supported: timer|Session-Expires: 120;refresher=uac"
    flow.run(["world policy=b2bua_transfers dialogs=100", *SET_UP[:3]])
    flow.run(["request bob INVITE sip:49301234567@198.51.100.7"])
    flow.run([f'reply carrier 200 headers="{timer}"', "ack bob", "wait 50"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>|Refer-Sub: false"'])
    flow.run(["wait 0", "reply carol 180", "wait 10"])
    expect(flow, ("sweep", "carrier <- UPDATE"))


def test_refresh_is_retried_soon_after_491(tmp_path: Path) -> None:
    flow = Flow(tmp_path)
    timer = "Allow: UPDATE|Supported: timer|Session-Expires: 120;refresher=uas"
    flow.run(["world policy=b2bua_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob headers="{timer}"', *SET_UP[4:]])
    for seconds in (60, 5):
        flow.run([f"wait {seconds}"])
        expect(flow, ("sweep", "carrier <- UPDATE"))
        flow.run(["reply carrier 491 UPDATE"])


def test_session_is_refreshed_while_transfer_target_rings(tmp_path: Path) -> None:
    """The transferee's session is refreshed even if the transferor has hung up."""
    flow = Flow(tmp_path)
    timer = "Allow: UPDATE|Supported: timer|Session-Expires: 120;refresher="
    flow.run(["world policy=b2bua_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob headers="{timer}uas"', f'reply bob 200 headers="{timer}uac"'])
    flow.run(["ack carrier", "wait 50"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>|Refer-Sub: false"'])
    assert flow.run(["wait 0", "reply carol 180", "bye bob", "wait 9", "sweep"])[3:] == []
    for seconds in (1, 60):
        (refresh,) = flow.run([f"wait {seconds}", "sweep"])[1:]
        assert refresh.startswith("carrier <- UPDATE")
        assert flow.run(["reply carrier 200 UPDATE", "sweep"])[1:] == []
    expect(flow, *TRANSFER_ANSWER_STEPS)


@pytest.mark.parametrize("policy", ["hide_transfers", "b2bua_transfers"])
def test_replaces_for_third_party_dialog_is_forwarded(tmp_path: Path, policy: str) -> None:
    """The server cannot bridge that call, so the target gets Replaces with its own dialog IDs."""
    flow = Flow(tmp_path)
    flow.run([f"world policy={policy} dialogs=100", *SET_UP, "registered dave 192.0.2.4:5060"])
    flow.run(["invite dave carol call_id=y", "reply carol 200", "ack dave"])
    dave, carol = flow.phones["dave"], flow.phones["carol"]
    own, other = (party.partition(";tag=")[2] for party in (dave.local, dave.remote))
    refer_to = f"<{dave.peer}?Replaces=y%3Bto-tag%3D{other}%3Bfrom-tag%3D{own}>"
    expected = f"{carol.call_id};to-tag=carol;from-tag={carol.remote.partition(';tag=')[2]}"
    expect(flow, (f'dialog bob REFER headers="Refer-To: {refer_to}"', "carol <- INVITE"))
    assert carol.last("INVITE").named(b"Replaces") == [expected.encode()]
    expect(flow, *TRANSFER_ANSWER_STEPS, ("reply bob 200 NOTIFY", "bob <- BYE"), *BRIDGED_STEPS)


@pytest.mark.parametrize("times", [1, 2])
def test_transfer_to_encrypted_contact_is_resolved(tmp_path: Path, times: int) -> None:
    """The Contact comes from stateless topology hiding. If hidden twice, it spirals as usual."""
    (tmp_path / "before").mkdir()
    earlier_flow, contact = Flow(tmp_path / "before"), "sip:carol@192.0.2.3:5060"
    earlier_flow.run(["world policy=hide_topology", *SET_UP[:3]])
    for _ in range(times):
        earlier_flow.run(["invite bob carol", f"reply carol 200 contact={contact}", "ack bob"])
        contact, inner_contact = earlier_flow.phones["bob"].peer, contact
    flow = Flow(tmp_path)
    flow.run(["world policy=hide_transfers dialogs=100", *SET_UP])
    refer = f'dialog bob REFER headers="Refer-To: <{contact}>"'
    expect(flow, (refer, f"<- INVITE {inner_contact[:20]}"))
    assert len(flow.world.dialog_table.scan(0, 9)[0]) == 2
    flow.run(["reply bob 200 NOTIFY", "wait 40"])
    assert flow.phones["bob"].last("NOTIFY").body.startswith(b"SIP/2.0 408 ")


@pytest.mark.parametrize("crash", [[], ["crash"]])
def test_response_to_refresh_updates_interval_and_target(tmp_path: Path, crash: list[str]) -> None:
    """The response to the server's UPDATE has a shorter interval and a new Contact."""
    flow = Flow(tmp_path)
    timer = "Allow: UPDATE|Supported: timer|Session-Expires: 600;refresher=uas"
    flow.run(["world policy=b2bua_transfers dialogs=100", *SET_UP[:3]])
    flow.run([f'invite carrier bob headers="{timer}"', *SET_UP[4:], "wait 300"])
    expect(flow, ("sweep", "carrier <- UPDATE"))
    options = 'headers="Session-Expires: 100;refresher=uac" contact=sip:new@198.51.100.7'
    flow.run([*crash, f"reply carrier 200 UPDATE {options}", "wait 50"])
    expect(flow, ("sweep", "carrier <- UPDATE sip:new@"))


def start_ringing_transfer(directory: Path, method: str, policy: str = "b2bua_transfers") -> Flow:
    """Return a scenario in which Bob's transfer is ringing and his refresh is due in 10 s."""
    flow = Flow(directory)
    lines = f"Content-Type: application/sdp|Allow: {method}|Session-Expires: 120;refresher=uac"
    flow.run([f"world policy={policy} dialogs=100", "phone moh 192.0.2.9:5060", *SET_UP[:3]])
    flow.run([f'{SET_UP[3]} headers="Content-Type: application/sdp" body=carrier'])
    flow.run([f'reply bob 200 headers="{lines}" body=bob', "ack carrier", "wait 50"])
    flow.run(['dialog bob REFER headers="Refer-To: <sip:carol@example.com>|Refer-Sub: false"'])
    flow.run(["wait 0", "reply carol 180"])
    return flow


@pytest.mark.parametrize(("method", "body"), [("UPDATE", b""), ("INVITE", b"carrier")])
def test_transferor_is_refreshed_while_target_rings(tmp_path: Path, method: str, body: bytes) -> None:
    """The transferor gets the call back if the target does not answer."""
    flow = start_ringing_transfer(tmp_path, method)
    for seconds in (10, 60):
        (refresh,) = flow.run([f"wait {seconds}", "sweep"])[1:]
        assert refresh.startswith(f"bob <- {method}")
        assert flow.phones["bob"].last(method).body == body
        flow.run([f"reply bob 200 {method}"])
    expect(flow, *TRANSFER_ANSWER_STEPS)


@pytest.mark.parametrize("steps", range(3))
def test_transferor_481_to_refresh_counts_as_hangup(tmp_path: Path, steps: int) -> None:
    """The transferee and the transfer target are still connected."""
    flow = start_ringing_transfer(tmp_path, "UPDATE")
    flow.run(["wait 10"])
    expect(flow, ("sweep", "bob <- UPDATE"), *TRANSFER_ANSWER_STEPS[:steps])
    flow.run(["reply bob 481 UPDATE", "wait 1"])
    expect(flow, *TRANSFER_ANSWER_STEPS[steps:], *BRIDGED_STEPS)


def test_refresh_keeps_transferor_on_hold(tmp_path: Path) -> None:
    flow = start_ringing_transfer(tmp_path, "INVITE", "b2bua_transfer_music")
    answer = 'headers="Content-Type: application/sdp" body="m=audio 4000 RTP/AVP 0"'
    flow.run([f"reply moh 200 {answer}", "wait 0", f"reply carrier 200 {answer}", "wait 1"])
    hold = flow.phones["bob"].last("INVITE")
    flow.run(["wait 10", "sweep"])
    assert flow.phones["bob"].last("INVITE").data == hold.data
    flow.run([f"reply bob 200 {answer}", "wait 60", "sweep"])
    refresh = flow.phones["bob"].last("INVITE")
    assert (refresh.cseq, refresh.body) == (hold.cseq + 1, hold.body)
