"""The edge proxy of conf/examples/edge, in front of two simulated PBXs."""

from __future__ import annotations

import re
import shutil

import pytest

from proxy.dialog.billing.ended_call import build_call_history_entry
from proxy.dialog.encoding import decoded
from proxy.features.gateways.failover import Gateways
from proxy.registrar.binding import Binding, decode_bindings
from proxy.shm.gateway_table import CALLS_ATTEMPTED_COUNTER
from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.transcript import EXAMPLES
from tests.support.policy_text import EVERY_REQUEST

SETTINGS = EXAMPLES / "edge" / "two_backends.toml"
EDGE, PHONE, CARRIER = "127.0.0.1:5060", "203.0.113.9:40001", "192.0.2.50"
PBXS = {"192.0.2.31:5060", "192.0.2.32:5060"}
CONTACT = "sip:bob@10.0.0.7:5062"
CHALLENGE = {"WWW-Authenticate": 'Digest realm="pbx", nonce="1"'}


@pytest.fixture
def kit() -> PolicyKit:
    return PolicyKit(settings=SETTINGS)


def register(kit: PolicyKit, user: str = "bob", listener: int = 0, **headers: str) -> Sent:
    """Send a phone's REGISTER and return it as the PBX receives it."""
    aor = f"sip:{user}@example.com"
    headers = {"Contact": f"<{CONTACT}>", "Expires": "3600"} | headers
    (sent,) = kit.request(
        "REGISTER", "sip:example.com", caller=aor, to=aor, source=PHONE, headers=headers, listener=listener
    )
    return sent


def pbx_of(sent: Sent) -> str:
    return sent.to.hostport.decode()


def call_from_pbx(kit: PolicyKit, registered: Sent, uri: str, route: str = "") -> Sent:
    """Send an INVITE along the Path of a REGISTER and return the last message that results."""
    headers = {"Route": route or str(registered.header("Path"))}
    return kit.request("INVITE", uri, source=pbx_of(registered), headers=headers)[-1]


def bindings(kit: PolicyKit) -> list[Binding]:
    records = kit.world.worker.registrar.location_table.scan(0, 99)[0]
    return [binding for _, payload in records for binding in decode_bindings(payload)]


# -- the Path -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("contact", "request_uri"),
    [
        (CONTACT, CONTACT),
        (CONTACT, f"sip:bob@{EDGE}"),
        (CONTACT, "sip:bob@example.com"),
        (f"{CONTACT};line=7", f"sip:bob@{EDGE};transport=TCP;line=7"),
        ("sip:bob@10.0.0.7;transport=udp", f"sip:bob@{EDGE}"),
        ("sip:bob@[fd00::7]:5062", f"sip:bob@{EDGE}"),
        ("sip:a1@df7jal23ls0d.invalid;transport=ws", f"sip:a1@{EDGE}"),
        ("sip:10.0.0.7:5062", f"sip:{EDGE}"),
    ],
)
def test_phone_rings_with_its_own_contact_however_pbx_rewrites_it(kit, contact, request_uri):
    invite = call_from_pbx(kit, register(kit, Contact=f"<{contact}>"), request_uri)
    assert str(invite) == f"{PHONE} INVITE {contact}"


def test_options_along_the_path_reaches_a_phone_without_a_user_part(kit):
    sent = register(kit, Contact="<sip:10.0.0.7:5062>")
    uri, source, route = f"sip:{EDGE}", pbx_of(sent), {"Route": str(sent.header("Path"))}
    assert pbx_of(kit.request("OPTIONS", uri, source=source, headers=route)[-1]) == PHONE
    assert kit.request("OPTIONS", uri, source=source)[-1].message.status == 200


def test_path_of_released_version_stays_valid(kit):
    sent = register(kit)
    released = re.sub(r";contact=[^>]*", "", str(sent.header("Path")))
    assert re.fullmatch(rf"<sip:{EDGE};lr;phone={PHONE}~[0-9a-f]{{16}}>", released)
    assert str(call_from_pbx(kit, sent, CONTACT, released)) == f"{PHONE} INVITE {CONTACT}"


@pytest.mark.parametrize(
    "change", [(PHONE, f"{CARRIER}:5060"), (":40001", ":40002"), ("10.0.0.7", CARRIER), (":5062", ":99999")]
)
def test_tampered_path_reaches_no_phone(kit, change):
    sent = register(kit)
    route = str(sent.header("Path")).replace(*change)
    assert call_from_pbx(kit, sent, f"sip:bob@{EDGE}", route).line == "430 Flow Failed"


def test_path_token_routes_to_its_phone_regardless_of_request_uri(kit):
    invite = call_from_pbx(kit, register(kit), f"sip:+49900123@{CARRIER};maddr={CARRIER}")
    assert pbx_of(invite) == PHONE


