"""Tests for call forwarding by a phone's 3xx redirect: billing, limits and loops."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.encoding.decoded import DialogRecord, decode_dialog_record
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.result_cache import RESULT_FOUND
from proxy.features.auth.subscriber import SUSPENDED_MARK, pack_ha1s
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.bench import with_policy
from tests.support.features.fake_media_relay import MediaProxy, sdp
from tests.support.features.media_call import Call
from tests.support.policy_text import EVERY_REQUEST

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if not request.is_for_us:
        request.reply(403)
        return
    request.record_route()
    request.headers.add("X-Called", request.uri.user, below_added=True)
    number = request.uri.user
    if number.isdigit():
        if request.gateway is None and await request.authorize():
            await request.relay_to("carriers")
        else:
            request.reply(403, "Not at our expense")
        return
    outcome = await request.follow_redirect(await request.relay(request.lookup(), timeout=20))
    if outcome.status in (403, 480, 486) and number != "dave":
        request.relay(request.lookup("sip:voicemail@example.com"))
"""
EXAMPLES = Path(__file__).parents[4] / "conf" / "examples"
CARRIER = "192.0.2.50:5060"
PHONES = {"bob": "192.0.2.2:5060", "carol": "192.0.2.3:5060", "voicemail": "192.0.2.20:5060"}
OUTSIDE = {"caller": "sip:+4930@carrier.example", "source": CARRIER}


@pytest.fixture
def kit(tmp_path: Path) -> PolicyKit:
    return create_kit(tmp_path, CARRIER)


def create_kit(tmp_path: Path, *gateways: str) -> PolicyKit:
    (tmp_path / "routing.py").write_text(POLICY)
    members = {name: {"uri": f"sip:{address}"} for name, address in zip(("north", "south"), gateways, strict=False)}
    policy_kit = PolicyKit(
        tmp_path / "routing.py",
        users={"bob": "secret", "carol": "secret"},
        profiles=[],
        gateways={"carriers": {"members": members}},
    )
    for user, source in PHONES.items():
        policy_kit.register(f"sip:{user}@example.com", f"sip:{user}@{source}")
    return policy_kit


def redirect_with_302(kit: PolicyKit, invite, *contacts: str, **headers: str) -> list:
    """Respond to `invite` with a 302 to `contacts`."""
    return kit.answer(invite, 302, headers={"Contact": ", ".join(contacts), **headers})


def record_of(kit: PolicyKit) -> DialogRecord:
    ((key, payload),) = kit.world.worker.dialog_tracker.store.table.scan(0, 100)[0]
    return decode_dialog_record(key, payload)


@pytest.mark.parametrize(
    "to", ["sip:4917155@example.com", "sip:4917155@192.0.2.2", "sip:4917155@192.0.2.100", "tel:4917155"]
)
def test_call_forwarded_to_mobile_is_billed_to_forwarding_user(kit, to):
    invite = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)[-1]
    out = redirect_with_302(kit, invite, f"<{to}>")[-1]
    assert str(out) == f"{CARRIER} INVITE sip:4917155@{CARRIER}"
    assert out.message.named(b"Diversion") == [b"<sip:bob@example.com>;reason=unconditional;counter=1"]
    assert [str(datagram) for datagram in kit.answer(out, 200)] == [f"{CARRIER} 200 Answer"]
    assert record_of(kit).forwarded_by == b"bob@example.com", "the forwarding user is billed for the whole call"


@pytest.mark.parametrize("uri", ["sip:b%6Fb@example.com", "sip:bob@192.0.2.100"])
def test_forwarding_user_is_normalised_from_any_called_uri(kit, uri):
    out = redirect_with_302(kit, kit.request("INVITE", uri, **OUTSIDE)[-1], "<sip:4917155@example.com>")
    assert str(out[-1]) == f"{CARRIER} INVITE sip:4917155@{CARRIER}"
    assert record_of(kit).forwarded_by == b"bob@example.com"


