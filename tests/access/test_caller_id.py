"""Whatever the policy omits, nobody presents another's number, and a withheld number stays in the trust domain."""

import pytest

from tests.access.careless_policy import (
    ABROAD,
    ALICE,
    BOB,
    CARRIER,
    OUTSIDER,
    STRANGER,
    TRUSTED,
    UNLISTED,
    VOICEMAIL,
    aor,
    list_requests,
    make_kit,
    send_as_alice,
)

TO_PHONE, TO_CARRIER = "request.relay(request.lookup())", 'await request.relay_to("carriers")'
FORGED = "+4989110000"
CLAIMS = {
    **dict.fromkeys(
        (
            "P-Asserted-Identity",
            "P-Preferred-Identity",
            "Remote-Party-ID",
            "Diversion",
            "History-Info",
            "P-Charge-Info",
        ),
        f"<{aor(FORGED)}>",
    ),
}
ANONYMOUS = '"Anonymous" <sip:anonymous@anonymous.invalid>;tag=1'


def list_ways_to_withhold(uri: str) -> list[dict[str, str]]:
    return [
        {"Privacy": "id"},
        {"Remote-Party-ID": f"<{uri}>;privacy=full"},
        {"From": f'"anonymous" <{uri}>;tag=1'},
        {"From": ANONYMOUS, "P-Asserted-Identity": f"<{uri}>"},
    ]


@pytest.mark.parametrize("header", CLAIMS)
@pytest.mark.parametrize("body", [TO_PHONE, TO_CARRIER.replace(")", ", authenticate=False)"), TO_CARRIER])
def test_only_a_trusted_sender_asserts_an_identity(tmp_path, body, header):
    kit, claim = make_kit(tmp_path, body), {header: CLAIMS[header]}
    options = {"caller": OUTSIDER, "headers": claim}
    sent = list_requests(
        send_as_alice(kit, aor(BOB), claim) + kit.request("INVITE", aor(BOB), source=STRANGER, **options)
    )
    assert sent
    assert not any(FORGED.encode() in each.data for each in sent)
    for source in (TRUSTED,) if body == TO_CARRIER else (CARRIER, TRUSTED):
        assert kit.request("INVITE", aor(BOB), source=source, **options)[-1].header(header) == CLAIMS[header]
    control = make_kit(tmp_path, body, "on_every_request(default_checks=False)")
    assert control.request("INVITE", aor(BOB), source=STRANGER, **options)[-1].header(header) == CLAIMS[header]


@pytest.mark.parametrize(("name", "is_kept"), [("Alice", True), ("030 555100", True), (FORGED, False)])
def test_display_name_shows_no_other_number(tmp_path, name, is_kept):
    invite = send_as_alice(make_kit(tmp_path, TO_CARRIER), aor(ABROAD), {"From": f'"{name}" <{aor(ALICE)}>;tag=1'})[-1]
    assert invite.message.from_addr.display == (name.encode() if is_kept else b"")


def test_pbx_presents_its_own_numbers(tmp_path):
    kit = make_kit(tmp_path, TO_CARRIER)
    kit.add_trunk(f"{ALICE}@example.com", numbers=["+49305559*"])
    for claimed, presented in (("+4930555912", "+4930555912"), (FORGED, ALICE)):
        invite = send_as_alice(kit, aor(ABROAD), {"P-Asserted-Identity": f"<{aor(claimed)}>"})[-1]
        assert invite.message.named(b"P-Asserted-Identity") == [f"<{aor(presented)}>".encode()]


@pytest.mark.parametrize("claim", [{}, {"P-Asserted-Identity": f"<{aor(FORGED)}>"}])
def test_identity_that_the_policy_sets_stays(tmp_path, claim):
    kit = make_kit(tmp_path, f'request.headers["P-Asserted-Identity"] = "<tel:+49305550>"\n{TO_CARRIER}')
    assert send_as_alice(kit, aor(ABROAD), claim)[-1].message.named(b"P-Asserted-Identity") == [b"<tel:+49305550>"]


def test_forwarding_presents_only_a_verified_caller(tmp_path):
    forward = f'await request.forward("{ABROAD}", by=await request.find_user("{BOB}"))'
    kit = make_kit(tmp_path, f"if request.transferred_by:\n  {TO_CARRIER}\nelse:\n  {forward}")
    for source, presented in ((STRANGER, aor(BOB)), (CARRIER, OUTSIDER)):
        assert (
            kit.request("INVITE", aor(BOB), caller=OUTSIDER, source=source)[-1].message.from_uri.decode() == presented
        )


@pytest.mark.parametrize("identity", ["<tel:+49305550>", '\\"Acme\\" <tel:+49305550>, <sip:acme@example.com>'])
@pytest.mark.parametrize(
    ("source", "headers", "presented"),
    [
        (STRANGER, {}, "tel:+49305550"),
        (STRANGER, {"Privacy": "id"}, "sip:anonymous@anonymous.invalid"),
        (CARRIER, {}, OUTSIDER),
    ],
)
def test_policys_identity_lets_no_unverified_from_reach_a_carrier(tmp_path, identity, source, headers, presented):
    forward = f'await request.forward("{ABROAD}", by=await request.find_user("{BOB}"))'
    second_run = f'request.headers["P-Asserted-Identity"] = "{identity}"\n  {TO_CARRIER}'
    kit = make_kit(tmp_path, f"if request.transferred_by:\n  {second_run}\nelse:\n  {forward}")
    invite = kit.request("INVITE", aor(BOB), caller=OUTSIDER, source=source, headers=headers)[-1].message
    assert invite.from_uri.decode() == presented
    assert b"<tel:+49305550>" in invite.named(b"P-Asserted-Identity")[0]


