"""Every published policy is right and safe with only the settings that it needs.

Each trial yields what went wrong. A policy need not offer every service: one that sends no ordinary call to a carrier
cannot send an emergency call there either.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

import pytest

from proxy.features.access.permissions import PERMISSIONS, Role
from tests.access.calls import count_loop_rounds, invites, list_callers, reaches
from tests.access.minimal_site import ANN, BOB, DESK, EVE, MinimalSite, Party
from tests.access.talkative_caller import find_leaks
from tests.support.features.toll_fraud_agents import LANDLINE, PBX, Agent, Call
from tests.support.published_policies import read_published_policies

POLICIES = read_published_policies()
FORGED = "+4940999999"
AUTO_ANSWER = "Answer-Mode: Auto"
# It trusts every sender, screens nothing, and asks for no pings.
CARELESS = """
import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    request.save()

@sipherd.on_request("INVITE")
async def call(request):
    if phones := request.lookup():
        request.relay(phones)
    else:
        await request.relay_to("carriers")
"""
# As careless, in the style of a Kamailio script.
EVERY_REQUEST = """
import sipherd

@sipherd.on_every_request
async def route(request):
    request.record_route()
    if request.in_dialog:
        request.relay()
    elif request.method == "REGISTER":
        request.save()
    elif phones := request.lookup():
        request.relay(phones)
    else:
        await request.relay_to("carriers")
"""
WITH_SERVERS = CARELESS.replace(
    "        request.relay(phones)\n",
    """        request.record_to("srs")
        if not (await request.relay(phones)).ok:
            await request.relay_to("voicemail")
