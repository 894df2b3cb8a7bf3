"""Who may send a REFER and who pays is decided by the dialog, not by From, To or Contact."""

from __future__ import annotations

import pytest

from loadtests.nodes.tutorial import edit_step
from tests.support.features.toll_fraud_agents import (
    ALICE,
    BOB,
    CAROL,
    CARRIER,
    DAVE,
    DEFAULT_POLICY,
    INNER_VIA,
    LANDLINE,
    PBX,
    PREMIUM,
    RESIDENTIAL_POLICY,
    TRUSTED,
    Agent,
    Call,
    Site,
    tutorial_policy,
)
from tests.support.policy_text import EVERY_REQUEST

TO_PREMIUM = f"sip:{PREMIUM}@example.com"
RELAYING_POLICY = f'{DEFAULT_POLICY}@sipherd.on_in_dialog("REFER")\nasync def f(request):\n    request.relay()\n'
HIDING_DEFAULT_POLICY = DEFAULT_POLICY.replace("    if not for_us:", "    request.b2bua()\n    if not for_us:")
assert HIDING_DEFAULT_POLICY != DEFAULT_POLICY
POLICIES = {
    "default": DEFAULT_POLICY,
    "residential": RESIDENTIAL_POLICY,
    "relay": RELAYING_POLICY,
    "b2bua": HIDING_DEFAULT_POLICY,
}


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("early", [False, True])
def test_refer_from_an_outside_caller_is_rejected(tmp_path, policy, early):
    site = Site(tmp_path, POLICIES[policy])
    site.bob.status, site.outsider.stops_at_ringing = 180 if early else 200, early
    assert site.outsider.dial(BOB).refer(TO_PREMIUM) == 403
    assert site.bob.requests("REFER") == site.carrier.requests() == []
    assert site.kit.count("sipherd:forbidden_refers") == 1
    assert b"forbidden REFER" in [event.rejected_by for event in site.worker.log.history_events]


@pytest.mark.parametrize("tracked", [True, False])
def test_refer_from_an_outside_callee_is_rejected(tmp_path, tracked):
    site = Site(tmp_path, DEFAULT_POLICY, tracked)
    site.alice.dial(site.outsider.contact)
    assert site.outsider.calls[0].refer(TO_PREMIUM) == 403
    assert site.alice.requests("REFER") == []


@pytest.mark.parametrize("tracked", [True, False])
@pytest.mark.parametrize("forgery", ["from", "tags"])
def test_outsider_who_poses_as_a_user_is_challenged(tmp_path, tracked, forgery):
    site = Site(tmp_path, RELAYING_POLICY, tracked)
    call = site.outsider.dial(BOB)
    if forgery == "tags":
        call.from_header, call.to_header = call.to_header, call.from_header
    else:
        call.from_header = call.from_header.replace(site.outsider.aor, site.alice.aor)
    assert call.refer(TO_PREMIUM) == 407
    assert site.bob.requests("REFER") == []


@pytest.mark.parametrize("tracked", [True, False])
def test_users_of_one_domain_transfer_each_other(tmp_path, tracked):
    site = Site(tmp_path, DEFAULT_POLICY, tracked)
    call = site.alice.dial(BOB)
    assert call.refer(site.carol.aor) == 202
    site.alice.dial(BOB)
    assert site.bob.calls[-1].refer(site.carol.aor) == 202
    relayed = 0 if tracked else 1  # the server carries out the transfers of a tracked call
    assert len(site.bob.requests("REFER")) == len(site.alice.requests("REFER")) == relayed
    assert len(site.carol.calls) == (2 if tracked else 0)


def test_user_of_another_domain_pays_for_the_transfer(site):
    other = Agent(site, "198.51.100.9", DAVE, "example.net")
    assert other.dial(BOB).refer(TO_PREMIUM) == 202
    assert site.bob.requests("REFER") == []
    assert site.billed(PREMIUM) == [f"{DAVE}@example.net"]


@pytest.mark.parametrize("receiver", ["phone", "carrier"])
def test_refer_with_a_respelled_tag_is_rejected(site, receiver):
    """The receiver may compare tags without regard to case, while the server finds no dialog."""
    call = site.alice.dial(BOB if receiver == "phone" else LANDLINE)
    call.to_header = call.to_header.replace("tag=t", "tag=T")
    assert call.refer(TO_PREMIUM) == 403
    assert site.bob.requests("REFER") == site.carrier.requests("REFER") == []


