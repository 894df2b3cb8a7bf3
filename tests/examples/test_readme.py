"""The README's configuration passes `check` and routes calls, as the service and with the README's policy."""

from __future__ import annotations

import re

import pytest

from sipherd.testing import PolicyKit
from tests.support.published_policies import ROOT, read_published_policies
from workers.policy.policy_check import check_policy
from workers.settings.file import load_server_config

(SERVICE,) = re.findall(r"(?ms)^```toml\n(.*?)^```", (ROOT / "README.md").read_text())
OWN_POLICY = re.sub(r"\[service\]\n(?:.+\n)+", '[auth]\nenabled = true\n[routing]\nscript = "own.py"\n', SERVICE)
ANN, BOB = "+442079460100@example.com", "+442079460101@example.com"
CARRIER, VOICEMAIL, PHONE = "203.0.113.1:5060", "192.0.2.20:5060", "198.51.100.2:5060"


@pytest.mark.parametrize("settings", [SERVICE, OWN_POLICY], ids=["service", "own policy"])
def test_configuration_routes_calls_to_phones_voicemail_and_the_carrier(tmp_path, settings):
    (tmp_path / "own.py").write_text(read_published_policies()["README.md-1"])
    (tmp_path / "sipherd.toml").write_text(settings.replace("/var/lib/sipherd", str(tmp_path)))
    config = load_server_config(tmp_path / "sipherd.toml")
    check_policy(config)
    kit = PolicyKit(config.routing.script, settings=config.path, users={ANN: "secret", BOB: "secret"})
    kit.register(f"sip:{BOB}", f"sip:bob@{PHONE}")

    def dial(number, **options):
        return kit.request("INVITE", f"sip:{number}@example.com", caller=f"sip:{ANN}", **options)[-1]

    for number in ("+442079461234", "999"):
        assert str(dial(number, password="secret")).startswith(f"{CARRIER} INVITE sip:{number}@")
    assert dial("+442079461234").line.startswith("407")

    invite = kit.request("INVITE", f"sip:{BOB}", caller="sip:+442079461234@203.0.113.1", source=CARRIER)[-1]
    assert str(invite).startswith(f"{PHONE} INVITE")
    assert any(str(sent).startswith(f"{VOICEMAIL} INVITE") for sent in kit.answer(invite, 486))
    assert kit.count("sipherd:policy_errors") == 0
