"""Settings that would be ignored in silence, or named wrongly."""

from __future__ import annotations

import pytest

from workers.settings.config_warnings import find_config_warnings
from workers.settings.file import load_config
from workers.settings.reloadable import restart_only_settings, restart_required_errors

PAIR = """[node]
id = 2
secret = "0123456789abcdef0123456789abcdef"
[cluster]
peers = { 1 = "tcp://192.0.2.10:5555", 2 = "tcp://192.0.2.11:5555" }
insecure = true
tags = { vip = { address = "192.0.2.100" } }
"""


@pytest.fixture
def load(tmp_path):
    def load(text):
        (tmp_path / "sipherd.toml").write_text(text)
        return load_config(tmp_path / "sipherd.toml")

    return load


@pytest.mark.parametrize("section", ['[control]\npassword = "p"\nhttp', "[metrics]\nlisten"])
@pytest.mark.parametrize("host", ["192.0.2.10", "192.0.2.11", "192.0.2.100", "0.0.0.0", "lo"])
def test_http_address_of_another_node(load, section, host):
    warnings = find_config_warnings(load(f'{PAIR}{section} = "{host}:8888"'), 0)
    assert any("is not served on this node" in text for text in warnings) == (host == "192.0.2.10")


@pytest.mark.parametrize(("order", "weight"), [("listed", 9), ("listed", 1), ("weight", 9)])
def test_weight_in_a_listed_set(load, order, weight):
    config = load(f'[gateways.a]\norder = "{order}"\nmembers.north = {{ uri = "sip:192.0.2.1", weight = {weight} }}')
    assert any("weight has no effect" in x for x in find_config_warnings(config, 0)) == (
        (order, weight) == ("listed", 9)
    )


@pytest.mark.parametrize("database", ["", '[storage]\nurls = ["sqlite:///x"]\n', "[auth]\nenabled = true\n"])
def test_first_token_needs_a_restart_only_to_start_the_storage_process(load, database):
    text = f'{database}[control]\nhttp = "127.0.0.1:8888"\n'
    running = restart_only_settings(load(text))
    errors = restart_required_errors(running, load(text + 'accounts = [{ name = "portal", token = "t" }]'))
    expected = "[control] whether there is a token for the REST API, on a server without a database, cannot be"
    assert [error.startswith(expected) for error in errors] == ([] if database else [True])
