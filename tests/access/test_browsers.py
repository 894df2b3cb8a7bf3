"""A web page that is open at a trusted address or in a trunk customer's office is not identified by that address."""

import pytest

from proxy.constants import WSS
from proxy.sip.address import address_with_transport
from proxy.sip.browsers import list_certificate_names, mark_as_browser
from sipherd.testing.fake_worker import address
from sipherd.testing.policy_kit import PolicyKit, as_datagram

POLICY = """
import sipherd

@sipherd.on_request()
async def route(request):
    if request.gateway or request.source_group or request.check_source_address(1):
        request.reply(200)
    else:
        request.relay("sip:+88213700001@192.0.2.70")
"""
SETTINGS = 'listen = { udp = ["192.0.2.100"], ws = ["192.0.2.100:80"] }\nnode.domains = ["example.com"]'
MESSAGE = """
MESSAGE sip:+88213700001@example.com SIP/2.0
Via: SIP/2.0/WS page.invalid;branch=z9hG4bK1
From: <sip:pbx@example.com>;tag=1
To: <sip:+88213700001@example.com>
Call-ID: 1
CSeq: 1 MESSAGE
"""


@pytest.mark.parametrize("has_origin", [True, False])
@pytest.mark.parametrize("host", ["192.0.2.50", "192.0.2.60", "198.51.100.7"], ids=["gateway", "address", "trunk"])
def test_address_identifies_only_a_connection_without_origin(tmp_path, host, has_origin):
    (tmp_path / "policy.py").write_text(POLICY)
    (tmp_path / "sipherd.toml").write_text(SETTINGS)
    gateways = {"carriers": {"members": {"north": {"uri": "sip:192.0.2.50"}}}}
    kit = PolicyKit(tmp_path / "policy.py", settings=tmp_path / "sipherd.toml", users={}, gateways=gateways)
    kit.add_address(1, "192.0.2.60")
    kit.add_trunk("pbx@example.com", addresses=["198.51.100.7"])
    source = address(f"{host}:40000;transport=ws;flow=1")
    listener = kit.world.worker.server_identity.find_compatible_listener(source, 0)
    (sent,) = kit.world.deliver(as_datagram(MESSAGE), mark_as_browser(source) if has_origin else source, listener)
    assert sent.line.startswith("407" if has_origin else ("200", "MESSAGE"))


@pytest.mark.parametrize("names", [[], [b"a.example", b"b.example"]])
def test_browser_keeps_its_certificate_names(names):
    source = address_with_transport(address("192.0.2.1:40000"), WSS, 1, b",".join(names))
    assert list_certificate_names(mark_as_browser(source)) == list_certificate_names(source) == names
