"""A transferor can pass context in Refer-To, but no identity or route."""

from __future__ import annotations

import pytest

from proxy.features.b2bua.refer_to_headers import allowed_header_patterns
from tests.support.features.toll_fraud_agents import BOB, LANDLINE, Site, tutorial_policy

HANDLER = '\n@sipherd.on_in_dialog("REFER")\nasync def refer(request):\n    await request.transfer(headers={})\n'
FORBIDDEN = ["From", "f", "Via", "Route", "Contact", "P-Asserted-Identity", "Diversion", "Identity", "P-Charge-Info"]
FORBIDDEN += ["Privacy", "Content-Type", "body", "Resource-Priority", "Attestation-Info", "%52oute", "X%3A%20y"]
CONTEXT = ["User-to-User", "X-Ticket", "x-agent-name", "Subject"]


def transfer(site: Site, headers: str) -> int:
    site.pbx.dial(BOB)
    return site.bob.calls[-1].refer(f"sip:{LANDLINE}@example.com?{headers}")


@pytest.mark.parametrize(("allowed", "count"), [(None, 1), (["x-ticket"], 2), (["X-*"], 3), (["*"], 4)])
def test_only_allowed_headers_reach_the_target(tmp_path, allowed, count):
    site = Site(tmp_path, tutorial_policy() + (HANDLER.format(allowed) if allowed else ""))
    assert transfer(site, "&".join(f"{name}=c0ffee%3Bencoding%3Dhex" for name in FORBIDDEN + CONTEXT)) == 202
    lines = site.carrier.requests("INVITE")[0].data.decode().splitlines()
    assert [line for line in lines if "c0ffee" in line] == [f"{name}: c0ffee;encoding=hex" for name in CONTEXT[:count]]


@pytest.mark.parametrize("headers", ["User-to-User=1%0D%0ARoute:%20x", "&".join(["User-to-User=1"] * 17)])
def test_line_breaks_and_too_many_headers_are_rejected(tmp_path, headers):
    assert transfer(Site(tmp_path), headers) == 400


@pytest.mark.parametrize("name", FORBIDDEN)
def test_policy_cannot_allow_identity_or_routing_headers(name):
    with pytest.raises(ValueError, match="cannot be passed on"):
        allowed_header_patterns([name])
