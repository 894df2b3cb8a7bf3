"""A policy from a released converter sends its headers in the order that it always had."""

from __future__ import annotations

import re

import pytest

from sipherd.cli.command_line import check_config_and_policy
from sipherd.testing.policy_kit import PolicyKit

POLICY = """
import sipherd

@sipherd.on_request("MESSAGE")
async def handle(request):
    request.headers.add("X-A", "1")
    request.headers.add("X-A", "2")
    headers, name, value = request.headers, "X-A", "3"
    headers.add(name, value)
    request.reply(404, "".join(headers.get_all(name)))
"""


EXPLICIT = re.sub(r"(add\(.*)\)", r"\1, below_added=True)", POLICY)
RELEASED_TITLE = "Generated from a.cfg by `sipherd convert`."


@pytest.mark.parametrize(
    ("title", "policy", "order", "warnings"),
    [
        (RELEASED_TITLE, POLICY, "123", 3),
        (RELEASED_TITLE, EXPLICIT, "123", 0),
        ("Ours.", POLICY, "321", 0),
        ("Ours.", re.sub(r"\brequest\b", "req", EXPLICIT), "123", 0),
    ],
    ids=["released", "released and edited", "own", "renamed"],
)
def test_order_of_added_headers(tmp_path, capsys, title, policy, order, warnings):
    (tmp_path / "routing.py").write_text(repr(title) + policy)
    assert PolicyKit(tmp_path / "routing.py").request("MESSAGE", "sip:bob@example.com")[-1].line.split()[1] == order
    (tmp_path / "sipherd.toml").write_text('[routing]\nscript = "routing.py"\n')
    check_config_and_policy(tmp_path / "sipherd.toml")
    assert capsys.readouterr().out.count("pass below_added=True") == warnings
