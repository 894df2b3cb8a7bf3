"""The subscriber features of the tutorial's service (docs/service.md), each with its payer, caller ID and limits."""

from __future__ import annotations

import pytest

from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import credentials
from tests.support.features.billed_provider import BilledProvider
from tests.support.features.provider_kit import (
    ALICE,
    BOB,
    BOX,
    CAROL,
    DOMAINS,
    EVE,
    LANDLINE,
    MOBILE,
    MWI,
    NORTH,
    OFFLINE,
    PREMIUM,
    STRANGER,
    Provider,
    aor,
    diversions,
    where,
)


@pytest.fixture
def provider(tmp_path):
    yield (kit := BilledProvider(tmp_path))
    assert kit.count("sipherd:policy_errors") == 0


# -- the dial plan ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("dialled", "expected"),
    [
        *((each, BOB) for each in (BOB, "030555101", "555101", "004930555101", "+49(0)30-555.101", f"{BOB};npdi")),
        *((each, f"north {LANDLINE}") for each in (LANDLINE, "040123456", "040 / 123 456")),
        ("2345678", "north +49302345678"),
        ("015112345678", f"south {MOBILE}"),
        ("00390669881", "north +390669881"),
        ("116117", "north 116117"),
        ("11833", 403),
        ("555200", EVE),
        ("555103", f"box {OFFLINE}"),
        *((each, 404) for each in ("555199", "12", "nobody", "+9991234567", "+", "0" * 30, "+4" + "9" * 300)),
    ],
)
def test_numbers_as_users_dial_them(provider, dialled, expected):
    sent = provider.dial(dialled)
    assert where(sent) == expected
    if str(expected).startswith(("north", "south")):
        assert sent.message.to_uri.startswith(b"sip:%b@" % expected.split()[1].encode())
        assert (provider.cdr(sent)["billed_to"], sent.header("P-Asserted-Identity")) == (
            aor(ALICE),
            f"<sip:{aor(ALICE)}>",
        )


@pytest.mark.parametrize(
    ("dialled", "expected"),
    [
        *((each, BOB) for each in (BOB, "4930555101", "030555101", "004930555101", "%2B4930555101")),
        (EVE, EVE),
        *((each, 404) for each in ("+4930555199", LANDLINE, "112", "*97", "*26%23")),
    ],
)
def test_numbers_as_carriers_send_them(provider, dialled, expected):
    assert where(provider.call_in(dialled)) == expected


@pytest.mark.parametrize("owner", [BOB, EVE])
def test_ported_number_rings_its_owner_and_has_the_owners_mailbox(provider, owner):
    provider.users.aliases[f"sip:+4989777777@{DOMAINS[owner]}"] = f"sip:{aor(owner)}"
    for invite in (provider.call_in("+4989777777"), provider.dial("089777777")):
        assert where(invite) == owner
        voicemail = provider.answer(invite, 486)[-1]
        assert (where(voicemail), diversions(voicemail)) == (f"box {owner}", [f"{owner} user-busy"])


def test_retransmitted_answer_has_the_number_as_it_was_dialled(provider):
    invite = provider.dial("040123456")
    answers = [provider.answer(invite, 200)[-1] for _ in range(2)]
    assert [each.message.to_uri for each in answers] == [b"sip:040123456@example.com"] * 2


def test_number_that_is_ported_out_goes_to_a_carrier(provider):
    provider.add_trunk("ported-out@example.com", numbers=["+4930555199"])
    assert [where(provider.dial("555199")), where(provider.call_in("+4930555199"))] == ["north +4930555199", 404]


def test_extension_belongs_to_its_tenant(provider):
    provider.users.aliases["sip:21@example.com"] = f"sip:{aor(BOB)}"
    assert [where(provider.dial("21", user)) for user in (ALICE, EVE)] == [BOB, 404]


