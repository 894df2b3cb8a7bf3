"""The WebRTC example, which `loadtests.reliability.browsers` runs with real clients."""

import shutil
from pathlib import Path

from sipherd.testing.policy_kit import PolicyKit
from tests.support.streams.pki import certificate

ROOT = Path(__file__).parents[2]
FILES = [ROOT / "conf/examples/webrtc" / name for name in ("office.toml", "office.py")]


def test_call_to_an_unregistered_user_reaches_voicemail(tmp_path):
    for path in FILES:
        shutil.copy(path, tmp_path)
    certificate(tmp_path, "example.com", stem="tls")
    kit = PolicyKit(settings=tmp_path / "office.toml", users={"alice": "secret"})
    sent = kit.request("INVITE", "sip:bob@example.com", caller="sip:alice@example.com", password="secret")
    assert str(sent[-1]) == "192.0.2.20:5060 INVITE sip:bob@192.0.2.20"