def test_gateway_that_answers_after_the_call_has_failed_is_billed_to_forwarding_user(kit):
    invite = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)[-1]
    out = redirect_with_302(kit, invite, "<sip:4917155@example.com>")[-1]
    kit.answer(out, 180)
    while record_of(kit).forwarded_by:  # until the gateway times out
        kit.advance(1)
    assert [sent.message.method for sent in kit.answer(out, 200)] == ["ACK", "BYE"]
    records = [decode_dialog_record(*row) for row in kit.world.worker.dialog_tracker.store.table.scan(0, 100)[0]]
    assert [record.forwarded_by for record in records if record.answered_ms] == [b"bob@example.com"]


def test_gateway_that_answers_while_voicemail_rings_is_billed_to_forwarding_user(tmp_path):
    kit = create_kit(tmp_path, CARRIER, "192.0.2.51:5060")
    invite = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)[-1]
    first = redirect_with_302(kit, invite, "<sip:4917155@example.com>")[-1]
    second = next(sent for sent in kit.advance(5) if sent.to.hostport != first.to.hostport)
    assert kit.answer(second, 486)[-1].to.hostport.decode() == PHONES["voicemail"]
    assert [*map(str, kit.answer(first, 200))] == [f"{CARRIER} 200 Answer"]
    assert record_of(kit).forwarded_by == b"bob@example.com"


def test_failed_forward_goes_to_voicemail_of_original_callee(kit):
    invite = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)[-1]
    out = redirect_with_302(kit, invite, "<sip:4917155@example.com>")[-1]
    last = kit.answer(out, 486)[-1]
    assert str(last) == f"{PHONES['voicemail']} INVITE sip:voicemail@{PHONES['voicemail']}"
    values = [last.message.named(name) for name in (b"X-Called", b"Diversion")]
    assert values == [[b"bob"], []], "no Diversion from the failed forward"


def test_voicemail_gets_identity_of_original_caller():
    """With the mailbox owner's identity, the voicemail would play the messages to the caller."""
    kit = PolicyKit(EXAMPLES / "residential.py", users={"bob": "secret"}, profiles=[])
    kit.add_address(1, "192.0.2.50")
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    caller = {"P-Asserted-Identity": "<sip:+4930@carrier.example>"}
    invite = kit.request("INVITE", "sip:bob@example.com", headers=caller, **OUTSIDE)[-1]
    mobile = redirect_with_302(kit, invite, "<tel:+4917155>")[-1]
    assert str(mobile) == f"{CARRIER} INVITE sip:+4917155@{CARRIER}"
    assert mobile.message.named(b"P-Asserted-Identity") == [b"<sip:bob@example.com>"]
    voicemail = kit.answer(mobile, 486)[-1]
    assert str(voicemail) == "192.0.2.20:5060 INVITE sip:bob@192.0.2.20:5060"
    assert voicemail.message.named(b"P-Asserted-Identity") == [b"<sip:+4930@carrier.example>"]
    assert len(voicemail.message.named(b"Diversion")) == 1
    assert record_of(kit).forwarded_by == b""


def test_redirect_rejected_by_policy_is_not_followed(kit):
    invite = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)[-1]
    last = redirect_with_302(kit, invite, "<sip:eve@example.net>")[-1]
    assert str(last) == f"{PHONES['voicemail']} INVITE sip:voicemail@{PHONES['voicemail']}"
    assert str(kit.answer(last, 404)[-1]) == f"{CARRIER} 404 Answer"


def test_forwarding_user_is_same_tenant_only_in_own_domain(tmp_path):
    (tmp_path / "routing.py").write_text(
        f"{EVERY_REQUEST}    request.log('asked', own=request.is_same_domain)\n"
        "    if phones := request.lookup():\n"
        "        await request.follow_redirect(await request.relay(phones))\n"
    )
    domains = ["example.com", "example.net"]
    for domain in domains:
        kit = PolicyKit(tmp_path / "routing.py", domains=domains)
        kit.register("sip:bob@example.com", f"sip:bob@{PHONES['bob']}")
        invite = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)[-1]
        redirect_with_302(kit, invite, f"<sip:carol@{domain}>")
        assert f"'own': {domain == 'example.com'}" in kit.log[1]