def test_database_failure_is_not_taken_for_an_unassigned_number(provider):
    provider.users.away = True
    assert [where(each) for each in (provider.call_in(), provider.dial("112"))] == [503, "north 112"]


# -- incoming calls ---------------------------------------------------------------------------------


def ring_out(provider: Provider, invite: Sent) -> Sent:
    provider.answer(invite, 180)
    return provider.advance(25.1)[-1]


# What makes the call meet the condition, with the reason in Diversion.
CONDITIONS = {
    "forward_always": ("unconditional", lambda provider, sent: sent),
    "forward_busy": ("user-busy", lambda provider, sent: provider.answer(sent, 486)[-1]),
    "forward_no_answer": ("no-answer", ring_out),
    "forward_unreachable": ("unavailable", lambda provider, sent: provider.advance(25.1)[-1]),
    "forward_closed": ("time-of-day", lambda provider, sent: sent),
}


def start_forwarded_call(provider: Provider, setting: str, target: str = MOBILE, caller: str = STRANGER, **headers):
    provider.set(BOB, **{setting: target}, open_days=[] if setting == "forward_closed" else ["tue", "wed"])
    sent = provider.call_in(**headers) if caller == STRANGER else provider.dial(BOB, caller, **headers)
    return CONDITIONS[setting][1](provider, sent)


@pytest.mark.parametrize("caller", [STRANGER, ALICE, EVE])
@pytest.mark.parametrize("setting", CONDITIONS)
def test_forwarding_user_pays_and_the_caller_is_presented(provider, setting, caller):
    invite, reason = start_forwarded_call(provider, setting, caller=caller), CONDITIONS[setting][0]
    assert (where(invite), diversions(invite)) == (f"south {MOBILE}", [f"{BOB} {reason}"])
    for header in ("From", "P-Asserted-Identity"):
        assert [caller in value.decode() for value in invite.message.named(header.encode())] == [True]
    provider.answer(invite, 200)
    cdr = provider.cdr(invite)
    assert (cdr["billed_to"], cdr["number"], cdr["gateways"]) == (aor(BOB), MOBILE, "south")
    assert cdr["forwards"] == [{"user": aor(BOB), "target": MOBILE, "reason": reason}]
    assert [value for name, value in cdr["profiles"] if name == "caller"] == [aor(BOB)]


@pytest.mark.parametrize("setting", [*CONDITIONS][1:4])
def test_only_the_matching_condition_forwards(provider, setting):
    provider.set(BOB, **dict.fromkeys({*[*CONDITIONS][1:]} - {setting}, LANDLINE))
    voicemail = start_forwarded_call(provider, setting, "")
    assert (where(voicemail), diversions(voicemail)) == (f"box {BOB}", [f"{BOB} {CONDITIONS[setting][0]}"])


def test_user_without_a_phone_is_unreachable_at_once(provider):
    provider.set(OFFLINE, forward_unreachable=MOBILE)
    assert diversions(provider.call_in(OFFLINE)) == [f"{OFFLINE} unavailable"]


def test_withheld_caller_stays_withheld_when_forwarded(provider):
    invite = start_forwarded_call(provider, "forward_always", caller=ALICE, Privacy="id")
    assert (invite.header("Privacy"), ALICE in invite.header("From")) == ("id", False)
    assert invite.header("P-Asserted-Identity") == f"<sip:{aor(ALICE)}>"
    assert ALICE.encode() not in start_forwarded_call(
        provider, "forward_always", CAROL, ALICE, Privacy="id"
    ).data.replace(b"Contact: <sip:" + ALICE.encode(), b"")


REFUSALS = {
    "suspended": (lambda provider: provider.users.suspended.add(aor(BOB)), 403),
    "barred": (lambda provider: provider.set(BOB, barred=["mobile"]), 403),
    "cap": (lambda provider: provider.set(BOB, daily_cents=4), 403),
    "limit": (lambda provider: [provider.dial(LANDLINE, BOB) for _ in range(2)], 486),
}


