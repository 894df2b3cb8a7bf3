"""Whatever a phone writes, the carrier and other customers see only a number that it may use."""

from __future__ import annotations

from itertools import product

import pytest

from loadtests.nodes.tutorial import edit_step, insert_before_routing
from proxy.sip.message import Message
from tests.support.features.toll_fraud_agents import (
    ALICE,
    BOB,
    CAROL,
    DAVE,
    LANDLINE,
    ROOT,
    SERVER,
    TRUSTED,
    Agent,
    Call,
    Site,
    tutorial_policy,
    values,
)

VICTIM = "+4930555999"
ANONYMOUS = "sip:anonymous@anonymous.invalid"
OWN = f"<sip:{ALICE}@example.com>"
CLAIMS = [
    f"{name}: <sip:{VICTIM}@example.com>"
    for name in (
        *("P-Asserted-Identity", "p-asserted-identity ", "P-Preferred-Identity", "Remote-Party-ID"),
        *("Diversion", "History-Info", "Identity", "y", "Referred-By", "b", "P-CHARGE-INFO\t", "P-Served-User"),
    )
]
# From, further headers, and whether they withhold the number
SENDERS = [
    (OWN, CLAIMS, False),
    (f'"{VICTIM}" {OWN}', [], False),
    (f"<sip:{ALICE}@example.com;tgrp={VICTIM}>", [], False),
    (OWN, [*CLAIMS, "Privacy: id"], True),
    (OWN, [f"Remote-Party-ID: <sip:{VICTIM}@example.com>;privacy=full"], True),
    (f"<sip:{VICTIM}@anonymous.invalid>", CLAIMS[4:], True),
    (f'"{VICTIM}" <{ANONYMOUS}>', [f"P-Preferred-Identity: {OWN}", *CLAIMS[:2], "Privacy: none"], True),
]
EXAMPLES = ROOT / "conf/examples"
TRUNKING_POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    _, *numbers = request.check_source_address(1).context_info.split()
    request.screen_caller_id(numbers[0], allowed=numbers)
    await request.relay(f"sip:{request.uri.user}@192.0.2.50:5060")
