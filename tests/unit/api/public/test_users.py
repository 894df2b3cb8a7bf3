"""Tests for `find_user()`, `User.settings` and `User.change()`, through the test kit."""

from __future__ import annotations

import pytest

from proxy.errors import ConfigError
from sipherd.testing import PolicyKit

POLICY = """
from zoneinfo import ZoneInfo

import pydantic
import sipherd

@sipherd.user_settings
class Service(pydantic.BaseModel):
    do_not_disturb: bool = False
    channels: pydantic.PositiveInt = 2
    hours: tuple[int, int] = (0, 24)
    zone: str = "UTC"
    forward: dict[str, str] = {}

    @pydantic.model_validator(mode="after")
    def check(self):
        ZoneInfo(self.zone)
        return self

@sipherd.on_request("INVITE")
async def call(request):
    caller = None
    if request.source.host != "203.0.113.1" and not (caller := await request.authorize()):
        return
    if change := request.headers.get("Change"):
        try:
            await caller.change(**eval(change))
        except ValueError as error:
            return request.reply(400, str(error))
    if request.uri.user in ("me", "112"):
        return request.reply(480, f"{caller} {caller.settings.model_dump(exclude_defaults=True)}")
    if request.uri.user == "plain":
        return request.reply(480, "no settings needed")
    callee = await request.find_user(request.uri.user, request.headers.get("Domain"))
    request.reply(480, f"{callee} {callee.settings.channels}") if callee else request.reply(404)
"""
USERS = ["100@a.example", "100@b.example", "200@b.example", "+4930555100@b.example", "+4930555999@gone.example"]


@pytest.fixture
def kit(tmp_path):
    (tmp_path / "routing.py").write_text(POLICY)
    (tmp_path / "sipherd.toml").write_text(
        '[node]\ndomains = ["a.example", "b.example", "c.example"]\n[listen]\nudp = ["192.0.2.100:5060"]\n'
        '[routing]\nscript = "routing.py"\nemergency = ["112"]\n'
    )
    kit = PolicyKit(settings=tmp_path / "sipherd.toml", users=dict.fromkeys(USERS, "secret"))
    kit.users.settings["100@b.example"] = {"channels": 7}
    kit.users.aliases["sip:+4989777777@b.example"] = kit.users.aliases["sip:sales@b.example"] = "sip:100@b.example"
    return kit


def dial(kit, uri, caller="100@a.example", **headers):
    source = "192.0.2.1:5060" if caller else "203.0.113.1:5060"
    sender = f"sip:{caller or 'outside@carrier.example'}"
    return kit.request("INVITE", f"sip:{uri}", caller=sender, password="secret", source=source, headers=headers)[
        -1
    ].line


@pytest.mark.parametrize(
    ("caller", "uri", "found"),
    [
        ("100@a.example", "100@a.example", "100@a.example 2"),
        ("200@b.example", "100@b.example", "100@b.example 7"),
        ("200@b.example", "100@192.0.2.100", "100@b.example 7"),
        ("200@b.example", "sales@b.example", "100@b.example 7"),
        ("100@a.example", "100@b.example", "100@a.example 2"),
        ("100@a.example", "200@a.example", None),
        ("100@a.example", "200@b.example", None),
        ("100@a.example", "200%40b.example@a.example", None),
        ("100@a.example", "sales@a.example", None),
        ("100@a.example", "+4930555100@a.example", "+4930555100@b.example 2"),
        ("100@a.example", "%2B4989777777;npdi@a.example", "100@b.example 7"),
        ("100@a.example", "+4930555999@a.example", None),
        ("100@a.example", "+4930555101@a.example", None),
        ("", "100@b.example", "100@b.example 7"),
        ("", "100@192.0.2.100", None),
        ("", "+4989777777@192.0.2.100", "100@b.example 7"),
    ],
)
def test_short_names_stay_in_their_tenant_and_public_numbers_do_not(kit, caller, uri, found):
    assert dial(kit, uri, caller) == (f"480 {found}" if found else "404 Not Found")


