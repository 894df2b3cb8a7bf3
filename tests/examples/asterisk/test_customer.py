"""A PBX account: it gets and presents its own numbers, forwards calls, and cannot forge a caller ID."""

import re

import pytest

from loadtests.reliability.asterisk.configuration import ACCOUNT, DID, LANDLINE, MOBILE
from tests.examples.asterisk.set_ups import PASSWORD, make_kit

PBX, CARRIER, OTHERS_DID = "198.51.100.60:5060", "203.0.113.1:5060", "+4930555999"
PLACES = ["From", "P-Asserted-Identity", "P-Preferred-Identity", "Remote-Party-ID"]


def customer_kit(directory, changes=(), domain="example.com"):
    kit = make_kit(directory, "customer", changes=changes)
    kit.users.aliases = {
        f"sip:{DID}@{domain}": f"sip:{ACCOUNT}@{domain}",
        f"sip:{OTHERS_DID}@{domain}": f"sip:101@{domain}",
    }
    kit.users.pbx_accounts = {ACCOUNT, "102"}
    kit.register(f"sip:{ACCOUNT}@{domain}", f"sip:s@{PBX};line=abc")
    return kit


@pytest.fixture
def kit(tmp_path):
    return customer_kit(tmp_path)


def call_in(kit, number=DID, source=CARRIER, **headers):
    uri = f"sip:{number}@192.0.2.100"
    return kit.request("INVITE", uri, caller=f"sip:{LANDLINE}@carrier.example", source=source, headers=headers)[-1]


def call_out(kit, claim, place="From", host="example.com", dialled=f"{MOBILE}@example.com", user=ACCOUNT, **headers):
    headers[place] = f"<sip:{claim}@{host}>" + ";tag=1" * (place == "From")
    caller = f"sip:{user}@example.com"
    return kit.request("INVITE", f"sip:{dialled}", caller=caller, source=PBX, headers=headers, password=PASSWORD)[-1]


def presented(invite):
    """Return the one address that all headers of a forwarded INVITE show as the caller."""
    assert invite.line.startswith("INVITE")
    (caller,) = {re.search("sip:(.*?)>", value)[1] for value in map(invite.header, PLACES) if value}
    return caller.removesuffix("@example.com")


@pytest.mark.parametrize("number", [ACCOUNT, DID])
def test_pbx_gets_the_dialled_number(kit, number):
    invite = call_in(kit, number)
    assert invite.line == f"INVITE sip:{number}@{PBX};line=abc"
    assert invite.header("P-Called-Party-ID") == f"<sip:{number}@example.com>"


def test_phone_with_an_alias_keeps_its_contact_and_may_not_present_its_caller(kit):
    kit.users.pbx_accounts.clear()
    assert call_in(kit).line == f"INVITE sip:s@{PBX};line=abc"
    assert call_out(kit, LANDLINE).message.status == 403


@pytest.mark.parametrize("host", ["example.com", "198.51.100.60"])
@pytest.mark.parametrize("is_pbx", [True, False])
def test_own_numbers_are_presented_from_any_header(kit, is_pbx, host):
    kit.users.pbx_accounts &= {ACCOUNT} if is_pbx else set()
    for place in PLACES:
        assert [presented(call_out(kit, number, place, host)) for number in (ACCOUNT, DID)] == [ACCOUNT, DID]


def test_from_with_an_ip_address_is_in_the_dialled_domain(tmp_path):
    kit = customer_kit(tmp_path, [('"example.com"', '"example.com", "example.net"')], "example.net")
    assert presented(call_out(kit, DID, host="198.51.100.60", dialled=f"{MOBILE}@example.net")) == f"{DID}@example.net"


@pytest.mark.parametrize("place", PLACES)
def test_caller_is_presented_only_by_its_callee_and_while_its_call_lasts(kit, place):
    inbound = call_in(kit)
    forwarded = call_out(kit, LANDLINE, place, Diversion=f"<sip:{DID}@198.51.100.60>;reason=user-busy")
    assert presented(forwarded) == LANDLINE
    assert forwarded.header("Diversion") == f"<sip:{DID}@example.com>;reason=user-busy;counter=1"
    assert presented(call_out(kit, LANDLINE, place, user="102")) == "102"
    assert presented(call_out(kit, LANDLINE, place, dialled="112@example.com")) == ACCOUNT
    assert presented(call_out(kit, OTHERS_DID, place)) == ACCOUNT
    kit.answer(inbound, 486)
    assert presented(call_out(kit, LANDLINE, place)) == ACCOUNT


@pytest.mark.parametrize("headers", [{}, {"Diversion": f"<sip:{OTHERS_DID}@example.com>"}, {"Diversion": "<broken"}])
def test_diversion_of_a_forwarded_call_always_names_the_account(kit, headers):
    call_in(kit)
    diversions = call_out(kit, LANDLINE, **headers).message.named(b"Diversion")
    assert diversions == [f"<sip:{ACCOUNT}@example.com>;reason=unknown;counter=1".encode()]


@pytest.mark.parametrize("options", [{"source": PBX}, {"Privacy": "id"}])
def test_unverified_or_withheld_caller_cannot_be_presented(tmp_path, options):
    kit = customer_kit(tmp_path, [("request.gateway or await", f'request.uri.user == "{DID}" or await')])
    assert call_in(kit, **options, **{"P-Asserted-Identity": f"<tel:{LANDLINE}>"}).line.startswith("INVITE")
    assert presented(call_out(kit, LANDLINE)) == ACCOUNT


def test_forged_from_is_replaced_even_without_screening(tmp_path):
    kit = customer_kit(tmp_path, [("request.screen_caller_id()", "pass")])
    assert presented(call_out(kit, LANDLINE)) == presented(call_out(kit, ACCOUNT, host="bank.example")) == ACCOUNT
