"""The mobile that rings with a user's phones, and who pays for it."""

from __future__ import annotations

import pytest

from tests.support.features.billed_provider import BilledProvider
from tests.support.features.provider_kit import (
    ALICE,
    BOB,
    CAROL,
    LANDLINE,
    MOBILE,
    NORTH,
    OFFLINE,
    PREMIUM,
    STRANGER,
    aor,
    where,
)
from tests.support.features.service_site import list_invites

AT_CARRIER = f"south {MOBILE}"


@pytest.fixture
def provider(tmp_path):
    yield (kit := BilledProvider(tmp_path))
    assert kit.count("sipherd:policy_errors") == 0


def ring(provider, number=BOB, caller=STRANGER):
    """Call in from a carrier, and return the INVITEs by where they go."""
    sent = provider.request("INVITE", f"sip:{number}@192.0.2.10", caller=f"sip:{caller}@x.test", source=f"{NORTH}:5060")
    return {where(invite): invite for invite in list_invites(sent + provider.advance(0.1))}


@pytest.mark.parametrize(("winner", "payer", "next_call"), [(AT_CARRIER, aor(BOB), 403), (BOB, NORTH, AT_CARRIER)])
def test_user_pays_only_if_the_mobile_answers(provider, winner, payer, next_call):
    provider.set(BOB, mobile="0151 12345678", daily_cents=10, call_limit=1)
    provider.register(f"sip:{aor(BOB)}", f"sip:{BOB}@198.51.100.2", q="0.5")
    invites = ring(provider)
    assert invites.keys() == {BOB, AT_CARRIER}
    provider.talk(invites[winner], 120)
    assert (provider.cdr(invites[winner])["billed_to"], where(provider.dial(MOBILE, BOB))) == (payer, next_call)


@pytest.mark.parametrize(
    "settings",
    [
        *({"barred": ["mobile"]}, {"daily_cents": 4}, {"call_limit": 0}),
        *({"mobile": each} for each in (PREMIUM, "701", "+4940198112", OFFLINE, STRANGER)),
    ],
    ids=str,
)
def test_phones_ring_alone_if_the_mobile_is_refused_or_is_the_caller(provider, settings):
    provider.set(BOB, **{"mobile": MOBILE} | settings)
    provider.set(OFFLINE, forward_always=LANDLINE, mobile=LANDLINE)
    invites = ring(provider)
    assert (invites.keys(), where(provider.answer(invites[BOB], 200)[-1])) == ({BOB}, 200)


@pytest.mark.parametrize("user", [BOB, OFFLINE])
def test_voicemail_takes_what_neither_answers(provider, user):
    provider.set(user, mobile=MOBILE)
    for invite in ring(provider, user).values():
        provider.answer(invite, 180)
    (voicemail,) = list_invites(provider.advance(25.1))
    provider.answer(voicemail, 200)
    assert (where(voicemail), provider.cdr(voicemail)["billed_to"]) == (f"box {user}", NORTH)
    assert voicemail.message.named(b"Diversion") == [f"<sip:{aor(user)}>;reason=no-answer;counter=1".encode()]


@pytest.mark.parametrize("hunt", [False, True])
def test_member_of_a_group_pays_for_the_own_mobile(provider, hunt):
    provider.set(OFFLINE, members=[BOB, CAROL], hunt=hunt)
    provider.set(BOB, mobile=MOBILE)
    provider.set(CAROL, mobile=LANDLINE)
    invites = ring(provider, OFFLINE)
    assert invites.keys() == {BOB, AT_CARRIER} | (set() if hunt else {CAROL, f"north {LANDLINE}"})
    if hunt:
        sent = provider.answer(invites[BOB], 486) + provider.answer(invites[AT_CARRIER], 486) + provider.advance(0.1)
        invites = {where(invite): invite for invite in list_invites(sent)}
    provider.answer(invites[f"north {LANDLINE}"], 200)
    assert provider.cdr(invites[CAROL])["billed_to"] == aor(CAROL)


def test_message_and_callback_reach_no_mobile(provider):
    provider.set(BOB, mobile=MOBILE)
    message = provider.dial(BOB, ALICE, "MESSAGE")
    assert where(message) == BOB
    provider.answer(message, 200)
    provider.answer(provider.dial("112", BOB), 200)
    assert ring(provider).keys() == {BOB}