def test_follow_reports_why_redirect_target_was_not_called(tmp_path):
    (tmp_path / "routing.py").write_text(
        f"{EVERY_REQUEST}    if not request.is_for_us:\n"
        "        return request.uri.user.isdigit() and request.reply(int(request.uri.user))\n"
        "    for _ in range(3):\n"
        "        outcome = await request.follow_redirect(await request.relay(request.lookup()))\n"
        "        request.values.setdefault('heard', []).append(outcome.status)\n"
        "    request.reply(299, str(request.values['heard']))\n"
    )
    kit = PolicyKit(tmp_path / "routing.py")
    kit.register("sip:bob@example.com", f"sip:bob@{PHONES['bob']}")
    last = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)[-1]
    for user in ("403", "300", "unanswered"):
        last = redirect_with_302(kit, last, f"<sip:{user}@example.net>")[-1]
    assert last.line == "299 [403, 300, 480]"


BILLING_POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    request.record_route()
    payer = request.transferred_by and request.transferred_by.aor
    if request.uri.user.isdigit():
        request.log("pays", payer=payer)
        return request.reply(403)
    outcome = await request.relay(request.lookup())
    if {follows} or not payer:
        await request.follow_redirect(outcome)
    if {goes_on} and payer:
        request.relay(request.lookup("sip:voicemail@example.com"))
"""


def forwarded_twice(directory: Path, follows: bool, goes_on: bool) -> tuple[PolicyKit, list]:
    """Forward a call from Bob to Carol, and from Carol to a forbidden number."""
    (directory / "routing.py").write_text(BILLING_POLICY.format(follows=follows, goes_on=goes_on))
    kit = PolicyKit(directory / "routing.py", profiles=[])
    for user, source in PHONES.items():
        kit.register(f"sip:{user}@example.com", f"sip:{user}@{source}")
    sent = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)
    for user in ("carol", "900"):
        sent = redirect_with_302(kit, sent[-1], f"<sip:{user}@example.com>")
    return kit, sent


@pytest.mark.parametrize("follows", [True, False])
def test_second_forward_is_billed_to_second_user(tmp_path, follows):
    kit, sent = forwarded_twice(tmp_path, follows, goes_on=False)
    assert [fields["payer"] for *_, fields in kit.world.log.events] == ["carol@example.com"]
    assert sent[-1].message.status == 480


def test_billing_reverts_to_first_user_when_second_forward_fails(tmp_path):
    kit, sent = forwarded_twice(tmp_path, follows=True, goes_on=True)
    assert sent[-1].to.hostport.decode() == PHONES["voicemail"]
    assert record_of(kit).forwarded_by == b"bob@example.com"


def test_forwarding_loop_is_not_followed(kit):
    invite = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)[-1]
    second = redirect_with_302(kit, invite, "<sip:carol@example.com>")[-1]
    assert str(second) == f"{PHONES['carol']} INVITE sip:carol@{PHONES['carol']}"
    third = redirect_with_302(kit, second, "<sip:bob@example.com>")[-1]
    assert str(third) == f"{PHONES['voicemail']} INVITE sip:voicemail@{PHONES['voicemail']}"


def test_redirect_from_unregistered_target_is_not_followed(tmp_path):
    """There would be no account to bill."""
    (tmp_path / "routing.py").write_text(
        f"{EVERY_REQUEST}"
        "    outcome = await request.relay('sip:1@192.0.2.9')\n"
        "    await request.follow_redirect(outcome)\n"
    )
    kit = PolicyKit(tmp_path / "routing.py")
    sent = redirect_with_302(kit, kit.request("INVITE", "sip:1@example.com")[-1], "<sip:2@example.com>")
    assert [datagram.line.partition(" ")[0] for datagram in sent] == ["ACK", "480"]


@pytest.mark.parametrize("status", [300, 302, 399])
def test_redirect_is_not_passed_to_caller(kit, status):
    for host in (4, 5):
        kit.register("sip:dave@example.com", f"sip:dave@192.0.2.{host}:5060")
    for invite in kit.request("INVITE", "sip:dave@example.com", **OUTSIDE)[1:]:
        sent = kit.answer(invite, status, headers={"Contact": "<sip:eve@example.net>"})
    assert str(sent[-1]) == f"{CARRIER} 480 Temporarily Unavailable"


def test_failure_of_other_branch_is_kept_when_redirect_is_rejected(kit):
    for host in (4, 5):
        kit.register("sip:dave@example.com", f"sip:dave@192.0.2.{host}:5060")
    _, refuses, forwards = kit.request("INVITE", "sip:dave@example.com", **OUTSIDE)
    kit.answer(refuses, 400, headers={"Contact": "<sip:carol@example.com>"})
    assert redirect_with_302(kit, forwards, "<sip:eve@example.net>")[-1].line == "400 Answer"
    invite = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)[-1]
    sent = kit.answer(invite, 400, headers={"Contact": "<sip:carol@example.com>"})
    assert sent[-1].line == "400 Answer", "a Contact in a 400 is not followed"


@pytest.mark.parametrize(("lower_q", "more"), [(";q=0", ";q=0.1"), (";q=0.999", "")])
def test_redirect_contact_with_highest_q_is_followed(kit, lower_q, more):
    invite = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)[-1]
    contacts = [f"<sip:4917155@example.com>{lower_q}", f"<sip:carol@example.com?a=b>{more}"]
    contacts.insert(0, "<sip:no@such@place>")
    last = redirect_with_302(kit, invite, *contacts, Diversion="<sip:bob@example.com>;reason=No-Answer")[-1]
    assert str(last) == f"{PHONES['carol']} INVITE sip:carol@{PHONES['carol']}"
    assert last.message.named(b"Diversion") == [b"<sip:bob@example.com>;reason=no-answer;counter=1"]


LOGGING_POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    request.record_route()
    row = request.check_source_address(1) is not None
    told = {"row": row, "media": request.anchor_media(), "payer": request.transferred_by}
    request.log("asked", group=request.source_group, **told)
    if request.is_for_us:
        outcome = await request.follow_redirect(await request.relay(request.lookup()), max_redirects=2)
        request.log("over", status=outcome.status, payer=request.transferred_by)
"""


