"""A change of an ACK's destination is reported exactly where an ACK can reach it."""

import pytest

from tests.support.convert.conversion import convert_text

CHANGE = '$du = "sip:192.0.2.7";'


@pytest.mark.parametrize(
    ("main", "is_reported"),
    [
        ("CHANGE", True),
        ('if (is_method("ACK")) { xlog("ACK"); } CHANGE', True),
        ('if (is_method("ACK|BYE")) setflag(1); if (is_method("BYE")) exit; CHANGE', True),
        ('if (has_totag() && !is_method("ACK")) exit; CHANGE', True),
        ('if (loose_route()) { if (is_myself("$rd")) { CHANGE } }', True),
        (
            'switch ($rm) { case "ACK": xlog("ACK"); case "BYE": CHANGE break; default: exit; }',
            True,
        ),
        ('switch ($rm) { case "ACK": break; default: CHANGE }', False),
        ('switch ($rU) { case "1": exit; case "2": break; } CHANGE', True),
        ('route(RETURNS); if (!ds_select_dst("1", "4")) exit;', True),
        ('if (is_method("INVITE") && ds_select_dst("1", "4")) xlog("sent");', False),
        ('if ($rm != "ACK") { CHANGE }', False),
        ("if (!has_totag()) { CHANGE }", False),
        ("route(EXITS); CHANGE", False),
        ("if (has_totag() && !loose_route()) { CHANGE }", True),
        ("if (!has_totag()) record_route(); else if (!loose_route()) { CHANGE }", False),
    ],
)
def test_destination_change_is_reported_if_an_ack_reaches_it(tmp_path, main, is_reported):
    text = f"""request_route {{ {main.replace("CHANGE", CHANGE)} t_relay(); }}
        route[RETURNS] {{ if (is_method("ACK")) return; if (has_totag()) exit; }}
        route[EXITS] {{ if (is_method("ACK")) {{ t_relay(); exit; }} }}
    """
    report = convert_text(tmp_path, text, "kamailio.cfg").output_text_by_file_name["convert.txt"]
    assert ("an ACK does not get this destination" in report) == is_reported
