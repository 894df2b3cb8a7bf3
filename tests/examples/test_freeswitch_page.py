"""What docs/asterisk.md says about FreeSWITCH. No test runs FreeSWITCH itself."""

from __future__ import annotations

import tomllib
from xml.etree import ElementTree

from sipherd.testing import PolicyKit
from tests.support.markdown import DOCS, read_section_blocks


def test_xml_files_are_well_formed():
    files = DOCS.parent.glob("conf/examples/freeswitch/*.xml")
    assert {ElementTree.parse(path).getroot().tag for path in files} == {"include"}


def test_one_503_with_retry_after_suspends_a_server_for_five_minutes(tmp_path):
    gateways = tomllib.loads(read_section_blocks("asterisk.md")["FreeSWITCH"]["toml"])["gateways"]
    gateways["pool"] |= {"order": "listed", "probe": 0}
    policy = read_section_blocks("asterisk.md")["In a pool"]["python"].replace("request.anchor_media()", "pass")
    (tmp_path / "routing.py").write_text(policy)
    kit = PolicyKit(tmp_path / "routing.py", users={"alice": "secret"}, gateways=gateways)

    def call():
        return kit.request("INVITE", "sip:101@example.com", password="secret")[-1]

    invite = kit.answer(call(), 503, "Maximum Calls In Progress", headers={"Retry-After": "300"})[-1]
    destinations = [invite.destination]
    for seconds in (299, 2):
        kit.answer(invite, 486)
        kit.advance(seconds)
        destinations.append((invite := call()).destination)
    assert destinations == ["192.0.2.32:5080", "192.0.2.32:5080", "192.0.2.31:5080"]