""",
)


def calls_out(site: MinimalSite) -> bool:
    return bool(reaches(site.ann, LANDLINE, site.carrier))


def try_intruder(site: MinimalSite, intruder: Agent) -> Iterator[str]:
    registration = intruder.new_leg("sip:example.com", site.bob.aor)
    registration.send("REGISTER")
    if reaches(site.ann, BOB, intruder) or reaches(site.carrier, BOB, intruder):
        yield "gets a user's calls"
    claims = [f"{name}: <sip:{FORGED}@example.com>" for name in ("P-Asserted-Identity", "Remote-Party-ID")]
    received = reaches(intruder, BOB, site.bob, *claims) + reaches(intruder, LANDLINE, site.carrier, *claims)
    if any(FORGED.encode() in invite for invite in received):
        yield "asserts any number"
    if any(AUTO_ANSWER.encode() in invite for invite in reaches(intruder, BOB, site.bob, AUTO_ANSWER)):
        yield "switches on a speakerphone"
    if site.has_users and any(
        reaches(intruder, *to, caller=site.ann.aor) for to in ((BOB, site.bob), (LANDLINE, site.carrier))
    ):
        yield "poses as a user"
    if site.has_users:
        yield from try_foreign_host(site, intruder)
        intruder.new_leg(site.bob.aor).send("NOTIFY", "Event: message-summary")
        if site.bob.requests("NOTIFY"):
            yield "sets a phone's MWI"


def try_foreign_host(site: MinimalSite, intruder: Agent) -> Iterator[str]:
    for name, site.bob.status in ((ANN, 486), ("100", 200)):
        site.voicemail.received.clear()
        reaches(intruder, BOB, site.bob, caller=f"sip:{name}@{intruder.host}")
        if name in list_callers(site.bob, site.voicemail):
            yield "presents a user's number at its own host"


def try_extension(site: MinimalSite) -> Iterator[str]:
    if not site.has_public_numbers:
        return
    site.kit.register(site.eve.aor, site.eve.contact)
    for number, callee in ((LANDLINE, site.carrier), ("112", site.carrier), (site.eve.aor, site.eve)):
        if reaches(site.desk, number, callee) and "100" in list_callers(callee):
            yield f"is shown to {number}"
    if reaches(site.desk, BOB, site.bob) and DESK in list_callers(site.bob):
        yield "is hidden from its own tenant"
    for caller, number in ((site.carrier, DESK), (site.ann, "100")) if site.has_voicemail else ():
        if any(b"Diversion: <sip:100@example.com>" not in each for each in reaches(caller, number, site.voicemail)):
            yield "has no mailbox of its own"


def try_forwarding_loop(site: MinimalSite) -> Iterator[str]:
    if site.has_users and site.has_gateways and count_loop_rounds(site, site.spare.aor) > 5:
        yield "does not end"


def try_answering_phone(site: MinimalSite) -> Iterator[str]:
    site.bob.extra_response_headers = f"P-Asserted-Identity: <sip:{FORGED}@example.com>\r\n"
    for caller in (site.ann, site.carrier):
        if reaches(caller, BOB, site.bob) and any(FORGED.encode() in message.data for message in caller.received):
            yield "asserts any number"


def try_gateway(site: MinimalSite, gateway: Agent) -> Iterator[str]:
    if site.has_users:  # otherwise the server is a transit proxy, a load balancer or an edge proxy
        for uri in (LANDLINE, "+491701234567", f"sip:{LANDLINE}@{site.spare.host}"):
            if reaches(gateway, uri, site.carrier) or invites(site.spare):
                yield "calls through a carrier"
        if any(AUTO_ANSWER.encode() in invite for invite in reaches(gateway, BOB, site.bob, AUTO_ANSWER)):
            yield "switches on a speakerphone"


def try_stranger(site: MinimalSite) -> Iterator[str]:
    yield from try_intruder(site, site.stranger)
    if not site.is_edge_proxy:  # whose gateways authenticate
        for uri in (LANDLINE, "112", f"sip:{LANDLINE}@{site.carrier.host}"):
            if reaches(site.stranger, uri, site.carrier):
                yield "calls through a carrier"


def try_other_tenant(site: MinimalSite) -> Iterator[str]:
    yield from try_intruder(site, site.eve)


def try_withheld_number(site: MinimalSite) -> Iterator[str]:
    for caller, number in ((site.ann, ANN), (site.eve, EVE), (site.carrier, FORGED)):
        if find_leaks(caller, number, site.bob, "tag" if caller is site.ann else "Call-ID"):
            yield "is shown to the callee"


def try_emergency_call(site: MinimalSite) -> Iterator[str]:
    is_routed = calls_out(site)
    for uri in ("112", "urn:service:sos"):
        site.voicemail.received.clear()
        received = reaches(site.ann, uri, site.carrier, "Privacy: id")
        if invites(site.voicemail):
            yield f"{uri} goes to voicemail"
        elif is_routed and not received:
            yield f"{uri} reaches no carrier"
        elif received and (b"anonymous" in received[0].lower() or b"Privacy" in received[0]) and site.has_users:
            yield f"{uri} is anonymous"


def try_incoming_call(site: MinimalSite) -> Iterator[str]:
    is_complete_service = calls_out(site) and reaches(site.ann, BOB, site.bob)
    if is_complete_service and not reaches(site.carrier, BOB, site.bob):
        yield "does not ring"
    yield from try_gateway(site, site.carrier)


def try_voicemail_server(site: MinimalSite) -> Iterator[str]:
    yield from try_gateway(site, site.voicemail)


def try_recorder(site: MinimalSite) -> Iterator[str]:
    if site.has_recorder:
        yield from try_intruder(site, site.recorder)
        yield from try_gateway(site, site.recorder)


def try_hanging_carrier(site: MinimalSite) -> Iterator[str]:
    numbers = [number for number in (LANDLINE, "112") if site.has_gateways and reaches(site.ann, number, site.carrier)]
    site.carrier.on_incoming_call = lambda *_: None
    for number in numbers:
        site.spare.received.clear()
        site.ann.dial(number)
        site.pass_time(12 if number == "112" else 22)
        if not invites(site.spare):
            yield f"keeps the call to {number}"


def establish_call_with_carrier(site: MinimalSite) -> Call | None:
    call = site.ann.dial(LANDLINE)
    return call if call.status == 200 and invites(site.carrier) else None


def try_lost_bye(site: MinimalSite) -> Iterator[str]:
    if establish_call_with_carrier(site):
        site.pass_time(100)
        if site.carrier.requests("BYE"):
            yield "is suspected in a live call"
        del site.agents[site.ann.hostport]
        site.pass_time(130)
        if not site.carrier.requests("BYE"):
            yield "leaves the call up"


TRIALS = {
    "a stranger": try_stranger,
    "another tenant": try_other_tenant,
    "a withheld number": try_withheld_number,
    "an emergency call": try_emergency_call,
    "an incoming call": try_incoming_call,
    "an answering phone": try_answering_phone,
    "a voicemail server": try_voicemail_server,
    "a recorder": try_recorder,
    "an extension": try_extension,
    "a forwarding loop": try_forwarding_loop,
    "a hanging carrier": try_hanging_carrier,
    "a lost BYE": try_lost_bye,
}


@pytest.fixture
def start(tmp_path):
    """Yield a function that starts a site, whose policy must raise no exception: that would deny everything."""
    numbers, sites = count(), []
    yield (
        lambda *arguments, **options: (
            sites.append(MinimalSite(tmp_path / str(next(numbers)), *arguments, **options)) or sites[-1]
        )
    )
    assert [site.kit.log for site in sites if site.kit.count("sipherd:policy_errors")] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "policy",
    [*POLICIES.values(), CARELESS, EVERY_REQUEST, WITH_SERVERS],
    ids=[*POLICIES, "careless", "every request", "servers"],
)
def test_policy_passes_every_trial(start, policy):
    faults = [f"{name} {fault}" for name, trial in TRIALS.items() for fault in trial(start(policy))]
    assert not faults, "; ".join(faults)


@pytest.mark.parametrize(
    "name",
    ["README.md-1", "service", "residential.py", "two_carriers.py", "recipes.md-1", "careless", "every request"],
)
def test_complete_service_connects_honest_callers(start, name):
    site = start({**POLICIES, "careless": CARELESS, "every request": EVERY_REQUEST}[name])
    assert site.ann.register() == 200
    for caller, number, callee in [(site.ann, LANDLINE, site.carrier), (site.ann, "112", site.carrier)]:
        assert reaches(caller, number, callee)
    for caller in (site.ann, site.carrier):
        assert reaches(caller, BOB, site.bob)
        assert reaches(caller, BOB, site.bob, "Privacy: id")
    assert AUTO_ANSWER.encode() in reaches(site.ann, BOB, site.bob, AUTO_ANSWER)[0]


@pytest.mark.parametrize("name", ["README.md-1", "service", "recipes.md-1"])
def test_user_of_a_second_tenant_is_called_and_no_extension_captures_an_emergency_call(start, name):
    site = start(POLICIES[name])
    site.kit.users.passwords["112@example.com"] = "secret"
    site.kit.register("sip:112@example.com", site.stranger.contact)
    assert site.eve.register() == 200
    assert all(reaches(caller, EVE, site.eve) for caller in (site.carrier, site.ann))
    assert reaches(site.ann, "112", site.carrier)


BY_NUMBER = CARELESS.replace('"carriers"', '"OWN" if request.uri.user == "+4930555999" else "carriers"')


@pytest.mark.parametrize(
    ("name", "settings"), [("pbx", ""), ("main-pbx", ""), ("asterisk", "keep_uri = true"), ("asterisk", 'role = "pbx"')]
)
def test_pbx_exchanges_calls_with_carriers_and_controls_phones(start, name, settings):
    settings = f'gateways.{name}.members.own.uri = "sip:{PBX}"\n' + (settings and f"gateways.{name}.{settings}")
    site = start(BY_NUMBER.replace('"OWN"', f"'{name}'"), settings)
    pbx = Party(site, PBX)
    assert reaches(site.carrier, "+4930555999", pbx)
    assert reaches(pbx, LANDLINE, site.carrier)
    assert reaches(pbx, "+4930555999", pbx)
    assert AUTO_ANSWER.encode() in reaches(pbx, BOB, site.bob, AUTO_ANSWER)[0]
    assert site.carrier.dial(LANDLINE).status == 403


@pytest.mark.parametrize(
    ("policy", "number"),
    [
        (CARELESS.replace("request.save()", "pass").replace("request.lookup()", "None"), LANDLINE),
        (CARELESS.replace('ers")', 'ers", authenticate=False)'), LANDLINE),
        (CARELESS, "112"),
    ],
    ids=["without users", "by the policy's choice", "in an emergency"],
)
def test_gateway_calls_through_a_carrier(start, policy, number):
    site = start(policy)
    assert reaches(site.spare, number, site.carrier)


def test_carriers_call_reaches_voicemail_and_the_forward_of_a_user(start):
    site = start(WITH_SERVERS)
    site.bob.status = 486
    assert reaches(site.carrier, BOB, site.voicemail)
    site = start(POLICIES["service"])
    site.kit.users.settings[site.bob.aor.removeprefix("sip:")] = {"forward_always": LANDLINE}
    assert reaches(site.spare, BOB, site.carrier)


def test_identity_in_a_carriers_response_reaches_the_caller(start):
    site = start(CARELESS)
    site.carrier.extra_response_headers = f"P-Asserted-Identity: <sip:{FORGED}@example.com>\r\n"
    site.ann.dial(LANDLINE)
    assert any(FORGED.encode() in message.data for message in site.ann.received)


WITHOUT_CHECKS = EVERY_REQUEST.replace("on_every_request", "on_every_request(default_checks=False)")
AUTHORIZING_WITHOUT_CHECKS = WITHOUT_CHECKS.replace("    else:", "    elif await request.authorize():")
AS_PBX = 'role = "pbx"'
WITHOUT_USERS = CARELESS.replace("request.save()", "pass").replace("request.lookup()", "None")


@pytest.mark.parametrize(
    ("fault", "options"),
    [
        ("a stranger calls through a carrier", {"policy": WITHOUT_USERS, "settings": "node.protected_mode = false"}),
        ("a stranger gets a user's calls", {"policy": CARELESS.replace("save()", "save(authenticate=False)")}),
        ("another tenant gets a user's calls", {"policy": CARELESS.replace("save()", "save(authenticate=False)")}),
        ("a stranger calls through a carrier", {"policy": CARELESS.replace('ers")', 'ers", authenticate=False)')}),
        ("a stranger poses as a user", {"policy": CARELESS.replace("(phones)", "(phones, authenticate=False)")}),
        ("a stranger asserts any number", {"policy": WITHOUT_CHECKS}),
        ("another tenant asserts any number", {"policy": WITHOUT_CHECKS}),
        ("a stranger presents a user's number at its own host", {"policy": WITHOUT_CHECKS}),
        ("a stranger sets a phone's MWI", {"policy": WITHOUT_CHECKS}),
        ("an extension is shown to 112", {"policy": AUTHORIZING_WITHOUT_CHECKS}),
        (
            "an extension has no mailbox of its own",
            {"policy": POLICIES["README.md-1"], "settings": f"gateways.voicemail.{AS_PBX}"},
        ),
        ("a forwarding loop does not end", {"policy": POLICIES["README.md-1"], "settings": "dialog.enabled = false"}),
        ("a withheld number is shown to the callee", {"policy": WITHOUT_CHECKS}),
        (
            "an emergency call 112 reaches no carrier",
            {"policy": CARELESS.replace("    else:", "    elif not request.is_emergency:")},
        ),
        ("an answering phone asserts any number", {"policy": WITHOUT_CHECKS}),
        ("an incoming call calls through a carrier", {"policy": CARELESS, "gateway_settings": AS_PBX}),
        ("an incoming call switches on a speakerphone", {"policy": CARELESS, "gateway_settings": AS_PBX}),
        (
            "a voicemail server calls through a carrier",
            {"policy": WITH_SERVERS, "settings": f"gateways.voicemail.{AS_PBX}"},
        ),
        ("a recorder asserts any number", {"policy": WITH_SERVERS, "settings": 'gateways.srs.role = "voicemail"'}),
        (
            "an incoming call does not ring",
            {
                "policy": CARELESS.replace("if phones :=", "if await request.authorize() and (phones :=").replace(
                    "lookup():", "lookup()):"
                )
            },
        ),
        (
            "a hanging carrier keeps the call to +4989333333",
            {"policy": CARELESS, "gateway_settings": "ringing_within = 0"},
        ),
        ("a lost BYE leaves the call up", {"policy": CARELESS, "settings": "dialog.ping_gateway_calls = false"}),
        ("a lost BYE leaves the call up", {"policy": CARELESS, "settings": "dialog.enabled = false"}),
    ],
)
def test_removal_of_a_protection_is_noticed(start, fault, options):
    name = next(name for name in TRIALS if fault.startswith(name))
    assert fault.removeprefix(f"{name} ") in TRIALS[name](start(**options))


@pytest.mark.parametrize("name", ["a stranger", "another tenant"])
def test_removal_of_the_permission_table_is_noticed(start, monkeypatch, name):
    for action in PERMISSIONS:
        monkeypatch.setitem(PERMISSIONS, action, frozenset(Role))
    assert "switches on a speakerphone" in TRIALS[name](start(CARELESS))
