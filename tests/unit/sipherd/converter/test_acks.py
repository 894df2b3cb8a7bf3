"""A converted policy gets ACKs only if the script may handle them differently from the core."""

import pytest

from tests.support.convert.conversion import convert_text

CHANGE = '$du = "sip:192.0.2.7";'
ROUTED = "if (has_totag() && !loose_route()) exit;"


def gets_acks(directory, main):
    text = f"""request_route {{ {main.replace("CHANGE", CHANGE)} t_relay(); }}
        route[RETURNS] {{ if (is_method("ACK")) return; if (has_totag()) exit; }}
        route[EXITS] {{ if (is_method("ACK")) {{ t_relay(); exit; }} }}
        branch_route[EDIT] {{ {CHANGE} }}
    """
    files = convert_text(directory, text, "kamailio.cfg").output_text_by_file_name
    return "acks=True" in files["routing.py"]


@pytest.mark.parametrize(
    ("main", "expected"),
    [
        ("", False),
        ("CHANGE", True),
        ('sethost("a");', True),
        ('remove_hf("Subject");', True),
        ('$fs = "udp:127.0.0.1:5060";', True),
        ("$du = $null;", True),
        ('if (is_method("ACK")) xlog("ACK");', False),
        ('if (is_method("ACK")) $shv(a) = 1;', True),
        ('if (!is_method("ACK")) exit; $shv(a) = 1;', True),
        ('if (is_method("ACK|BYE")) setflag(1); if (is_method("BYE")) exit; CHANGE', True),
        ('switch ($rm) { case "ACK": xlog("A"); case "BYE": CHANGE break; default: exit; }', True),
        ('switch ($rm) { case "ACK": break; default: CHANGE }', False),
        ('route(RETURNS); if (!ds_select_dst("1", "4")) exit;', True),
        ('if ($rm != "ACK") { CHANGE }', False),
        ("if (!has_totag()) { CHANGE }", False),
        ("route(EXITS); CHANGE", False),
        ('t_on_branch("EDIT");', False),
    ],
)
def test_ack_with_our_route_needs_the_policy_for_an_action(tmp_path, main, expected):
    assert gets_acks(tmp_path, ROUTED + main) == expected


@pytest.mark.parametrize(
    ("main", "expected"),
    [
        ("", True),
        ("loose_route();", True),
        ("if (loose_route()) exit;", True),
        ("if (has_totag() && !loose_route() && !t_check_trans()) exit;", False),
        ('if (!is_method("INVITE")) exit;', False),
    ],
)
def test_ack_without_our_route_needs_the_policy_if_it_is_relayed(tmp_path, main, expected):
    assert gets_acks(tmp_path, main) == expected
