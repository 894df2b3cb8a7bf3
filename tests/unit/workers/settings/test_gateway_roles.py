"""`check` names the gateway sets that count as carriers only because nothing shows their role."""

import pytest

from workers.policy.policy_script import load_policy
from workers.settings.config_warnings import find_policy_warnings
from workers.settings.file import load_config

POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    request.record_to("tapes")
    await request.relay_to("carriers")
"""
CARRIERS = 'gateways.carriers.members.north.uri = "sip:192.0.2.50"\n'
MEMBER = 'members.first.uri = "sip:192.0.2.60"'


@pytest.mark.parametrize(
    ("name", "settings", "has_auth", "is_named"),
    [
        ("pool", MEMBER, True, True),
        ("pool", MEMBER, False, False),
        ("pool", f'{MEMBER}\nrole = "carrier"', True, False),
        ("pool", f"{MEMBER}\nkeep_uri = true", True, False),
        ("pool", f'{MEMBER}\nmembers.first.username = "a"\nmembers.first.password = "b"', True, False),
        ("mobile", 'members.north.uri = "sip:192.0.2.50"', True, False),
        ("voicemail", MEMBER, True, False),
        ("tapes", MEMBER, True, False),
    ],
)
def test_set_without_a_clear_role_is_named(tmp_path, name, settings, has_auth, is_named):
    (tmp_path / "policy.py").write_text(POLICY)
    text = f'routing.script = "policy.py"\nauth.enabled = {str(has_auth).lower()}\n{CARRIERS}[gateways.{name}]\n'
    (tmp_path / "sipherd.toml").write_text(text + settings)
    warnings = find_policy_warnings(load_config(tmp_path / "sipherd.toml"), load_policy(tmp_path / "policy.py"))
    assert [each.split()[0] for each in warnings if "counts as a carrier" in each] == [f"[gateways.{name}]"] * is_named
