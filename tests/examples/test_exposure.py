"""Protected mode, and the warnings about open servers and private addresses."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from sipherd.testing import PolicyKit
from tests.support.calls.transcript import EXAMPLES
from workers.settings.exposure import open_server_warnings, private_address_warnings
from workers.settings.file import load_config

CONF = EXAMPLES.parent
REMOTE = "198.51.100.77:5060"
NAT, PRIVATE = "10.0.0.5:5060=203.0.113.5:5060", "10.0.0.5:5080"


def write_minimal_settings(directory: Path, more: str = "") -> Path:
    required = 'node.domains = ["localhost", "b.example"]\nlisten.udp = ["192.0.2.10:5060"]'
    shutil.copy(CONF / "routing.py", directory)
    (directory / "sipherd.toml").write_text(f'{required}\nrouting.script = "routing.py"\n{more}')
    return directory / "sipherd.toml"


def register(kit: PolicyKit, source: str):
    headers = {"Contact": f"<sip:alice@{source}>"}
    aor = "sip:alice@localhost"
    return kit.request("REGISTER", "sip:localhost", caller=aor, to=aor, source=source, headers=headers)[-1].message


@pytest.mark.parametrize(
    ("settings", "status", "warnings"),
    [("", 403, ["protected mode"]), ("node.protected_mode = false", 200, []), ("auth.enabled = true", 401, [])],
)
def test_remote_phone_and_warning(tmp_path, settings, status, warnings):
    path = write_minimal_settings(tmp_path, settings)
    assert register(PolicyKit(settings=path), REMOTE).status == status
    assert [text[:14] for text in open_server_warnings(load_config(path))] == warnings


@pytest.mark.parametrize(("settings", "is_found"), [("", False), ("auth.use_domain = false", True)])
def test_user_is_not_looked_up_in_another_domain(tmp_path, settings, is_found):
    kit = PolicyKit(settings=write_minimal_settings(tmp_path, settings))
    assert register(kit, "127.0.0.2:5060").status == 200
    for domain, rings in (("localhost", True), ("192.0.2.10", True), ("b.example", is_found)):
        sent = kit.request("INVITE", f"sip:alice@{domain}", source="127.0.0.3:5060")
        assert sent[-1].line.startswith("INVITE" if rings else "404")


def test_protected_mode_serves_only_this_host_and_trusted_addresses(tmp_path):
    kit = PolicyKit(settings=write_minimal_settings(tmp_path))
    kit.add_address(1, "198.51.100.1")
    assert {register(kit, f"{host}:5062").status for host in ("127.0.0.2", "192.0.2.10", "198.51.100.1")} == {200}
    for method in ("INVITE", "MESSAGE", "OPTIONS", "SUBSCRIBE"):
        (sent,) = kit.request(method, "sip:1@198.51.100.99", caller="sip:alice@localhost", source=REMOTE)
        assert sent.line == "403 Protected Mode"
        assert b"[auth] enabled = true" in sent.message.named(b"Warning")[0]


@pytest.mark.parametrize(
    ("listeners", "gateway", "warning"),
    [
        ([PRIVATE], 'uri = "sip:192.0.2.50"', "would get"),
        ([PRIVATE, "127.0.0.1", "[2001:db8::5]"], 'uri = "sip:192.0.2.50"', "would get"),
        ([PRIVATE], 'uri = "sip:sip.carrier.example"', "would get"),
        ([NAT, PRIVATE], f'uri = "sip:192.0.2.50", listener = "{PRIVATE}"', "would get"),
        ([NAT], 'uri = "sip:192.0.2.50;transport=tcp"', "would get"),
        ([NAT, PRIVATE], 'uri = "sip:192.0.2.50"', "may get"),
        ([NAT, PRIVATE], 'uri = "sip:192.0.2.50", listener = "10.0.0.5:5060"', ""),
        ([NAT], 'uri = "sip:192.0.2.50"', ""),
        (["203.0.113.5", PRIVATE], 'uri = "sip:192.0.2.50"', ""),
        ([PRIVATE], 'uri = "sip:10.0.0.20"', ""),
        ([PRIVATE], 'uri = "sip:pbx.internal"', ""),
        ([PRIVATE], 'uri = "sip:192.0.2.50", our_name = "sbc.example.com"', ""),
    ],
)
def test_public_gateway_with_private_address(tmp_path, listeners, gateway, warning):
    path = tmp_path / "sipherd.toml"
    path.write_text(f'listen = {{ udp = {listeners}, tcp = ["{PRIVATE}"] }}\ngateways.a.members.b = {{ {gateway} }}')
    found = [f"{warning} the private address {PRIVATE}" in text for text in private_address_warnings(load_config(path))]
    assert found == [True] * bool(warning)


@pytest.mark.parametrize(
    ("listeners", "gateway", "warning"),
    [
        ([NAT], 'uri = "sip:10.0.0.20"', "would get"),
        ([NAT], 'uri = "sip:pbx.internal"', "would get"),
        ([NAT, PRIVATE], 'uri = "sip:10.0.0.20"', "may get"),
        ([NAT, PRIVATE], 'uri = "sip:10.0.0.20", listener = "10.0.0.5:5060"', "would get"),
        ([NAT, PRIVATE], 'uri = "sip:10.0.0.20", listener = "10.0.0.5:5080"', ""),
        (["172.17.0.2:5060=10.0.0.5:5060"], 'uri = "sip:10.0.0.20"', ""),
        ([NAT], 'uri = "sip:127.0.0.1:5070"', ""),
    ],
)
def test_private_gateway_with_public_address(tmp_path, listeners, gateway, warning):
    path = tmp_path / "sipherd.toml"
    path.write_text(f"listen.udp = {listeners}\ngateways.a.members.b = {{ {gateway} }}")
    found = [
        f"{warning} the public address 203.0.113.5" in text for text in private_address_warnings(load_config(path))
    ]
    assert found == [True] * bool(warning)
