"""Who may take a call that rings at somebody else, and whose telephone has to know Replaces."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from proxy.features.pickup import call_pickup
from proxy.sip.header_ids import RECORD_ROUTE
from proxy.sip.message import Message
from tests.scenarios.telephone import Telephone
from workers.testing.fake_worker import Sent, address
from workers.testing.policy_kit import PolicyKit, credentials

POLICY = """
from pathlib import Path
async def on_request(request):
    if request.in_dialog:
        request.relay()
    elif request.uri.user.startswith(b"*8"):
        if not await request.pick_up(request.uri.user[2:]):
            request.reply(404)
    else:
        request.record_route()
        await request.relay(request.lookup(), timeout=20)
        request.relay(request.lookup("sip:voicemail@example.com"))
"""
ALICE, BOB, CAROL = "192.0.2.1:5060", "192.0.2.2:5060", "192.0.2.3:5060"
CARRIER = "198.51.100.7:5060"
PASSWORDS = {"alice": "wonderland", "carol": "secret"}


def kit_of(folder: Path, **options: Any) -> PolicyKit:
    (folder / "routing.py").write_text(POLICY)
    return PolicyKit(folder / "routing.py", **options)


@pytest.fixture
def kit(tmp_path: Path) -> PolicyKit:
    domains = ["example.com", "other.example"]
    made = kit_of(tmp_path, domains=domains, users=PASSWORDS, profiles=[])
    for user, place in (("alice", ALICE), ("bob", BOB), ("carol", CAROL)):
        made.register(f"sip:{user}@example.com", f"sip:{user}@{place}")
    return made


def ring(kit: PolicyKit, source: str = ALICE, caller: str = "sip:alice@example.com") -> Message:
    """Bob's telephone rings; the INVITE that it has got."""
    invite = kit.request("INVITE", "sip:bob@example.com", caller=caller, source=source)[-1]
    kit.answer(invite, 180)
    return invite


def pick_up(kit: PolicyKit, who: str, source: str = CAROL, password: str = "") -> list[str]:
    sent = kit.request(
        "INVITE", "sip:*8bob@example.com", caller=who, source=source, password=password
    )
    return [str(each) for each in sent]


@pytest.mark.parametrize(
    ("who", "status"),
    [
        ("sip:eve@example.net", "403"),
        ("sip:carol@192.0.2.100:9", "403"),  # at our address, but not at a port of ours
        ("sip:dave@other.example", "407"),
        ("sip:carol@example.com", "407"),
    ],
)
def test_nobody_takes_a_call_without_a_password(kit, who, status):
    ring(kit)
    (refused,) = pick_up(kit, who)
    assert refused.startswith(f"{CAROL} {status}")


def test_users_of_another_domain_take_none(kit):
    kit.users.passwords["dave"] = "secret"
    ring(kit)
    assert pick_up(kit, "sip:dave@other.example", password="secret")[-1] == f"{CAROL} 403 Forbidden"


def test_a_colleague_talks_to_the_caller(kit):
    ring(kit)
    sent = pick_up(kit, "sip:carol@example.com", password="secret")
    assert sent[-1] == f"{ALICE} INVITE sip:alice@{ALICE}"


def test_of_the_callers_telephones_it_is_the_one_that_calls(kit):
    kit.register("sip:alice@example.com", f"sip:alice@{ALICE}", q="0.1")
    kit.register("sip:alice@example.com", "sip:alice@192.0.2.9:5060", q="1")
    ring(kit)
    sent = pick_up(kit, "sip:carol@example.com", password="secret")
    assert sent[-1] == f"{ALICE} INVITE sip:alice@{ALICE}"


def test_a_caller_whose_registration_has_run_out_is_not_called(kit):
    kit.advance(3_601), kit.register("sip:bob@example.com", f"sip:bob@{BOB}"), ring(kit)
    assert pick_up(kit, "sip:carol@example.com", password="secret")[-1] == f"{CAROL} 180 Ringing"


