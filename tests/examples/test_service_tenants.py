"""The service for businesses, whose users are extensions."""

from __future__ import annotations

import pytest

import sipherd
from tests.support.features.service_site import ACME, GLOBEX, ServiceSite, address_in, list_invites

ANN, BEN, CAT, SALES = f"100@{ACME}", f"20001@{ACME}", f"7654321@{ACME}", f"500@{ACME}"
RIVAL, RESIDENT = f"100@{GLOBEX}", "+13125550100"
ANNS_NUMBER, SECOND_NUMBER, MAIN_NUMBER, RIVALS_NUMBER = "+12125550201", "+12125550202", "+12125550200", "+12125550300"
OUTSIDE = "+12025550142"


@pytest.fixture
def site():
    site = ServiceSite("US", defaults={"call_limit": 99})
    site.add(ANN, "21", ANNS_NUMBER, SECOND_NUMBER)
    site.add(BEN)
    site.add(CAT)
    site.add(SALES, MAIN_NUMBER, has_phone=False, members=["100", "20001"])
    site.add(RIVAL, RIVALS_NUMBER)
    site.add(RESIDENT)
    yield site
    assert site.count("sipherd:policy_errors") == 0


def caller_ids(sent):
    return {address_in(sent, header).partition("@")[0] for header in ("From", "P-Asserted-Identity")}


def test_extensions_of_any_length_stay_in_their_tenant(site):
    assert [site.reached(site.dial(BEN, number)) for number in ("100", "21", "7654321#")] == [ANN, ANN, CAT]
    assert [site.reached(site.dial(ANN, number)) for number in ("20001", "20002")] == [BEN, 404]
    assert [site.reached(site.dial(RIVAL, number)) for number in ("20001", "7654321")] == [404, "carriers +12127654321"]


def test_extension_presents_its_public_number_only_outside_its_tenant(site):
    seen = [caller_ids(site.dial(ANN, number)) for number in ("911", OUTSIDE, RIVALS_NUMBER, "20001", "*97")]
    assert seen == [{ANNS_NUMBER}] * 3 + [{"100"}] * 2


@pytest.mark.parametrize("number", ["911", OUTSIDE])
@pytest.mark.parametrize(("claimed", "public"), [(SECOND_NUMBER, SECOND_NUMBER), ("21", ANNS_NUMBER)])
def test_extension_may_choose_another_of_its_public_numbers(site, number, claimed, public):
    assert caller_ids(site.dial(ANN, number, **{"P-Preferred-Identity": f"<sip:{claimed}@{ACME}>"})) == {public}


def test_withheld_extension_is_asserted_only_to_the_carrier(site):
    assert caller_ids(site.dial(ANN, "*67" + OUTSIDE)) == {"anonymous", ANNS_NUMBER}
    assert ACME.encode() not in site.dial(ANN, RIVALS_NUMBER, Privacy="id")[-1].data


def test_emergency_call_of_an_extension_is_connected_while_the_database_is_down(site):
    site.users.away = True
    assert site.reached(site.dial(ANN, "911")) == "carriers 911"


@pytest.mark.parametrize(("target", "expected"), [("20001", BEN), (CAT, CAT), (f"20001@{GLOBEX}", ANN), ("100", ANN)])
def test_forward_reaches_a_colleague_but_no_other_tenant(site, target, expected):
    site.set(ANN, forward_always=target)
    assert site.reached(site.call_in(ANNS_NUMBER)) == expected


@pytest.mark.parametrize(("extension", "expected"), [("20001", BEN), ("7654321", CAT)])
def test_star_code_forwards_to_a_colleague(site, extension, expected):
    assert site.reached(site.dial(ANN, "*72" + extension)) == "voicemail saved"
    assert site.reached(site.call_in(ANNS_NUMBER)) == expected


def test_forwarded_call_names_both_extensions_by_their_public_numbers(site):
    site.set(ANN, forward_always=OUTSIDE)
    sent = site.dial(RIVAL, ANNS_NUMBER)
    assert (caller_ids(sent), address_in(sent, "Diversion")) == ({RIVALS_NUMBER}, f"{ANNS_NUMBER}@{ACME}")


