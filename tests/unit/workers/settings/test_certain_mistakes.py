"""`sipherd check`, a start and a reload reject the same mistakes, and name their lines."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from proxy.errors import ConfigError
from sipherd.cli.command_line import check_config_and_policy
from workers import start
from workers.clusterer import keys
from workers.control.start_check import find_start_error
from workers.settings.certain_mistakes import PUBLIC_EXAMPLE_TOKENS, PUBLIC_EXAMPLE_WEBHOOK_SECRET
from workers.settings.file import load_config, load_server_config
from workers.settings.node_secret import PUBLIC_EXAMPLE_SECRETS
from workers.settings.routing import DEFAULT_SCRIPT
from workers.supervisor.reload import load_config_revision

RANDOM = "9f3c" * 16
TRUNK = "[dialog]\nenabled = true\n[gateways.out.members]\nnorth = "
API = '[control]\nhttp = "127.0.0.1:8888"\n'
PAIR = f"""[node]
secret = "{RANDOM}"
[cluster]
peers = {{ 1 = "tcp://127.0.0.1:5555", 2 = "tcp://127.0.0.2:5555" }}
insecure = true
tags.vip.address = "127.0.0.10"
"""
TCP_AT_VIP = '[listen]\nudp = ["127.0.0.10"]\ntcp = ["127.0.0.10"]\n'
# A configuration whose last line is the mistake, a part of its error, and the replacement that corrects it.
MISTAKES = [
    *((f'[node]\nsecret = "{each}"', "secret is a published", (each, RANDOM)) for each in PUBLIC_EXAMPLE_SECRETS),
    *((f'{API}api_token = "{each}"', "api_token is a published", (each, RANDOM)) for each in PUBLIC_EXAMPLE_TOKENS),
    (
        f'{API}[[control.accounts]]\nname = "crm"\ntoken = "{PUBLIC_EXAMPLE_TOKENS[0]}"',
        "token of crm is a published",
        (PUBLIC_EXAMPLE_TOKENS[0], RANDOM),
    ),
    (
        f'[webhook]\nurl = "http://a.test"\nsecret = "{PUBLIC_EXAMPLE_WEBHOOK_SECRET}"',
        "anyone can forge events",
        ("MDEy", "xK9q"),
    ),
    (f"{API}token_closes_mi = true", "has been removed: delete the line", ("token_closes_mi = true", "")),
    (TRUNK + '{ uri = "sip:a.test", username = "u" }', "username has no password", ('"u"', '"u", password = "p"')),
    (TRUNK + '{ uri = "sip:a.test;transport=tcp" }', "tcp address", ("[di", '[listen]\ntcp = ["127.0.0.1"]\n[di')),
    (TRUNK + '{ uri = "sip:[2001:db8::1]" }', "an IPv6 address", ("[di", '[listen]\nudp = ["[::1]"]\n[di')),
    (TRUNK + '{ uri = "sip:127.0.0.1" }', "own address", (".1", ".1:5080")),
    ('[listen]\nws = ["127.0.0.1"]\n[streams]\norigins = ["https://*.a.test"]', "origins", ("*.", "")),
    (f'{PAIR}[listen]\ntcp = ["127.0.0.10"]\nudp = ["127.0.0.3"]', "lacks the virtual IP", ('.3"', '.10:5070"')),
    *(
        (f'{TCP_AT_VIP}{PAIR}contents = ["location"]', "contents lacks", correction)
        for correction in [('"location"', '"location", "tables"'), ('tcp = ["127.0.0.10"]', "")]
    ),
]


def list_errors(path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the errors of a file, after checking that every way to run it finds the same."""
    monkeypatch.setattr(start, "start_server", lambda config: 0)
    results = []
    for run in (check_config_and_policy, lambda path: load_config_revision(load_config(path)), start.run):
        try:
            run(path)
            results.append([])
        except ConfigError as error:
            results.append(list(error.errors))
    assert results == [results[0]] * 3
    assert find_start_error(path) == "".join(results[0][:1])
    return results[0]


@pytest.mark.parametrize(("text", "message", "correction"), MISTAKES, ids=[row[1] for row in MISTAKES])
def test_mistake_is_an_error_until_corrected(tmp_path, monkeypatch, text, message, correction):
    (path := tmp_path / "s.toml").write_text(text)
    (error,) = list_errors(path, monkeypatch)
    assert re.match(rf"{path}:{len(text.splitlines())}: .*{message}", error)
    path.write_text(text.replace(*correction))
    assert list_errors(path, monkeypatch) == []


def test_policy_next_to_the_configuration_is_never_ignored(tmp_path, monkeypatch):
    (path := tmp_path / "s.toml").write_text("\n[routing]\n")
    (policy := tmp_path / "routing.py").write_text(DEFAULT_SCRIPT.read_text())
    assert list_errors(path, monkeypatch) == []
    policy.write_text(DEFAULT_SCRIPT.read_text() + "\nBLOCKED = ()\n")
    (error,) = list_errors(path, monkeypatch)
    assert error.startswith(f"{path}:2: {policy} would be ignored")
    path.write_text('[routing]\nscript = "routing.py"\n')
    assert list_errors(path, monkeypatch) == []


def test_manual_shows_no_token_that_would_be_accepted():
    root = DEFAULT_SCRIPT.parents[1]
    pages = [*root.glob("docs/**/*.md"), *root.glob("conf/**/*.toml")]
    values = {each for page in pages for each in re.findall(r'(?:token|secret) = "([^"]+)"', page.read_text())}
    assert {each for each in values if not each.startswith(("env:", "file:"))} <= {*PUBLIC_EXAMPLE_SECRETS}


MYSQL = 'urls = ["mysql://u:p@{}/sip"]'


@pytest.mark.parametrize(
    ("storage", "cluster", "expected"),
    [
        ("", "", "replicates"),
        ("", "provisioned = false", "does not"),
        ("", "insecure = true", "use keys"),
        ("", 'provisioned = ["customers"]', 'write "+customers"'),
        ("", 'provisioned = ["+customers"]', "replicates"),
        (MYSQL.format("10.0.0.20"), "", "does not"),
        (MYSQL.format("127.0.0.1"), "", "set provisioned = true, or false"),
        (MYSQL.format("127.0.0.1"), "provisioned = false", "does not"),
    ],
)
def test_no_node_keeps_its_users_to_itself_unasked(tmp_path, storage, cluster, expected):
    keys.generate_key_pair(tmp_path / "cluster.key")
    security = "" if "insecure" in cluster else 'key_file = "cluster.key"\nshared_key = true'
    nodes = 'peers = { 1 = "tcp://10.0.0.1:5555", 2 = "tcp://10.0.0.2:5555" }'
    text = f'[node]\nid = 1\nsecret = "{RANDOM}"\n[auth]\nenabled = true\n[storage]\n{storage}\n'
    (path := tmp_path / "s.toml").write_text(f"{text}[cluster]\n{nodes}\n{security}\n{cluster}")
    try:
        outcome = "replicates" if load_server_config(path).cluster.provisioned else "does not"
    except ConfigError as error:
        outcome = error.errors[0].rpartition(": ")[2]
    assert outcome.startswith(expected)
