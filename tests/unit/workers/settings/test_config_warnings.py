"""Every setting declares what it needs, and one that has no effect is reported."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

import sipherd
from workers.policy.policy_script import load_policy
from workers.settings.config_warnings import find_config_warnings, find_policy_warnings
from workers.settings.dependencies import GATEWAY, GATEWAY_SET, NOTHING, POLICY_REQUIREMENTS, REQUIREMENTS, SCRIPT_TABLE
from workers.settings.file import load_config
from workers.settings.gateways import GatewaySetSettings, GatewaySettings
from workers.settings.ineffective import find_ineffective_settings
from workers.settings.routing import DEFAULT_SCRIPT
from workers.settings.script_tables import TableSettings
from workers.settings.sections import Config
from workers.settings.value_types import SettingsSection

MODELS = {name: type(section) for name, section in Config() if isinstance(section, SettingsSection)}
MODELS |= {GATEWAY_SET: GatewaySetSettings, GATEWAY: GatewaySettings, SCRIPT_TABLE: TableSettings}
DEPENDENCIES = [
    (section, name, requirement.text)
    for section, requirements in REQUIREMENTS.items()
    for requirement, names in requirements.items()
    for name in names.split()
    if requirement is not NOTHING
]
# Requirements that the defaults meet, with a change that breaks them.
BREAKING_VALUES = {
    "cdr_copies": {"cdr_copies": False},
    "verify_servers": {"verify_servers": False},
    "history_hours": {"history_hours": 0},
    "the dialled number, which user replaces": {"user": "agent"},
}
TRUNK = "[dialog]\nenabled = true\n[gateways.out.members.north]\n"
# A configuration, a part of its warning, and the replacement that corrects it.
MISTAKES = [
    (
        '[dialog]\ncdr_file = "c"\nenabled = false\n',
        "cdr_file has no effect without [dialog] enabled = true",
        ("false", "true"),
    ),
    (
        f'{TRUNK}uri = "sip:a.test"\nuser = "u"\npassword = "p"',
        'north: user sends every call to "u"',
        ("user", "username"),
    ),
    (f'{TRUNK}uri = "sip:a.test"\nregister_seconds = 60', "no account", ("60", '60\naor = "sip:u@a.test"')),
    (f'{TRUNK}uri = "sip:a.test:5061"', "port of TLS", ("5061", "5061;transport=udp")),
    ('[dialog]\ncdr_file = "none/c"', "create the directory", ("none", "var")),
    ("[flood]\nwrong_passwords = 9\n", "wrong_passwords has no effect", ("9\n", f'9\n{TRUNK}uri = "sip:a.test"')),
    ("[gateways.out]", "has no gateways", ("]", '.members]\nnorth = { uri = "sip:a.test" }')),
    ('[node]\ndomains = ["a.test"]', "cannot reach a.test", ("[node]", '[listen]\nudp = ["192.0.2.1"]\n[node]')),
    ('[dialog]\nenabled = true\ncdr_file = "c"\nautomatic = false', "misses calls", ("false", "true")),
    ('[media]\nrtpengine = ["127.0.0.1:2223"]', "never calls anchor_media()", ('"127.0.0.1:2223"', "")),
]


def warnings_for(directory: Path, text: str) -> str:
    (directory / "s.toml").write_text(text)
    config = load_config(directory / "s.toml")
    policy = load_policy(config.routing.script)
    return "\n".join([*find_config_warnings(config, time.time()), *find_policy_warnings(config, policy)])


def test_every_setting_declares_its_requirements():
    declared = {(section, name) for section, row in REQUIREMENTS.items() for name in " ".join(row.values()).split()}
    existing = {(section, name) for section, model in MODELS.items() for name in model.model_fields}
    assert declared == existing, "update workers/settings/dependencies.py"
    assert POLICY_REQUIREMENTS.keys() <= existing
    assert {*" ".join(POLICY_REQUIREMENTS.values()).split()} <= {
        *dir(sipherd),
        *dir(sipherd.Request),
        *dir(sipherd.Server),
    }


@pytest.mark.parametrize(("section", "name", "requirement"), DEPENDENCIES)
def test_setting_without_its_requirement_is_reported(section, name, requirement):
    values = MODELS[section].model_construct(**{name: 987_654}, **BREAKING_VALUES.get(requirement, {}))
    if section == GATEWAY:
        values = GatewaySetSettings.model_construct(members={"north": values})
    update = {"gateways": {"out": values}} if section in (GATEWAY, GATEWAY_SET) else {section: values}
    warnings = find_ineffective_settings(Config().model_copy(update=update))
    assert any(text.endswith(f" {name} has no effect without {requirement}") for text in warnings)


@pytest.mark.parametrize(("text", "warning", "correction"), MISTAKES, ids=[row[1] for row in MISTAKES])
def test_mistake_is_reported_until_corrected(tmp_path, text, warning, correction):
    assert warning in warnings_for(tmp_path, text)
    assert warning not in warnings_for(tmp_path, text.replace(*correction))


def test_shipped_configuration_has_no_warning(tmp_path):
    (tmp_path / "routing.py").write_text(DEFAULT_SCRIPT.read_text())
    assert warnings_for(tmp_path, DEFAULT_SCRIPT.with_name("sipherd.toml").read_text()) == ""