@pytest.mark.parametrize("refusal", REFUSALS)
@pytest.mark.parametrize("setting", ["forward_always", "forward_busy"])
def test_refused_forward_goes_to_voicemail(provider, setting, refusal):
    prepare, code = REFUSALS[refusal]
    prepare(provider)
    voicemail = start_forwarded_call(provider, setting)
    assert (where(voicemail), diversions(voicemail)) == (f"box {BOB}", [f"{BOB} {CONDITIONS[setting][0]}"])
    provider.answer(voicemail, 200)
    cdr = provider.cdr(voicemail)
    assert (cdr["billed_to"], cdr["forwards"][0]["code"]) == (NORTH, code)


def test_voicemail_after_a_failed_forward_is_neither_limited_nor_charged(provider):
    provider.set(BOB, daily_cents=5, call_limit=1)
    voicemail = provider.answer(start_forwarded_call(provider, "forward_always"), 486)[-1]
    call = provider.connect(voicemail)
    provider.run(600)
    assert (where(voicemail), call.ended_at, "cost" in provider.cdr(voicemail)) == (f"box {BOB}", None, False)
    assert where(provider.dial(MOBILE, BOB)) == f"south {MOBILE}"


def test_routing_number_of_an_emergency_centre_is_no_target(provider):
    assert where(start_forwarded_call(provider, "forward_always", "+4940198112")) == f"box {BOB}"


def test_last_user_of_a_chain_pays(provider):
    provider.set(EVE, forward_always=MOBILE)
    invite = start_forwarded_call(provider, "forward_always", EVE)
    assert diversions(invite) == [f"{EVE} unconditional", f"{BOB} unconditional"]
    assert provider.cdr(invite)["billed_to"] == aor(EVE)


def test_users_who_forward_to_each_other_end_in_voicemail(provider):
    provider.set(EVE, forward_always=BOB)
    assert where(start_forwarded_call(provider, "forward_always", EVE)).startswith("box")


def test_mobile_that_forwards_back_gets_three_calls(provider):
    provider.set(BOB, call_limit=30)
    sent = [start_forwarded_call(provider, "forward_always")]
    while where(sent[-1]) == f"south {MOBILE}":
        earlier = [value.decode() for value in sent[-1].message.named(b"Diversion")]
        sent.append(provider.call_in(Diversion=", ".join([f"<sip:{MOBILE}@carrier.example>", *earlier])))
    assert [*map(where, sent)] == [*[f"south {MOBILE}"] * 3, f"box {BOB}"]


@pytest.mark.parametrize(
    ("target", "expected"),
    [("040123456", f"north {LANDLINE}"), *((each, f"box {BOB}") for each in (PREMIUM, "110", "*97", "*26%23"))],
)
def test_redirect_of_a_phone_follows_the_users_rules(provider, target, expected):
    provider.set(BOB, forward_busy=MOBILE, forward_unreachable=MOBILE)
    sent = provider.answer(provider.call_in(), 302, headers={"Contact": f"<sip:{target}@example.com>"})[-1]
    assert where(sent) == expected
    assert "do_not_disturb" not in provider.users.settings[aor(BOB)]


def test_cancelled_call_is_not_forwarded(provider):
    provider.set(BOB, forward_no_answer=MOBILE)
    provider.answer(invite := provider.call_in(), 180)
    sent = provider.hang_up() + provider.answer(invite, 487) + provider.advance(1)
    assert not [each for each in sent if each.line.startswith("INVITE")]
    assert "forwards" not in provider.cdr(invite)


def test_do_not_disturb(provider):
    provider.set(BOB, do_not_disturb=True, forward_busy=MOBILE)
    voicemail = provider.call_in()
    assert (where(voicemail), diversions(voicemail)) == (f"box {BOB}", [f"{BOB} do-not-disturb"])
    assert where(provider.dial(BOB, method="MESSAGE")) == BOB


