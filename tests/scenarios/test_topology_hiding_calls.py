"""Topology hiding: each party sees only the server's address, and all messages arrive.

Each case runs with the hidden state encrypted in the messages and with dialog tracking, with the
original and with a replaced Call-ID, and also with a worker crash or a failover before each
message.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.dialog.encoding.layout import FLAG_HAS_SESSION_TIMER
from proxy.features.topology_hiding.filter import TopologyHiding
from proxy.sip.header_ids import (
    CONTACT,
    FROM,
    MIN_SE,
    RECORD_ROUTE,
    REQUIRE,
    RETRY_AFTER,
    ROUTE,
    SESSION_EXPIRES,
    SUPPORTED,
    VIA,
)
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri
from tests.support.calls.flow import Flow

SERVER_IP = b"192.0.2.100"


class Call:
    """Phones that follow their peer's Contact and check every message that they receive."""

    def __init__(self, directory, options: str, *before: str) -> None:  # type: ignore[no-untyped-def]
        self.flow = Flow(directory)
        self.before = before  # commands to run before each message
        self.checked_counts: dict[str, int] = {}
        self.run(f"world {options}")
        for number, name in enumerate(("alice", "bob", "carol"), 1):
            self.run(f"registered {name} 192.0.2.{number}:5060")

    def run(self, *commands: str) -> list[str]:
        """Run commands and return the messages that they produce, except 100 Trying."""
        lines = []
        for command in commands:
            if command.split()[0] not in ("world", "registered"):
                self.flow.run(self.before)
            lines += self.flow.run([command])
            for phone in self.flow.phones.values():
                self.check_new_messages(phone)
        return [line for line in lines if " <- " in line and " 100 Trying" not in line]

    def check_new_messages(self, phone: ScriptedPhone) -> None:
        """Check a phone's new messages and update its remote target."""
        for message in phone.received[self.checked_counts.get(phone.name, 0) :]:
            assert_topology_hidden(phone, message)
            contact = message.header(CONTACT)
            if contact and message.to_tag and message.status < 300 and message.method != "REGISTER":
                owner = self.flow.phones[phone.name.rstrip("2")]  # bob2 is Bob's new address
                owner.peer = contact_uri(contact).decode()
        self.checked_counts[phone.name] = len(phone.received)

    def peer(self, name: str) -> str:
        """Return a phone's remote target."""
        return self.flow.phones[name].peer

    def tag(self, name: str) -> str:
        """Return the To tag of the last message that a phone received."""
        return self.flow.phones[name].received[-1].to_tag.decode()

    def expect(self, *steps: tuple[str, str]) -> None:
        """Run each command and assert how its last output line starts ("" for no output)."""
        for command, prefix in steps:
            lines = self.run(command)
            assert [line[: len(prefix)] for line in lines[-1:]] == [prefix][: len(lines)], command
            assert bool(lines) == bool(prefix), command

    def set_up(self, caller: str = "alice", callee: str = "bob") -> None:
        self.run(f"invite {caller} {callee}", f"reply {callee} 180", f"reply {callee} 200")
        assert self.run(f"ack {caller}")[0].startswith(f"{callee} <- ACK")


def tag_in(party: str) -> bytes:
    """Return the tag of a From or To value."""
    return party.partition(";tag=")[2].encode()


def replaces_value(phone: ScriptedPhone, own: str, other: str) -> str:
    """Build a Replaces value for a phone's call, with the tag of `own` as the to-tag."""
    tags = tag_in(own), tag_in(other)
    return f"{phone.call_id};to-tag={tags[0].decode()};from-tag={tags[1].decode()}"


def assert_topology_hidden(phone: ScriptedPhone, message: Message) -> None:
    """Assert that a message reveals no address except the server's and the phone's own."""
    if message.method == "REGISTER":
        return
    assert len(message.values(VIA)) == 1
    assert not message.has(RECORD_ROUTE)
    assert not message.has(ROUTE)
    if message.is_request:
        assert message.via.host == SERVER_IP
        assert b"192.0.2." not in message.data.replace(SERVER_IP, b"").replace(phone.at.host, b"")
    contact = message.header(CONTACT)
    if contact and message.status < 300:
        assert parse_uri(contact_uri(contact)).host == SERVER_IP


