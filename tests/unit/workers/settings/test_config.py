"""Tests for the configuration file: defaults, and error messages with line numbers."""

from __future__ import annotations

import sys
from itertools import product
from pathlib import Path

import pytest

from proxy.errors import ConfigError, SipherdError
from tests.support.workers.config_files import config_errors, load_config_text
from workers import start
from workers.process_roles import build_child_process_specs
from workers.settings import optional_packages
from workers.settings.file import load_config
from workers.settings.node import ListenSettings
from workers.settings.push import PushSettings
from workers.settings.reloadable import restart_only_settings, restart_required_errors
from workers.settings.routing import default_policy_path
from workers.settings.sections import Config
from workers.settings.toml_file import runtime_dir
from workers.settings.value_types import Endpoint, parse_endpoint
from workers.system.pure_python import PURE_PYTHON_ENV_VAR

ROOT = Path(__file__).resolve().parents[4]


def test_empty_file_gives_default_configuration(tmp_path, monkeypatch):
    config = load_config_text(tmp_path, "")
    assert config.listen.udp == (Endpoint("127.0.0.1", 5060),)
    listen = ListenSettings.model_validate({"tls": ["127.0.0.1"], "wss": ["127.0.0.1"]})
    assert (listen.tls[0].port, listen.wss[0].port) == (5061, 443)
    hosts = {"udp": [1, 2], "tcp": [1], "tls": [3], "ws": [4], "wss": [5]}
    listen = ListenSettings.model_validate({k: [f"10.0.0.{n}" for n in v] for k, v in hosts.items()})
    assert listen.hosts == [f"10.0.0.{n}" for n in range(1, 6)]
    assert config.workers.udp == 2
    (link := tmp_path / "elsewhere" / "s.toml").parent.mkdir()
    link.symlink_to(tmp_path / "s.toml")
    for text, file in product(("", "[node]\nid = 2\n"), (tmp_path / "s.toml", link)):
        (tmp_path / "s.toml").write_text(text)
        directory, loaded = file.parent, load_config(file)
        assert loaded.path.parent == directory
        assert loaded.node.runtime_dir == runtime_dir(file) == directory / "var"
        assert loaded.storage.urls == (f"sqlite:///{directory}/var/sipherd.db",)
    assert config.log.file is None
    monkeypatch.chdir(tmp_path)
    assert load_config(Path("s.toml")).path == tmp_path / "s.toml"
    assert runtime_dir(Path("s.toml")) == tmp_path / "var"


def test_runtime_dir_matches_server_when_config_dir_is_symlinked(tmp_path):
    (release := tmp_path / "releases" / "5").mkdir(parents=True)
    (release / "s.toml").write_text('[node]\nruntime_dir = "../var"')
    (tmp_path / "current").symlink_to(release)
    file = tmp_path / "current" / "s.toml"
    assert runtime_dir(file) == load_config(file).node.runtime_dir == tmp_path / "var"


def test_default_ports_may_be_omitted(tmp_path):
    config = load_config_text(
        tmp_path,
        """
[listen]
ws = ["127.0.0.1"]
[resolver]
nameservers = ["192.0.2.1", "[2001:db8::1]:53"]
[control]
http = "127.0.0.1"
[metrics]
listen = "127.0.0.1"
[trace]
hep = "tcp:192.0.2.70"
""",
    )
    endpoints = [*config.listen.ws, *config.resolver.nameservers, config.control.http]
    assert [str(endpoint) for endpoint in (*endpoints, config.metrics.listen, config.trace.hep)] == [
        "127.0.0.1:80",
        "192.0.2.1:53",
        "[2001:db8::1]:53",
        "127.0.0.1:8888",
        "127.0.0.1:9090",
        "tcp:192.0.2.70:9060",
    ]


@pytest.mark.parametrize(
    ("settings", "providers"),
    [
        ({}, ()),
        ({"url": "http://h", "services": ["webpush", "fcm"]}, ("webpush", "fcm")),
        ({"google_account": "/dev/null"}, ("fcm",)),
        ({"apple_key": "AuthKey_A.p8"}, ("apns", "apns.dev")),
        ({"url": "http://h", "services": ["webpush", "fcm"], "google_account": "/dev/null"}, ("fcm", "webpush")),
    ],
)
def test_supported_push_providers_follow_from_settings(tmp_path, monkeypatch, settings, providers):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "AuthKey_A.p8").touch()
    assert PushSettings.model_validate(settings).supported_providers == providers