@pytest.mark.parametrize(("user", "number"), [(ANN, ANNS_NUMBER), (RIVAL, RIVALS_NUMBER)])
def test_mailboxes_with_the_same_extension_are_distinct(site, user, number):
    site.set(user, do_not_disturb=True)
    for sent in (site.call_in(number), site.dial(RESIDENT, number)):
        assert (site.reached(sent), address_in(sent, "Diversion")) == ("voicemail 100", user)
    assert address_in(site.dial(user, "*98"), "P-Asserted-Identity") == user
    subscribe = site.dial(user, "*97", "SUBSCRIBE", Event="message-summary", Contact="<sip:x@198.51.100.9>")[-1]
    assert subscribe.message.to_uri.decode() == f"sip:{user}"


def test_opening_hours_have_their_own_time_zone_and_let_colleagues_through(site):
    site.set_time("2027-01-04T14:30")
    site.set(ANN, open_hours="09:00-17:00", time_zone="America/New_York", forward_closed="20001")
    assert site.reached(site.call_in(ANNS_NUMBER)) == ANN
    site.set(ANN, time_zone="America/Chicago")
    assert [site.reached(site.call_in(ANNS_NUMBER)), site.reached(site.dial(CAT, "100"))] == [BEN, ANN]


def test_ring_group_rings_all_members_until_one_answers(site):
    site.register(f"sip:{BEN}", f"sip:20001@{site.hosts[BEN]}", q="0.5")
    sent = site.call_in(MAIN_NUMBER)
    assert site.reached(sent) == f"{ANN}, {BEN}"
    first, second = list_invites(sent)
    assert [each.line[:3] for each in site.answer(first, 603)] == ["ACK"], "one member declines only for itself"
    assert site.reached(site.answer(second, 200)) == 200


def test_group_skips_the_caller_and_members_who_are_unavailable_or_unknown(site):
    assert site.reached(site.dial(ANN, "500")) == BEN
    site.set(BEN, do_not_disturb=True)
    site.set(SALES, members=["100", "20001", "500", "404", RIVALS_NUMBER])
    assert site.reached(site.call_in(MAIN_NUMBER)) == ANN


def test_hunt_group_rings_in_turn_and_ends_in_its_own_mailbox(site):
    site.set(SALES, hunt=True, ring_seconds=10)
    first = site.call_in(MAIN_NUMBER)
    second = site.answer(first[-1], 302, headers={"Contact": f"<sip:{OUTSIDE}@{ACME}>"})
    site.answer(second[-1], 180)
    last = site.advance(10.1)
    assert [*map(site.reached, (first, second, last))] == [ANN, BEN, "voicemail 500"]
    assert last[-1].header("Diversion") == f"<sip:{SALES}>;reason=no-answer;counter=1"


@pytest.mark.parametrize("status", [302, 486, 603])
@pytest.mark.parametrize(("other_status", "expected"), [(180, CAT), (486, "voicemail 500")])
def test_group_is_busy_only_if_no_member_rings_out(site, status, other_status, expected):
    site.set(SALES, ring_seconds=5, forward_no_answer=CAT, forward_unreachable=OUTSIDE)
    first, second = list_invites(site.call_in(MAIN_NUMBER))
    site.answer(first, status, headers={"Contact": f"<sip:{OUTSIDE}@{ACME}>"})
    sent = site.answer(second, other_status)
    assert site.reached(site.advance(5.1) if other_status == 180 else sent) == expected


def test_user_without_voicemail_rings_on_and_is_busy(site):
    site.set(ANN, voicemail=False)
    invite = site.call_in(ANNS_NUMBER)[-1]
    site.answer(invite, 180)
    assert (site.advance(60), site.reached(site.answer(invite, 486))) == ([], 486)


def test_blocked_callers(site):
    site.set(ANN, blocked_callers=["(202) 555-0177", "+1876*", RIVALS_NUMBER])
    callers = ("+12025550177", "2025550177", "+18765550123", OUTSIDE)
    assert [site.reached(site.call_in(ANNS_NUMBER, caller)) for caller in callers] == [603, 603, 603, ANN]
    withheld = site.call_in(ANNS_NUMBER, "anonymous", **{"P-Asserted-Identity": "<tel:+12025550177>"})
    assert [*map(site.reached, (withheld, site.dial(RIVAL, ANNS_NUMBER), site.dial(BEN, "100")))] == [603, 603, ANN]