@pytest.mark.parametrize("way", range(4))
@pytest.mark.parametrize("sender", ["user", "carrier"])
@pytest.mark.parametrize(
    "body",
    [
        TO_PHONE,
        f"request.screen_caller_id()\n{TO_PHONE}",
        f"request.hide_topology(keep_user=True)\n{TO_PHONE}",
        f'request.relay("sip:{BOB}@{UNLISTED}")',
        'request.change_uri(host="192.0.2.70")\nrequest.relay()',
    ],
)
def test_withheld_number_reaches_no_untrusted_party(tmp_path, body, sender, way):
    kit, uri = make_kit(tmp_path, body), aor(ALICE) if sender == "user" else OUTSIDER
    number = uri[4:].partition("@")[0]
    headers = list_ways_to_withhold(uri)[way] | {
        "X-Caller": "0" + number[3:],
        "Call-ID": f"{number}-1",
        "X-Ticket": "7",
    }
    if sender == "user":
        invite = send_as_alice(kit, aor(BOB), headers)[-1]
    else:
        invite = kit.request("INVITE", aor(BOB), caller=uri, source=CARRIER, headers=headers)[-1]
    answer = kit.answer(invite, 200)[-1]
    sent = [invite, kit.follow_up(answer, "ACK")[-1], kit.follow_up(answer, "BYE")[-1]]
    assert [(each.message.method, each.destination) for each in sent] == [
        (method, invite.destination) for method in ("INVITE", "ACK", "BYE")
    ]
    assert not any(number[-7:].encode() in each.data for each in sent)
    assert invite.header("X-Ticket") == "7"


@pytest.mark.parametrize("way", range(4))
@pytest.mark.parametrize("sender", ["user", "carrier"])
def test_trusted_server_gets_a_withheld_number_only_as_the_asserted_identity(tmp_path, sender, way):
    kit = make_kit(tmp_path, 'await request.relay(request.lookup())\nawait request.relay_to("voicemail")')
    uri = aor(ALICE) if sender == "user" else OUTSIDER
    headers = list_ways_to_withhold(uri)[way]
    for callee in (BOB, ABROAD):  # after a phone, and at once
        if sender == "user":
            invite = send_as_alice(kit, aor(callee), headers)[-1]
        else:
            invite = kit.request("INVITE", aor(callee), caller=uri, source=CARRIER, headers=headers)[-1]
        invite = kit.answer(invite, 486)[-1] if callee == BOB else invite
        assert (invite.destination, invite.message.from_uri) == (VOICEMAIL, b"sip:anonymous@anonymous.invalid")
        assert (invite.header("P-Asserted-Identity"), invite.header("Privacy")) == (f"<{uri}>", "id")


@pytest.mark.parametrize(
    ("sender", "is_withheld"),
    [
        (f"<{OUTSIDER}>", False),
        (f'"Anonymous Ltd" <{OUTSIDER}>', False),
        ("<sip:unavailable@unknown.invalid>", False),
        ('"Unavailable" <sip:unavailable@anonymous.invalid>', False),
        ("<sip:carrier.example>", False),
        (f"ANONYMOUS <{OUTSIDER}>", True),
        ("<sip:Restricted@carrier.example>", True),
        ("<sip:+4940111222@anonymous.invalid>", True),
    ],
)
def test_policy_and_callee_agree_on_what_is_withheld(tmp_path, sender, is_withheld):
    kit = make_kit(tmp_path, f"request.log(str(request.is_anonymous))\n{TO_PHONE}")
    invite = kit.request("INVITE", aor(BOB), source=CARRIER, headers={"From": f"{sender};tag=1"})[-1]
    assert kit.log[0].startswith(str(is_withheld))
    assert invite.header("From") == (ANONYMOUS if is_withheld else f"{sender};tag=1")
    assert (CARRIER in invite.header("Contact")) != is_withheld


def test_topology_that_a_carrier_has_hidden_is_not_hidden_again(tmp_path):
    kit = make_kit(tmp_path, TO_PHONE)
    invite = kit.request("INVITE", aor(BOB), caller="sip:anonymous@anonymous.invalid", source=CARRIER)[-1]
    assert invite.header("Contact") == f"<sip:anonymous@{CARRIER}>"


@pytest.mark.parametrize("way", range(4))
@pytest.mark.parametrize(
    ("body", "uri"),
    [
        (TO_CARRIER, aor(ALICE)),
        (f"if await request.authorize():\n  {TO_CARRIER}", aor(ALICE)),
        (f'request.relay("sip:112@{UNLISTED}")', aor(ALICE)),
        (f'request.change_from(name="", uri="{aor("+49305550")}")\n{TO_CARRIER}', aor("+49305550")),
    ],
)
def test_emergency_centre_sees_a_withheld_number(tmp_path, body, uri, way):
    invite = send_as_alice(make_kit(tmp_path, body), aor("112"), list_ways_to_withhold(aor(ALICE))[way])[-1]
    assert invite.header("From").startswith(f"<{uri}>")
    assert (invite.header("P-Asserted-Identity"), invite.header("Privacy")) == (f"<{uri}>", None)
