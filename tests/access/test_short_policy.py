"""What callees, carriers and voicemail receive with the README's policy, and the honest calls that it must not harm."""

from __future__ import annotations

import pytest

from tests.access.calls import count_loop_rounds, list_callers, reaches
from tests.access.minimal_site import ANN, BOB, DESK, EVE, OTHER_DESK, MinimalSite, Party
from tests.support.features.toll_fraud_agents import LANDLINE, PASSWORD, SERVER, values
from tests.support.published_policies import read_published_policies

README = read_published_policies()["README.md-1"]
FORGED = "+4940999999"
ANONYMOUS = "sip:anonymous@anonymous.invalid"
NO_NUMBER = "<sip:unavailable@unknown.invalid>"


@pytest.fixture
def site(tmp_path):
    site = MinimalSite(tmp_path / "site", README)
    yield site
    assert site.kit.count("sipherd:policy_errors") == 0, site.kit.log


def read_header(agent, name):
    return [value.partition(";tag")[0] for value in values(agent.requests("INVITE")[-1], name)]


@pytest.mark.parametrize("user", ["await request.authorize()", "request.transferred_by or await request.authorize()"])
def test_public_number_needs_no_settings(tmp_path, user):
    line = f'if user := {user}:\n            request.headers["X-Number"] = await user.find_public_number()\n        '
    site = MinimalSite(
        tmp_path / "site", README.replace('await request.relay_to("car', line + 'await request.relay_to("car')
    )
    site.desk.dial("112")
    assert read_header(site.carrier, "X-Number") == [DESK]
    site.bob.status, site.bob.response_contact = 302, f"sip:{LANDLINE}@example.com"
    site.desk.dial(BOB)
    assert read_header(site.carrier, "X-Number") == [BOB]


def test_extension_presents_its_public_number_outside_its_tenant(site):
    site.desk.dial(LANDLINE)
    assert (list_callers(site.carrier), site.cdrs()[0]["caller_id"]) == ({DESK}, DESK)
    site.desk.dial(LANDLINE, "Privacy: id")
    assert read_header(site.carrier, "From") == [f'"Anonymous" <{ANONYMOUS}>']
    assert read_header(site.carrier, "P-Asserted-Identity") == [f"<sip:{DESK}@example.com>"]
    for number, shown in ((EVE, DESK), (ANN, "100")):
        assert reaches(site.desk, number, site.voicemail)
        assert list_callers(site.voicemail) == {shown}


def test_extension_without_a_number_still_calls(site):
    site.kit.users.aliases.clear()
    assert reaches(site.desk, "112", site.carrier)
    assert list_callers(site.carrier) == {"100"}


def test_extension_without_a_number_presents_the_main_number_also_in_diversion(site):
    site.kit.users.aliases.clear()
    site.kit.users.tenants["example.com"] = {"number": "+4930555000"}
    assert reaches(site.desk, "112", site.carrier)
    assert list_callers(site.carrier) == {"+4930555000"}
    assert site.desk.register() == 200
    site.desk.status, site.desk.response_contact = 302, f"sip:{LANDLINE}@example.com"
    site.spare.dial("sip:100@example.com")
    assert read_header(site.carrier, "Diversion")[0].startswith("<sip:+4930555000@example.com>")


def test_chosen_number_replaces_a_name_that_is_a_public_number_only_outside_the_tenant(site):
    site.kit.users.numbers[f"{ANN}@example.com"] = "+4930555777"
    site.ann.dial(LANDLINE)
    site.ann.dial(BOB)
    assert (list_callers(site.carrier), list_callers(site.bob)) == ({"+4930555777"}, {ANN})


def test_stored_name_is_presented_as_text_unless_the_call_is_withheld(site):
    site.kit.users.display_names["100@example.com"] = 'Zoë "Z" Smith'
    name = r'"Zoë \"Z\" Smith"'
    site.desk.dial(BOB)
    assert read_header(site.bob, "From") == [f"{name} <sip:100@example.com>"]
    site.desk.dial("112")
    assert read_header(site.carrier, "P-Asserted-Identity") == [f"{name} <sip:{DESK}@example.com>"]
    site.desk.dial(BOB, "Privacy: id")
    assert read_header(site.bob, "From") == [f'"Anonymous" <{ANONYMOUS}>']