def test_callback_is_never_diverted_or_blocked(site):
    site.set(ANN, forward_always=OUTSIDE, forward_busy=OUTSIDE, blocked_callers=["+1*"])
    assert site.reached(site.call_in(ANNS_NUMBER)) == 603
    site.answer(site.dial(ANN, "911")[-1], 200)
    redirect = {"Contact": f"<sip:{OUTSIDE}@{ACME}>"}
    for status, expected in ((486, 486), (302, 480)):
        sent = site.call_in(SECOND_NUMBER)
        assert [site.reached(sent), site.reached(site.answer(sent[-1], status, headers=redirect))] == [ANN, expected]


@pytest.mark.parametrize("extension", ["3", "300001", "30000001"])
def test_extension_without_a_number_presents_the_main_number_and_gets_the_callback(site, extension):
    site.users.tenants[ACME] = {"number": MAIN_NUMBER}
    user = site.add(f"{extension}@{ACME}", forward_always=OUTSIDE)
    site.users.display_names[user] = "Cat Jones"
    site.set(SALES, forward_always=OUTSIDE)
    assert address_in(site.dial(ANN, extension), "Diversion") == f"{MAIN_NUMBER}@{ACME}"
    assert site.dial(user, "100")[-1].header("From").startswith('"Cat Jones"')
    assert site.reached(site.call_in(MAIN_NUMBER)) == f"carriers {OUTSIDE}"
    assert caller_ids(site.dial(user, "911")) == {MAIN_NUMBER}
    sent = site.call_in(MAIN_NUMBER)
    assert site.reached(sent) == user
    site.answer(sent[-1], 180)
    site.advance(14.9)
    later = [each for each in site.advance(0.2) if each.header("Call-ID") == sent[-1].header("Call-ID")]
    assert site.reached(later) == f"{ANN}, {BEN}, {user}"


def test_callback_reaches_the_caller_if_no_user_has_the_main_number(site):
    site.users.tenants[ACME] = {"number": (number := "+12125550299")}
    assert site.reached(site.call_in(number)) == 404
    site.answer(site.dial(BEN, "911")[-1], 200)
    assert site.reached(site.call_in(number)) == BEN


def test_users_inherit_the_tenants_hours_and_barring(site):
    hours = {"open_hours": "09:00-17:00", "time_zone": "America/Los_Angeles", "forward_closed": "20001"}
    site.users.tenants[ACME] = {"settings": hours | {"barred": ["international"]}}
    site.set_time("2027-01-04T16:59")
    assert [site.reached(site.call_in(each)) for each in (MAIN_NUMBER, RIVALS_NUMBER)] == [BEN, RIVAL]
    site.set_time("2027-01-04T17:00")
    assert site.reached(site.call_in(MAIN_NUMBER)) == f"{ANN}, {BEN}"
    assert [site.reached(site.dial(user, "18765550123")) for user in (ANN, RIVAL)] == [403, "carriers +18765550123"]


def test_hunt_group_reaches_its_last_member(site):
    members = [site.add(f"{600 + index}@{ACME}") for index in range(30)]
    for member in members:
        for port in (5062, 5064):
            site.register(f"sip:{member}", f"sip:other@{site.hosts[member]}:{port}")
    site.set(SALES, hunt=True, members=[member.partition("@")[0] for member in members])
    sent = site.call_in(MAIN_NUMBER)
    for member in members:
        assert site.reached(sent) == ", ".join([member] * 3)
        sent = [each for invite in list_invites(sent) for each in site.answer(invite, 486)]
    assert site.reached(sent) == "voicemail 500"


def test_emergency_call_is_connected_if_its_caller_cannot_be_noted(site, monkeypatch):
    def fail(*_, **__):
        raise sipherd.TableError("full")

    monkeypatch.setattr(sipherd.Table, "set", fail)
    assert site.reached(site.dial(ANN, "911")) == "carriers 911"
    assert "cannot be noted" in site.log[-1]
