"""`request.attest()`: the PASSporTs of new and of forwarded calls."""

from __future__ import annotations

import base64
import uuid

import pytest

from proxy.features.stir_shaken import es256
from proxy.features.stir_shaken.feature import StirShaken
from sipherd.testing.policy_kit import PolicyKit
from tests.support.features.stir_shaken import (
    CALLEE,
    CALLER,
    MOBILE,
    NEXT_HOP,
    OFFICE,
    OUR_SIGNER,
    OUR_URL,
    THEIR_SIGNER,
    THEIR_URL,
    Provider,
    claims_of,
    identities,
)
from tests.support.policy_text import EVERY_REQUEST

ATTEST = 'results.append(request.attest("A"))'
FORWARD = f'request.change_uri(user="+{MOBILE}")\n{ATTEST}'


def numbers_of(identity: str) -> tuple[str, ...]:
    """Return orig, div if there is one, and dest of a PASSporT that we have signed."""
    claims = claims_of(identity)
    forwarded = [claims["div"]["tn"]] if "div" in claims else []
    return claims["orig"]["tn"], *forwarded, *claims["dest"]["tn"]


def test_identity_header_has_the_canonical_form(tmp_path):
    provider = Provider(tmp_path, ATTEST)
    invite = provider.call()
    (identity,) = identities(invite)
    token, parameters = identity.split(";", 1)
    header, payload, signature = (base64.urlsafe_b64decode(f"{p}==") for p in token.split("."))
    origid = claims_of(identity)["origid"]
    assert parameters == f"info=<{OUR_URL}>;alg=ES256;ppt=shaken"
    assert header.decode() == f'{{"alg":"ES256","ppt":"shaken","typ":"passport","x5u":"{OUR_URL}"}}'
    assert payload.decode() == (
        f'{{"attest":"A","dest":{{"tn":["{CALLEE}"]}},"iat":1700000000,"orig":{{"tn":"{CALLER}"}},"origid":"{origid}"}}'
    )
    assert (len(signature), "=" in token) == (64, False)
    assert (uuid.UUID(origid).version, str(uuid.UUID(origid))) == (4, origid)
    assert invite.header("Date") == "Tue, 14 Nov 2023 22:13:20 GMT"
    assert (provider.results, provider.kit.count("sipherd:stir_signed")) == ([True], 1)
    assert claims_of(identities(provider.call())[0])["origid"] != origid


def test_signature_keeps_its_length_when_r_or_s_has_leading_zeros():
    sign = es256.create_signer(OUR_SIGNER.key)
    assert {len(sign(b"data")) for _ in range(1_000)} == {64}


@pytest.mark.parametrize(
    ("uri", "number"),
    [
        ("tel:+1-215-555.12(12)", "12155551212"),
        ("sip:+12155551212;npdi;rn=+12150000000@example.net;user=phone", "12155551212"),
        ("sips:%2B12155551212@example.net", "12155551212"),
        ("sip:*67%23@example.net", "*67#"),
    ],
)
def test_numbers_are_canonical(tmp_path, uri, number):
    invite = Provider(tmp_path, ATTEST).call(caller=uri, to=uri)
    assert numbers_of(identities(invite)[0]) == (number, number)


def test_asserted_identity_has_priority_over_from(tmp_path):
    asserted = f'"Doe, J" <sip:doe@example.com>, <tel:+{OFFICE}>'
    invite = Provider(tmp_path, ATTEST).call(P_Asserted_Identity=asserted)
    assert numbers_of(identities(invite)[0]) == (OFFICE, CALLEE)


@pytest.mark.parametrize("order", [1, -1], ids=["before attest", "after attest"])
@pytest.mark.parametrize(
    ("change", "numbers"),
    [
        (f'request.change_from(user="+{OFFICE}")', (OFFICE, CALLEE)),
        (f'request.change_to(user="+{OFFICE}")', (CALLER, OFFICE)),
        (f'request.headers.add("P-Asserted-Identity", "<tel:+{OFFICE}>")', (OFFICE, CALLEE)),
    ],
)
def test_numbers_are_those_after_the_changes_of_the_policy(tmp_path, change, numbers, order):
    invite = Provider(tmp_path, "\n".join([change, ATTEST][::order])).call()
    assert [numbers_of(identity) for identity in identities(invite)] == [numbers]
    assert len(invite.message.named(b"Date")) == 1


@pytest.mark.parametrize(
    "call",
    [
        {"caller": "sip:alice@example.com"},
        {"caller": "sip:anonymous@anonymous.invalid", "P_Asserted_Identity": '"open <tel:+1'},
        {"to": "sip:bob@example.com", "uri": f"sip:bob@{NEXT_HOP}"},
        {"method": "MESSAGE"},
    ],
)
def test_request_that_cannot_be_signed_is_forwarded_unsigned(tmp_path, call):
    provider = Provider(tmp_path, ATTEST)
    sent = provider.call(**call)
    assert (sent.message.is_request, identities(sent), provider.results) == (True, [], [False])