@pytest.mark.parametrize("privacy", ["id", "user", "user;id", "none"])
@pytest.mark.parametrize("settings", [{}, {"do_not_disturb": True}, {"forward_always": MOBILE}], ids=str)
def test_withheld_number_is_in_the_cdr_and_at_the_carrier_but_never_in_from(provider, settings, privacy):
    provider.set(BOB, **settings)
    for invite, number in (provider.call_in(Privacy=privacy), STRANGER), (provider.dial(BOB, Privacy=privacy), ALICE):
        assert (number in invite.header("From")) == (privacy == "none")
        provider.answer(invite, 200)
        assert provider.cdr(invite).get("withheld", False) == (privacy != "none")
        if "forward_always" in settings:
            assert provider.cdr(invite)["caller_id"] in invite.header("P-Asserted-Identity")
        else:
            assert provider.cdr(invite)["caller_id"] == number


def test_anonymous_call_rejection(provider):
    assert where(provider.call_in(Privacy="id")) == BOB
    provider.set(BOB, reject_anonymous=True)
    calls = provider.call_in(Privacy="id"), provider.dial(BOB, Privacy="id"), provider.call_in(), provider.dial(BOB)
    assert [*map(where, calls)] == [433, 433, BOB, BOB]


@pytest.mark.parametrize(
    ("hours", "utc", "is_open"),
    [
        ("08:00-18:00", "2027-01-04T06:59", False),  # a Monday
        ("08:00-18:00", "2027-01-04T07:00", True),
        ("08:00-18:00", "2027-01-04T16:59", True),
        ("08:00-18:00", "2027-01-04T17:00", False),
        ("08:00-18:00", "2027-07-05T06:00", True),  # in summer time
        ("08:00-18:00", "2027-01-05T12:00", False),
        ("00:00-24:00", "2027-01-04T22:59", True),
        ("22:00-06:00", "2027-01-04T02:00", False),
        ("22:00-06:00", "2027-01-04T12:00", False),
        ("22:00-06:00", "2027-01-04T21:00", True),
        ("22:00-06:00", "2027-01-05T02:00", True),
        ("09:00-12:00,13:00-17:00", "2027-01-04T11:30", False),
        ("09:00-12:00, 13:00-17:00", "2027-01-04T12:00", True),
        ("tue-sun 09:00-17:00,mon 09:00-11:00", "2027-01-04T09:59", True),
        ("tue-sun 09:00-17:00,mon 09:00-11:00", "2027-01-04T10:00", False),
        ("sat-mon 06:00-07:00,22:00-06:00", "2027-01-05T02:00", True),
    ],
)
def test_opening_hours(provider, hours, utc, is_open):
    provider.set(BOB, open_days=["mon"], open_hours=hours)
    provider.set_time(utc)
    assert where(provider.call_in()) == (BOB if is_open else f"box {BOB}")


def test_call_that_a_carrier_marks_as_an_emergency_rings_the_phones(provider):
    provider.set(BOB, forward_always=MOBILE, reject_anonymous=True)
    assert where(provider.call_in(Privacy="id", To="<sip:112@example.com>")) == BOB


@pytest.mark.parametrize(("caller", "target", "is_kept"), [(ALICE, "", True), (EVE, "", False), (EVE, CAROL, False)])
def test_intercom_stays_within_the_tenant(provider, caller, target, is_kept):
    provider.set(BOB, forward_always=target)
    invite = provider.dial(BOB, caller, **{"Answer-Mode": "Auto"})
    assert (where(invite), b"Answer-Mode" in invite.data) == (target or BOB, is_kept)


# -- outgoing calls ---------------------------------------------------------------------------------

