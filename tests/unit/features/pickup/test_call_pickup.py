"""Tests for call pickup: authorization, and which phone gets the INVITE with Replaces."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.features.pickup import call_pickup
from proxy.sip.header_ids import RECORD_ROUTE
from proxy.sip.message import Message
from sipherd.testing.fake_worker import Sent, address
from sipherd.testing.policy_kit import PolicyKit, credentials

POLICY = """
import sipherd
from pathlib import Path
@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
    elif request.uri.user.startswith("*8"):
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


def kit_of(directory: Path, **options: Any) -> PolicyKit:
    (directory / "routing.py").write_text(POLICY)
    return PolicyKit(directory / "routing.py", **options)


@pytest.fixture
def kit(tmp_path: Path) -> PolicyKit:
    domains = ["example.com", "other.example"]
    policy_kit = kit_of(tmp_path, domains=domains, users=PASSWORDS, profiles=[])
    for user, source in (("alice", ALICE), ("bob", BOB), ("carol", CAROL)):
        policy_kit.register(f"sip:{user}@example.com", f"sip:{user}@{source}")
    return policy_kit


def ring(kit: PolicyKit, source: str = ALICE, caller: str = "sip:alice@example.com") -> Message:
    """Make Bob's phone ring and return the INVITE that it received."""
    invite = kit.request("INVITE", "sip:bob@example.com", caller=caller, source=source)[-1]
    kit.answer(invite, 180)
    return invite


def pick_up(kit: PolicyKit, caller: str, source: str = CAROL, password: str = "") -> list[str]:
    sent = kit.request("INVITE", "sip:*8bob@example.com", caller=caller, source=source, password=password)
    return [str(datagram) for datagram in sent]


@pytest.mark.parametrize(
    ("caller", "status"),
    [
        ("sip:eve@example.net", "403"),
        ("sip:carol@192.0.2.100:9", "403"),  # a local address, but not a local port
        ("sip:dave@other.example", "407"),
        ("sip:carol@example.com", "407"),
    ],
)
def test_pickup_requires_authentication(kit, caller, status):
    ring(kit)
    (refused,) = pick_up(kit, caller)
    assert refused.startswith(f"{CAROL} {status}")


def test_pickup_from_another_domain_gets_403(kit):
    kit.users.passwords["dave"] = "secret"
    ring(kit)
    assert pick_up(kit, "sip:dave@other.example", password="secret")[-1] == f"{CAROL} 403 Forbidden"


def test_pickup_of_internal_call_sends_invite_to_caller(kit):
    ring(kit)
    sent = pick_up(kit, "sip:carol@example.com", password="secret")
    assert sent[-1] == f"{ALICE} INVITE sip:alice@{ALICE}"


def test_pickup_targets_the_phone_that_placed_the_call(kit):
    kit.register("sip:alice@example.com", f"sip:alice@{ALICE}", q="0.1")
    kit.register("sip:alice@example.com", "sip:alice@192.0.2.9:5060", q="1")
    ring(kit)
    sent = pick_up(kit, "sip:carol@example.com", password="secret")
    assert sent[-1] == f"{ALICE} INVITE sip:alice@{ALICE}"


def test_caller_with_expired_registration_is_treated_as_external(kit):
    kit.advance(3_601), kit.register("sip:bob@example.com", f"sip:bob@{BOB}"), ring(kit)
    assert pick_up(kit, "sip:carol@example.com", password="secret")[-1] == f"{CAROL} 180 Ringing"


def pick_up_external_call(kit: PolicyKit) -> tuple[Sent, Sent]:
    """Pick up an external call as Carol; return the 180 and the INVITE that Carol receives."""
    own = {"caller": "sip:carol@example.com", "source": CAROL, "password": "secret"}
    own["headers"] = {"Record-Route": "<sip:192.0.2.3;lr>, <sip:10.0.0.3;lr>"}
    ringing = kit.request("INVITE", "sip:*8bob@example.com", **own)[-1]
    (invite,) = kit.advance(0.1)
    return ringing, invite


def test_external_call_is_forked_to_picking_phone_with_replaces(kit):
    first = ring(kit, CARRIER, "sip:+4930@carrier.example")
    ringing, invite = pick_up_external_call(kit)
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
    assert [datagram.message.status for datagram in kit.hang_up()] == [200, 487]
    assert kit.advance(6) == []


@pytest.mark.parametrize("end", ["answered", "refused", "cancelled"])
def test_call_that_ended_meanwhile_is_not_forked_to_picking_phone(kit, end):
    carrier = ScriptedPhone("carrier", address(CARRIER))
    invite = carrier.request("INVITE", "sip:bob@example.com")
    first = kit.receive(invite, source=CARRIER)[-1]
    kit.answer(first, 180)
    assert "180" in pick_up(kit, "sip:carol@example.com", password="secret")[-1]
    if end != "cancelled":
        kit.answer(first, 200 if end == "answered" else 603)
    else:
        kit.receive(carrier.cancel(), source=CARRIER)
    assert kit.advance(0.1) == []


@pytest.mark.parametrize("is_on_other_worker", [True, False])
def test_worker_that_owns_call_rings_picking_phone(kit, is_on_other_worker):
    call_id, notices = ring(kit, CARRIER, "sip:+4930@carrier.example").message.call_id, []
    pick_up(kit, "sip:carol@example.com", password="secret")
    kit.world.worker.hand_over_to_call_id_owner = lambda listener, source, data: (
        notices.append(data) or is_on_other_worker
    )
    assert len(kit.advance(0.1)) == (0 if is_on_other_worker else 1)
    assert b"\r\nCall-ID: %b\r\n\r\n" % call_id in notices[0], "the Call-ID selects the owning worker"


