"""Tests for authorizing the retrieval of a parked call."""

from __future__ import annotations

from pathlib import Path

import pytest

from sipherd.testing.policy_kit import PolicyKit

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
    elif request.uri.user == "park":
        request.park("701")
    elif not await request.unpark("701"):
        request.reply(404)
"""


@pytest.mark.parametrize(
    ("caller", "password", "status"),
    [
        ("sip:eve@example.net", "", 403),
        ("sip:carol@example.com", "", 407),
        ("sip:carol@example.com", "wrong", 407),
        ("sip:dave@other.example", "secret", 403),
        ("sip:carol@example.com", "secret", 200),
    ],
)
def test_only_authenticated_user_of_same_domain_may_retrieve(tmp_path, caller, password, status) -> None:
    (tmp_path / "routing.py").write_text(POLICY)
    kit = PolicyKit(
        Path(tmp_path / "routing.py"),
        domains=["example.com", "other.example"],
        users={"carol": "secret", "dave": "secret"},
        profiles=[],
    )
    options = {"caller": caller, "source": "192.0.2.3:5060", "password": password}
    if status == 200:
        assert kit.request("INVITE", "sip:701@example.com", **options)[-1].message.status == 404
    kit.request("INVITE", "sip:park@example.com", source="198.51.100.7:5060")
    response = kit.request("INVITE", "sip:701@example.com", **options)[-1]
    assert response.message.status == status
    calls = len(kit.world.dialog_table.scan(0, 1_000)[0])
    assert calls == (2 if status == 200 else 1), "a rejected retrieval creates no dialog"


def test_local_user_may_be_music_source_for_parked_call(tmp_path: Path) -> None:
    policy = POLICY.replace('park("701")', 'park("701", music="sip:moh@example.com")')
    (tmp_path / "routing.py").write_text(policy)
    kit = PolicyKit(tmp_path / "routing.py", profiles=[])
    kit.register("sip:moh@example.com", "sip:moh@192.0.2.9:5060")
    calls = [kit.request("INVITE", "sip:park@example.com", source=f"198.51.100.{number}:5060")[-1] for number in (7, 8)]
    expected = ["192.0.2.9:5060 INVITE sip:moh@192.0.2.9:5060", "198.51.100.8:5060 486 Busy Here"]
    assert [str(call) for call in calls] == expected
