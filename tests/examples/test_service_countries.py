"""The tutorial's policy outside Germany, and for tenants whose users are extensions."""

from __future__ import annotations

import re

import phonenumbers
import pytest

from loadtests.nodes.tutorial import tutorial_policy
from proxy.errors import ConfigError
from tests.support.features.provider_kit import ALICE, BOB, EVE, LANDLINE, NORTH, Provider, diversions, where
from tests.support.published_policies import read_published_policies

EXTENSION, COLLEAGUE = "100", "101"
OWN_NUMBER, SECOND_NUMBER, MAIN_NUMBER = "+498977700", "+498977600", "+498977000"


def policy_for(country):
    return tutorial_policy().replace('"DE", "030"', f'"{country}", ""')


@pytest.mark.parametrize(
    ("country", "general", "others"),
    [
        ("GB", "112", "999"),
        ("FR", "112", "15 17 18"),
        ("IT", "112", "113 115 118"),
        ("BR", "112", "190 192 193"),
        ("IN", "112", "100 101 102"),
        ("AU", "000", "106"),
        ("US", "911", ""),
        ("JP", "110", "119"),
        ("DE", "112", "110"),
    ],
)
def test_emergency_numbers_of_the_country_pass_a_suspension_with_the_caller_id(tmp_path, country, general, others):
    provider = Provider(tmp_path, policy_for(country), suspended=[ALICE])
    for number in (general, *others.split(), "112", "911"):
        invite = provider.dial(number, Privacy="id")
        assert (where(invite), invite.header("Privacy")) == (f"north {number}", None)
    assert where(provider.dial("urn:service:sos")) == f"north {general}"
    assert where(provider.dial("998")) == 403


def test_emergency_number_of_another_country_is_an_extension(tmp_path):
    provider = Provider(tmp_path)
    provider.users.aliases["sip:999@example.com"] = f"sip:{BOB}@example.com"
    assert where(provider.dial("999")) == BOB


def test_countries_that_share_a_code_are_international_to_each_other():
    exec(compile(tutorial_policy(), "provider.py", "exec", dont_inherit=True), policy := {"__name__": "policy"})
    shared = [regions for regions in phonenumbers.COUNTRY_CODE_TO_REGION_CODE.values() if len(regions) > 1]
    for home, called in ((home, called) for regions in shared for home in regions for called in regions):
        policy.update(COUNTRY=home, COUNTRY_PREFIX=f"+{phonenumbers.country_code_for_region(home)}")
        policy["ORDINARY"] = policy["compile_ordinary_numbers"](home)
        example = phonenumbers.example_number(called)
        number = phonenumbers.format_number(example, phonenumbers.PhoneNumberFormat.E164)
        expected = "national" if phonenumbers.is_valid_number_for_region(example, home) else "international"
        assert policy["classify"](number) == {expected}, (home, number)


@pytest.mark.parametrize(
    ("country", "reached", "barred"),
    [
        ("US", "+13125550142 +18005550142", "+18765550123 +18095550123 +1876555012399 +14165550123"),
        ("CA", "+14165550123 +18005550142", "+13125550142 +14735550123"),
        ("RU", "+74951234567", "+77012345678"),
    ],
)
def test_barring_of_international_calls_covers_a_shared_country_code(tmp_path, country, reached, barred):
    provider = Provider(tmp_path, policy_for(country))
    provider.set(ALICE, barred=["international"])
    assert [where(provider.dial(number)) for number in barred.split()] == [403] * len(barred.split())
    assert [where(provider.dial(number)) for number in reached.split()] == [f"north {n}" for n in reached.split()]


@pytest.fixture
def tenant(tmp_path):
    provider = Provider(tmp_path, extensions=[EXTENSION, COLLEAGUE])
    for alias in ("21", OWN_NUMBER, SECOND_NUMBER):
        provider.users.aliases[f"sip:{alias}@example.com"] = f"sip:{EXTENSION}@example.com"
    provider.set(COLLEAGUE, caller_id=MAIN_NUMBER)
    yield provider
    assert provider.count("sipherd:policy_errors") == 0


def caller_ids(invite):
    return {re.search("sip:([^@]*)", invite.header(name))[1] for name in ("From", "P-Asserted-Identity")}


@pytest.mark.parametrize(("user", "public"), [(EXTENSION, OWN_NUMBER), (COLLEAGUE, MAIN_NUMBER)])
def test_extension_presents_its_public_number_only_outside_its_tenant(tenant, user, public):
    seen = [caller_ids(tenant.dial(number, user)) for number in ("112", LANDLINE, EVE, BOB, "*97")]
    assert seen == [{public}] * 3 + [{user}] * 2


@pytest.mark.parametrize("number", ["112", LANDLINE])
@pytest.mark.parametrize(("claimed", "public"), [(SECOND_NUMBER, SECOND_NUMBER), ("21", OWN_NUMBER)])
def test_extension_may_choose_another_of_its_public_numbers(tenant, number, claimed, public):
    invite = tenant.dial(number, EXTENSION, **{"P-Preferred-Identity": f"<sip:{claimed}@example.com>"})
    assert caller_ids(invite) == {public}


def test_withheld_extension_is_asserted_to_the_carrier_by_its_public_number(tenant):
    assert caller_ids(tenant.dial(LANDLINE, EXTENSION, Privacy="id")) == {"anonymous", OWN_NUMBER}


def test_forwarded_call_names_both_extensions_by_their_public_numbers(tenant):
    tenant.set(EXTENSION, forward_always=LANDLINE)
    invite = tenant.dial(EXTENSION, COLLEAGUE)
    assert (caller_ids(invite), diversions(invite)) == ({MAIN_NUMBER}, [f"{OWN_NUMBER} unconditional"])


def test_emergency_call_of_an_extension_is_connected_while_the_database_is_down(tenant):
    tenant.users.away = True
    assert where(tenant.dial("112", EXTENSION)) == "north 112"


def test_callback_to_the_main_number_also_rings_the_extension_that_has_presented_it(tenant):
    tenant.users.aliases[f"sip:{MAIN_NUMBER}@example.com"] = f"sip:{BOB}@example.com"
    tenant.set(BOB, do_not_disturb=True)
    assert where(tenant.call_in(MAIN_NUMBER)) == f"box {BOB}"
    tenant.answer(tenant.dial("112", COLLEAGUE), 200)
    sent = tenant.request("INVITE", f"sip:{MAIN_NUMBER}@192.0.2.10", caller="sip:112@x.example", source=f"{NORTH}:5060")
    ringing = {each.to.host.decode() for each in sent if each.message.is_request}
    assert ringing == {tenant.phones[BOB], tenant.phones[COLLEAGUE]}


def test_withheld_call_does_not_name_the_callers_tenant(tenant):
    assert b"example.com" not in tenant.dial(EVE, EXTENSION, Privacy="id").data


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"+4930555"', '"030555"', "030555 lacks"),
        ('"+49900"', '"0900"', "0900 lacks"),
        ('"+4915",', '"15",', "15 lacks"),
    ],
)
def test_prefix_without_a_country_code_is_rejected(tmp_path, old, new, message):
    with pytest.raises(ConfigError, match=message):
        Provider(tmp_path, tutorial_policy().replace(old, new, 1))


def test_unknown_country_is_rejected_in_any_policy(tmp_path):
    with pytest.raises(ConfigError, match='ISO 3166, such as "GB", not "UK"'):
        Provider(tmp_path, read_published_policies()["README.md-1"].replace('"GB"', '"UK"'))