def test_forged_source_address_does_not_bill_a_transfer_to_the_callee(tmp_path):
    site = Site(tmp_path, RESIDENTIAL_POLICY)
    site.outsider.dial(BOB, to="sip:0301234@carrier.example")
    site.bob.credentials = None  # the outsider, sending from Bob's address
    assert site.bob.calls[0].refer(TO_PREMIUM) == 407
    assert site.carrier.requests() == []


def test_trusted_pbx_transfers_a_phone(tmp_path):
    site = Site(tmp_path, RELAYING_POLICY)
    assert site.pbx.dial(BOB).refer(site.carol.aor) == 202
    assert len(site.bob.requests("REFER")) == 1


def test_user_sends_no_out_of_dialog_refer_to_a_gateway(tmp_path):
    site = Site(tmp_path, DEFAULT_POLICY)
    uri = f"sip:{LANDLINE}@{CARRIER}"
    assert Call(site.alice, "c", f"<{site.alice.aor}>;tag=1", f"<{uri}>", uri).refer(uri) == 403
    assert site.carrier.requests() == []


@pytest.mark.parametrize("to", [ALICE, DAVE])
def test_forged_to_does_not_get_a_refer_to_the_carrier(site, to):
    site.dave.register(site.carrier.contact, INNER_VIA)
    site.dave.dial(LANDLINE)
    call = site.dave.dial(LANDLINE, to=f"sip:{to}@example.com")
    assert call.refer(TO_PREMIUM) == 202
    assert site.carrier.requests("REFER") == []
    assert PREMIUM not in site.carrier.numbers(), "the limit is two concurrent calls"


def test_callee_pays_for_a_transfer_whatever_to_says(site):
    site.carrier.dial(BOB, to="sip:0301234@carrier.example")
    assert site.bob.calls[0].refer(TO_PREMIUM) == 202
    assert site.billed(PREMIUM) == [f"{BOB}@example.com"]


def test_owner_of_the_redirecting_binding_pays(site):
    site.confine_user(DAVE, "example.net")
    namesake = Agent(site, "198.51.100.9", DAVE, "example.net")
    namesake.register()
    namesake.status, namesake.response_contact = 302, TO_PREMIUM
    site.carrier.dial(DAVE)
    assert site.billed(PREMIUM) == [f"{DAVE}@example.net"]


def test_call_from_a_trusted_address_is_billed_to_it(tmp_path):
    policy = f'{EVERY_REQUEST}    if request.method == "REGISTER":\n'
    site = Site(tmp_path, policy + '        return request.save()\n    await request.relay_to("carriers")')
    Agent(site, TRUSTED).dial(LANDLINE)
    assert site.billed(LANDLINE) == [TRUSTED]


@pytest.mark.parametrize("attended", [False, True])
def test_park_recall_does_not_dial_the_from_of_a_gateway(tmp_path, attended):
    anybody_parks = edit_step(tutorial_policy(), "park_or_retrieve", ("request.transferred_by or", "True or"))
    site = Site(tmp_path, anybody_parks)
    site.alice.dial(LANDLINE, to=TO_PREMIUM)
    call = site.carrier.calls[0]
    site.alice.register("", "Allow: INVITE, ACK, BYE")  # so that the server does the transfer
    slot = site.carrier.dial("701", caller=TO_PREMIUM) if attended else None
    assert call.refer("sip:701@example.com", slot) == 202
    site.wait(1)
    site.wait(121)
    assert site.kit.count("sipherd:transfers") == 2, "the recall was attempted"
    assert PREMIUM not in site.carrier.numbers()


def test_park_recall_reaches_the_user_who_parked(site):
    site.pbx.dial(CAROL, to=TO_PREMIUM)
    assert site.carol.calls[0].refer("sip:701@example.com") == 202
    site.wait(121)
    assert len(site.carol.calls) == 2
    assert sorted(cdr["billed_to"] for cdr in site.cdrs()) == [*[f"{CAROL}@example.com"] * 2, PBX]
