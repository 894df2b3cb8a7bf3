"""Who a party of a call is follows from its digest or the binding that was called, never from To, tags or Contact."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from loadtests.phones.simple_agent import format_replaces
from proxy.features.blf.call_index import TenantCallIndex
from proxy.features.uac.credentials import PartyCredentials
from tests.access.provider import ANN, BOB, FAY, LAYOUTS, OURS, SHARED_NAT, Provider
from tests.support.features.toll_fraud_agents import (
    CARRIER,
    DEFAULT_POLICY,
    LANDLINE,
    SERVER,
    Agent,
    tutorial_policy,
    values,
)

OPEN_POLICY = Path(__file__).with_name("open_policy.py").read_text()
ANONYMOUS = "sip:anonymous@anonymous.invalid"


def received(agent: Agent, method: str, header: str) -> list[str]:
    return [value for request in agent.requests(method) for value in values(request, header)]


def list_blf_states(provider: Provider, phone: Agent) -> list[str]:
    worker, aor = provider.kit.world.worker, phone.aor.removeprefix("sip:").encode()
    table = worker.dialog_tracker.store.table
    index = TenantCallIndex(table, worker.registrar.location_table, worker.registrar.rules.domains)
    for key, record in table.scan(0, 1_000)[0]:
        index.update_call(key, record)
    roles = index.find_calls_of_user(aor, index.registered_phones(aor, worker.wall))
    return ["ringing" if role.is_ringing else "busy" for role in roles]


def call_own_server_as_bob(provider: Provider, host: str):
    """Eve calls a server of her own with Bob in To, and that answers with his Contact."""
    server = Agent(provider, host, port=41000)
    server.response_contact = provider.bob.contact
    call = provider.eve.dial(server.contact, to=provider.bob.aor)
    assert call.status == 200
    return server, call


@pytest.mark.parametrize("host", ["203.0.113.5", SHARED_NAT])
def test_to_does_not_make_a_user_busy(tmp_path, host):
    provider = Provider(tmp_path, DEFAULT_POLICY, "shared address")
    call_own_server_as_bob(provider, host)
    assert list_blf_states(provider, provider.bob) == []
    provider.ann.dial(provider.bob.aor)
    assert list_blf_states(provider, provider.bob) == ["busy"]


@pytest.mark.parametrize("host", ["203.0.113.5", SHARED_NAT])
def test_to_does_not_lend_a_caller_id(tmp_path, host):
    to_carrier = f'    if request.uri.user == "{LANDLINE}":\n        request.screen_caller_id()\n'
    to_carrier += '        return await request.relay_to("carriers")\n    number ='
    provider = Provider(tmp_path, OPEN_POLICY.replace("    number =", to_carrier), "shared address")
    _, call = call_own_server_as_bob(provider, host)
    assert call.refer(f"sip:{LANDLINE}@{provider.eve.domain}") == 202
    provider.wait(2)
    invite = provider.carrier.requests("INVITE")[0]
    assert BOB not in invite.from_uri.decode() + "".join(values(invite, "P-Asserted-Identity"))


@pytest.mark.parametrize("is_bob_called", [True, False])
def test_credentials_for_a_party_go_only_to_that_user(tmp_path, is_bob_called):
    provider = Provider(tmp_path, DEFAULT_POLICY)
    provider.kit.world.worker.features[PartyCredentials] = PartyCredentials({f"{BOB}@{OURS}".encode(): (b"pbx", b"pw")})
    if is_bob_called:
        callee, call = provider.bob, provider.eve.dial(provider.bob.aor)
    else:
        callee, call = call_own_server_as_bob(provider, "203.0.113.5")

    def challenge(_transaction):
        names = ("Via", "From", "To", "Call-ID", "CSeq")
        lines = [line for line in callee.received[-1].data.decode().split("\r\n") if line.split(":")[0] in names]
        lines = ["SIP/2.0 401 Unauthorized", *lines, 'WWW-Authenticate: Digest realm="x", nonce="1"']
        provider.send(callee, "\r\n".join([*lines, "Content-Length: 0", "", ""]).encode())

    callee._on_in_dialog_request = challenge
    call.refer(provider.fay.aor)
    provider.wait(2)
    assert bool(received(callee, "INVITE", "Authorization")) == is_bob_called


def test_ringing_call_that_is_too_large_to_store_still_shows(tmp_path):
    provider = Provider(tmp_path, OPEN_POLICY)
    provider.bob.status, provider.carrier.stops_at_ringing = 180, True
    padding = [f"X-Pad{index}: {'x' * 1_000}" for index in range(17)]
    provider.carrier.dial(provider.bob.aor, *padding, to="sip:030555101@carrier.example")
    assert list_blf_states(provider, provider.bob) == ["ringing"]


@pytest.mark.parametrize(("name", "status"), [("eve", 200), ("ann", 403)])
def test_ringing_leg_belongs_to_the_called_binding(tmp_path, name, status):
    provider = Provider(tmp_path, DEFAULT_POLICY)
    provider.fay.status, provider.trusted.stops_at_ringing = 180, True
    provider.trusted.dial(provider.fay.aor, to=f"sip:{FAY}@{SERVER}")
    replaces = f"Replaces: {format_replaces(provider.fay.calls[0])};early-only"
    assert getattr(provider, name).dial(provider.trusted.contact, replaces).status == status


@pytest.mark.parametrize("policy", [DEFAULT_POLICY, tutorial_policy()], ids=["default", "tutorial"])
def test_transferor_that_has_left_cannot_take_the_call_back(tmp_path, policy):
    provider = Provider(tmp_path, policy)
    first = provider.eve.dial(provider.bob.aor)
    assert first.refer(provider.cay.aor) == 202
    provider.wait(2)
    assert [call.is_up for call in provider.cay.calls] == [True]
    assert provider.eve.dial(provider.fay.aor).refer(provider.bob.aor, first) == 403
    assert received(provider.bob, "INVITE", "Replaces") == []


def test_own_call_with_the_identifiers_of_another_does_not_hide_it(tmp_path):
    provider = Provider(tmp_path, DEFAULT_POLICY)
    provider.bob.dial(provider.ann.aor)
    replaces = format_replaces(provider.ann.calls[0])
    call_id, to_tag, from_tag = (part.rpartition("=")[2] for part in replaces.split(";"))

    def ring_with_bobs_tag(data):
        lines = [f"{line};tag={to_tag}" if line.startswith("To:") else line for line in data.decode().split("\r\n")]
        kept = [line for line in lines if line.split(":")[0] in ("Via", "From", "To", "Call-ID", "CSeq")]
        response = ["SIP/2.0 180 Ringing", *kept, f"Contact: <{provider.fay.contact}>", "Content-Length: 0", "", ""]
        provider.send(provider.fay, "\r\n".join(response).encode())

    provider.fay.receive, provider.eve.stops_at_ringing = ring_with_bobs_tag, True
    decoy = provider.eve._legs[call_id] = provider.eve.new_leg(provider.fay.aor)
    decoy.call_id, decoy.from_header = call_id, f"{decoy.from_header.partition(';tag=')[0]};tag={from_tag}"
    assert decoy.send("INVITE") == 180
    assert provider.eve.dial(provider.bob.aor, f"Replaces: {replaces}").status == 403


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("to", [f"sip:{FAY}@{SERVER}", f"sip:{FAY}@{OURS}", "sip:030555201@carrier.example"])
def test_callee_transfers_under_its_own_account_whatever_to_says(tmp_path, layout, to):
    provider = Provider(tmp_path, tutorial_policy(), layout)
    assert provider.carrier.dial(f"sip:{FAY}@{SERVER}", to=to).status == 200
    assert provider.fay.calls[0].refer(f"sip:{LANDLINE}@{provider.fay.domain}") == 202
    provider.wait(2)
    assert [each for each in received(provider.carrier, "INVITE", "Diversion") if provider.fay.aor in each]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_withheld_emergency_call_is_authenticated_in_the_callers_domain(tmp_path, layout):
    provider = Provider(tmp_path, tutorial_policy(), layout)
    assert provider.eve.dial(f"sip:112@{OURS}", caller=ANONYMOUS).status == 200
    assert received(provider.carrier, "INVITE", "P-Asserted-Identity") == [f"<{provider.eve.aor}>"]


@pytest.mark.parametrize("layout", ["shared NAT", "shared address", "edge proxy"])
def test_withheld_caller_is_told_from_the_same_extension_of_another_tenant(tmp_path, layout):
    provider = Provider(tmp_path, tutorial_policy(), layout)
    provider.kit.users.passwords[f"{ANN}@{provider.theirs}"] = "secret"
    namesake = provider._add_phone(ANN, provider.theirs)
    assert namesake.register() == namesake.dial(f"sip:{LANDLINE}@{OURS}", caller=ANONYMOUS).status == 200
    assert received(provider.carrier, "INVITE", "P-Asserted-Identity") == [f"<{namesake.aor}>"]


@pytest.mark.parametrize(("name", "status"), [("ann", 200), ("eve", 403)])
@pytest.mark.parametrize(
    ("method", "parameter", "header"),
    [
        ("INVITE", ";intercom=true", "Subject: x"),
        ("INVITE", ";%49nterCom=true", "Subject: x"),
        ("NOTIFY", "", "Event: message-summary"),
        *(("SUBSCRIBE", "", f"Event: {event}") for event in ("presence", "kpml", "call-info", "reg", "line-seize")),
    ],
)
def test_other_requests_to_a_contact_stay_within_the_tenant(tmp_path, name, status, method, parameter, header):
    provider = Provider(tmp_path, OPEN_POLICY)
    leg = getattr(provider, name).new_leg(provider.bob.contact + parameter)
    assert leg.send(method, header, "Expires: 0") == status


@pytest.mark.parametrize(
    ("name", "event", "status"), [("ann", "kpml", 200), ("eve", "kpml", 403), ("eve", "refer", 200)]
)
def test_subscription_within_a_call_stays_within_the_tenant(tmp_path, name, event, status):
    provider = Provider(tmp_path, OPEN_POLICY)
    assert getattr(provider, name).dial(provider.bob.aor).send("SUBSCRIBE", f"Event: {event}") == status


def test_strict_routing_takes_no_message_to_a_carrier(tmp_path):
    provider = Provider(tmp_path, DEFAULT_POLICY)
    assert provider.eve.new_leg(f"sip:{SERVER};lr;did=1").send("MESSAGE", f"Route: <sip:{LANDLINE}@{CARRIER}>") == 403


# -- one tenant ----------------------------------------------------------------------------------

ONE_TENANT_POLICY = """
import sipherd

