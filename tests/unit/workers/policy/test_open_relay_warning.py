"""`sipherd check` warns about `relay()` calls that a forged in-dialog request reaches."""

from __future__ import annotations

import textwrap

import pytest

from sipherd.cli.command_line import check_config_and_policy
from tests.support.policy_text import EVERY_REQUEST
from workers.policy.lint.analysis import ScriptAnalysis
from workers.policy.lint.open_relay import find_open_relays
from workers.policy.policy_script import load_policy

FUNCTIONS = """
TRUSTED = {"192.0.2.1"}
TRUNKS = 1
def is_routed(request):
    return request.came_by_our_route
def stop_unless_routed(request):
    if not request.came_by_our_route:
        raise LookupError
async def forward(request):
    request.relay()
"""
OPEN = {
    "no check": "r.relay()",
    "only in_dialog": "if r.in_dialog:\n    r.relay()",
    "explicit None": "await r.relay(None, timeout=5)",
    "or": "if r.in_dialog or r.gateway:\n    r.relay()",
    "has_route is no proof": "if r.in_dialog and r.has_route:\n    r.relay()",
    "missing return": "if not r.came_by_our_route:\n    r.reply(404)\nr.relay()",
    "exempt method": "if r.came_by_our_route or r.method == 'BYE':\n    r.relay()",
    "inverted": "if r.came_by_our_route:\n    r.reply(404)\nelse:\n    r.relay()",
    "always true": "if r.source_group != -1:\n    r.relay()",
    "in a function": "if r.in_dialog:\n    await forward(r)",
    "reassigned": "ok = r.came_by_our_route\nif r.has_route:\n    ok = True\nif ok:\n    r.relay()",
    "match": "match r.method:\n    case 'BYE':\n        r.relay()",
    "try": "try:\n    outcome = await r.relay()\nexcept OSError:\n    pass",
}
SAFE = {
    "route checked": "if r.in_dialog and r.came_by_our_route:\n    r.relay()",
    "early return": "if not r.came_by_our_route:\n    return\nawait forward(r)",
    "initial requests only": "if r.in_dialog:\n    return\nr.relay()",
    "variable": "ok = r.came_by_our_route\nif ok:\n    r.relay()",
    "predicate": "if is_routed(r):\n    r.relay()",
    "exception": "stop_unless_routed(r)\nr.relay()",
    "authenticated": "if (user := await r.authorize()) is None:\n    return\nr.relay()",
    "gateway": "if r.gateway:\n    r.relay()",
    "address group": "if r.source_group == TRUNKS:\n    r.relay()",
    "any address group": "if r.source_group is not None:\n    r.relay()",
    "listed source": "if r.source.host not in TRUSTED:\n    return\nr.relay()",
    "source prefix": "if r.source.host.startswith('10.'):\n    r.relay()",
    "tracked dialog": "if r.dialog is not None:\n    r.relay()",
    "targets": "r.relay(r.lookup())",
    "recursion": "if r.came_by_our_route:\n    r.relay()\nelse:\n    await route(r)",
}


@pytest.mark.parametrize("name", [*OPEN, *SAFE])
def test_only_unchecked_relays_are_reported(name, tmp_path):
    body = textwrap.indent((OPEN | SAFE)[name], "    ")
    (script := tmp_path / "policy.py").write_text(f"{FUNCTIONS}{EVERY_REQUEST.replace('(request)', '(r)')}{body}\n")
    reported = find_open_relays(ScriptAnalysis(load_policy(script), script))
    assert len(reported) == (name in OPEN)


def test_check_prints_the_warning_with_file_and_line(tmp_path, capsys):
    (script := tmp_path / "policy.py").write_text(f"{EVERY_REQUEST}    request.relay()\n")
    (config := tmp_path / "sipherd.toml").write_text('[routing]\nscript = "policy.py"\n')
    check_config_and_policy(config)
    assert f"warning: possible open relay at {script}:4: " in capsys.readouterr().out