def test_main_settings_are_parsed_and_normalized(tmp_path):
    (tmp_path / "routing.py").touch()
    config = load_config_text(
        tmp_path,
        """
[node]
id = 7
domains = ["Example.COM", "b.example."]
secret = "0123456789abcdef"
runtime_dir = "run"
[listen]
udp = ["127.0.0.1:5060", "[0::1]:5062", "192.0.2.1"]
[registrar]
expires_jitter = 0
[routing]
script = "routing.py"
[log]
file = "../sip.log"
""",
    )
    assert config.node.domains == ("example.com", "b.example")
    assert config.node.runtime_dir == tmp_path / "run"
    listeners = ("127.0.0.1:5060", "[::1]:5062", "192.0.2.1:5060")
    assert tuple(map(str, config.listen.udp)) == listeners
    assert config.registrar.expires_jitter == 0
    assert config.routing.script == tmp_path / "routing.py"
    assert config.log.file == tmp_path.parent / "sip.log"


def test_all_errors_are_reported_in_line_order(tmp_path):
    errors = config_errors(
        tmp_path,
        """\
nodee = 3  # ["192.0.2:5060"
[node]
id = 0
domains = ["exa mplé", "ok.example"]
secret = "short"
bogus = 1
[listen]
udp = [
  "127.0.0.1:5060",
  "192.0.2:5060",
  '0.0.0.0',
  "[::1]:99999",
  3,
]
[workers]
udp = "two"
pure = 1
hang_seconds = nan
[location]
capacity = true
[registrar]
min_expires = 9000
expires_jitter = "x"
[routing]
script = "missing.py"
[log]
level = "loud"
[dialogue]
enabled = true
""",
    )
    assert errors == [
        "1: nodee is outside any section: add its section header above it, such as [node]",
        "3: [node] id must be at least 1, not 0",
        '4: [node] domains "exa mplé" is not a domain name',
        "5: [node] secret must have at least 16 characters",
        "6: unknown setting [node] bogus: valid names are id, domains, site, secret, runtime_dir, protected_mode",
        '8: [listen] udp 3 must be a string such as "192.0.2.1:5060"',
        '10: [listen] udp "192.0.2:5060" is not an IP address: write "192.0.2.1:5060" or "[2001:db8::1]:5060"',
        '11: [listen] udp "0.0.0.0" is a wildcard address, but Via needs a specific one: list each address',
        '12: [listen] udp "[::1]:99999" has a port outside 1 to 65535',
        '16: [workers] udp must be an integer, not "two"',
        "17: [workers] pure must be true or false, not 1",
        "18: [workers] hang_seconds must be a finite number, not NaN",
        "20: [location] capacity must be an integer, not true",
        '23: [registrar] expires_jitter must be a number, not "x"',
        '25: [routing] script "missing.py" cannot be read: No such file or directory',
        "27: [log] level must be 'debug', 'info', 'notice', 'warning' or 'error', not \"loud\"",
        "28: unknown section [dialogue]: perhaps you mean [dialog]",
    ]


def test_number_of_reported_errors_is_not_limited(tmp_path):
    assert len(config_errors(tmp_path, "".join(f"[tables.t{n}]\nseconds = -1\n" for n in range(30)))) == 30