@sipherd.on_request()
async def route(request):
    if request.method in ("REGISTER", "INVITE") and request.must_authenticate and not await request.authorize():
        return
    if request.method == "REGISTER":
        request.save()
    elif request.uri.user == "pbx":
        request.change_uri(host="203.0.113.99")
        request.relay()
    elif request.uri.user == "forwarded":
        await request.forward("+4930555101", by=await request.find_user("+4930555100"))
    else:
        request.relay(request.lookup())

@sipherd.on_in_dialog("REFER")
async def refer(request):
    request.relay()
"""


@pytest.fixture(params=["", "[registrar]\nany_domain = true\n"], ids=["default", "any_domain"])
def one_tenant(tmp_path, request):
    return Provider(tmp_path, ONE_TENANT_POLICY, "one tenant", settings=request.param)


def test_only_users_of_the_one_tenant_control_its_phones(one_tenant):
    for sender, status in ((one_tenant.stranger, 403), (one_tenant.ann, 200)):
        assert sender.new_leg(one_tenant.bob.aor).send("NOTIFY", "Event: check-sync") == status
        assert sender.new_leg(one_tenant.bob.aor).send("SUBSCRIBE", "Event: presence") == status


def test_server_that_the_policy_of_one_tenant_chose_controls_its_call(one_tenant):
    call = one_tenant.ann.dial(f"sip:pbx@{OURS}")
    assert one_tenant.stranger.calls[0].send("NOTIFY", "Event: hold") == 200
    assert call.refer(one_tenant.bob.aor) == 202


def test_callee_remains_a_user_when_its_binding_has_gone(one_tenant):
    call = one_tenant.ann.dial(one_tenant.bob.aor)
    one_tenant.bob.register(one_tenant.bob.contact, "Expires: 0")
    assert one_tenant.bob.calls[0].send("NOTIFY", "Event: hold") == 200
    assert call.refer(one_tenant.cay.aor) == 202


@pytest.mark.parametrize(("name", "kept"), [("cay", ["Auto"]), ("stranger", [])])
def test_forwarding_user_lends_the_caller_no_intercom(one_tenant, name, kept):
    assert getattr(one_tenant, name).dial(f"sip:forwarded@{OURS}", "Answer-Mode: Auto").status == 200
    assert received(one_tenant.bob, "INVITE", "Answer-Mode") == kept


@pytest.mark.parametrize("layout", ["udp", "shared NAT", "tls"])
def test_tracked_call_continues_with_routes_that_an_earlier_secret_has_signed(tmp_path, layout):
    provider = Provider(tmp_path, OPEN_POLICY, layout)
    call = provider.ann.dial(provider.bob.aor)
    answered = provider.bob.calls[-1]
    for leg in (call, answered):
        leg.route_set, routes = [re.sub(r"\b[0-9a-f]{16}\b", "0" * 16, each) for each in leg.route_set], leg.route_set
        assert leg.route_set != routes
    assert (call.send("INVITE"), answered.send("INVITE"), answered.send("BYE")) == (200, 200, 200)