def test_forwarded_call_does_not_inherit_privileges_of_caller(tmp_path):
    """The caller's trusted address applies to the original request only, not to a redirect."""
    (tmp_path / "routing.py").write_text(LOGGING_POLICY)
    kit = PolicyKit(tmp_path / "routing.py", profiles=[])
    kit.add_address(1, "192.0.2.50")
    for user, source in PHONES.items():
        kit.register(f"sip:{user}@example.com", f"sip:{user}@{source}")
    sent = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)
    for user in ("carol", "voicemail", "dave"):
        sent = redirect_with_302(kit, sent[-1], f"<sip:{user}@example.com>")
    assert [line.partition("'INVITE', ")[2] for line in kit.log] == [
        "'group': 1, 'row': True, 'media': False, 'payer': None}",
        "'group': None, 'row': False, 'media': False, 'payer': 'bob@example.com'}",
        "'group': None, 'row': False, 'media': False, 'payer': 'carol@example.com'}",
        "'status': 480, 'payer': 'carol@example.com'}",
        "'status': 480, 'payer': 'bob@example.com'}",
        "'status': 480, 'payer': None}",
    ]


RENAMING = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    request.record_route()
    if request.in_dialog:
        request.relay()
    elif request.transferred_by:
        request.change_from(user="4930")
        request.replace_body("for the carrier", "text/plain")
        await request.relay() if request.uri.user == "busy" else request.reply(403)
    else:
        request.change_to(name="Bob")
        await request.follow_redirect(await request.relay(request.lookup()))
        request.relay(request.lookup("sip:voicemail@example.com"))