@pytest.mark.parametrize("is_removed", [False, True])
def test_removed_user_whose_phone_is_still_registered_forwards_no_call(tmp_path, is_removed):
    lookup = f'find_user("{ANN}" if request.uri.user == "{BOB}" else request.uri.user)'  # as before the removal
    site = MinimalSite(tmp_path / "site", README.replace("find_user(request.uri.user)", lookup))
    site.bob.status, site.bob.response_contact = 302, f"sip:{LANDLINE}@example.com"
    if is_removed:
        del site.kit.users.passwords[f"{BOB}@example.com"]
    site.desk.dial(BOB)
    assert bool(site.carrier.requests("INVITE")) != is_removed


def test_carrier_gets_the_public_number_of_a_transferor(site):
    assert site.desk.register() == 200
    site.spare.dial(DESK, "Allow: INVITE, ACK, BYE")
    assert site.desk.calls[-1].refer(f"sip:{LANDLINE}@example.com") == 202
    assert read_header(site.carrier, "Diversion") == [f"<sip:{DESK}@example.com>;reason=deflection;counter=1"]


@pytest.mark.parametrize(
    ("caller", "shown"), [("spare", "+4940111111"), ("stranger", DESK), ("other_desk", OTHER_DESK)]
)
def test_phones_302_is_billed_to_its_user_and_screened(site, caller, shown):
    assert site.desk.register() == 200
    site.desk.status, site.desk.response_contact = 302, f"sip:{LANDLINE}@example.com"
    assert getattr(site, caller).dial(f"sip:{DESK}@example.net").status == 200
    assert (list_callers(site.carrier), site.billed(LANDLINE)) == ({shown}, ["100@example.com"])


@pytest.mark.parametrize("is_awaited", [True, False])
@pytest.mark.parametrize(("role", "status"), [("carrier", 200), ("pbx", 302)])
def test_only_a_pbx_gets_a_302_that_the_policy_leaves_alone(tmp_path, is_awaited, role, status):
    ending = "" if is_awaited else "request.relay(request.lookup())\n        return\n        "
    policy = README.replace("result = await", ending + "result = await")
    site = MinimalSite(
        tmp_path / "site", policy, f'gateways.own = {{ role = "{role}", members.one.uri = "sip:192.0.2.70" }}'
    )
    site.bob.status, site.bob.response_contact = 302, f"sip:{LANDLINE}@example.com"
    assert Party(site, "192.0.2.70").dial(BOB).status == status
    assert site.billed(LANDLINE) == [f"{BOB}@example.com"] * (status == 200)


@pytest.mark.parametrize("contact", ["+4930555500", "asterisk"])
def test_pbx_of_a_second_tenant_names_no_domain(site, contact):
    site.kit.users.passwords["+4930555500@example.net"] = PASSWORD
    site.kit.add_trunk("+4930555500@example.net", numbers=["+49305555*"])
    pbx = Party(site, "198.51.100.6", "+4930555500", "example.net")
    assert pbx.register() == 200
    pbx.contact = f"sip:{contact}@{pbx.hostport}"
    for number, callee in (("112", site.carrier), (LANDLINE, site.carrier), (BOB, site.bob)):
        assert reaches(pbx, f"sip:{number}@{SERVER}", callee, caller=f"sip:+4930555542@{pbx.host}")
        assert list_callers(callee) == {"+4930555542"}
    site.stranger.dial(f"sip:{LANDLINE}@{SERVER}", caller=f"sip:+4930555542@{pbx.host}", contact=pbx.contact)
    assert 'realm="example.com"' in values(site.stranger.received[-1], "Proxy-Authenticate")[0]


