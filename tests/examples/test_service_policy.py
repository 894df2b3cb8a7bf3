"""The section `[service]`, the policies that change the service, and copies of release 1.4's policy."""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtests.nodes.tutorial import read_code_blocks
from proxy.errors import ConfigError
from proxy.features.auth.user_settings import InvalidSettings
from tests.support.features.provider_kit import ALICE, BOB, LANDLINE, MOBILE, PREMIUM, Provider, where
from tests.support.features.service_site import GATEWAYS, ServiceSite
from workers.policy.policy_check import check_policy
from workers.settings.file import load_config, load_server_config

RELEASED_POLICY = (Path(__file__).parents[1] / "released" / "provider-1.4.0.py.txt").read_text()
CARRIER = '[gateways.carriers.members]\nnorth = { uri = "sip:203.0.113.1" }\n'
STORED_BY_RELEASE = {
    **dict.fromkeys(("forward_busy", "forward_no_answer", "forward_unreachable", "forward_closed"), MOBILE),
    "forward_always": "116117",
    "ring_seconds": 30,
    "do_not_disturb": True,
    "reject_anonymous": True,
    "open_days": ["mon"],
    "open_hours": "22:00-06:00",
    "barred": ["national", "mobile", "international", "premium", "satellite"],
    "call_limit": 30,
    "daily_cents": 1,
    "location": "hamburg",
}


def check(directory: Path, text: str, policy: str = ""):
    if policy:
        (directory / "routing.py").write_text(policy)
        text += '[routing]\nscript = "routing.py"\n'
    (directory / "sipherd.toml").write_text(f'{text}[storage]\nurls = ["sqlite:///{directory}/users.db"]\n')
    return check_policy(load_server_config(directory / "sipherd.toml"))


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ('country = "UK"', ":2: .*ISO 3166"),
        ('numbers = ["+1312555"]', ":1: .*needs your country"),
        ('country = "GB"\nnumbers = ["020794"]', ":3: .*with \\+ and the country code"),
        ('country = "GB"\nnumbers = ["+44020794"]', ":3: .*trunk prefix"),
        ('country = "US"\nnumbers = ["+1312"]', ":3: .*whole area"),
        ('country = "GB"\ntime_zone = "Europe/Londn"', ":3: .*time zone"),
        ('country = "GB"\nparking = ["999"]', ":3: .*emergency number 999"),
        ('country = "GB"\ndefaults = { cal_limit = 3 }', ":3: .*perhaps you mean call_limit"),
        ('country = "GB"\ndefaults = { call_limit = -1 }', ":3: .*call_limit is invalid"),
        ('country = "US"\ndefaults = { open_hours = "08:00-18:00" }', ":3: .*several time zones"),
    ],
)
def test_mistake_in_the_section_is_named_with_its_line(tmp_path, lines, message):
    with pytest.raises(ConfigError, match=message):
        check(tmp_path, f"[service]\n{lines}\n{CARRIER}")


def test_service_needs_a_carrier_and_a_policy_needs_the_section(tmp_path):
    with pytest.raises(ConfigError, match="without a carrier"):
        check(tmp_path, '[service]\ncountry = "US"\n')
    policy = read_code_blocks("python", "service.md")[0]
    with pytest.raises(ConfigError, match="country is missing"):
        check(tmp_path, CARRIER, policy)
    with pytest.raises(ConfigError, match="lacks @install"):
        check(tmp_path, f'[service]\ncountry = "US"\n{CARRIER}', policy.replace("@install\n", ""))


def test_manuals_policy_adds_a_setting_and_replaces_a_step(tmp_path):
    policy = read_code_blocks("python", "service.md")[0]
    check(tmp_path, f'[service]\ncountry = "US"\n{CARRIER}[gateways.gold.members]\ng.uri = "sip:203.0.113.7"\n', policy)
    site = ServiceSite("US", tmp_path / "routing.py", GATEWAYS | {"gold": "203.0.113.7"})
    users = site.add("+13125550100"), site.add("+13125550101", gold=True)
    assert [site.reached(site.dial(user, "2025550142")) for user in users] == [
        "carriers +12025550142",
        "gold +12025550142",
    ]
    assert site.reached(site.dial(users[1], "19005550123")) == 403


@pytest.mark.parametrize(
    ("country", "written", "meaning"),
    [
        *(("US", each, "+13125550199") for each in ("(312) 555-0199", "3125550199", "13125550199", "+1 312 555 0199")),
        *(("GB", each, "+442079460199") for each in ("020 7946 0199", "442079460199", "00442079460199")),
        *(("GB", each, each) for each in ("101", "20001", "bob@example.com", "")),
        ("GB", "2079460199", "may have lost .* [+]442079460199"),
        ("US", "442079460199", "may have lost .* [+]442079460199"),
        ("US", "6462345678", "may have lost .* [+]16462345678 or [+]6462345678"),
        ("US", "5550199", "with its area code"),
        ("US", "off", "with its area code"),
        ("GB", "999", "emergency number"),
    ],
)
def test_forwarding_target_is_accepted_only_if_its_meaning_is_certain(tmp_path, country, written, meaning):
    schema = check(tmp_path, f'[service]\ncountry = "{country}"\n{CARRIER}').settings_schema
    if " " in meaning:
        with pytest.raises(InvalidSettings, match=meaning):
            schema.check_changes("", {"forward_always": written})
    else:
        assert schema.load_if_valid(f'{{"forward_always": "{written}"}}').forward_always == meaning


def test_service_reads_every_setting_that_the_released_policy_has_stored(tmp_path):
    old = Provider(tmp_path, RELEASED_POLICY).world.script.settings_schema
    assert {*old.field_names} == STORED_BY_RELEASE.keys()
    for schema in (old, Provider(tmp_path).world.script.settings_schema):
        schema.check_changes("", STORED_BY_RELEASE)


def test_copy_of_the_released_policy_keeps_working(tmp_path):
    provider = Provider(tmp_path, RELEASED_POLICY)
    check_policy(load_config(tmp_path / "sipherd.toml"))
    dialled = [where(provider.dial(number)) for number in ("555101", "040123456", PREMIUM, "110", "555199")]
    assert dialled == [BOB, f"north {LANDLINE}", 403, "north 110", 404]
    assert where(provider.dial("*21*015112345678#", BOB)) == "box saved"
    provider.answer(invite := provider.call_in(), 200)
    provider.event("call_ended", **provider.cdr(invite) | {"duration": 400 * 60})
    assert (where(invite), provider.cdr(invite)["billed_to"]) == (f"south {MOBILE}", f"{BOB}@example.com")
    assert [provider.dial(LANDLINE, BOB).line, where(provider.dial("*97", ALICE))] == [
        "403 Spending cap reached",
        "box *97",
    ]
    assert provider.count("sipherd:policy_errors") == 0