def take_from_outside(kit: PolicyKit) -> tuple[Sent, Sent]:
    """Carol's own call rings, and then there is the caller's INVITE."""
    own = {"caller": "sip:carol@example.com", "source": CAROL, "password": "secret"}
    own["headers"] = {"Record-Route": "<sip:192.0.2.3;lr>, <sip:10.0.0.3;lr>"}
    ringing = kit.request("INVITE", "sip:*8bob@example.com", **own)[-1]
    (invite,) = kit.advance(0.1)
    return ringing, invite


def test_a_call_from_outside_comes_to_who_takes_it(kit):
    first = ring(kit, CARRIER, "sip:+4930@carrier.example")
    ringing, invite = take_from_outside(kit)
    assert (ringing.to.hostport, ringing.message.status) == (CAROL.encode(), 180)
    assert ringing.header("Contact") == "<sip:*8bob@192.0.2.100:5060>"
    assert ringing.message.values(RECORD_ROUTE) == [b"<sip:192.0.2.3;lr>", b"<sip:10.0.0.3;lr>"]
    assert str(invite) == f"{CAROL} INVITE sip:carol@{CAROL}"
    assert invite.message.call_id == first.message.call_id
    own = ringing.message
    replaces = b"%b;to-tag=%b;from-tag=%b;early-only" % (own.call_id, own.from_tag, own.to_tag)
    assert [*map(invite.header, ("Replaces", "Require"))] == [replaces.decode(), "replaces"]
    answered, cancel = kit.answer(invite, 200)
    assert str(answered) == f"{CARRIER} 200 Answer"
    assert str(cancel) == f"{BOB} CANCEL sip:bob@{BOB}"
    kit.answer(cancel, 200)
    kit.answer(first, 487)
    assert [each.message.status for each in kit.hang_up()] == [200, 487]
    assert kit.advance(6) == []


@pytest.mark.parametrize("end", ["answered", "refused", "cancelled"])
def test_what_has_ended_meanwhile_rings_nowhere_else(kit, end):
    carrier = Telephone("carrier", address(CARRIER))
    invite = carrier.request("INVITE", "sip:bob@example.com")
    first = kit.receive(invite, source=CARRIER)[-1]
    kit.answer(first, 180)
    assert "180" in pick_up(kit, "sip:carol@example.com", password="secret")[-1]
    if end != "cancelled":
        kit.answer(first, 200 if end == "answered" else 603)
    else:
        kit.receive(carrier.cancel(), source=CARRIER)
    assert kit.advance(0.1) == []


@pytest.mark.parametrize("is_elsewhere", [True, False])
def test_the_worker_that_has_the_call_rings_the_telephone(kit, is_elsewhere):
    call_id, told = ring(kit, CARRIER, "sip:+4930@carrier.example").message.call_id, []
    pick_up(kit, "sip:carol@example.com", password="secret")
    kit.world.worker.hand_over = lambda listener, source, data: told.append(data) or is_elsewhere
    assert len(kit.advance(0.1)) == (0 if is_elsewhere else 1)
    assert b"\r\nCall-ID: %b\r\n\r\n" % call_id in told[0], "by which that worker is found"


@pytest.mark.parametrize(("user", "taken"), [("carol", True), ("dave", False)])
def test_who_withholds_his_name_is_known_by_his_password(kit, user, taken):
    """Dave is of another domain."""
    kit.users.passwords["dave"] = "secret"
    kit.register("sip:carol@example.com", f"sip:carol@{CAROL}", path="<sip:192.0.2.70;lr>")
    ring(kit, CARRIER, "sip:+4930@carrier.example")
    aor = f"sip:{user}@" + ("example.com" if taken else "other.example")
    lines = {"Privacy": "id", "Contact": f"<sip:carol@{CAROL}>"}
    uri, nobody = "sip:*8bob@example.com", "sip:anonymous@anonymous.invalid"
    named = lines | {"P-Preferred-Identity": f"<{aor}>"}  # by which it gets its challenge
    asked = kit.request("INVITE", uri, caller=nobody, source=CAROL, headers=named)[-1].message
    name, _, value = credentials(asked, "INVITE", uri, user, "secret").partition(": ")
    lines = (lines if taken else named) | {name: value}
    sent = kit.request("INVITE", uri, caller=nobody, source=CAROL, headers=lines)
    assert sent[-1].message.status == (180 if taken else 403)
    rung = [f"192.0.2.70:5060 INVITE sip:carol@{CAROL}"] if taken else []
    assert [str(each) for each in kit.advance(0.1)] == rung


