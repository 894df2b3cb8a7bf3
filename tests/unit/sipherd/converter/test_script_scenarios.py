"""The scenarios that `sipherd convert --compare` derives from a script's conditions."""

from __future__ import annotations

import re

import pytest

from sipherd.converter.compare.comparison import build_comparison_plan
from sipherd.converter.compare.scenarios import ScenarioPlayer
from sipherd.converter.compare.script_scenarios import generate_string_matching_regex
from sipherd.converter.script.preprocessor import Preprocessor
from sipherd.testing.policy_kit import PolicyKit
from tests.support.convert.conversion import convert_text
from tests.support.convert.oracle.converted import KitNetwork

TRUNK_SCRIPT = r"""#!KAMAILIO
listen=udp:192.0.2.100:5060
alias=example.com
loadmodule "dispatcher.so"
modparam("dispatcher", "list_file", "dispatcher.list")
request_route {
    if (has_totag()) {
        if (is_method("INFO")) { sl_send_reply(415, "branch-in-dialog"); exit; }
        if (loose_route()) t_relay();
        exit;
    }
    if (ds_is_from_list()) { sl_send_reply(404, "branch-gateway"); exit; }
    route(ACCESS);
    switch ($rU) {
        case "112": sl_send_reply(404, "branch-case"); exit;
    }
    if ($rU =~ "^\+(49|43)[1-9][0-9]{4}$" && $hdr(X-Plan) == "flat") {
        if ($fU == "desk") { sl_send_reply(404, "branch-nested"); exit; }
        sl_send_reply(404, "branch-number");
        exit;
    }
    record_route();
    t_on_failure("NEXT");
    $rd = "192.0.2.50";
    t_relay();
}
route[ACCESS] {
    if (src_ip != 198.51.100.0/24) { sl_send_reply(403, "branch-denied"); exit; }
}
failure_route[NEXT] {
    if (t_check_status("48[06]")) t_reply(603, "branch-failure");
}
"""


def test_scenarios_reach_every_branch_behind_an_address_check(tmp_path):
    (tmp_path / "dispatcher.list").write_text("1 sip:203.0.113.5\n")
    conversion = convert_text(tmp_path, TRUNK_SCRIPT, "kamailio.cfg")
    plan = build_comparison_plan(conversion, Preprocessor(tmp_path / "kamailio.cfg", {}))
    player = ScenarioPlayer(KitNetwork(PolicyKit(settings=tmp_path / "sipherd.toml")), plan.domain)
    sent = str([player.play(scenario) for scenario in plan.scenarios])
    assert {*re.findall("branch-[a-z-]+", sent)} == {*re.findall("branch-[a-z-]+", TRUNK_SCRIPT)}
    assert ("198.51.100.1", 5060) in plan.peers


@pytest.mark.parametrize(
    ("pattern", "example"),
    [
        ("^00[1-9]", "001"),
        (r"^\+49[0-9]{3}$", "+49111"),
        ("^(0|00)49", "049"),
        ("^0.+", "01"),
        ("^[^1][[:digit:]]*", "21"),
        ("^9?1$", "91"),
        ("^(1(2|3))4", "124"),
        ("^5{2,4}#", "55#"),
        ("^[*]1", "*1"),
        ("friendly|sipcli", "friendly"),
        ("^(12){2}$", ""),
        ("^+49", ""),
    ],
)
def test_example_is_derived_from_a_pattern(pattern, example):
    assert generate_string_matching_regex(pattern) == example
