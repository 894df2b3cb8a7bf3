"""The defaults of `[dialog]` that depend on other sections."""

from __future__ import annotations

import pytest

from tests.support.workers.config_files import load_config_text
from workers.settings.reloadable import restart_only_settings, restart_required_errors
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
    ("text", "tag"),
    [(ONE_TAG, "vip"), (ONE_TAG + '[dialog]\nsharing_tag = ""\n', ""), (ONE_TAG + "anycast = true\n", ""), ("", "")],
)
def test_only_sharing_tag_applies_to_calls_and_registrations(tmp_path, text, tag):
    config = load_config_text(tmp_path, PAIR + text + GATEWAYS)
    assert (config.dialog.sharing_tag, config.location.sharing_tag) == (tag, tag)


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