def test_a_telephone_that_cannot_take_it_is_told_so(kit):
    ring(kit, CARRIER, "sip:+4930@carrier.example")
    _, invite = take_from_outside(kit)
    kit.answer(invite, 420)
    assert [str(each) for each in kit.advance(5.1)] == [f"{CAROL} 480 Temporarily Unavailable"]


@pytest.mark.parametrize("contact", ["dave@192.0.2.4:5060", "dave@10.0.0.4"])
def test_who_has_not_registered_is_called_where_he_calls_from(kit, contact):
    kit.users.passwords["dave"] = "secret"
    ring(kit, CARRIER, "sip:+4930@carrier.example")
    dave = "192.0.2.4:5060"
    own = {"caller": "sip:dave@example.com", "source": dave, "password": "secret"}
    own["headers"] = {"Contact": f"<sip:{contact}>"}
    assert kit.request("INVITE", "sip:*8bob@example.com", **own)[-1].message.status == 180
    assert [str(each) for each in kit.advance(0.1)] == [f"{dave} INVITE sip:{contact}"]


@pytest.mark.parametrize("status", [0, 200, 486])
def test_only_what_rings_is_taken(kit, status):
    """Nobody calls him, he talks already, or has declined."""
    if status:
        kit.answer(kit.request("INVITE", "sip:bob@example.com")[-1], status)
    assert pick_up(kit, "sip:carol@example.com", password="secret")[-1] == f"{CAROL} 404 Not Found"


def test_whoever_calls_somebody_is_not_taken_himself(kit):
    kit.users.passwords["bob"] = "secret"
    call = {"caller": "sip:bob@example.com", "source": BOB, "password": "secret"}
    kit.answer(kit.request("INVITE", "sip:alice@example.com", **call)[-1], 180)
    assert pick_up(kit, "sip:carol@example.com", password="secret")[-1] == f"{CAROL} 404 Not Found"


def test_where_nobody_has_a_password_colleagues_take_calls_as_well(tmp_path):
    kit = kit_of(tmp_path, profiles=[])
    kit.register("sip:bob@example.com", f"sip:bob@{BOB}")
    ring(kit, CARRIER, "sip:+4930@carrier.example")
    assert "180" in pick_up(kit, "sip:carol@example.com")[-1]
    assert [str(each) for each in kit.advance(0.1)] == [f"{CAROL} INVITE sip:carol@{CAROL}"]


def test_without_tracked_calls_there_is_none_to_take(tmp_path):
    kit = kit_of(tmp_path)
    assert pick_up(kit, "sip:carol@example.com")[-1] == f"{CAROL} 404 Not Found"


def test_what_rings_elsewhere_by_now_is_taken_from_there(kit):
    kit.register("sip:voicemail@example.com", "sip:voicemail@192.0.2.20:5070")
    invite = ring(kit)
    later = kit.advance(20.1)[-1]
    kit.answer(invite, 487), kit.answer(later, 180)
    assert pick_up(kit, "sip:carol@example.com", password="secret")[-1] == f"{CAROL} 404 Not Found"
    taker = {"caller": "sip:carol@example.com", "source": CAROL, "password": "secret"}
    taken = kit.request("INVITE", "sip:*8voicemail@example.com", **taker)[-1].message
    assert b";from-tag=callee-5070;" in taken.named(b"Replaces")[0]


def test_a_large_table_is_read_in_parts(kit, monkeypatch):
    """Other calls have their turn meanwhile."""
    monkeypatch.setattr(call_pickup, "RECORDS", max(1, kit.world.dialog_table.bucket_mask // 400))
    ring(kit)
    sent = pick_up(kit, "sip:carol@example.com", password="secret")
    assert f"{ALICE} INVITE sip:alice@{ALICE}" not in sent
    sent += [str(each) for each in kit.advance(5)]
    assert f"{ALICE} INVITE sip:alice@{ALICE}" in sent
