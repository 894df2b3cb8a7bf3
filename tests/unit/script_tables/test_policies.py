"""Policy tables and bans, tested without a server."""

from __future__ import annotations

import pytest

from sipherd.testing.policy_kit import PolicyKit

SCRIPT = """
import sipherd

@sipherd.on_every_request
async def route(request):
    calls = request.table("calls")
    if calls.increment(str(request.from_uri)) > 2:
        request.ban(request.source.host, 60)
        request.reply(403)
        return
    code = request.uri.user
    if request.table("codes").setdefault(code, request.call_id) != request.call_id:
        request.reply(404)
        return
    request.reply(486)
"""


SETTINGS = """
[node]
protected_mode = false
domains = ["example.com"]
[routing]
script = "policy.py"
[flood]
enabled = true
[tables.calls]
[tables.codes]
"""


@pytest.mark.parametrize("settings", ["", SETTINGS])
def test_a_policy_counts_and_bans(tmp_path, settings):
    (tmp_path / "policy.py").write_text(SCRIPT)
    file = tmp_path / "sipherd.toml"
    file.write_text(settings)
    kit = PolicyKit(settings=file) if settings else PolicyKit(tmp_path / "policy.py")
    statuses = [kit.request("OPTIONS", "sip:1@example.com")[-1].line[:3] for _ in range(3)]
    assert statuses == ["486", "404", "403"]
    assert kit.banned == {"192.0.2.1": 60}
    kit.advance(3_601)
    assert kit.request("OPTIONS", "sip:1@example.com")[-1].line[:3] == "403", "a record does not expire by default"


def test_undeclared_table_causes_a_500(tmp_path):
    (tmp_path / "policy.py").write_text(SCRIPT)
    (tmp_path / "sipherd.toml").write_text('node.protected_mode = false\nrouting.script = "policy.py"\n')
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    assert kit.request("OPTIONS", "sip:1@example.com")[-1].line[:3] == "500"
    assert "there is no [tables.calls]" in kit.log[0]