def test_all_missing_packages_are_named():
    hint = optional_packages.install_hint_for_missing_packages(
        "redis", json="Json", nobody_has_this="One", nor_this="Two"
    )
    assert hint.startswith("needs the packages One and Two: ")
    assert optional_packages.install_hint_for_missing_packages("redis", json="Json") == ""


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("[workers]\nudp = 65", "2: [workers] udp must be at most 64, not 65"),
        ("[node]\nid = '\"1\"'", '2: [node] id must be an integer, not "\\"1\\""'),
        ("[push]\napple_ke = 1", "2: unknown setting [push] apple_ke: perhaps you mean apple_key"),
        ("node = 3", "1: [node] is a section: write [node] on a line of its own"),
        ("workers = 3", "1: [workers] is a section: write [workers] on a line of its own"),
        ('[node]\ndomains = [\n"a",\n"ä"]', '4: [node] domains "ä" is not a domain name'),
        ("\npath = 3", "2: unknown setting path"),
        ("\n[node]\ndomains = [", "3: invalid TOML: Invalid value"),
        ("[node]\nid = 1\nid = 2\n", "3: invalid TOML: Cannot overwrite a value; the setting appears twice"),
        ("[node]\ndomains = 'a'", '2: [node] domains must be a list in [ ], not "a"'),
        (
            "[node]\nsite = '''\n[workers]\nudp'''\ndomains = [\n'a', # ]\n]\n\"id\" = 0",
            "8: [node] id must be at least 1, not 0",
        ),
        (
            "[ratelimit]\npipes = [{ name = 'a', limit = 1, limt = 1 }]",
            "2: unknown setting [ratelimit] pipes.limt: perhaps you mean limit",
        ),
        ("[node]\nid = 2026-01-05", '2: [node] id must be an integer, not "2026-01-05"'),
        (f"[node]\nid = '{'x' * 78}'", f'2: [node] id must be an integer, not "{"x" * 78}"'),
        (f"[node]\nid = '{'x' * 79}'", f'2: [node] id must be an integer, not "{"x" * 76}...'),
        ("[node]\ndomains = [\n", "2: invalid TOML: Invalid value"),
        (
            "[node]\nid = \x85",
            "2: invalid TOML: Invalid value; the character (U+0085) is allowed only in quotes and comments",
        ),
        ("[cluster]\npeers = 5", "2: [cluster] peers must be a table in { }, not 5"),
        (
            '[gateways]\nnorth = "sip:192.0.2.1"',
            "2: [gateways] north is a section: write [gateways.north] on a line of its own",
        ),
        ('[gateways.carrier]\nordr = "free"', "2: unknown setting [gateways] carrier.ordr: perhaps you mean order"),
        (
            '[gateways.carrier]\nuri = "sip:192.0.2.1"',
            "2: unknown setting [gateways] carrier.uri: valid names are "
            "role, order, probe, silence, ringing_within, next_after_183, keep_uri, reinvite_checks, table, members",
        ),
        (
            '[gateways.c.members.north]\nuri = "sip:192.0.2.1"\nwait = 3',
            "3: unknown setting [gateways] c.members.north.wait: perhaps you mean weight",
        ),
        ("[gateways.c.members.north]\ncalls = 3", "1: [gateways] c.members.north.uri is missing"),
        (
            '[gateways."a.b".members]\n"gw.example.com".uri = "192.0.2.1"\n\'gw.example.com\'.weight = -1',
            "3: [gateways] a.b.members.gw.example.com.weight must be at least 0, not -1",
        ),
        ("[tables.functions]\nseconds = -1", "2: [tables] functions.seconds must be at least 0, not -1"),
        ("[listen]\nudp = []", "2: [listen] udp must have at least 1 entry, not []"),
        (f"[node]\nsite = '{'1' * 65}'", f'2: [node] site must have at most 64 characters, not "{"1" * 65}"'),
        (
            "[push]\napple_team = 'TEAM1234567'",
            '2: [push] apple_team "TEAM1234567" is not an Apple team ID, which has 10 upper-case letters and digits',
        ),
        (
            "[cluster]\nprovisioned = ['1st']",
            '2: [cluster] provisioned "1st" is not a valid table name: '
            "use up to 64 letters, digits and _, not starting with a digit",
        ),
        (
            '[resolver]\nnameservers = ["192.0.2.1", "dns.example"]',
            '2: [resolver] nameservers "dns.example" is not an IP address: write "192.0.2.1:53" or "[2001:db8::1]:53"',
        ),
        ('[node]\nruntime_dir = "a\\u0000b"', '2: [node] runtime_dir "a\\u0000b" must be a file or directory path'),
        (
            f'[node]\nruntime_dir = "{"x" * 300}"',
            f'2: [node] runtime_dir "{"x" * 76}... cannot be read: File name too long',
        ),
        (
            "[auth]\nenabled = yes",
            "2: invalid TOML: Invalid value; strings need quotes, and booleans are true or false",
        ),
        ("[node]\n[node]", "2: invalid TOML: Cannot declare ('node',) twice; merge the two sections"),
        (
            "route {",
            "1: invalid TOML: Expected '=' after a key in a key/value pair; "
            "each line must be a [section], a name = value pair or a # comment",
        ),
        ("[storage]\ndb_url = 1", "2: unknown setting [storage] db_url: perhaps you mean urls"),
        ('[node]\nid = "', "2: invalid TOML: Illegal character '\\n'"),
        (
            "[node]\nid\u00a0= 1",
            "2: invalid TOML: Expected '=' after a key in a key/value pair; "
            "no-break space (U+00A0) is allowed only in quotes and comments",
        ),
        (
            "[node]\ndomains = [\u201cexample.com\u201d]",
            "2: invalid TOML: Invalid value; "
            "left double quotation mark (U+201C) is allowed only in quotes and comments",
        ),
        (
            '[listen]\nudp = ["192.0.2.1\u00a0"]',
            '2: [listen] udp "192.0.2.1\\u00a0" is not an IP address: write "192.0.2.1:5060" or "[2001:db8::1]:5060"',
        ),
        ('[workers]\nudp = "4"', '2: [workers] udp must be an integer, not "4": remove the quotes'),
        ('[workers]\npure = "true"', '2: [workers] pure must be true or false, not "true": remove the quotes'),
        ('[workers]\nslow_seconds = "1,5"', '2: [workers] slow_seconds must be a number, not "1,5"'),
    ],
)
def test_error_message_for_invalid_setting(tmp_path, text, sentence):
    if text.endswith('"'):
        text += "\n"
    assert config_errors(tmp_path, text) == [sentence]