"""
POLICIES = {
    "tutorial": tutorial_policy(),
    "b2bua": insert_before_routing(tutorial_policy(), "request.b2bua()"),
    **{name: (EXAMPLES / f"{name}.py").read_text() for name in ("spending_caps", "two_carriers", "residential")},
}


def dial(phone: Agent, number: str, sender: str, *headers: str) -> Call:
    uri, serial = f"sip:{number}@{phone.domain}", len(phone.received)
    call = Call(phone, f"screened-{serial}", f"{sender};tag=s{serial}", f"<{uri}>", uri)
    assert call.send("INVITE", *headers) == 200
    return call


def last_call(agent: Agent) -> Message:
    return [invite for invite in agent.requests("INVITE") if not invite.to_tag][-1]


def caller_id(agent: Agent) -> tuple[str, list[str]]:
    invite = last_call(agent)
    return values(invite, "From")[0].partition(";tag")[0], values(invite, "P-Asserted-Identity")


@pytest.mark.parametrize(("policy", "way"), [*product(POLICIES, ["direct", "forwarded", "transferred"])])
def test_carrier_gets_only_verified_numbers(tmp_path, policy, way):
    site = Site(tmp_path, POLICIES[policy])
    if way == "forwarded":
        site.bob.status, site.bob.response_contact = 302, f"sip:{LANDLINE}@example.com"
    for count, (sender, headers, is_withheld) in enumerate(SENDERS, 1):
        call = dial(site.alice, LANDLINE if way == "direct" else BOB, sender, *headers)
        if way == "transferred":
            assert site.bob.calls[-1].send("REFER", f"Refer-To: <sip:{LANDLINE}@example.com>", *CLAIMS[8:9]) == 202
        invite = last_call(site.carrier)
        assert len(site.carrier.calls) == count
        assert VICTIM.encode() not in invite.data, sender
        assert invite.from_uri.decode() == (ANONYMOUS if is_withheld else OWN[1:-1])
        assert values(invite, "Privacy") == ["id"] * is_withheld
        asserted = BOB if policy == "residential" and way != "direct" else ALICE
        assert values(invite, "P-Asserted-Identity") == [f"<sip:{asserted}@example.com>"]
        assert [BOB in line for line in values(invite, "Diversion")] == [True] * (way != "direct")
        assert call.send("BYE") == 200


def test_other_customer_gets_neither_a_forged_nor_a_withheld_number(tmp_path):
    site = Site(tmp_path)
    for sender, headers, is_withheld in SENDERS:
        dial(site.alice, BOB, sender, *headers)
        assert VICTIM.encode() not in last_call(site.bob).data
        assert caller_id(site.bob) == ((f'"Anonymous" <{ANONYMOUS}>', []) if is_withheld else (OWN, [OWN]))


@pytest.mark.parametrize("sender", [f'"Alice, room 12" {OWN}', f'"030 555100" {OWN}', "<sip:+49897777@example.com>"])
def test_own_name_and_alias_are_presented(tmp_path, sender):
    site = Site(tmp_path)
    site.kit.users.aliases["sip:+49897777@example.com"] = site.alice.aor
    dial(site.alice, LANDLINE, sender)
    assert caller_id(site.carrier) == (sender, [sender])


def test_identity_cannot_be_replaced_within_the_call(tmp_path):
    site = Site(tmp_path)
    assert site.alice.dial(LANDLINE).send("UPDATE", *CLAIMS[:8]) == 200
    assert VICTIM.encode() not in site.carrier.requests("UPDATE")[0].data
    assert site.carrier.calls[0].send("UPDATE", CLAIMS[0]) == 200
    assert VICTIM.encode() in site.alice.requests("UPDATE")[0].data


@pytest.mark.parametrize(("callee", "presented"), [(CAROL, CAROL), ("+4940123456", ALICE)])
def test_transferred_callee_does_not_get_the_number_in_to(tmp_path, callee, presented):
    site = Site(tmp_path)
    assert site.alice.dial(callee, to=f"sip:{VICTIM}@example.com").refer(f"sip:{LANDLINE}@example.com") == 202
    assert caller_id(site.carrier) == (f"<sip:{presented}@example.com>", [f"<sip:{presented}@example.com>"])


@pytest.mark.parametrize("is_forwarded", [True, False])
def test_caller_id_from_a_carrier_survives_forwarding_and_transfer(tmp_path, is_forwarded):
    site = Site(tmp_path)
    if is_forwarded:
        site.bob.status, site.bob.response_contact = 302, f"sip:{LANDLINE}@example.com"
    site.pbx.dial(BOB, "P-Asserted-Identity: <tel:+4940111111>")
    assert is_forwarded or site.bob.calls[0].refer(f"sip:{LANDLINE}@example.com") == 202
    assert caller_id(site.carrier) == (f"<{site.pbx.aor}>", ["<tel:+4940111111>"])


def test_forwarded_call_of_an_unauthenticated_caller_presents_the_forwarding_user(tmp_path):
    site = Site(tmp_path, POLICIES["two_carriers"])
    site.alice.status, site.alice.response_contact = 302, f"sip:{LANDLINE}@example.com"
    site.outsider.dial(ALICE, *CLAIMS, caller=f"sip:{VICTIM}@elsewhere.example")
    assert caller_id(site.carrier) == (OWN, [OWN])


@pytest.mark.parametrize(
    ("claimed", "presented"), [("+4989123", "+4989123"), (VICTIM, "+498910"), ("+49891x", "+498910")]
)
def test_pbx_chooses_within_its_number_block(tmp_path, claimed, presented):
    registrar = '@sipherd.on_request("REGISTER")\nasync def register(request):\n    request.save()\n'
    site = Site(tmp_path, TRUNKING_POLICY + registrar)
    site.kit.add_address(1, TRUSTED, info="5 +498910 +49891")
    Agent(site, TRUSTED).dial(LANDLINE, f"P-Asserted-Identity: <tel:{VICTIM}>", caller=f"sip:{claimed}@pbx.example")
    assert caller_id(site.carrier) == (f"<sip:{presented}@example.com>", [f"<sip:{presented}@example.com>"])


def test_policy_without_screening_gets_no_number_in_an_anonymous_from(tmp_path):
    site = Site(tmp_path, edit_step(tutorial_policy(), "prepare", (r"request.screen_caller_id\(\)", "")))
    dial(site.alice, LANDLINE, f"<sip:{VICTIM}@anonymous.invalid>")
    assert VICTIM.encode() not in last_call(site.carrier).data


@pytest.mark.parametrize("number", ["112", "urn:service:sos"])
def test_emergency_call_passes_the_limit_and_shows_a_withheld_number(tmp_path, number):
    site = Site(tmp_path)
    assert [site.alice.dial(LANDLINE).status for _ in range(3)] == [200, 200, 486]
    assert site.alice.dial(number, "Privacy: id", caller=ANONYMOUS).status == 200
    assert (site.carrier.numbers()[-1], caller_id(site.carrier)) == ("112", (OWN, [OWN]))
    assert not values(last_call(site.carrier), "Privacy")


def test_tenants_of_the_tutorial_are_separate(tmp_path):
    site = Site(tmp_path)
    site.confine_user(BOB, "example.com")
    other = Agent(site, "198.51.100.9", DAVE, "example.net")
    for caller, domain in product((other, site.carrier, site.alice), ("example.com", "example.net")):
        assert caller.dial(f"sip:{BOB}@{domain}", "Answer-Mode: Auto").status == 200
        assert bool(values(last_call(site.bob), "Answer-Mode")) == (caller is site.alice)
    dial(other, LANDLINE, f"<{ANONYMOUS}>")
    assert site.billed(LANDLINE) == [f"{DAVE}@example.net"]
    assert (site.alice.dial("701").status, other.dial("sip:701@example.com").status) == (200, 200)
    slots = site.worker.dialog_tracker.store.profiles.dialog_counts_by_value(b"parked", site.worker.wall)
    assert sorted(slots) == [(b"701@example.com", 1), (b"701@example.net", 1)]


def test_registered_anonymous_caller_may_dial_any_local_host(tmp_path):
    site = Site(tmp_path)
    other = Agent(site, "198.51.100.9", ALICE, "example.net")
    assert other.register() == 200
    for phone, host in product((site.alice, other), ("example.com", "example.net", SERVER)):
        assert phone.dial(f"sip:{LANDLINE}@{host}", caller=ANONYMOUS).send("BYE") == 200
        assert caller_id(site.carrier)[1] == [f"<{phone.aor}>"]


def test_anonymous_caller_who_fails_in_the_dialled_domain_is_challenged_in_the_first(tmp_path):
    site = Site(tmp_path)
    site.dave.credentials.password = "not that of example.net"
    site.dave.dial(f"sip:{BOB}@example.net", caller=ANONYMOUS)
    challenges = [values(each, "Proxy-Authenticate")[0] for each in site.dave.received if each.status == 407]
    assert [text.split('"')[1] for text in challenges] == ["example.net", "example.com"]
