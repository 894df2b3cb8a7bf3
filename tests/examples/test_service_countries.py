"""The service in every country, from settings alone."""

from __future__ import annotations

import pytest

import sipherd
from tests.support.example_numbers import COUNTRIES, e164, list_classes, list_domestic_forms, list_examples
from tests.support.features.service_site import GATEWAYS, HOME, ServiceSite, address_in

SAMPLE = ("US", "GB", "FR", "IT", "BR", "IN", "AU", "RU")
CHICAGO, LONDON, MANCHESTER, PARIS = "+13125550100", "+442079460100", "+441614960100", "+33199001234"
SYDNEY, MUMBAI = "+61255501234", "+912223456789"
EXPENSIVE = {"premium", "personal"}


def list_wrong_routes(country: str) -> list[tuple]:
    """Dial the examples of a country and of the next one as three users, and its emergency numbers as a fourth."""
    site = ServiceSite(country, defaults={"call_limit": 999})
    plain = site.add("plain", has_phone=False)
    at_home = site.add("at-home", has_phone=False, barred=["international"], allowed=[*EXPENSIVE])
    capped = site.add("capped", has_phone=False, daily_cents=0)
    site.users.suspended.add(blocked := site.add("blocked", has_phone=False, call_limit=0, withhold_number=True))
    trials = [
        (blocked, form, number) for number in sipherd.Home(country).emergency_numbers for form in (number, f"{number}#")
    ]
    abroad = COUNTRIES[COUNTRIES.index(country) - 1]
    calls = [(example, list_domestic_forms(example)) for example in list_examples(country)]
    calls += [(example, [e164(example)]) for example in list_examples(abroad)]
    for example, forms in calls:
        number, classes = e164(example), list_classes(example, country)
        trials += [(plain, form, None if classes & EXPENSIVE else number) for form in forms]
        trials.append((at_home, forms[-1], None if "international" in classes else number))
        trials.append((capped, forms[-1], number if classes == {"national", "toll_free"} else None))
    results = [(user, form, site.reached(site.dial(user, form)), number) for user, form, number in trials]
    return [each for each in results if each[2] != (f"carriers {each[3]}" if each[3] else 403)]


@pytest.mark.parametrize("countries", [SAMPLE, pytest.param(COUNTRIES, marks=pytest.mark.slow)], ids=["sample", "all"])
def test_example_numbers_and_emergency_numbers_reach_the_carrier_unless_they_are_barred(countries):
    assert {country: wrong for country in countries if (wrong := list_wrong_routes(country))} == {}


@pytest.fixture
def site():
    """A provider in the US, with customers in other countries too."""
    site = ServiceSite("US", numbers=["+131255501"], defaults={"call_limit": 99})
    for user in (CHICAGO, LONDON, MANCHESTER, PARIS, SYDNEY, MUMBAI):
        site.add(user)
    yield site
    assert site.count("sipherd:policy_errors") == 0


def test_region_and_area_code_are_those_of_the_caller(site):
    expected = {
        (CHICAGO, "1 202 555 0142"): "carriers +12025550142",
        (CHICAGO, "2025550142#"): "carriers +12025550142",
        (CHICAGO, "5550242"): "carriers +13125550242",
        (CHICAGO, "5550142"): 404,  # ours, and unassigned
        (CHICAGO, "011442079460100"): LONDON,
        (CHICAGO, "20000"): 404,
        (CHICAGO, "999"): 404,
        (LONDON, "79460123"): "carriers +442079460123",
        (LONDON, "118118"): 403,
        (MANCHESTER, "4960123"): "carriers +441614960123",
        (MANCHESTER, "999"): "carriers 999",
        (MANCHESTER, "urn:service:sos"): "carriers 112",
        (SYDNEY, "1800123456"): "carriers +611800123456",
        (SYDNEY, "000"): "carriers 000",
    }
    assert {call: site.reached(site.dial(*call)) for call in expected} == expected
    assert [site.reached(site.call_in(each)) for each in ("3125550100", "13125550100", CHICAGO)] == [CHICAGO] * 3


def test_barring_of_international_calls_covers_the_caribbean_and_unbars_nothing(site):
    site.set(CHICAGO, barred=["international"])
    barred = ("18765550123", "8095550123", "+1876555012399", "4165550123", "19005550123", "011881612345678")
    assert {site.reached(site.dial(CHICAGO, number)) for number in barred} == {403}
    site.set(CHICAGO, barred=[], allowed=["premium"])
    assert [site.reached(site.dial(CHICAGO, number)) for number in barred[-2:]] == ["carriers +19005550123", 403]


@pytest.mark.parametrize(
    ("user", "numbers"),
    [(CHICAGO, "988 711"), (LONDON, "111 101 116123"), (PARIS, "114 115 119 191 196 197 116117"), (MUMBAI, "1098")],
)
def test_helplines_pass_barring_the_cap_and_a_suspension(site, user, numbers):
    site.users.suspended.add(user)
    assert site.reached(site.dial(user, "+12025550142")) == 403
    site.set(user, barred=["national", "toll_free"], daily_cents=0)
    assert [site.reached(site.dial(user, x)) for x in numbers.split()] == [f"carriers {x}" for x in numbers.split()]


