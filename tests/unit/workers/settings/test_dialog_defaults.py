"""The defaults of `[dialog]` that depend on other sections."""

from __future__ import annotations

import pytest

from tests.support.workers.config_files import load_config_text
from workers.settings.certain_mistakes import find_certain_mistakes
from workers.settings.reloadable import restart_only_settings, restart_required_errors
from workers.settings.removed import find_removed_settings
from workers.tables import runtime_dir

GATEWAYS = '[gateways.carriers.members]\nnorth = { uri = "sip:192.0.2.50" }\n'
PAIR = (
    f'[node]\nsecret = "{"9f3c" * 16}"\n'
    '[cluster]\nbind = "tcp://127.0.0.1:5555"\npeers = { 2 = "tcp://127.0.0.2:5555" }\ninsecure = true\n'
)
ONE_TAG = 'tags = { vip = "backup" }\n'


@pytest.mark.parametrize(
    ("text", "is_tracked", "cdr_file"),
    [
        ("", False, None),
        (GATEWAYS, True, "var/cdr.jsonl"),
        ("[auth]\nenabled = true", True, None),
        ('[media]\nrtpengine = ["127.0.0.1:2223"]', True, None),
        ('[webhook]\nurl = "http://a.test"', True, None),
        ('[webhook]\nurl = "http://a.test"\nevents = ["registered"]', False, None),
        ('[dialog]\ncdr_file = "calls"', True, "calls"),
        ("[dialog]\ncdr_tables = true", True, "var/cdr.jsonl"),
        (GATEWAYS + '[dialog]\ncdr_file = ""', True, None),
        (GATEWAYS + "[dialog]\nenabled = false", False, None),
    ],
)
def test_dialogs_are_tracked_and_billed_where_that_is_needed(tmp_path, text, is_tracked, cdr_file):
    dialog = load_config_text(tmp_path, text).dialog
    assert (dialog.enabled, dialog.cdr_file) == (is_tracked, cdr_file and tmp_path / cdr_file)


def test_default_cdr_file_stays_on_disk_if_the_tables_are_in_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(runtime_dir, "VOLATILE_ROOT", tmp_path / "run")
    monkeypatch.setattr(runtime_dir, "_DURABLE_ROOT", tmp_path / "lib")
    (tmp_path / "lib/sipherd").mkdir(parents=True)
    config = load_config_text(tmp_path, '[node]\nruntime_dir = "run/sipherd"\n' + GATEWAYS)
    assert config.dialog.cdr_file == tmp_path / "lib/sipherd/cdr.jsonl"


@pytest.mark.parametrize(
    ("directory", "has_database", "expected"),
    [
        ("lib/sipherd", False, "lib/sipherd"),
        ("run/sipherd", False, "lib/sipherd"),
        ("lib/sipherd", True, "var"),
        ("tmp", False, "var"),
    ],
)
def test_default_database_is_where_the_service_can_write(tmp_path, monkeypatch, directory, has_database, expected):
    monkeypatch.setattr(runtime_dir, "VOLATILE_ROOT", tmp_path / "run")
    monkeypatch.setattr(runtime_dir, "_DURABLE_ROOT", tmp_path / "lib")
    (tmp_path / "lib/sipherd").mkdir(parents=True)
    (tmp_path / "var").mkdir()
    if has_database:
        (tmp_path / "var/sipherd.db").touch()
    config = load_config_text(tmp_path, f'[node]\nruntime_dir = "{directory}"\n[auth]\nenabled = true\n')
    assert config.storage.urls == (f"sqlite:///{tmp_path / expected}/sipherd.db",)


@pytest.mark.parametrize(
    ("text", "tag"),
    [(ONE_TAG, "vip"), (ONE_TAG + '[dialog]\nsharing_tag = ""\n', ""), (ONE_TAG + "anycast = true\n", ""), ("", "")],
)
def test_only_sharing_tag_applies_to_calls_and_registrations(tmp_path, text, tag):
    config = load_config_text(tmp_path, PAIR + text + GATEWAYS)
    assert (config.dialog.sharing_tag, config.location.sharing_tag) == (tag, tag)


def test_only_sharing_tag_must_be_chosen_if_nodes_have_their_own_addresses(tmp_path):
    homes = 'homes = { "192.0.2.1:5060" = [1], "192.0.2.2:5060" = [2] }\n'
    config = load_config_text(tmp_path, PAIR + ONE_TAG + homes + GATEWAYS)
    assert (config.dialog.sharing_tag, config.location.sharing_tag) == ("", "")
    assert any("sharing_tag" in message for _, message in find_certain_mistakes(config))


@pytest.mark.parametrize(
    ("text", "is_mistake"),
    [
        (GATEWAYS, True),
        ("", False),
        ("anycast = true\n" + GATEWAYS, False),
        (GATEWAYS + '[dialog]\nsharing_tag = ""', False),
        (GATEWAYS + '[location]\nsharing_tag = "b"', False),
    ],
)
def test_one_of_several_sharing_tags_must_be_chosen(tmp_path, text, is_mistake):
    config = load_config_text(tmp_path, PAIR + 'tags = { a = "backup", b = "backup" }\n' + text)
    assert ['"a" or "b"' in message for _, message in find_certain_mistakes(config)] == [True] * is_mistake


@pytest.mark.parametrize("value", ["challenge", "relay"])
def test_removed_value_is_reported_but_its_file_still_loads(tmp_path, value):
    problems = [*find_removed_settings({"dialog": {"unknown_senders": value}})]
    loaded = load_config_text(tmp_path, f'[dialog]\nunknown_senders = "{value}"').dialog.unknown_senders
    assert (len(problems), loaded) == ((1, "refuse") if value == "challenge" else (0, "relay"))


def test_live_upgrade_applies_the_new_defaults_but_a_reload_cannot(tmp_path):
    config = load_config_text(tmp_path, PAIR + ONE_TAG + GATEWAYS)
    running = restart_only_settings(config)
    running["dialog"] |= {"enabled": False, "cdr_file": None, "sharing_tag": ""}
    running["location"]["sharing_tag"] = ""
    errors = restart_required_errors(running, config)
    assert len(errors) == 4
    assert any("enabled, whose default depends on whether there are gateways" in error for error in errors)
    del running["node"]["defaults_version"]  # as 1.4 reports its settings
    assert restart_required_errors(running, config) == []
    running["dialog"]["cdr_file"] = "/srv/cdr.jsonl"
    assert len(restart_required_errors(running, config)) == 1