def test_policy_may_name_another_domain(kit):
    assert dial(kit, "100@a.example", Domain="B.example.") == "480 100@b.example 7"


def test_public_number_of_two_other_tenants_is_nobodys(kit):
    kit.users.passwords["+4930555100@c.example"] = "secret"
    assert dial(kit, "+4930555100@a.example") == "404 Not Found"
    assert any("number belongs to several users" in line for line in kit.log)
    assert dial(kit, "+4930555100@b.example", "200@b.example") == "480 +4930555100@b.example 2"


def test_failed_query_gives_503_unless_nothing_is_needed_or_it_is_an_emergency(kit):
    kit.users.away = True
    assert dial(kit, "+4930555101@a.example") == dial(kit, "me@a.example") == "503 User Database Unavailable"
    assert b"database" in kit.world.log.history_events[-1]
    assert dial(kit, "plain@a.example") == "480 no settings needed"
    assert dial(kit, "112@b.example", "100@b.example") == "480 100@b.example {}"
    assert kit.count("sipherd:policy_errors") == 0


def test_change_is_stored_for_one_user_and_none_restores_the_default(kit):
    assert dial(kit, "me@b.example", "100@b.example", Change="dict(hours=(8, 18))").endswith(
        "{'channels': 7, 'hours': (8, 18)}"
    )
    assert dial(kit, "me@b.example", "100@b.example", Change="dict(channels=None)").endswith(" {'hours': (8, 18)}")
    assert kit.users.settings == {"100@b.example": {"hours": [8, 18]}}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("dict(channels=0)", "channels: Input should be greater than 0"),
        ("dict(chanels=1)", "chanels: is not a known setting; the policy has do_not_disturb, channels"),
        ("dict(forward={'busy': 5})", "forward.busy: Input should be a valid string"),
        ("dict(do_not_disturb=True, zone='Mars')", "zone: ZoneInfoNotFoundError"),
        ("dict(channels=2**70)", "channels: cannot be stored as JSON"),
        ("dict(forward={'busy': '1' * 5000})", "settings: together they exceed 4096 bytes"),
    ],
)
def test_invalid_change_names_the_field_and_stores_nothing(kit, change, message):
    assert dial(kit, "me@b.example", "100@b.example", Change=change).startswith(f"400 {message}")
    assert kit.users.settings == {"100@b.example": {"channels": 7}}


@pytest.mark.parametrize(
    "invalid", [{"channels": "many"}, {"renamed": 1}, {"zone": "Mars"}, {"hours": [1], "zone": ""}]
)
def test_invalid_stored_value_gets_its_default_and_is_reported(kit, invalid):
    kit.users.settings["100@a.example"] = {"do_not_disturb": True, **invalid}
    for _ in range(3):
        assert dial(kit, "me@a.example") == "480 100@a.example {'do_not_disturb': True}"
    (warning,) = (line for line in kit.log if "invalid user settings ignored" in line)
    assert all(name in warning for name in ("100@a.example", *invalid))
    assert kit.count("sipherd:invalid_user_settings") == 3
    assert dial(kit, "me@a.example", Change="dict(do_not_disturb=False)") == "480 100@a.example {}"


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("class Other: pass", "subclass of pydantic.BaseModel"),
        ("class Other(pydantic.BaseModel): pin: str", "pin needs a default"),
        ("class Other(pydantic.BaseModel): pin: str = pydantic.Field('', alias='PIN')", "pin must not have an alias"),
        ("class Other(pydantic.BaseModel): pin: str = ''", "more than one class"),
    ],
)
def test_unsuitable_model_is_rejected_when_the_policy_is_loaded(tmp_path, source, message):
    (tmp_path / "routing.py").write_text(f"{POLICY}\n@sipherd.user_settings\n{source}\n")
    with pytest.raises(ConfigError, match=message):
        PolicyKit(tmp_path / "routing.py")