@pytest.mark.parametrize(
    ("user", "withhold", "present", "number", "emergency"),
    [(CHICAGO, "*67", "*82", "2025550142", "911"), (LONDON, "141", "1470", "02079460123", "999")],
)
def test_prefix_withholds_or_presents_the_number_for_one_call(site, user, withhold, present, number, emergency):
    def shown(dialled: str) -> bool:
        sent = site.dial(user, dialled)
        assert address_in(sent, "P-Asserted-Identity").startswith(user)
        assert site.reached(sent).endswith(emergency if dialled.endswith(emergency) else number[1:])
        return address_in(sent, "From").startswith(user)

    assert [shown(number), shown(withhold + number), shown(withhold + emergency)] == [True, False, True]
    site.set(user, withhold_number=True)
    assert [shown(number), shown(present + number), shown(emergency)] == [False, True, True]


@pytest.mark.parametrize(
    ("user", "on", "off", "setting", "value"),
    [
        (CHICAGO, "*722025550142", "*73", "forward_always", "+12025550142"),
        (CHICAGO, "*905550242#", "*91", "forward_busy", "+13125550242"),
        (CHICAGO, "*78", "*79", "do_not_disturb", True),
        (CHICAGO, "*77", "*87", "reject_anonymous", True),
        (LONDON, "*21*07400123456", "*21*0", "forward_always", "+447400123456"),
        (LONDON, "*67*79460123#", "#67#", "forward_busy", "+442079460123"),
        (LONDON, "*26", "*26*0", "do_not_disturb", True),
    ],
)
def test_star_codes_follow_the_country_and_need_no_hash_key(site, user, on, off, setting, value):
    for code, expected in ((on, value), (off, type(value)())):
        assert site.reached(site.dial(user, code)) == "voicemail saved"
        assert site.users.settings[f"{user}@example.com"] == {setting: expected}


def test_no_forward_reaches_an_emergency_number_of_the_users_country(site):
    assert site.reached(site.dial(LONDON, "*21*999")) == 484
    site.set(LONDON, forward_always="999")
    assert site.reached(site.call_in(LONDON)) == f"voicemail {LONDON}"


def test_extension_wins_only_over_an_emergency_number_that_is_foreign_to_the_caller(site):
    site.add("100")
    site.add("911")
    assert [site.reached(site.dial(MUMBAI, number)) for number in ("100", "911")] == ["carriers 100", "carriers 911"]
    assert site.reached(site.dial(CHICAGO, "100")) == "100"


def test_emergency_number_passes_after_an_outside_line_unless_that_is_an_extension(site):
    site.users.suspended.add(f"{CHICAGO}@{HOME}")
    calls = [(CHICAGO, "9911"), (CHICAGO, "1911"), (LONDON, "9999"), (LONDON, "0112"), (LONDON, "5999")]
    reached = ["carriers 911", "carriers 911", "carriers 999", "carriers 112", 404]
    assert [site.reached(site.dial(*call)) for call in calls] == reached
    assert site.reached(site.dial(LONDON, site.add("9999"))) == "9999"


def test_uks_service_numbers_are_not_barred_with_its_premium_numbers(site):
    assert [site.reached(site.dial(LONDON, x)) for x in ("08451234567", "09012345678")] == [
        "carriers +448451234567",
        403,
    ]


def test_star_code_rejects_a_barred_target_unless_it_is_a_user(site):
    site.set(CHICAGO, barred=["international"])
    codes = ("*7219005551234", "*72011442079460999", "*72011" + LONDON[1:])
    assert [site.reached(site.dial(CHICAGO, code)) for code in codes] == [403, 403, "voicemail saved"]


def test_blocked_caller_may_arrive_in_the_national_format_of_the_callee(site):
    site.set(LONDON, blocked_callers=["+441614960123"])
    assert [site.reached(site.call_in(LONDON, x)) for x in ("01614960123", "01614960124")] == [603, LONDON]


def test_caller_is_anonymous_by_display_name_but_not_if_the_number_is_unavailable(site):
    site.set(CHICAGO, reject_anonymous=True)
    senders = '"Anonymous" <sip:+12025550177@carrier.example>', "<sip:unavailable@unknown.invalid>"
    assert [site.reached(site.call_in(CHICAGO, From=f"{each};tag=1")) for each in senders] == [433, CHICAGO]


def test_carriers_alone_are_enough():
    site = ServiceSite("GB", gateways={"carriers": GATEWAYS["carriers"]})
    site.add(LONDON)
    ringing = site.call_in(LONDON)[-1]
    site.answer(ringing, 180)
    assert site.advance(40) == [], "nothing else could take the call, so it rings on"
    assert site.reached(site.answer(ringing, 603)) == 486
    assert [site.reached(site.dial(LONDON, "*26")), site.reached(site.call_in(LONDON))] == [603, 486]
    assert [site.reached(site.dial(LONDON, x)) for x in ("07400123456", "1571")] == ["carriers +447400123456", 404]


def test_emergency_gateways_come_before_the_carriers():
    site = ServiceSite("US", gateways=GATEWAYS | {"emergency": "203.0.113.9"})
    sent = site.dial(site.add(CHICAGO), "911")
    assert [site.reached(sent), site.reached(site.answer(sent[-1], 503))] == ["emergency 911", "carriers 911"]