POLICIES = [
    f"policy={policy}{dialogs}"
    for policy in ("hide_topology", "hide_call_id", "b2bua")
    for dialogs in ("", " dialogs=99")
]
CASES = [(options, *before) for options in POLICIES for before in ((), ("crash",))]
CASES += [(options, "replicate", "failover") for options in POLICIES if "dialogs" in options]


@pytest.fixture(params=CASES, ids=" ".join)
def call(request, tmp_path):  # type: ignore[no-untyped-def]
    return Call(tmp_path, *request.param)


def test_target_refresh_works_from_both_parties(call: Call) -> None:
    """Each party sends re-INVITE and UPDATE with a new Contact; a rejected one changes nothing."""
    call.set_up()
    call.run("phone alice2 192.0.2.1:5071 user=alice", "phone bob2 192.0.2.2:5072 user=bob")
    bob, alice2 = "sip:bob@192.0.2.2:5060", "sip:alice@192.0.2.1:5071;ob"
    call.expect(
        ("dialog alice INVITE contact=sip:alice@192.0.2.9:5079", f"bob <- INVITE {bob} "),
        ("reply bob 488", "alice <- 488"),
        ("ack alice", "bob <- ACK" if call.before else ""),
        ("dialog alice UPDATE contact=sip:alice@192.0.2.1:5071;ob", f"bob <- UPDATE {bob} "),
        ("reply bob 200 UPDATE", "alice <- 200"),
        ("dialog bob INVITE contact=sip:bob@192.0.2.2:5072", f"alice2 <- INVITE {alice2} "),
        ("reply alice2 200", "bob <- 200"),
        ("ack bob", "alice2 <- ACK"),
        ("dialog alice INFO", "bob2 <- INFO sip:bob@192.0.2.2:5072 "),
        ("reply bob2 200 INFO", "alice <- 200"),
        ("bye alice", "bob2 <- BYE sip:bob@192.0.2.2:5072 "),
        ("reply bob2 200 BYE", "alice <- 200"),
    )


@pytest.mark.parametrize("before", [(), ("crash",)])
def test_rejected_reinvite_does_not_change_remote_target(before: tuple[str, ...], tmp_path: Path) -> None:
    """A request that is not a target refresh does not change it either."""
    call = Call(tmp_path, "policy=hide_topology dialogs=99", *before)
    call.set_up()
    call.expect(
        ("dialog alice INVITE contact=sip:alice@192.0.2.9:5079", "bob <- INVITE"),
        ("reply bob 488", "alice <- 488"),
        ("dialog bob INFO contact=sip:bob@192.0.2.9:5079", "alice <- INFO sip:alice@192.0.2.1:5060 "),
        ("reply alice 200 INFO", "bob <- 200"),
        ("dialog alice INFO", "bob <- INFO sip:bob@192.0.2.2:5060 "),
    )


@pytest.mark.parametrize("dialogs", ["", " dialogs=99"])
def test_routing_works_if_phones_drop_contact_parameters(tmp_path: Path, dialogs: str) -> None:
    """Both phones drop everything after the host of a Contact."""
    call = Call(tmp_path, f"policy=hide_in_user_part{dialogs}", "crash")
    call.run("invite alice bob", "reply bob 180", "reply bob 200")
    for command, prefix in (
        ("ack alice", "bob <- ACK sip:bob@192.0.2.2:5060 "),
        ("dialog bob INFO", "alice <- INFO sip:alice@192.0.2.1:5060 "),
        ("dialog alice INVITE", "bob <- INVITE sip:bob@192.0.2.2:5060 "),
        ("reply bob 200", "alice <- 200"),
        ("bye alice", "bob <- BYE sip:bob@192.0.2.2:5060 "),
    ):
        for phone in call.flow.phones.values():
            phone.peer = phone.peer.partition(";")[0]
        call.expect((command, prefix))
    assert call.peer("alice").startswith("sip:bob.")