@pytest.mark.parametrize("rest", ["id\u00a0= 1", "idd = 1", "domains = [", "domains = [\n'a b'\n]"])
def test_unicode_line_separators_do_not_shift_line_numbers(tmp_path, rest):
    plain, with_separator = (f'# a{x}b\n[node]\nruntime_dir = "r"\n{rest}\n' for x in ("", "\u2028\x85"))
    assert config_errors(tmp_path, plain) == config_errors(tmp_path, with_separator)
    (file := tmp_path / "odd.toml").write_text(with_separator)
    assert runtime_dir(file) == tmp_path / "r"


def test_a_secret_is_never_shown(tmp_path):
    texts = (
        "[node]\nsecret = '{}'",
        "[webhook]\nurl = 'ftp://a:{}@h'",
        "control.password = ['{}']",
        "[[gateways.a.members]]\npassword = '{}'",
        "[storage]\nurls = ['mysql://a:{}\uff20@h/db']",
        "[storage]\nurls = ['redis://[{}]:b@h']",
    )
    for text in (*texts, "[control]\npassword = '{}'\nusername = 'a:b'"):
        assert "hunter2" not in " ".join(config_errors(tmp_path, text.format("hunter2")))


def test_runtime_dir_of_invalid_file(tmp_path):
    (file := tmp_path / "s.toml").write_text("[node]\nid = 1\nruntime_dir = 5")
    with pytest.raises(ConfigError, match=r"s.toml:3: \[node\] runtime_dir must be a directory"):
        runtime_dir(file)
    file.write_text("[node]\nruntime_dir = run")
    assert runtime_dir(file) == tmp_path / "var", "an unparsable setting is treated as absent"


def test_missing_file_gives_readable_error(tmp_path):
    with pytest.raises(ConfigError, match=r"missing\.toml: cannot be read: No such file"):
        load_config(tmp_path / "missing.toml")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_encoding_and_line_endings_do_not_matter(tmp_path, encoding, end):
    file = tmp_path / "s.toml"
    text = '# Zürich\n[node]\nruntime_dir = "a/Zürich"\n[workers]\nudp = 3\n'
    file.write_bytes(text.replace("\n", end).encode(encoding))
    assert load_config(file).workers.udp == 3
    assert runtime_dir(file) == load_config(file).node.runtime_dir == tmp_path / "a" / "Zürich"


