"""Runs each recipe of docs/recipes.md with the files and statements on that page."""

from __future__ import annotations

import re

import pytest

from loadtests.nodes.tutorial import tutorial_config
from sipherd.testing import PolicyKit
from tests.support.markdown import read_section_blocks
from tests.support.streams.pki import certificate

PAGE = "recipes.md"
ALICE, BOB, MOBILE, OUTSIDER = "+4930555100", "+4930555101", "+4915112345678", "+4940123456"
ALICES_PHONE, BOBS_PHONE = "192.0.2.1:5060", "192.0.2.2:5060"
NORTH, SOUTH, VOICEMAIL = "203.0.113.1:5060", "203.0.113.2:5060", "192.0.2.20:5060"
RECIPES = [heading for heading, blocks in read_section_blocks(PAGE).items() if "REGISTER" in blocks.get("python", "")]


class Server:
    """A recipe with its table, and two users whose phones have registered through it."""

    def __init__(self, directory, heading, config=None):
        sections = read_section_blocks(PAGE)
        self.blocks = sections[heading]
        (directory / "sipherd.toml").write_text(config or sections["The configuration"]["toml"])
        (directory / "routing.py").write_text(self.blocks["python"])
        self.kit = PolicyKit(settings=directory / "sipherd.toml", users={ALICE: "secret", BOB: "secret"})
        self.kit.database.script(self.blocks.get("sql", ""))
        for user, phone in ((ALICE, ALICES_PHONE), (BOB, BOBS_PHONE)):
            contact = {"Contact": f"<sip:{user}@{phone}>"}
            sender = {"caller": aor(user), "to": aor(user), "source": phone, "password": "secret"}
            assert self.kit.request("REGISTER", "sip:example.com", headers=contact, **sender)[-1].message.status == 200

    def dial(self, number):
        """Return the last message that a call of Alice causes."""
        return self.kit.request("INVITE", aor(number), caller=aor(ALICE), password="secret")[-1]

    def call_in(self, number, caller=OUTSIDER, **headers):
        """Return the messages that a carrier's call causes."""
        sender = f"sip:{caller}@carrier.example"
        return self.kit.request("INVITE", aor(number), caller=sender, source=NORTH, headers=headers)

    def set(self, user, **settings):
        self.kit.users.settings[f"{user}@example.com"] = settings


def aor(user):
    return f"sip:{user}@example.com"


def outcome(sent):
    """Return the destination and the number of an INVITE, or the status of a response."""
    return sent.message.status or (sent.destination, re.match("INVITE sip:(.*?)@", sent.line)[1])


def invites(sent):
    return [each for each in sent if each.line.startswith("INVITE")]


@pytest.fixture
def start(tmp_path):
    """Yield a function that starts a recipe, whose policy must raise no exception during the test."""
    servers = []
    yield lambda *arguments: servers.append(Server(tmp_path, *arguments)) or servers[-1]
    assert [server.kit.log for server in servers if server.kit.count("sipherd:policy_errors")] == []


@pytest.mark.parametrize("heading", RECIPES)
def test_recipe_runs_with_the_tutorials_configuration_and_rejects_outsiders(start, tmp_path, heading):
    certificate(tmp_path, "sip.example.com", stem="tls")
    server = start(heading, tutorial_config(has_service=False))
    assert server.dial(BOB).line.startswith("INVITE")
    stranger = server.kit.request("INVITE", aor(OUTSIDER), caller="sip:eve@example.org", source="198.51.100.9:5060")
    assert invites(stranger + server.call_in(MOBILE)) == []


@pytest.mark.parametrize("heading", [each for each in RECIPES if each not in ("Screen incoming calls", "A ring group")])
def test_emergency_call_passes_while_the_policys_tables_are_unavailable(start, heading):
    server = start(heading)
    server.kit.database.away = True
    assert {outcome(server.dial("112")) for _ in range(7)} == {(NORTH, "112")}


@pytest.mark.parametrize(
    ("dialled", "expected"),
    [
        *((each, (BOBS_PHONE, BOB)) for each in ("030555101", "004930555101", BOB)),
        ("00442079460000", (NORTH, "+442079460000")),
        ("015112345678", (NORTH, MOBILE)),
        *((each, 404) for each in ("030555199", "115", "00999123456", "sales", "+4900900123456")),
    ],
)
def test_dial_plan(start, dialled, expected):
    assert outcome(start("A dial plan").dial(dialled)) == expected