NUMBERS_BY_CLASS = {
    "national": [LANDLINE],
    "mobile": [MOBILE],
    "international": ["+12125550100", "0033142685300"],
    "premium": [PREMIUM, "09001234567890", "+4909001234567", "01371234567", "+190055512345"],
    "satellite": ["+881612345678", "00870773111632"],
    "unknown": ["0103309001234", "11833"],
}


@pytest.mark.parametrize("name", NUMBERS_BY_CLASS)
def test_barring_by_class(provider, name):
    def dial_all() -> set[bool]:
        return {provider.dial(number).line == "403 Number barred" for number in NUMBERS_BY_CLASS[name]}

    provider.set(ALICE, call_limit=99)
    assert dial_all() == {name in ("premium", "satellite", "unknown")}
    provider.set(ALICE, barred=[name])
    assert dial_all() == {True}
    provider.set(ALICE, barred=[], allowed=["premium", "satellite", "unknown"])
    assert dial_all() == {False}


@pytest.mark.parametrize("dialled", ["+49009001234567", "00049009001234567", "0x9001234567", "+49900123456%37"])
def test_no_spelling_reaches_a_premium_number(provider, dialled):
    assert where(provider.dial(f"sip:{dialled}@example.com")) in (403, 404)


def test_forwarded_call_counts_against_the_cap_of_the_forwarding_user(provider):
    provider.set(BOB, daily_cents=10)
    provider.talk(start_forwarded_call(provider, "forward_always", caller=ALICE), 120)
    assert [where(provider.dial(LANDLINE, user)) for user in (BOB, ALICE)] == [403, f"north {LANDLINE}"]


@pytest.mark.parametrize(
    ("location", "dialled", "expected"),
    [
        ("", "112", "north 112"),
        ("", "urn:service:sos", "north 112"),
        ("hamburg", "110", "north +4940198110"),
        ("hamburg", "tel:112", "north +4940198112"),
        ("berlin", "urn:service:sos", "north +4930198112"),
        ("nowhere", "112", "north 112"),
    ],
)
def test_emergency_call_reaches_the_centre_of_the_location_despite_everything(provider, location, dialled, expected):
    provider.set(ALICE, location=location, barred=["national"], call_limit=0, daily_cents=0)
    provider.users.suspended.add(aor(ALICE))
    invite = provider.dial(dialled, Privacy="id")
    assert (where(invite), invite.message.named(b"Privacy")) == (expected, [])
    assert (invite.header("P-Asserted-Identity"), provider.cdr(invite)["billed_to"]) == (
        f"<sip:{aor(ALICE)}>",
        aor(ALICE),
    )


@pytest.mark.parametrize("number", [LANDLINE, "112", "*97", "701"])
def test_message_reaches_no_gateway(provider, number):
    provider.set(BOB, forward_always=MOBILE)
    assert [where(provider.dial(each, method="MESSAGE")) for each in (number, BOB)] == [404, BOB]


# -- star codes, voicemail and MWI ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("on", "off", "setting", "value"),
    [
        ("*21*015112345678#", "#21#", "forward_always", MOBILE),
        (f"*67*{MOBILE}", "#67", "forward_busy", MOBILE),
        ("*61*555101#", "#61#", "forward_no_answer", BOB),
        ("*62*0040211234567#", "#62#", "forward_unreachable", "+40211234567"),
        ("*26#", "#26#", "do_not_disturb", True),
        ("*77", "#77#", "reject_anonymous", True),
    ],
)
def test_star_code_switches_a_setting(provider, on, off, setting, value):
    assert where(provider.dial(on)) == "box saved"
    assert provider.users.settings == {aor(ALICE): {setting: value}}
    assert where(provider.dial(off)) == "box saved"
    assert not provider.users.settings[aor(ALICE)].get(setting)


@pytest.mark.parametrize(
    ("dialled", "status"),
    [
        *((each, 484) for each in ("*21*112#", "*21*#", "*21*abc#")),
        *((each, 404) for each in ("*", "*21#", "*26*1", "*99")),
    ],
)
def test_bad_star_code_changes_nothing(provider, dialled, status):
    assert (where(provider.dial(dialled)), provider.users.settings) == (status, {})