def test_second_attest_replaces_the_first_and_existing_date_is_kept(tmp_path):
    provider = Provider(tmp_path, f'{ATTEST}\nrequest.attest("B", "trunk-7")')
    invite = provider.call(Date="Tue, 14 Nov 2023 22:13:19 GMT")
    (claims,) = map(claims_of, identities(invite))
    assert (claims["attest"], claims["origid"]) == ("B", "trunk-7")
    assert invite.message.named(b"Date") == [b"Tue, 14 Nov 2023 22:13:19 GMT"]


def test_identity_removed_by_the_policy_stays_removed(tmp_path):
    invite = Provider(tmp_path, f'{ATTEST}\ndel request.headers["Identity"]').call()
    assert identities(invite) == []


def test_later_attempt_gets_a_fresh_iat_and_the_same_origid(tmp_path):
    steps = f'{ATTEST}\nawait request.relay()\nawait request.relay_to("carriers")'
    provider = Provider(tmp_path, steps)
    first = provider.call()
    provider.kit.answer(first, 180)
    provider.kit.advance(90)
    second = provider.kit.answer(first, 480)[-1]
    (old,), (new,) = (map(claims_of, identities(datagram)) for datagram in (first, second))
    assert new == old | {"iat": old["iat"] + 90}
    provider.kit.answer(second, 486)
    provider.kit.advance(40)
    assert provider.kit.world.worker.features[StirShaken].call_states_by_invite == {}
    assert provider.kit.world.transaction_and_timer_counts() == (0, 0, 0)


def test_forwarded_call_keeps_its_identity_and_gets_a_div_passport(tmp_path):
    provider = Provider(tmp_path, FORWARD)
    received = provider.shaken()
    div, original = identities(provider.call(received))
    assert original == received
    assert div.endswith(f";info=<{OUR_URL}>;alg=ES256;ppt=div")
    assert claims_of(div) == {
        "dest": {"tn": [MOBILE]},
        "div": {"tn": CALLEE},
        "iat": provider.now,
        "orig": {"tn": CALLER},
    }
    assert provider.kit.count("sipherd:stir_diverted") == 1
    assert provider.kit.count("sipherd:stir_signed") == 0


def test_second_forwarding_continues_the_chain(tmp_path):
    provider = Provider(tmp_path, FORWARD)
    received = provider.div(CALLEE, OFFICE), provider.shaken()
    div, *earlier = identities(provider.call(*received, uri=f"sip:+{OFFICE}@{NEXT_HOP}"))
    assert (numbers_of(div), tuple(earlier)) == ((CALLER, OFFICE, MOBILE), received)


@pytest.mark.parametrize(
    ("steps", "claims"),
    [
        (ATTEST, {}),
        (f'request.change_uri(user="voicemail")\n{ATTEST}', {}),
        (FORWARD, {"iat": 1_700_000_000 - 61}),
        (FORWARD, {"orig": {"tn": OFFICE}}),
        (f"await request.verify_caller()\n{FORWARD}", {"signer": OUR_SIGNER}),
    ],
    ids=["same number", "no number", "stale", "other caller", "failed verification"],
)
def test_no_div_passport_is_added(tmp_path, steps, claims):
    provider = Provider(tmp_path, steps)
    received = provider.shaken(**claims)
    assert (identities(provider.call(received)), provider.results) == ([received], [True])


def test_call_with_a_replaced_calling_number_is_signed_as_a_new_call(tmp_path):
    provider = Provider(tmp_path, f'request.change_from(user="+{OFFICE}")\n{ATTEST}')
    invite = provider.call(provider.shaken())
    assert [numbers_of(identity) for identity in identities(invite)] == [(OFFICE, CALLEE)]


@pytest.mark.parametrize("is_signed", [True, False])
def test_call_redirected_by_a_phone_gets_a_div_passport(tmp_path, is_signed):
    steps = """
    if contacts := request.lookup():
        await request.follow_redirect(await request.relay(contacts))
    else:
        request.attest("C")
        await request.relay_to("carriers")
    """
    provider = Provider(tmp_path, steps)
    provider.kit.register(f"sip:+{CALLEE}@example.com", "sip:desk@192.0.2.2:5060")
    received = [provider.shaken()] if is_signed else []
    ringing = provider.call(*received, uri=f"sip:+{CALLEE}@example.com")
    redirect = {"Contact": f"<sip:+{MOBILE}@example.com>"}
    invite = provider.kit.answer(ringing, 302, headers=redirect)[-1]
    signed = [numbers_of(identity) for identity in identities(invite) if identity not in received]
    assert signed == [(CALLER, CALLEE)] * (not is_signed) + [(CALLER, CALLEE, MOBILE)]
    assert len(identities(invite)) == 2