"""


@pytest.mark.parametrize("profiles", [None, []])
@pytest.mark.parametrize("target", ["busy", "forbidden"])
def test_header_and_body_changes_for_failed_redirect_are_reverted(tmp_path, target, profiles):
    (tmp_path / "routing.py").write_text(RENAMING)
    kit = PolicyKit(tmp_path / "routing.py", profiles=profiles)
    for user, at in PHONES.items():
        kit.register(f"sip:{user}@example.com", f"sip:{user}@{at}")
    invite = kit.request("INVITE", "sip:bob@example.com")[-1]
    last = redirect_with_302(kit, invite, f"<sip:{target}@{CARRIER}>")[-1]
    if target == "busy":
        last = kit.answer(last, 486)[-1]
    assert (last.to.hostport.decode(), last.message.body) == (PHONES["voicemail"], b"")
    (bye,) = kit.follow_up(kit.answer(last, 200)[-1], "BYE")
    assert last.header("From") == bye.header("From") == invite.header("From")
    assert last.message.to_addr.display == bye.message.to_addr.display == b"Bob"


def test_media_relay_gets_original_offer_after_failed_redirect(tmp_path):
    async def policy(request) -> None:
        if request.method == "REGISTER":
            request.save()
        elif request.transferred_by:
            request.replace_body(sdp(6000))
            await request.relay()
        else:
            request.anchor_media()
            await request.follow_redirect(await request.relay(request.lookup()))
            request.relay(request.lookup("sip:voicemail@example.com"))

    call = Call(MediaProxy(tmp_path, policy))
    carol = call.proxy.phone("carol", 3)
    call.proxy.phone("voicemail", 20)
    call.send_invite()
    assert call.reply(call.bob, 302, "INVITE", contact=carol.contact) == 16_000
    assert call.reply(carol, 486, "INVITE") == 14_000


SECOND = """
if request.transferred_by:
    user = request.transferred_by
    return request.log("asked", uri=request.uri, user=user.aor, realm=user.realm)
await request.relay("sip:192.0.2.9")
await request.follow_redirect(await request.relay(request.lookup()))
"""


@pytest.mark.parametrize(
    ("contact", "is_followed"),
    [("<sip:carol@example.com?a=b>", True), ("<sip:carol@example.com", False), ("<tel:1 2>", False)],
)
def test_redirect_is_followed_after_earlier_relay_was_declined(tmp_path, contact, is_followed):
    kit = with_policy(tmp_path, SECOND)
    kit.register("sip:bob@example.com", f"sip:bob@{PHONES['bob']}")
    invite = kit.answer(kit.request("INVITE", "sip:bob@192.0.2.100")[-1], 603)[-1]
    assert redirect_with_302(kit, invite, contact)[-1].message.status == 603
    logged = [[*fields.values()][2:] for *_, fields in kit.world.log.events]
    assert logged == [["sip:carol@example.com", "bob@example.com", "example.com"]] * is_followed


def test_forwarder_is_the_owner_of_the_binding_and_not_the_request_uri(tmp_path):
    kit = with_policy(tmp_path, SECOND.replace("lookup()", "lookup('sip:bob@example.com')"))
    kit.register("sip:bob@example.com", f"sip:bob@{PHONES['bob']}")
    invite = kit.answer(kit.request("INVITE", "sip:bob@other.example")[-1], 486)[-1]
    redirect_with_302(kit, invite, "<sip:carol@example.com>")
    assert [fields["user"] for *_, fields in kit.world.log.events] == ["bob@example.com"]


def test_suspended_user_cannot_forward_a_call(kit):
    invite, worker = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)[-1], kit.world.worker
    auth = worker.features[Authentication]
    key = auth.build_subscriber_query(b"bob", b"example.com", b"example.com").cache_key
    auth.user_lookup.user_cache.store_result(key, RESULT_FOUND, pack_ha1s((None,) * 3) + SUSPENDED_MARK, worker.wall)
    sent = redirect_with_302(kit, invite, "<sip:4917155@example.com>")
    assert [item.line for item in sent if item.line.startswith("INVITE sip:49")] == []
    assert sent[-1].line.startswith("INVITE sip:voicemail")


def test_latest_forward_is_the_first_diversion(kit):
    received = {"Diversion": "<sip:+4940@carrier.example>;reason=no-answer"}
    sent = kit.request("INVITE", "sip:bob@example.com", headers=received, **OUTSIDE)
    for user in ("carol", "4917155"):
        sent = redirect_with_302(kit, sent[-1], f"<sip:{user}@example.com>")
    users = [value[5:].partition(b"@")[0] for value in sent[-1].message.named(b"Diversion")]
    assert users == [b"carol", b"bob", b"+4940"]


@pytest.mark.parametrize(
    ("headers", "is_followed"),
    [
        ({"Diversion": "<sip:1@x>;counter=4"}, True),
        ({"Diversion": "<sip:1@x>;counter=5"}, False),
        ({"Diversion": '<sip:1@x>; Counter = "3", <sip:2@x>;counter=0, <sip:3@x>'}, False),
        ({"Diversion": '"A, B, C, D, E" <sip:1,2,3,4,5@x;counter=9>;reason="a,b"'}, True),
        ({"History-Info": ", ".join(["<sip:1@x;cause=302>;index=1"] * 5)}, False),
        ({"History-Info": ", ".join(["<sip:1@x?Reason=SIP%3Bcause%3D302%3Btext%3DMoved>"] * 5)}, False),
        ({"History-Info": ", ".join(["<sip:1@x;cause=302?Reason=SIP%3Bcause%3D302>"] * 4)}, True),
        ({"History-Info": ", ".join(["<sip:1@x;cause=380>;index=1"] * 5)}, True),
        ({"History-Info": ", ".join(["<sip:1@x;cause=486>"] * 4), "Diversion": "<sip:1@x>;counter=4"}, True),
    ],
)
def test_forwards_in_other_networks_count_towards_the_limit(kit, headers, is_followed):
    invite = kit.request("INVITE", "sip:bob@example.com", headers=headers, **OUTSIDE)[-1]
    last = redirect_with_302(kit, invite, "<sip:4917155@example.com>")[-1]
    assert last.destination == (CARRIER if is_followed else PHONES["voicemail"])


@pytest.mark.parametrize(
    "target",
    ["sip:112@example.com", "tel:911", "sip:+112@x.example", "sip:%31%312@example.com", "tel:1-1-2", "urn:service:sos"],
)
def test_redirect_to_an_emergency_number_is_refused(kit, target):
    invite = kit.request("INVITE", "sip:bob@example.com", **OUTSIDE)[-1]
    assert redirect_with_302(kit, invite, f"<{target}>")[-1].destination == PHONES["voicemail"]
    assert [forward["code"] for forward in build_cdr(record_of(kit))["forwards"]] == [403]


def test_emergency_centre_may_redirect_to_another_emergency_number(tmp_path):
    kit = with_policy(tmp_path, "await request.follow_redirect(await request.relay(request.lookup()))")
    for number, host in (("112", 2), ("911", 3)):
        kit.register(f"sip:{number}@example.com", f"sip:{number}@192.0.2.{host}")
    invite = kit.request("INVITE", "sip:112@example.com")[-1]
    assert redirect_with_302(kit, invite, "<sip:911@example.com>")[-1].destination == "192.0.2.3:5060"


def test_failed_redirect_leaves_the_profiles_that_it_has_joined(tmp_path):
    steps = """