@pytest.mark.parametrize(
    ("sender", "shown"),
    [
        (f'"Bank" <sip:{ANN}@203.0.113.99>', f'"Unverified" {NO_NUMBER}'),
        (f"<tel:{FORGED}>", f'"Unverified" {NO_NUMBER}'),
        ("<sip:%31%30%30@other.example>", f'"Unverified" {NO_NUMBER}'),
        ("<sip:reception@other.example>", f'"reception@other.example (unverified)" {NO_NUMBER}'),
        (f"<sip:{BOB}@anonymous.invalid>", f'"Anonymous" <{ANONYMOUS}>'),
        (f'"{ANN}" <sip:alice@other.example>', "<sip:alice@other.example>"),
        ('"Alice" <sip:alice1990@other.example>', '"Alice" <sip:alice1990@other.example>'),
    ],
)
def test_unauthenticated_caller_is_connected_without_a_number_or_a_local_name(site, sender, shown):
    site.kit.users.passwords["reception@example.com"] = PASSWORD
    for number, callee in ((BOB, site.bob), (ANN, site.voicemail)):
        call = site.stranger.new_leg(f"sip:{number}@example.com")
        call.from_header = f"{sender};tag=1"
        assert call.send("INVITE") == 200
        assert read_header(callee, "From") == [shown]
        assert values(site.stranger.received[-1], "From") == [call.from_header]
    assert any("`sources`" in line for line in site.kit.log) == (NO_NUMBER in shown)


def test_carriers_caller_id_is_kept(site):
    assert reaches(site.carrier, BOB, site.bob, caller=f"sip:{ANN}@{site.carrier.host}")
    assert list_callers(site.bob) == {ANN}


@pytest.mark.parametrize(("status", "reason"), [(0, "unavailable"), (486, "user-busy"), (180, "no-answer")])
def test_voicemail_is_told_the_mailbox_and_the_reason(site, status, reason):
    for phone, number in ((site.desk, DESK), (site.other_desk, OTHER_DESK)):
        phone.status = status
        assert not status or phone.register() == 200
        site.carrier.dial(number, f"Diversion: <sip:{FORGED}@carrier.example>")
        site.wait(21)
        assert read_header(site.voicemail, "Diversion") == [
            f"<{phone.aor}>;reason={reason};counter=1",
            f"<sip:{FORGED}@carrier.example>",
        ]


def test_forwarded_call_reaches_the_mailbox_of_its_target(site):
    site.bob.status, site.bob.response_contact = 302, "sip:100@example.com"
    site.carrier.dial(BOB)
    assert [value.partition(";")[0] for value in read_header(site.voicemail, "Diversion")] == [
        f"<{site.desk.aor}>",
        f"<{site.bob.aor}>",
    ]


def test_policys_own_diversion_stays_the_only_one(tmp_path):
    line = 'request.headers.add("Diversion", "<sip:sales@example.com>")\n            await request.relay_to("voicemail"'
    site = MinimalSite(tmp_path / "site", README.replace('await request.relay_to("voicemail"', line))
    for caller in (site.carrier, site.ann):
        caller.dial(DESK)
        assert read_header(site.voicemail, "Diversion") == ["<sip:sales@example.com>"]


@pytest.mark.parametrize(
    ("caller", "status", "rounds"), [(f"sip:{FORGED}@carrier.example", 180, 5), (ANONYMOUS, 100, 10)]
)
def test_loop_without_diversion_ends(site, caller, status, rounds):
    assert count_loop_rounds(site, caller, status) == rounds


@pytest.mark.parametrize(
    ("caller", "status"),
    [("sip:+49401111{}@carrier.example", 180), (ANONYMOUS, 180), (f"sip:{FORGED}@carrier.example", 200)],
    ids=["different callers", "anonymous callers", "one switchboard"],
)
def test_busy_number_is_forwarded_for_every_caller(site, caller, status):
    site.bob.status, site.bob.response_contact = 302, f"sip:{LANDLINE}@example.com"
    site.carrier.status = status
    for index in range(15):
        site.spare.dial(BOB, caller=caller.format(index))
    assert len(site.carrier.calls) == 15
