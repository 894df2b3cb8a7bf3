"""The helper functions that are emitted into a converted policy."""

from __future__ import annotations

import gc
from typing import Any

import pytest

import sipherd
from sipherd.converter.functions.value_functions import VALUE_FUNCTION_TRANSLATORS
from sipherd.converter.language.calls import CALL_TRANSLATORS_BY_MODE
from sipherd.converter.runtime.source import IMPORT_LINE_BY_NAME, SOURCE_BY_HELPER_FUNCTION
from sipherd.converter.tables.functions import CONVERSION_BY_FUNCTION_NAME, UNPARSED_FUNCTION_CONVERSIONS
from sipherd.testing import PolicyKit
from tests.support.convert.conversion import ROUTE, convert_text
from tests.support.convert.converted_policy import GATEWAY, converted_kit


@pytest.fixture(scope="module")
def names() -> dict[str, Any]:
    found: dict[str, Any] = {}
    exec("\n".join(["import sipherd", *IMPORT_LINE_BY_NAME.values(), *SOURCE_BY_HELPER_FUNCTION.values()]), found)
    return found


@pytest.mark.parametrize(
    ("asked", "answer"),
    [
        ("to_int_or_zero(-3)", -3),
        ("to_int_or_zero('-1')", -1),
        ("to_int_or_zero('1x')", 0),
        ("to_int_or_zero(None)", 0),
        ("divide_toward_zero(-7, 2)", -3),
        ("divide_toward_zero(7, -2)", -3),
        ("divide_toward_zero(-7, -2)", 3),
        ("divide_toward_zero(7, 0)", 0),
        ("remainder(-7, 3)", -1),
        ("remainder(7, -3)", 1),
        ("remainder(7, 0)", 0),
        ("is_ip_in_networks('10.1.2.3', '192.168.0.0/16', '10.1.2.0/8')", True),
        ("is_ip_in_networks('11.1.2.3', '192.168.0.0/16', '10.1.2.0/8')", False),
        ("is_ip_in_networks('[::1]', '::/0')", True),
        ("is_ip_in_networks('a.b', '0.0.0.0/0')", False),
        ("rtpengine_options('ICE=force UDP/TLS/RTP/SAVPF')", {"callee": "webrtc"}),
        ("rtpengine_options('out-iface=b in-iface=a')", {"networks": ("a", "b")}),
        ("rtpengine_options('internal external')", {"networks": ("internal", "external")}),
        ("rtpengine_options('record-call=off transcode-PCMA')", {}),
        ("to_str_or_empty(5)", "5"),
        ("to_str_or_empty(None)", ""),
        (r"parse_header_names_and_values('A: 1\r\n 2\r\nB:x:y\r\n\r\n')", [("A", "1 2"), ("B", "x:y")]),
    ],
)
def test_helper_functions_return_the_expected_values(names, asked, answer):
    assert eval(asked, names) == answer


def test_every_function_has_one_row_and_every_handler_is_used():
    lines = [line.partition(" (")[0] for line in UNPARSED_FUNCTION_CONVERSIONS.split("\n") if line.startswith(" ")]
    listed = [name for line in lines for name in line.split() if name != "$rc"]
    assert sorted(listed) == sorted(CONVERSION_BY_FUNCTION_NAME)
    assert not CONVERSION_BY_FUNCTION_NAME.keys() & VALUE_FUNCTION_TRANSLATORS.keys()
    modes = {row.conversion_mode for row in CONVERSION_BY_FUNCTION_NAME.values()}
    assert modes == {*CALL_TRANSLATORS_BY_MODE, "done", "remark", "missing", "bool"}


def test_every_function_reports_an_argument_that_its_row_does_not_list(tmp_path):
    calls = [
        f"{name}({', '.join(['1'] * len(row.arguments))}{', ' * bool(row.arguments)}surplus)"
        for name, row in CONVERSION_BY_FUNCTION_NAME.items()
        if "..." not in row.arguments
    ]
    text = ROUTE.format("\n".join(f"if ($sp == 1) {each};" for each in calls))
    reports = convert_text(tmp_path, text).line_reports[1:-1]
    assert len(reports) == len(calls) > 200
    assert [each.source_line.text for each in reports if each.report_entry.verdict != "to decide"] == []