@pytest.mark.parametrize(
    ("dialled", "expected"),
    [
        (OUTSIDER, (NORTH, OUTSIDER)),
        (MOBILE, (SOUTH, MOBILE)),
        ("+4916012345678", (NORTH, "+4916012345678")),  # its row is disabled
        ("+442079460000", 404),
        ("+4989123456", 404),
        ("+49%25", 484),
    ],
)
def test_sql_routing(start, dialled, expected):
    server = start("Route by an SQL table")
    server.kit.database.script("INSERT INTO routes VALUES ('+4989', 'misspelt', 'active')")
    assert outcome(server.dial(dialled)) == expected


def test_unit_test_of_sql_routing_passes(start, tmp_path, monkeypatch):
    names = {}
    exec(start("Route by an SQL table").blocks["py"], names)
    monkeypatch.chdir(tmp_path)
    (test,) = (value for name, value in names.items() if name.startswith("test_"))
    test()


def test_phone_book_names_and_blocks_the_callers_of_its_owner_only(start):
    server = start("Screen incoming calls")
    assert server.call_in(BOB)[-1].header("From").startswith('"Ann Smith" ')
    assert outcome(server.call_in(BOB, "+4940999999")[-1]) == 603
    assert outcome(server.call_in(ALICE, "+4940999999")[-1]) == (ALICES_PHONE, ALICE)
    assert server.call_in(BOB, Privacy="id")[-1].header("From").startswith('"Anonymous" <sip:anonymous@')
    server.kit.database.away = True
    assert outcome(server.call_in(BOB)[-1]) == (BOBS_PHONE, BOB)


@pytest.mark.parametrize(
    ("setting", "status", "reason"),
    [("always", 0, "unconditional"), ("busy", 486, "user-busy"), ("no_answer", 180, "no-answer")],
)
def test_call_is_forwarded_and_goes_to_voicemail_if_that_fails(start, setting, status, reason):
    server = start("Call forwarding")
    server.set(BOB, **{setting: MOBILE})
    invite = server.call_in(BOB)[-1]
    if status:
        assert outcome(invite) == (BOBS_PHONE, BOB)
        invite = invites(server.kit.answer(invite, status) + server.kit.advance(21 if status == 180 else 0))[0]
    assert outcome(invite) == (NORTH, MOBILE)
    assert invite.header("Diversion").startswith(f"<{aor(BOB)}>;reason={reason}")
    (deposit,) = invites(server.kit.answer(invite, 486))
    assert (outcome(deposit), deposit.header("Diversion")) == ((VOICEMAIL, BOB), f"<{aor(BOB)}>;reason={reason}")


def test_forwarded_calls_count_against_the_forwarding_user(start):
    server = start("Call forwarding")
    server.set(BOB, always=MOBILE)
    assert [server.dial(BOB).destination for _ in range(3)] == [NORTH, NORTH, VOICEMAIL]
    assert outcome(server.dial(OUTSIDER)) == (NORTH, OUTSIDER)


def test_users_cannot_lift_the_barring_by_marking_a_call_as_an_emergency(start):
    headers = {"To": f"<{aor('112')}>", "Resource-Priority": "esnet.0", "Priority": "emergency"}
    kit = start("Barring and limits").kit
    sent = kit.request("INVITE", aor("+49900123456"), caller=aor(ALICE), password="secret", headers=headers)
    assert outcome(sent[-1]) == 403


def test_barring(start):
    server, austria = start("Barring and limits"), "+43112345678"
    dialled = (austria, "+49900123456", "+490900123456", "+49-900123456", OUTSIDER)
    assert [outcome(server.dial(each)) for each in dialled] == [403, 403, 403, 484, (NORTH, OUTSIDER)]
    server.set(ALICE, allowed=["+49", "+43"])
    assert outcome(server.dial(austria)) == (NORTH, austria)


@pytest.mark.parametrize(("settings", "admitted", "status"), [({}, 2, 486), ({"channels": 10}, 5, 503)])
def test_limits(start, settings, admitted, status):
    server = start("Barring and limits")
    server.set(ALICE, **settings)
    assert [outcome(server.dial(OUTSIDER)) for _ in range(admitted + 1)] == [(NORTH, OUTSIDER)] * admitted + [status]


def test_ring_group_rings_all_members_during_opening_hours(start):
    server, group = start("A ring group"), "+4930555000"
    server.kit.set_time("2030-01-07T08:00+01:00")  # a Monday
    first, second = invites(server.call_in(group))
    assert {first.destination, second.destination} == {ALICES_PHONE, BOBS_PHONE}
    server.kit.answer(second, 180)
    assert [each.line[:3] for each in server.kit.answer(first, 603)] == ["ACK"]
    assert [outcome(each) for each in invites(server.kit.advance(20.1))] == [(VOICEMAIL, group)]
    for closed in ("2030-01-07T18:00+01:00", "2030-01-12T10:00+01:00"):
        server.kit.set_time(closed)
        assert server.call_in(group)[-1].header("Diversion") == f"<{aor(group)}>;reason=time-of-day"