@pytest.mark.parametrize(("hop", "is_reached"), [(CARRIER, False), (f"{PHONE};maddr={CARRIER}", False), (PHONE, True)])
def test_path_supplied_by_the_phone_cannot_route_to_a_carrier(hop, is_reached):
    carriers = {"carriers": {"members": {"north": {"uri": f"sip:{CARRIER}"}}}}
    kit = PolicyKit(settings=SETTINGS, gateways=carriers)
    sent = register(kit, Path=f"<sip:{hop};lr>", Contact="<sip:+49900123@10.0.0.7>")
    route = b", ".join(sent.message.named(b"Path")).decode()
    last = call_from_pbx(kit, sent, "sip:+49900123@10.0.0.7", route)
    assert last.line.startswith("INVITE" if is_reached else "480")
    assert kit.count("sipherd:forbidden_targets") == (not is_reached)


def test_request_from_the_phone_along_its_own_path_is_not_sent_back(tmp_path):
    script = tmp_path / "routing.py"
    script.write_text(
        f"{EVERY_REQUEST}    if request.method == 'REGISTER':\n        request.add_path()\n"
        "        await request.relay_to('pbx')\n    else:\n        request.relay()\n"
    )
    kit = PolicyKit(script, settings=SETTINGS)
    headers = {"Route": str(register(kit).header("Path"))}
    sent = kit.request("INVITE", "sip:100@192.0.2.31", source=PHONE, headers=headers)
    assert str(sent[-1]) == "192.0.2.31:5060 INVITE sip:100@192.0.2.31"


def test_only_the_first_hop_adds_ob(kit):
    assert str(register(kit).header("Path")).endswith(";ob>")
    data = register(kit).message.data.replace(b"Path:", b"X-Path:").replace(b"kit-", b"other-")
    (sent,) = kit.receive(data.replace(EDGE.encode(), b"198.51.100.1:5060"), source="198.51.100.1:5060")
    assert ";ob" not in str(sent.header("Path"))


def test_call_leaves_by_phones_listener_if_pbx_keeps_only_first_path():
    listeners = ["192.0.2.100:5060", "192.0.2.100:5070"]
    member = {"uri": "sip:192.0.2.31", "listener": listeners[0]}
    gateways = {"pbx": {"keep_uri": True, "members": {"pbx1": member}}}
    kit = PolicyKit(settings=SETTINGS, gateways=gateways, listeners=listeners)
    sent = register(kit, listener=1)
    first, _ = map(bytes.decode, sent.message.named(b"Path"))
    invite = call_from_pbx(kit, sent, f"sip:bob@{listeners[0]}", first)
    assert (str(invite), invite.listener) == (f"{PHONE} INVITE {CONTACT}", 1)


# -- the edge's copy of a binding -----------------------------------------------------------------


@pytest.mark.parametrize(
    ("requested", "response", "granted"),
    [
        (30, {"Contact": f"<{CONTACT}>;expires=30"}, 30),
        (86_400, {"Contact": f"<{CONTACT}>;expires=86400"}, 86_400),
        (3_600, {"Contact": f"<sip:bob@10.0.0.8>;expires=3000, <{CONTACT}>;expires=120"}, 120),
        (60, {"Contact": f"<sip:bob@{EDGE}>;expires=600, <sip:x@10.0.0.8>;expires=900"}, 600),
        (3_600, {"Contact": f"<{CONTACT}>", "Expires": "300"}, 300),
        (3_600, {"Contact": "<broken"}, 3_600),
        (9_000, {}, 9_000),
    ],
)
def test_binding_lasts_as_long_as_pbx_has_granted(kit, requested, response, granted):
    kit.answer(register(kit, Expires=str(requested)), 200, headers=response)
    (binding,) = bindings(kit)
    assert binding.expires_at - kit.world.worker.wall == granted
    assert binding.received == PHONE.encode()


@pytest.mark.parametrize("contact", [f"<{CONTACT}>", "*"])
def test_unregistration_removes_binding_although_other_phones_remain(kit, contact):
    kit.answer(register(kit), 200)
    other = {"Contact": "<sip:bob@10.0.0.8>;expires=900"}
    kit.answer(register(kit, Contact=contact, Expires="0"), 200, headers=other)
    assert bindings(kit) == []


def test_binding_keeps_flow_identity_and_is_not_limited_by_max_contacts(kit):
    for number in range(1, 13):
        contact = f'<{CONTACT}>;+sip.instance="<urn:uuid:{number}>";reg-id=2;q=0.5'
        kit.answer(register(kit, Contact=contact), 200)
    identities = {(binding.instance, binding.reg_id, binding.q) for binding in bindings(kit)}
    assert identities == {(b"<urn:uuid:%d>" % number, 2, 500) for number in range(1, 13)}