def test_user_reaches_the_own_mailbox_under_the_own_number(provider):
    invite = provider.dial("*97", **{"P-Asserted-Identity": f"<sip:{aor(BOB)}>", "Diversion": f"<sip:{aor(BOB)}>"})
    assert (where(invite), diversions(invite)) == ("box *97", [])
    assert invite.message.named(b"P-Asserted-Identity") == [f"<sip:{aor(ALICE)}>".encode()]


@pytest.mark.parametrize(
    ("mailbox", "headers", "expected"),
    [
        (ALICE, {}, f"box {ALICE}"),
        (BOB, {}, 403),
        (BOB, {"To": f"<sip:{aor(ALICE)}>"}, 403),
        (ALICE, {"To": f"<sip:{aor(BOB)}>"}, 403),
        (f"sip:{ALICE}@{NORTH}", {}, 403),
        (LANDLINE, {"Event": "reg"}, 489),
    ],
)
def test_user_subscribes_only_to_the_own_mailbox(provider, mailbox, headers, expected):
    assert where(provider.dial(mailbox, method="SUBSCRIBE", **MWI | headers)) == expected


def test_mailbox_subscription_cannot_name_another_tenant(provider):
    subscribe = provider.dial(ALICE, method="SUBSCRIBE", To=f"<sip:{ALICE}@example.net>", **MWI)
    assert (where(subscribe), subscribe.message.to_uri) == (f"box {ALICE}", f"sip:{aor(ALICE)}".encode())


def test_mailbox_subscription_needs_the_password_of_its_user(provider):
    uri = f"sip:{aor(BOB)}"
    challenge = provider.request("SUBSCRIBE", uri, caller=uri, headers=MWI)[-1]
    name, value = credentials(challenge.message, "SUBSCRIBE", uri, ALICE, "secret").split(": ", 1)
    assert where(provider.request("SUBSCRIBE", uri, caller=uri, headers=MWI | {name: value})[-1]) == 403


def test_only_the_voicemail_server_sends_unsolicited_mwi(provider):
    assert [where(provider.call_in(user, "NOTIFY", BOX, **MWI)) for user in (BOB, EVE, LANDLINE)] == [BOB, EVE, 404]
    assert where(provider.call_in(BOB, "NOTIFY", BOX, Event="check-sync")) == 403
    assert where(provider.call_in(BOB, "NOTIFY", NORTH, **MWI)) == 403
    assert where(provider.dial(BOB, method="NOTIFY", **MWI)) == 403


@pytest.mark.parametrize("headers", [{"Priority": "psap-callback"}, {"Resource-Priority": "esnet.0"}])
def test_marked_callback_passes_the_settings_only_from_a_carrier(provider, headers):
    provider.set(BOB, do_not_disturb=True)
    assert [where(provider.call_in(**headers)), where(provider.dial(BOB, **headers))] == [BOB, f"box {BOB}"]


@pytest.mark.parametrize("dialled", ["112", "112#"])
def test_unmarked_callback_rings_for_half_an_hour_after_an_emergency_call(provider, dialled):
    provider.set(BOB, forward_always=MOBILE, reject_anonymous=True)
    invite = provider.dial(dialled, BOB)
    assert where(invite) == "north 112"
    provider.answer(invite, 200)
    assert where(provider.call_in(Privacy="id")) == BOB
    provider.advance(1_801)
    assert where(provider.call_in(Privacy="id")) == 433


def test_short_code_is_a_forwarding_target_and_freephone_is_not_barred(provider):
    confirmation = provider.dial("*21*116117#", BOB)
    assert where(provider.answer(confirmation, 503)[-1]) == 603
    assert [where(provider.call_in()), where(provider.dial("+80012345678"))] == ["north 116117", "north +80012345678"]