@pytest.mark.parametrize(("user", "is_picked_up"), [("carol", True), ("dave", False)])
def test_anonymous_pickup_is_authorized_by_credentials(kit, user, is_picked_up):
    """Dave belongs to another domain."""
    kit.users.passwords["dave"] = "secret"
    kit.register("sip:carol@example.com", f"sip:carol@{CAROL}", path="<sip:192.0.2.70;lr>")
    ring(kit, CARRIER, "sip:+4930@carrier.example")
    aor = f"sip:{user}@" + ("example.com" if is_picked_up else "other.example")
    lines = {"Privacy": "id", "Contact": f"<sip:carol@{CAROL}>"}
    uri, nobody = "sip:*8bob@example.com", "sip:anonymous@anonymous.invalid"
    headers = lines | {"P-Preferred-Identity": f"<{aor}>"}  # needed to get the challenge
    message = kit.request("INVITE", uri, caller=nobody, source=CAROL, headers=headers)[-1].message
    name, _, value = credentials(message, "INVITE", uri, user, "secret").partition(": ")
    lines = (lines if is_picked_up else headers) | {name: value}
    sent = kit.request("INVITE", uri, caller=nobody, source=CAROL, headers=lines)
    assert sent[-1].message.status == (180 if is_picked_up else 403)
    expected = [f"192.0.2.70:5060 INVITE sip:carol@{CAROL}"] if is_picked_up else []
    assert [str(datagram) for datagram in kit.advance(0.1)] == expected


def test_phone_without_replaces_support_gets_480(kit):
    ring(kit, CARRIER, "sip:+4930@carrier.example")
    _, invite = pick_up_external_call(kit)
    kit.answer(invite, 420)
    assert [str(datagram) for datagram in kit.advance(5.1)] == [f"{CAROL} 480 Temporarily Unavailable"]


@pytest.mark.parametrize("contact", ["dave@192.0.2.4:5060", "dave@10.0.0.4"])
def test_unregistered_picking_phone_is_called_at_its_source(kit, contact):
    kit.users.passwords["dave"] = "secret"
    ring(kit, CARRIER, "sip:+4930@carrier.example")
    dave = "192.0.2.4:5060"
    own = {"caller": "sip:dave@example.com", "source": dave, "password": "secret"}
    own["headers"] = {"Contact": f"<sip:{contact}>"}
    assert kit.request("INVITE", "sip:*8bob@example.com", **own)[-1].message.status == 180
    assert [str(datagram) for datagram in kit.advance(0.1)] == [f"{dave} INVITE sip:{contact}"]


@pytest.mark.parametrize("status", [0, 200, 486])
def test_only_ringing_call_can_be_picked_up(kit, status):
    """Bob is not being called, has already answered, or has declined."""
    if status:
        kit.answer(kit.request("INVITE", "sip:bob@example.com")[-1], status)
    assert pick_up(kit, "sip:carol@example.com", password="secret")[-1] == f"{CAROL} 404 Not Found"


def test_outgoing_call_of_user_cannot_be_picked_up(kit):
    kit.users.passwords["bob"] = "secret"
    call = {"caller": "sip:bob@example.com", "source": BOB, "password": "secret"}
    kit.answer(kit.request("INVITE", "sip:alice@example.com", **call)[-1], 180)
    assert pick_up(kit, "sip:carol@example.com", password="secret")[-1] == f"{CAROL} 404 Not Found"


def test_pickup_works_within_domain_without_authentication(tmp_path):
    kit = kit_of(tmp_path, profiles=[])
    kit.register("sip:bob@example.com", f"sip:bob@{BOB}")
    ring(kit, CARRIER, "sip:+4930@carrier.example")
    assert "180" in pick_up(kit, "sip:carol@example.com")[-1]
    assert [str(datagram) for datagram in kit.advance(0.1)] == [f"{CAROL} INVITE sip:carol@{CAROL}"]


def test_pickup_finds_nothing_without_dialog_tracking(tmp_path):
    kit = kit_of(tmp_path)
    assert pick_up(kit, "sip:carol@example.com")[-1] == f"{CAROL} 404 Not Found"


def test_rerouted_call_is_picked_up_from_its_new_callee(kit):
    kit.register("sip:voicemail@example.com", "sip:voicemail@192.0.2.20:5070")
    invite = ring(kit)
    later = kit.advance(20.1)[-1]
    kit.answer(invite, 487), kit.answer(later, 180)
    assert pick_up(kit, "sip:carol@example.com", password="secret")[-1] == f"{CAROL} 404 Not Found"
    picker = {"caller": "sip:carol@example.com", "source": CAROL, "password": "secret"}
    pickup_invite = kit.request("INVITE", "sip:*8voicemail@example.com", **picker)[-1].message
    assert b";from-tag=callee-5070;" in pickup_invite.named(b"Replaces")[0]


def test_large_dialog_table_is_scanned_in_batches(kit, monkeypatch):
    """Other calls are processed between the batches."""
    monkeypatch.setattr(call_pickup, "DIALOGS_PER_SCAN_BATCH", max(1, kit.world.dialog_table.bucket_mask // 400))
    ring(kit)
    sent = pick_up(kit, "sip:carol@example.com", password="secret")
    assert f"{ALICE} INVITE sip:alice@{ALICE}" not in sent
    sent += [str(datagram) for datagram in kit.advance(5)]
    assert f"{ALICE} INVITE sip:alice@{ALICE}" in sent