# -- two backends ---------------------------------------------------------------------------------


def test_users_are_spread_and_each_stays_on_one_pbx(kit):
    pbx_by_user = {f"u{number}": pbx_of(register(kit, f"u{number}")) for number in range(20)}
    assert set(pbx_by_user.values()) == PBXS
    for user, pbx in pbx_by_user.items():
        aor, anonymous = f"sip:{user}@example.com", "sip:anonymous@anonymous.invalid"
        for method, caller, headers in (
            ("INVITE", aor, {}),
            ("SUBSCRIBE", f"sip:{user}@{EDGE}", {}),
            ("INVITE", anonymous, {"P-Preferred-Identity": f"<{aor}>"}),
            ("INVITE", anonymous, {"Contact": f"<sip:{user}@10.0.0.7>"}),
        ):
            sent = kit.request(method, "sip:100@example.com", caller=caller, headers=headers)
            assert pbx_of(sent[-1]) == pbx


def test_only_users_of_a_failed_pbx_move(kit):
    kit.gateway("pbx1", up=False)
    assert {pbx_of(register(kit, f"u{number}")) for number in range(8)} == {"192.0.2.32:5060"}


def test_empty_key_spreads_registrations_like_no_key(tmp_path):
    script = tmp_path / "routing.py"
    script.write_text(f"{EVERY_REQUEST}    await request.relay_to('pbx', key=request.uri.user)\n")
    kit = PolicyKit(script, settings=SETTINGS)
    assert {pbx_of(register(kit, f"u{number}")) for number in range(20)} == PBXS


@pytest.mark.parametrize("order", ["weight", "free", "listed"])
def test_authenticated_retry_goes_to_the_gateway_that_challenged(order):
    members = {f"pbx{n}": {"uri": f"sip:192.0.2.3{n}"} for n in (1, 2)}
    kit = PolicyKit(settings=SETTINGS, gateways={"pbx": {"order": order, "members": members}})
    dialog = {"Call-ID": "retried", "From": "<sip:alice@example.com>;tag=1"}
    first = kit.request("INVITE", "sip:100@example.com", headers=dialog)[-1]
    second = next(datagram for datagram in kit.answer(first, 500) if datagram.line.startswith("INVITE"))
    assert kit.answer(second, 401, headers=CHALLENGE)[-1].line.startswith("401")
    retry = kit.request("INVITE", "sip:100@example.com", headers=dialog | {"CSeq": "9 INVITE"})[-1]
    assert pbx_of(retry) == pbx_of(second) != pbx_of(first)
    assert kit.answer(retry, 200)[-1].line.startswith("200")


@pytest.fixture(params=[False, True], ids=["untracked", "tracked"])
def any_kit(request, tmp_path) -> PolicyKit:
    (tmp_path / "s.toml").write_text(SETTINGS.read_text() + "[dialog]\nenabled = false\n" * (not request.param))
    shutil.copy(SETTINGS.with_suffix(".py"), tmp_path)
    return PolicyKit(settings=tmp_path / "s.toml")


@pytest.mark.parametrize("status", [401, 407])
def test_challenge_is_neither_a_failure_nor_a_call(any_kit, status):
    kit = any_kit
    for sent in (register(kit), kit.request("INVITE", "sip:100@example.com")[-1]):
        assert kit.answer(sent, status, headers=CHALLENGE)[-1].message.status == status
    gateways = kit.world.worker.features[Gateways]
    for member in gateways.sets["pbx"].members:
        assert gateways.state_table.failures_by_code(member.state_table_row) == {}
        assert gateways.state_table.read_counter(member.state_table_row, CALLS_ATTEMPTED_COUNTER) == 0
    assert kit.count("sipherd:refusals_gateway") == 0
    assert kit.world.log.history_events == []


def test_history_has_reason_and_warning_of_the_pbx(any_kit):
    kit = any_kit
    headers = {"Reason": "Q.850;cause=1", "Warning": '399 pbx "no route"'}
    kit.answer(kit.request("INVITE", "sip:100@example.com")[-1], 404, headers=headers)
    events = kit.world.log.history_events
    if kit.world.worker.dialog_tracker is not None:
        records = kit.world.dialog_table.scan(0, 99)[0]
        events = [build_call_history_entry(decoded.decode_dialog_record(*record)) for record in records]
    details = b'Reason: Q.850;cause=1, Warning: 399 pbx "no route"'
    assert [(event.code, event.details) for event in events] == [(404, details)]
