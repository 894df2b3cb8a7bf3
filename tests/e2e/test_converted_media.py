"""Compares media anchoring and CDRs of converted scripts with Kamailio and a real rtpengine."""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

import pytest

from loadtests.nodes.rtpengine import Rtpengine
from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.encoding.decoded import decode_dialog_record
from sipherd.converter.compare.isolated_network import run_isolated
from sipherd.converter.compare.scenarios import ScenarioPlayer
from sipherd.testing.policy_kit import PolicyKit
from tests.support.convert.oracle.cases import DOMAIN, Case, parse_cases
from tests.support.convert.oracle.converted import KitNetwork, compare_case, convert_case, format_steps, list_decisions
from tests.support.convert.oracle.original import Results, call_label, is_installed, play_all

RELAY_HOST, RELAY_PORT = "127.0.0.200", 2223
# The kit's media relay changes only the connection address, so only that line of SDP is compared.
SETTINGS = rf"""
loadmodule "rtpengine.so"
loadmodule "acc.so"
modparam("rtpengine", "rtpengine_sock", "udp:{RELAY_HOST}:{RELAY_PORT}")
modparam("acc", "log_flag", 1)
modparam("acc", "log_level", -1)
modparam("acc", "log_extra", "dialled=$oU;routed=$rU;tariff=$hdr(X-Tariff)")
modparam("usrloc", "nat_bflag", 6)
! ignore: (?m)^(?:[abmost]=|Content-Length:).*\n
"""
CASES = parse_cases(
    re.sub(
        "(?m)^== .*",
        lambda title: title[0] + SETTINGS,
        """
== only calls to a flagged contact are anchored
> REGISTER sip:example.com from=bob
> INVITE sip:bob@example.com then=callee:INVITE,BYE
> INVITE sip:1@192.0.2.50 then=callee:INVITE,BYE
request_route {
    t_on_reply("media");
    if (has_totag()) {
        loose_route();
        if (check_route_param("nat=yes")) setbflag(6);
        route(media); t_relay(); exit;
    }
    if (is_method("REGISTER")) { if (nat_uac_test("19")) setbflag(6); save("location"); exit; }
    record_route(); lookup("location"); route(media); t_relay();
}
route[media] {
    if (isbflagset(6)) { rtpengine_manage(); if (!has_totag()) add_rr_param(";nat=yes"); }
}
onreply_route[media] { if (isbflagset(6)) rtpengine_manage(); }

== a reply route anchors a late offer
> INVITE sip:1@192.0.2.50 body=
> INVITE sip:1@192.0.2.50
record_route();
if (has_body("application/sdp")) { rtpengine_offer(); t_on_reply("answer"); }
else t_on_reply("offer");
t_relay();
onreply_route[answer] { if (has_body("application/sdp")) rtpengine_answer(); }
onreply_route[offer] { if (has_body("application/sdp")) rtpengine_offer(); }

== an accounted call fails over with its media
> INVITE sip:030@192.0.2.50
> X-Tariff: flat
< 503
< 183 200
record_route(); setflag(1); rtpengine_manage();
t_on_reply("media"); t_on_failure("next"); t_relay();
onreply_route[media] { if ($rs < 300) rtpengine_manage(); }
failure_route[next] { $ru = "sip:+4930@192.0.2.51"; t_on_reply("media"); t_relay(); }
""",
    )
)

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("rtpengine") or not is_installed("kamailio"),
    reason="needs root, rtpengine and Kamailio",
)


def play_with_rtpengine(cases: list[Case], directory: Path) -> Results:
    relay = Rtpengine(directory, RELAY_HOST)
    relay.port = RELAY_PORT
    with relay:
        return play_all(cases, directory)


@pytest.fixture(scope="module")
def kamailio(tmp_path_factory) -> tuple[Results, str]:
    """What Kamailio sends in each case, and its log."""
    directory = tmp_path_factory.mktemp("kamailio")
    results = run_isolated(play_with_rtpengine, CASES, directory, timeout_s=120)
    return results, (directory / "log").read_text()


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_the_same_sdp_passes_the_relay(case, kamailio, tmp_path):
    expected = kamailio[0][case.name]
    assert f"c=IN IP4 {RELAY_HOST}" in format_steps(expected)
    assert list_decisions(convert_case(case, tmp_path)) == []
    assert compare_case(case, tmp_path, expected) == []


def test_cdr_has_the_values_of_kamailios_record(kamailio, tmp_path):
    case = CASES[-1]
    convert_case(case, tmp_path)
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    ScenarioPlayer(KitNetwork(kit), DOMAIN, call_label(case)).play(case.scenarios[0])
    (row,) = kit.world.dialog_table.scan(0, 1000)[0]
    cdr = build_cdr(decode_dialog_record(*row), [b"dialled", b"routed", b"tariff"])
    (record,) = re.findall("ACC: transaction answered: (.*)", kamailio[1])
    ours = {"from_tag": cdr["caller_tag"], "to_tag": cdr["callee_tag"], "code": str(cdr["code"])}
    ours |= {"call_id": cdr["call_id"], **cdr["variables"]}
    theirs = dict(field.split("=") for field in record.split(";"))
    assert ours == {name: theirs[name] for name in theirs.keys() - {"timestamp", "method", "reason"}}