if request.transferred_by:
    request.join_profile("caller", "bob", limit=1)
    return await request.relay("sip:192.0.2.9")
request.join_profile("caller", "alice", limit=1)
await request.follow_redirect(await request.relay(request.lookup()))
request.relay("sip:192.0.2.20")
"""
    kit = with_policy(tmp_path, steps, profiles=["caller"])
    kit.register("sip:bob@example.com", f"sip:bob@{PHONES['bob']}")
    mobile = redirect_with_302(kit, kit.request("INVITE", "sip:bob@example.com")[-1], "<sip:1@example.com>")[-1]
    assert build_cdr(record_of(kit))["profiles"] == [["caller", "alice"], ["caller", "bob"]]
    kit.answer(kit.answer(mobile, 486)[-1], 200)
    cdr = build_cdr(record_of(kit))
    assert cdr["profiles"] == [["caller", "alice"]]
    assert cdr["forwards"] == [{"user": "bob@example.com", "target": "1", "reason": "unconditional", "code": 486}]


@pytest.mark.parametrize(
    ("caller", "headers", "line"),
    [
        ("sip:+4930@carrier.example", {}, "486 Busy Here"),
        ("sip:+4930@carrier.example", {"Privacy": "none"}, "486 Busy Here"),
        ("sip:+4930@carrier.example", {"Privacy": "id"}, "433 Anonymity Disallowed"),
        ("sip:+4930@carrier.example", {"Remote-Party-ID": "<sip:1@x>;privacy=full"}, "433 Anonymity Disallowed"),
        ("sip:anonymous@anonymous.invalid", {}, "433 Anonymity Disallowed"),
    ],
)
def test_anonymous_call_rejection(tmp_path, caller, headers, line):
    kit = with_policy(tmp_path, "request.reply(433 if request.is_anonymous else 486)")
    assert kit.request("INVITE", "sip:bob@example.com", caller=caller, headers=headers)[-1].line == line