@pytest.mark.parametrize("first", ["", "request.create_dialog()\n"])
@pytest.mark.parametrize("media", ["", '[media]\nrtpengine = ["192.0.2.200:2223"]\n'])
def test_cdr_has_attestation_and_origid(tmp_path, first, media):
    anchor = "request.anchor_media()\n" if media else ""
    steps = f'{first}request.attest("B")\n{anchor}request.relay()\ndialogs.append(world.worker.running_policy.dialog)'
    provider = Provider(tmp_path, steps, media)
    origid = claims_of(identities(provider.call())[0])["origid"]
    assert provider.cdr() == {"attest": "B", "origid": origid, "verstat": ""}


def test_cdr_of_a_call_without_stir_has_no_such_fields(tmp_path):
    provider = Provider(tmp_path, "request.relay()\ndialogs.append(world.worker.running_policy.dialog)")
    provider.call()
    assert provider.cdr() == {}


@pytest.mark.parametrize(
    ("step", "error"),
    [
        ('request.attest("a")', "the attestation level must be"),
        ('request.attest("A", "")', "origid must be"),
        ('request.attest("A", key="acme")', "[stir] keys has no key"),
        ('request.attest("A")', "attest() needs [stir] key"),
        ("await request.verify_caller()", "verify_caller() needs [stir] authorities"),
    ],
)
def test_wrong_use_is_a_policy_error(tmp_path, step, error):
    (tmp_path / "policy.py").write_text(f"{EVERY_REQUEST}    {step}\n")
    kit = PolicyKit(tmp_path / "policy.py")
    assert kit.request("INVITE", "sip:1@example.com")[-1].message.status == 500
    assert error in kit.log[0]


@pytest.mark.parametrize("received", [CALLEE, CALLEE[1:], f"9901{CALLEE}", OFFICE])
@pytest.mark.parametrize("sent", [None, CALLEE, f"0{CALLEE[1:]}", f"77{CALLEE}", MOBILE])
def test_div_is_added_only_when_the_signed_number_is_diverted(tmp_path, received, sent):
    provider = Provider(tmp_path, f'request.change_uri(user="{sent or received}")\n{ATTEST}')
    *added, _ = identities(provider.call(provider.shaken(), uri=f"sip:{received}@{NEXT_HOP}"))
    assert list(map(numbers_of, added)) == [(CALLER, CALLEE, MOBILE)] * (sent == MOBILE and received != OFFICE)


def test_call_forwarded_after_long_ringing_gets_a_div_passport(tmp_path):
    verify = "await request.verify_caller()"
    provider = Provider(tmp_path, f"{verify}\nawait request.relay()\n{verify}\n{FORWARD}\nrequest.relay()")
    ringing = provider.call(provider.shaken())
    provider.kit.answer(ringing, 180)
    provider.kit.advance(90)
    div, _ = identities(provider.kit.answer(ringing, 480)[-1])
    assert (numbers_of(div), claims_of(div)["iat"]) == ((CALLER, CALLEE, MOBILE), provider.now)


@pytest.mark.parametrize("urn", ["urn:service:sos", "URN:Service:SOS.fire"])
def test_emergency_urn_is_signed(tmp_path, urn):
    invite = Provider(tmp_path, f'{ATTEST}\nawait request.relay_to("carriers")').call(uri=urn, to=urn)
    assert [claims_of(item)["dest"] for item in identities(invite)] == [{"uri": [urn.lower()]}]


@pytest.mark.parametrize(
    "date", ["Thu, 01 Jan 1970 00:03:00 GMT", "Tue, 14 Nov 2023 23:13:20 +0100", "1 Jan 99999 0:0 GMT", "today"]
)
def test_wrong_date_is_replaced(tmp_path, date):
    assert Provider(tmp_path, ATTEST).call(Date=date).message.named(b"Date") == [b"Tue, 14 Nov 2023 22:13:20 GMT"]


@pytest.mark.parametrize(("caller", "orig"), [(f"tel:+{CALLER}", CALLER), ("sip:anonymous@anonymous.invalid", OFFICE)])
def test_french_profile_prefers_from(tmp_path, caller, orig):
    provider = Provider(tmp_path, f"results.append(await request.verify_caller())\n{ATTEST}", 'profile = "france"')
    call = {"caller": caller, "P_Asserted_Identity": f"<tel:+{OFFICE}>"}
    (identity,) = identities(provider.call(**call))
    assert numbers_of(identity) == (orig, CALLEE)
    assert "TN-Validation-Passed" in provider.call(identity, **call).header("From")


def test_named_key_signs_also_after_a_change(tmp_path):
    (tmp_path / "acme.key").write_bytes(THEIR_SIGNER.key_pem)
    keys = f'[[stir.keys]]\nname = "acme"\nkey = "acme.key"\ncertificate_url = "{THEIR_URL}"'
    steps = f'request.attest("A", key="acme")\nrequest.change_from(user="+{OFFICE}")'
    (identity,) = identities(Provider(tmp_path, steps, keys).call())
    assert (claims_of(identity, THEIR_SIGNER)["orig"], THEIR_URL in identity) == ({"tn": OFFICE}, True)