@pytest.mark.parametrize(
    "value",
    [*("[" * depth + "]" * depth for depth in (300, 5_000)), "{a=" * 5_000, "9" * 5_000, "0x" + "f" * 5_000],
    ids=len,
)
def test_oversized_value_gives_readable_error(tmp_path, value):
    file = tmp_path / "s.toml"
    file.write_text(f'[node]\nruntime_dir = "a"\n[workers]\nudp = {value}\n')
    with pytest.raises(ConfigError):
        load_config(file)
    assert runtime_dir(file) == tmp_path / "a"


def test_latin_1_file_gives_readable_error(tmp_path):
    file = tmp_path / "s.toml"
    file.write_bytes("[node]\n# Zürich\n".encode("latin-1"))
    with pytest.raises(ConfigError) as caught:
        load_config(file)
    assert caught.value.errors == [f"{file}:2: the file is not valid UTF-8: save it as UTF-8."]


@pytest.mark.parametrize(
    "text", ["::1", "[::1", "::1]:5060", "[1.2.3.4.5]", "1.2.3.4:", "1.2.3.4:0", "", "[fe80::1%lo]:5060"]
)
def test_invalid_endpoint_is_rejected(text):
    with pytest.raises(ValueError, match=r"address|port"):
        parse_endpoint(text)


def test_installed_package_uses_bundled_default_policy(tmp_path):
    assert default_policy_path(tmp_path / "workers") == tmp_path / "conf" / "routing.py"
    (bundled := tmp_path / "workers" / "conf" / "routing.py").parent.mkdir(parents=True)
    bundled.touch()
    assert default_policy_path(tmp_path / "workers") == bundled


@pytest.mark.parametrize(
    ("text", "attribute", "value"),
    [
        ("[push]\nmax_expires = 9_000", "max_registration_seconds", 7_200),
        ("[push]\nurl = 'http://h'\nmax_expires = 9_000", "max_registration_seconds", 9_000),
        ("[push]\ngoogle_account = '/dev/null'\nmax_expires = 9_000", "max_registration_seconds", 9_000),
        ("[push]\nurl = 'http://h'\nmax_expires = 7_000", "max_registration_seconds", 7_200),
        ("[push]\ngoogle_account = '/dev/null'", "needs_lookup_process", True),
        ("[dialog]\nenabled = false\ncdr_tables = true", "needs_storage_process", False),
        ("[dialog]\nenabled = true\ncdr_file = 'a'\ncdr_tables = true", "needs_storage_process", True),
        ("[dialog]\nenabled = false\ndb_mode = 'realtime'", "needs_storage_process", False),
        ("[dialog]\nenabled = true\ndb_mode = 'realtime'", "needs_storage_process", True),
        ("[storage]\nmode = 'sql-only'", "needs_storage_process", True),
        ("[storage]\nmode = 'single-instance-sql-write-back'", "needs_storage_process", True),
        ("[storage]\nparked = 5", "needs_storage_process", False),
        ("[storage]\nurls = ['sqlite:///x.db']", "needs_storage_process", True),
        ("[auth]\nenabled = true", "needs_storage_process", True),
    ],
)
def test_derived_settings(tmp_path, text, attribute, value):
    assert getattr(load_config_text(tmp_path, text), attribute) == value


@pytest.mark.parametrize(
    "text", ["[push]\nurl = 'http://h/'", "[webhook]\nurl = 'http://h/'", "[lookups]\nenabled = true"]
)
def test_http_features_enable_lookups_process(tmp_path, text):
    file = tmp_path / "s.toml"
    file.write_text(f"\n{text}")
    assert "lookups" in [spec.role for spec in build_child_process_specs(load_config(file))]


def test_push_credentials_require_their_packages(tmp_path, monkeypatch):
    monkeypatch.setattr(optional_packages, "find_spec", lambda name: None)
    (error,) = config_errors(tmp_path, "[push]\ngoogle_account = '/dev/null'")
    remedy = f"{sys.executable} -m pip install 'sipherd[push]'"
    assert error.startswith(f'2: [push] google_account "/dev/null" needs the packages httpx2 and PyJWT: {remedy}')


def test_listener_with_advertised_address():
    listen = ListenSettings(udp=("10.0.0.5:5080=203.0.113.5", "[::1]:5070 = [2001:db8::5]:5060"))
    assert [str(endpoint.advertised) for endpoint in listen.udp] == ["203.0.113.5:5080", "[2001:db8::5]:5060"]
    # the same socket as without an advertised address
    assert listen.udp[0] == Endpoint("10.0.0.5", 5080)