def test_early_dialog_requests_reach_the_right_branch(call: Call) -> None:
    """PRACK and UPDATE before the 2xx go to the phone that sent the provisional response."""
    call.run("registered desk 192.0.2.5:5060 user=bob")
    call.run("invite alice bob", 'reply desk 180 headers="Require: 100rel|RSeq: 7"')
    desk_contact, to_tags = call.peer("alice"), {"desk": call.tag("alice")}
    call.expect(('reply bob 183 headers="Require: 100rel|RSeq: 1"', "alice <- 183"))
    alice = call.flow.phones["alice"]
    to_tags["bob"] = call.tag("alice")
    assert len({*to_tags.values()}) == 2
    for tag, contact in (("desk", desk_contact), ("bob", call.peer("alice"))):
        alice.peer, alice.call_id = contact, "alice-2"
        alice.local, alice.remote = ("<sip:alice@example.com>;tag=alice2", f"<sip:bob@example.com>;tag={to_tags[tag]}")
        call.expect(
            ('dialog alice PRACK headers="RAck: 1 2 INVITE"', f"{tag} <- PRACK"),
            (f"reply {tag} 200 PRACK", "alice <- 200"),
            ("dialog alice UPDATE", f"{tag} <- UPDATE"),
            (f"reply {tag} 200 UPDATE", "alice <- 200"),
        )
        phone = call.flow.phones[tag]
        cseq = phone.last("INVITE").cseq
        assert phone.last("PRACK").named(b"RAck") == [b"1 %d INVITE" % cseq]