def test_contact_at_a_gateway_is_not_called_after_lookup(tmp_path):
    """Putting the contact into the Request-URI must not get it past the toll-fraud check."""
    lines = 'if (!www_authorize("", "subscriber")) exit;\nlookup("location");\nprefix("9");\nt_relay();'
    kit = converted_kit(tmp_path, ROUTE.format(lines), gateways={"carrier": GATEWAY})
    kit.register("sip:bob@127.0.0.1", "sip:+19005550100@192.0.2.7", source="192.0.2.7:5060")
    kit.register("sip:eve@127.0.0.1", "sip:+19005550100@192.0.2.7", source="198.51.100.9:5060")
    for user, is_called in (("bob", True), ("eve", False)):
        sent = kit.request("INVITE", f"sip:{user}@127.0.0.1", caller="sip:alice@127.0.0.1", password="secret")
        assert any(str(datagram).startswith("192.0.2.7") for datagram in sent) == is_called


SCRIPT = """
modparam("dialog", "db_mode", 0)
route {
    if (has_totag()) { loose_route(); t_relay(); exit; }
    create_dialog();
    append_hf("X-A: $au $hdr(X-None)$hdr(X-One)\\r\\n");
    $dlg_val(a) = "kept";
    append_hf("X-B: $dlg_val(a) $dlg_val(b)\\r\\n");
    if ($rU == "1") { $du = "sip:192.0.2.7:5070"; }
    if ($rU == "2") { $ru = "sip:5@192.0.2.8:5071"; strip(1); prefix("77"); $rp = 5072; }
    if ($rU == "3") { lookup("location"); $rU = "6"; }
    if ($rU == "4") { lookup("location"); sethostport("192.0.2.9"); $du = "sip:192.0.2.7:5071"; }
    append_hf("X-C: $ru\\r\\n");
    t_relay();
}
"""


@pytest.mark.parametrize(
    ("number", "place", "uri"),
    [
        ("1", "192.0.2.7:5070", "sip:1@127.0.0.1"),
        ("2", "192.0.2.8:5072", "sip:77@192.0.2.8:5072"),
        ("3", "192.0.2.2:5060", "sip:6@192.0.2.2:5060"),
        ("4", "192.0.2.7:5071", "sip:x@192.0.2.9"),
    ],
)
def test_pseudo_variables_reflect_the_request(tmp_path, number, place, uri):
    convert_text(tmp_path, SCRIPT)
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    kit.register(f"sip:{max(number, '3')}@127.0.0.1", "sip:x@192.0.2.2:5060")
    shown = "Authorization" if number == "1" else "Proxy-Authorization"
    lines = {shown: 'Digest username="bob"', "X-One": "one"}
    *_, sent = kit.request("INVITE", f"sip:{number}@127.0.0.1", headers=lines)
    assert (sent.to.hostport.decode(), sent.message.request_uri.decode()) == (place, uri)
    said = [sent.message.named(name)[0].decode() for name in (b"X-A", b"X-B", b"X-C")]
    assert said == ["bob <null>one", "kept <null>", uri]


def test_a_failure_route_leaves_no_reference_cycle(tmp_path):
    """Workers run without the garbage collector."""
    script = 'route { ds_select_dst(1, 4); t_on_failure("F"); t_relay(); }\n'
    script += 'failure_route[F] { if (t_check_status("486")) t_reply("480", "Away"); }'
    kit = converted_kit(tmp_path, script, gateways={"dispatcher:1": GATEWAY})
    gc.collect()
    gc.disable()
    try:
        *_, sent = kit.request("INVITE", "sip:bob@127.0.0.1")
        assert kit.answer(sent, 486)[-1].message.status == 480
        kit.advance(400)
        assert not [relay_result for relay_result in gc.get_objects() if type(relay_result) is sipherd.RelayResult]
    finally:
        gc.enable()


@pytest.mark.parametrize("between", ["", "msg_apply_changes();"])
def test_revert_uri_is_reported_if_the_script_applies_its_changes(tmp_path, between):
    script = f'route {{ $rd = "192.0.2.5"; {between} revert_uri(); t_relay(); }}'
    report = convert_text(tmp_path, script, "kamailio.cfg").output_text_by_file_name["convert.txt"]
    assert ("restores the received URI" in report) == bool(between)