def test_media_relays_and_gateways_accept_common_notations(tmp_path):
    written = '["192.0.2.7", "udp:192.0.2.8:2224 = 01000", "2147483647 == udp:[2001:db8::7]:2223", "0==192.0.2.9"]'
    text = f"[media]\nrtpengine = {written}\n"
    relays = (*("192.0.2.7:2223", "192.0.2.8:2224=1000"), *("2147483647 == [2001:db8::7]:2223", "192.0.2.9:2223"))
    gateway = """uri = ' "<192.0.2.1>"', our_name = "SBC.Office1:5061", aor = "SIPS:a@b\""""
    gateway += ", contact_params = ' ;a '"
    config = load_config_text(tmp_path, f"{text}[gateways.a.members]\nnorth = {{ {gateway} }}\n")
    assert config.media.rtpengine == relays
    north = config.gateways["a"].members["north"]
    assert (north.uri, north.our_name) == ("sip:192.0.2.1", "sbc.office1:5061")
    assert (north.aor, north.contact_params) == ("SIPS:a@b", ";a")


def test_uncompiled_sources_require_opt_in(monkeypatch):
    monkeypatch.setattr(start, "is_compiled", lambda: False)
    monkeypatch.delenv(PURE_PYTHON_ENV_VAR, raising=False)
    with pytest.raises(SipherdError, match="compiled modules are missing"):
        start.require_compiled_modules(Config())
    start.require_compiled_modules(Config.model_validate({"workers": {"pure": True}}))
    monkeypatch.setenv(PURE_PYTHON_ENV_VAR, "")
    start.require_compiled_modules(Config())


def test_changing_tag_name_or_address_requires_restart():
    tags = (("vip", "192.0.2.1"), ("vip", "192.0.2.2"), ("other", "192.0.2.1"))
    old, *others = (Config.model_validate({"cluster": {"tags": {n: {"address": a}}}}) for n, a in tags)
    for new in others:
        assert [error[:21] for error in restart_required_errors(restart_only_settings(old), new)] == [
            "[cluster] tags cannot"
        ]
    written = restart_only_settings(old)
    written["cluster"]["tags"]["vip"]["later"] = 1  # a field that only another version knows
    assert restart_required_errors(written, old) == []
    # as written by an earlier version
    del written["cluster"]["tags"]["vip"]["address"], written["webhook"]
    assert restart_required_errors(written, old) == []


@pytest.mark.parametrize(
    ("section", "name", "values"),
    [
        ("metrics", "listen", (None, "127.0.0.1")),
        ("control", "http", (None, "127.0.0.1")),
        ("cluster", "bind", (None, "tcp://127.0.0.1")),
        ("listen", "tcp", (["10.0.0.5"], ["10.0.0.5=203.0.113.5"])),
        ("listen", "tcp", (["10.0.0.5"], ["10.0.0.5", "10.0.0.6"])),
        ("listen", "tcp", (["10.0.0.5", "10.0.0.6"], ["10.0.0.5", "10.0.0.6:5070"])),
    ],
)
def test_adding_or_removing_address_requires_restart(section, name, values):
    both = [Config.model_validate({section: {name: value} if value else {}}) for value in values]
    for old, new in (both, both[::-1]):
        (error,) = restart_required_errors(restart_only_settings(old), new)
        assert error.startswith(f"[{section}] {name} cannot be changed while the server is running")


def test_sql_urls_exclude_key_value_store(tmp_path):
    urls = ("sqlite:////a", "redis://h", "sqlite:////b")
    assert load_config_text(tmp_path, f"[storage]\nurls = {[*urls]}").storage.sql_urls == urls[::2]


def test_names_are_lowercased_and_secret_files_are_relative_to_config(tmp_path):
    (tmp_path / "word").write_text("hunter2\n")
    text = "[routing]\nemergency = ['URN:Service:SOS']\n[control]\npassword = 'file:word'"
    config = load_config_text(tmp_path, text)
    assert (config.routing.emergency, config.control.password) == (("urn:service:sos",), "hunter2")