def test_in_dialog_requests_from_callee_are_routed(call: Call) -> None:
    """The callee cancels a re-INVITE, gets a local rejection, sends REFER and hangs up."""
    call.set_up()
    call.expect(
        ("dialog bob INVITE", "alice <- INVITE"),
        ("reply alice 180", "bob <- 180"),
        ("cancel bob", "alice <- CANCEL"),
        ("reply alice 487", "bob <- 487"),
        ("dialog bob INFO max_forwards=0", "bob <- 483"),
        ('dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "alice <- REFER"),
        ("reply alice 202 REFER", "bob <- 202"),
        ('dialog alice NOTIFY headers="Event: refer|Subscription-State: active"', "bob <- NOTIFY"),
        ("reply bob 200 NOTIFY", "alice <- 200"),
        ("bye bob", "alice <- BYE"),
        ("reply alice 200 BYE", "bob <- 200"),
    )


def transfer_alice_to_carol(call: Call, header: str = "Replaces") -> None:
    """Send Alice's INVITE that names Bob's dialog with Carol, and check its translation."""
    bob, carol = call.flow.phones["bob"], call.flow.phones["carol"]
    replaces = replaces_value(bob, bob.remote, bob.local)
    invite = f'request alice INVITE "{bob.peer}" headers="{header}: {replaces}"'
    call.expect((invite, "carol <- INVITE sip:carol@"))
    expected = replaces_value(carol, carol.local, carol.remote)
    assert carol.last("INVITE").named(header.encode()) == [expected.encode()]
    call.expect(("reply carol 200", "alice <- 200"), ("ack alice", "carol <- ACK"))


def test_attended_transfer_translates_replaces(call: Call) -> None:
    call.set_up()
    call.set_up("bob", "carol")
    transfer_alice_to_carol(call)


@pytest.mark.parametrize("header", ["Join", "Target-Dialog"])
def test_join_and_target_dialog_are_translated_for_caller(tmp_path: Path, header: str) -> None:
    call = Call(tmp_path, "policy=hide_topology dialogs=99")
    call.set_up()
    call.set_up("carol", "bob")
    transfer_alice_to_carol(call, header)


@pytest.mark.parametrize("tag", ["carol", "bob"])
def test_replaces_finds_second_dialog_with_same_call_id(tmp_path: Path, tag: str) -> None:
    """The first call has spiralled back and owns the record for that Call-ID and tag."""
    call = Call(tmp_path, "policy=hide_topology dialogs=99")
    ids = 'call_id=x from="<sip:alice@example.com>;tag=a"'
    call.run(f"invite alice bob {ids}", "reply bob 200", "ack alice")
    call.run(f"invite bob carol {ids}", f"reply carol 200 tag={tag}", "ack bob")
    transfer_alice_to_carol(call)


def test_replaces_with_wrong_tag_reaches_no_party(tmp_path: Path) -> None:
    call = Call(tmp_path, "policy=hide_topology dialogs=99")
    call.set_up()
    replaces = 'headers="Replaces: alice-2;to-tag=alice2;from-tag=nobody"'
    call.run(f'request carol INVITE "{call.peer("bob")}" {replaces}')
    assert not any(message.is_request for message in call.flow.phones["alice"].received)


def test_replacing_invite_does_not_advance_old_leg_cseq(tmp_path: Path) -> None:
    call = Call(tmp_path, "policy=b2bua dialogs=99")
    call.set_up("carol", "bob")
    transfer_alice_to_carol(call)
    call.expect(("dialog bob INFO cseq=700", "carol <- INFO"))
    assert call.flow.phones["carol"].last("INFO").cseq == 1


@pytest.mark.parametrize("replaced", ["bob", "alice"])
@pytest.mark.parametrize("policy", ["hide_call_id", "b2bua"])
def test_replaces_from_blf_state_is_translated(replaced: str, policy: str, tmp_path: Path) -> None:
    """Carol knows the call from a BLF notification and sends Replaces to one of its parties."""
    call = Call(tmp_path, f"policy={policy} dialogs=99")
    call.set_up()
    tags = {"alice": "alice2", "bob": "bob"}
    own = tags.pop(replaced)
    (other,) = tags.values()
    replaces = f"alice-2;to-tag={own};from-tag={other}"
    call.run(f'invite carol {replaced} headers="Replaces: {replaces}"')
    phone = call.flow.phones[replaced]
    (received,) = phone.last("INVITE").named(b"Replaces")
    assert received.decode() == replaces_value(phone, phone.local, phone.remote)


@pytest.mark.parametrize("options", POLICIES)
def test_cancel_after_worker_crash_stays_hidden(options: str, tmp_path: Path) -> None:
    """The new worker has no INVITE transaction, but still hides the caller."""
    call = Call(tmp_path, options)
    call.run("invite alice bob cseq=70", "reply bob 180", "crash")
    call.flow.world.worker.features[TopologyHiding].policy_uses_topology_hiding = True  # as its policy would set
    call.expect(
        ("cancel alice", "bob <- CANCEL"),
        ("reply bob 200 CANCEL", "alice <- 200"),
        ("reply bob 487", "alice <- 487"),
        ("ack alice", "bob <- ACK"),
    )
    bob = call.flow.phones["bob"]
    assert bob.last("ACK").branch == bob.last("INVITE").branch
    if "dialogs" in options:
        sent = [bob.last(method) for method in ("INVITE", "CANCEL", "ACK")]
        assert len({(message.call_id, message.from_tag, message.cseq) for message in sent}) == 1


@pytest.mark.parametrize("policy", ["hide_topology", "hide_call_id", "b2bua"])
def test_server_bye_uses_dialog_ids_of_each_party(policy: str, tmp_path: Path) -> None:
    """An operator ends the call, and each party's BYE has the Call-ID and tags that it knows."""
    call = Call(tmp_path, f"policy={policy} dialogs=99")
    call.set_up()
    call.run("end alice-2", "sweep")
    for name in ("alice", "bob"):
        phone, bye = call.flow.phones[name], call.flow.phones[name].last("BYE")
        assert bye.call_id.decode() == phone.call_id
        assert [bye.to_tag, bye.from_tag] == [tag_in(phone.local), tag_in(phone.remote)]


def test_server_pings_do_not_reveal_topology(tmp_path: Path) -> None:
    """The server's own in-dialog requests reveal no more than forwarded ones."""
    call = Call(tmp_path, "policy=hide_with_pings dialogs=99")
    call.set_up()
    call.run("wait 400", "sweep")
    for name in ("alice", "bob"):
        assert call.flow.phones[name].last("OPTIONS").has(CONTACT)


def test_overlapping_reinvite_is_rejected_locally(tmp_path: Path) -> None:
    """The server rejects an INVITE with 500 or 491 while another one is pending."""
    call = Call(tmp_path, "policy=b2bua dialogs=99")
    call.set_up()
    call.flow.world.worker.trying_delay_s = 3.0
    call.run("dialog bob INVITE")
    assert call.flow.run(["wait 0"]) == ["  0.000 bob <- 100 Trying (INVITE)"]
    call.expect(("dialog bob INVITE", "bob <- 500"), ("dialog alice INVITE", "alice <- 491"))
    assert call.flow.phones["bob"].final_response().headers(RETRY_AFTER) == [b"5"]
    assert not call.flow.phones["alice"].received[-1].has(RETRY_AFTER)
    call.expect(("reply alice 200", "bob <- 200"), ("ack bob", "alice <- ACK"))
    call.expect(("dialog alice INVITE", "bob <- INVITE"), ("reply bob 488", "alice <- 488"))
    call.expect(("dialog bob INVITE", "alice <- INVITE"))


SESSION = "Supported: timer|Session-Expires: "
SDP = 'body="v=0" headers="Content-Type: application/sdp|'


def set_up_with_session_timers(call: Call, alice: str, bob: str) -> list[list[bytes]]:
    """Set up a call with these headers; return the Session-Expires that each party gets."""
    call.run(f'invite alice bob {SDP}{alice}"', f'reply bob 200 {SDP}{bob}"', "ack alice")
    phones = call.flow.phones
    messages = phones["bob"].last("INVITE"), phones["alice"].final_response()
    return [message.headers(SESSION_EXPIRES) for message in messages]


def test_each_leg_has_its_own_session_timer(tmp_path: Path) -> None:
    """Both parties let the server refresh; one supports UPDATE, the other only re-INVITE."""
    call = Call(tmp_path, "policy=b2bua dialogs=99")
    session_expires = set_up_with_session_timers(
        call, f"Allow: INVITE, UPDATE|{SESSION}1800;refresher=uas", "Require: timer|Session-Expires: 600;refresher=uac"
    )
    assert session_expires == [[], [b"1800;refresher=uas"]]
    assert not call.flow.phones["alice"].final_response().has(REQUIRE)
    call.run("dialog alice INVITE")
    assert call.flow.phones["bob"].last("INVITE").headers(SESSION_EXPIRES) == [b"600;refresher=uac"]
    call.run("reply bob 488", "ack alice")
    call.expect(("sweep", ""), ("wait 301", ""), ("sweep", "bob <- INVITE"))
    message = call.flow.phones["bob"].last("INVITE")
    assert message.headers(SESSION_EXPIRES) == [b"600;refresher=uac"]
    assert message.body == b"v=0"
    call.run("reply bob 491", "wait 6")  # glare with Bob's own re-INVITE
    call.expect(("sweep", "bob <- INVITE"))
    call.expect(("reply bob 200", "bob <- ACK"), ("wait 290", ""), ("sweep", ""))
    call.run("wait 5", "sweep", "reply bob 200", "wait 299", "sweep")
    assert call.flow.phones["alice"].last("UPDATE").headers(SESSION_EXPIRES) == [b"1800;refresher=uac"]
    call.run("reply alice 481 UPDATE")
    assert "bob <- BYE" in call.run("wait 1")[0]


def test_session_refresh_is_handled_locally(tmp_path: Path) -> None:
    """The other leg has no timer and gets no request. A missed refresh ends the call."""
    call = Call(tmp_path, "policy=b2bua dialogs=99")
    assert set_up_with_session_timers(call, f"{SESSION}600", "") == [[], [b"600;refresher=uac"]]
    assert call.flow.phones["alice"].final_response().headers(REQUIRE) == [b"timer"]
    for _ in range(3):
        call.expect(
            ("wait 400", ""),
            ("sweep", ""),
            (f'dialog alice UPDATE headers="{SESSION}600;refresher=uac"', "alice <- 200"),
        )
    assert call.flow.phones["alice"].received[-1].has(CONTACT)
    call.expect(("dialog alice INVITE", "bob <- INVITE"), ("reply bob 200", "alice <- 200"))
    ((key, payload),) = call.flow.world.dialog_table.scan(0, 9)[0]
    assert not decode_dialog_record(key, payload).flags & FLAG_HAS_SESSION_TIMER
    # no session timer now
    call.expect(("ack alice", "bob <- ACK"), ("wait 900", ""), ("sweep", ""))
    call.run(f'dialog alice UPDATE headers="{SESSION}600;refresher=uac"')
    call.expect(("wait 569", ""), ("sweep", "alice <- BYE"))


@pytest.mark.parametrize("policy", ["b2bua", "b2bua_to_bob"])
def test_too_short_session_interval_gets_422(policy: str, tmp_path: Path) -> None:
    """This also applies if the policy does not enable B2BUA mode again within the dialog."""
    call = Call(tmp_path, f"policy={policy} dialogs=99")
    call.expect((f'invite alice bob headers="{SESSION}30"', "alice <- 422"))
    assert call.flow.phones["alice"].final_response().headers(MIN_SE) == [b"90"]
    call.expect((f'invite alice bob headers="{SESSION}90"', "bob <- INVITE"))
    call.run("reply bob 200", "ack alice")
    for method in ("INVITE", "UPDATE"):
        call.expect((f'dialog bob {method} headers="{SESSION}89"', "bob <- 422"))


def test_callee_leg_starts_at_cseq_1_and_offers_timer(tmp_path: Path) -> None:
    """The caller's CSeq and session timer apply only to the caller's leg."""
    call = Call(tmp_path, "policy=b2bua dialogs=99")
    call.run('invite alice bob headers="Supported: 100rel, Timer, replaces|Session-Expires: 900"')
    invite = call.flow.phones["bob"].last("INVITE")
    assert (invite.cseq, invite.headers(SUPPORTED)) == (1, [b"100rel, replaces", b"timer"])


@pytest.mark.parametrize("policy", ["hide_call_id", "b2bua"])
def test_spiralled_call_is_hidden_twice(policy: str, tmp_path: Path) -> None:
    """Bob's proxy forwards the call to Carol with the already replaced Call-ID and From."""
    call = Call(tmp_path, f"policy={policy} dialogs=99")
    call.run("invite alice bob")
    message = call.flow.phones["bob"].last("INVITE")
    ids = f'call_id={message.call_id.decode()} from="{message.value(message.first_header_index(FROM)).decode()}"'
    call.expect(
        (f"invite bob carol {ids}", "carol <- INVITE"),
        ("reply carol 200", "bob <- 200"),
        ("ack bob", "carol <- ACK"),
        ("dialog bob INFO", "carol <- INFO"),
        ("reply carol 200 INFO", "bob <- 200"),
        ("dialog carol INFO", "bob <- INFO"),
        ("reply bob 200 INFO", "carol <- 200"),
        ("bye carol", "bob <- BYE"),
        ("reply bob 200 BYE", "carol <- 200"),
    )
    assert {one.call_id for one in call.flow.phones["bob"].received[1:]} >= {message.call_id}
    bye = call.flow.phones["bob"].received[-1]
    assert (bye.call_id, bye.to_tag) == (message.call_id, message.from_tag)


@pytest.mark.parametrize("before", [(), ("crash",), ("replicate", "failover")])
def test_each_leg_has_its_own_cseq_space(before: tuple[str, ...], tmp_path: Path) -> None:
    """Whatever CSeq one party uses, the other sees 1, 2, 3."""
    call = Call(tmp_path, "policy=b2bua dialogs=99", *before)
    phones = call.flow.phones
    call.run("invite alice bob cseq=4711", "reply bob 200", "ack alice")
    for receiver, sender, first_cseq in (("alice", "bob", 70_000), ("bob", "alice", 4_712)):
        for offset in range(3):
            call.run(f"dialog {sender} INFO cseq={first_cseq + offset}", f"reply {receiver} 200 INFO")
            assert phones[sender].received[-1].cseq == first_cseq + offset
    assert [message.cseq for message in phones["bob"].received if message.is_request] == [1, 1, 2, 3, 4]
    assert [message.cseq for message in phones["alice"].received if message.is_request] == [1, 2, 3]


def test_session_timer_headers_are_not_forwarded(tmp_path: Path) -> None:
    """Other option tags in Supported and Require are forwarded."""
    call = Call(tmp_path, "policy=b2bua dialogs=99")
    call.run('invite alice bob headers="Supported: 100rel, timer, path"')
    call.run('reply bob 200 headers="Require: timer, 100rel|Session-Expires: 600;refresher=uas"')
    phones = call.flow.phones
    answer = phones["alice"].final_response()
    message = phones["bob"].last("INVITE")
    assert (message.values(SUPPORTED)[:2], answer.headers(REQUIRE)) == ([b"100rel", b"path"], [b"100rel"])
    assert not answer.has(SESSION_EXPIRES)
