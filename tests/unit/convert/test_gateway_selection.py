"""Run-time decisions in converted scripts: gateways, status codes and route return values."""

from __future__ import annotations

import pytest
from workers.convert.gateway_selection import NOTE_CONTINUES, NOTE_NOT_CHECKED, NOTE_RUNS_TOO_EARLY

from tests.support.convert.conversion import ROUTE, convert_text
from tests.support.convert.converted_policy import GATEWAY, call, converted_kit


def test_reply_with_a_variable_status_may_be_followed_by_another(tmp_path):
    kit = converted_kit(
        tmp_path, ROUTE.format('send_reply($rU, "First");\nsend_reply(404, "Second");')
    )
    assert [call(kit, f"sip:{n}@127.0.0.1")[-10:] for n in (183, 486)] == [
        "404 Second",
        " 486 First",
    ]


@pytest.mark.parametrize("zero", ["00", "0x0", "-0", "STOP", "$var(n)", "$var(n) * 2"])
def test_a_route_that_returns_zero_ends_the_script(tmp_path, zero):
    text = f"""#!define STOP 0
        request_route {{ route(A); sl_send_reply(404, "On"); }}
        route[A] {{ $var(n) = $(rU{{s.int}}) - 1; if ($rU != "3") return({zero}); }}
    """
    kit = converted_kit(tmp_path, text)
    goes_on = ["404" in str(kit.request("MESSAGE", f"sip:{n}@127.0.0.1")) for n in (1, 2, 3)]
    assert goes_on == [False, "$" in zero, True]


# -- behaviour when no gateway is available -------------------------------------------------------

CHOSEN = "if (ds_select_dst(1, 4)) "
NONE = 'send_reply(480, "None");'
SENT, REFUSED = "192.0.2.7:5060 INVITE", "480 None"
FULL = {"dispatcher:1": {"members": {}}}


@pytest.mark.parametrize(
    ("text", "with_gateway", "without"),  # outcomes for calls to users 1 and 2
    [
        (f'{CHOSEN} {{ if ($rU == "1") t_relay(); }} else {NONE} send_reply(404);', "404", "404"),
        (
            f'{CHOSEN} {{ if ($rU == "1") {{ t_relay(); exit; }} send_reply(403); exit; }} {NONE}',
            "403",
            "403",
        ),
        (
            f'{CHOSEN} {{ if ($rU == "1") {{ t_relay(); exit; }} }} else {{ {NONE} exit; }}'
            " t_relay();",
            SENT,
            REFUSED,
        ),
        (f"route(A); exit; }} route[A] {{ {CHOSEN} {{ t_relay(); return; }} {NONE}", SENT, REFUSED),
        (
            f'{CHOSEN} {{ t_on_failure("F"); t_relay(); exit; }} {NONE} }}'
            ' failure_route[F] { t_reply(486, "Failed");',
            SENT,
            REFUSED,
        ),
        (
            f'if (ds_select_dst(2, 4)) xlog("2"); else if (!ds_select_dst(1, 4)) {{ {NONE} exit; }}'
            " t_relay();",
            SENT,
            REFUSED,
        ),
        (
            f'if ($rU == "1") {{ if (!ds_select_dst(1, 4)) {{ {NONE} exit; }} t_relay(); exit; }}'
            " ds_select_dst(1, 4); t_relay();",
            SENT,
            "404",  # sent by the core for an empty gateway set
        ),
    ],
)
def test_call_gets_a_gateway_or_the_fallback_of_the_script(tmp_path, text, with_gateway, without):
    sets = {"dispatcher:1": GATEWAY, "dispatcher:2": {"members": {}}}
    for given, wanted in ({}, (SENT, with_gateway)), (FULL, (REFUSED, without)):
        kit = converted_kit(tmp_path, ROUTE.format(text), gateways=sets | given)
        for user, each in zip("12", wanted, strict=True):
            assert each in call(kit, f"sip:{user}@127.0.0.1")


ELSEWHERE, RELAY = 'forward("192.0.2.9"); exit;', "t_relay(); exit;"
EARLY = [(NOTE_RUNS_TOO_EARLY, "calls")]


@pytest.mark.parametrize(
    ("text", "told"),
    [
        (f"{CHOSEN} {{ strip(1); {RELAY} }} {ELSEWHERE}", EARLY),
        (f"{CHOSEN} {{ strip(1); {RELAY} }} else {{ {ELSEWHERE} }}", EARLY),
        (f"{CHOSEN} strip(1); else {{ {ELSEWHERE} }} {RELAY}", EARLY),
        (f"{CHOSEN} strip(1); else ds_select_dst(2, 4); {RELAY}", EARLY),
        (f"if (!ds_select_dst(1, 4)) {{ {ELSEWHERE} }} strip(1); {RELAY}", EARLY),
        (f"if ($sp == 1) {{ {CHOSEN} {{ strip(1); {RELAY} }} }} {ELSEWHERE}", EARLY),
        (f"{CHOSEN} {{ strip(1); {RELAY} }} if ($sp == 1) return; {NONE}", []),
        (f"route(A); {ELSEWHERE} }} route[A] {{ {CHOSEN} {{ strip(1); {RELAY} }} return;", EARLY),
        (f'{CHOSEN} {{ $var(a) = "1"; {RELAY} }} send_reply(480, "$var(a)");', EARLY),
        (f'{CHOSEN} {{ strip(1); {RELAY} }} xlog("none"); {NONE}', []),
        (f'{CHOSEN} {{ xlog("one"); t_relay(); strip(1); exit; }} {ELSEWHERE}', []),
        (f"if (!ds_select_dst(1, 4)) ds_select_dst(2, 4); strip(1); {RELAY}", []),
        (f"{CHOSEN} strip(1); {RELAY}", [(NOTE_CONTINUES, "calls")]),
        (f'if (!ds_select_dst(1, 4)) xlog("none"); {RELAY}', [(NOTE_CONTINUES, "calls")]),
        (f"{CHOSEN} {{ if ($sp == 1) exit; {RELAY} }} {NONE}", [(NOTE_NOT_CHECKED, "comfort")]),
        (
            f"{CHOSEN} {{ if ($sp == 1) t_relay(); exit; }} {ELSEWHERE}",
            [(NOTE_NOT_CHECKED, "calls")],
        ),
        (f"{CHOSEN} {{ if ($sp == 1) {{ {RELAY} }} {RELAY} }} {NONE}", []),
    ],
)
def test_report_flags_actions_before_gateway_availability_is_known(tmp_path, text, told):
    entries = (each.entry for each in convert_text(tmp_path, ROUTE.format(text)).line_reports)
    assert [
        (each.explanation, each.severity) for each in entries if each.verdict == "to decide"
    ] == told


def test_report_flags_an_unchecked_gateway_selection(tmp_path):
    made = convert_text(tmp_path, ROUTE.format(f"ds_select_dst(1, 4);\n{RELAY}"))
    assert made.files["convert.txt"].count(NOTE_CONTINUES) == 1


def test_route_called_from_a_failure_route_may_reply(tmp_path):
    text = """route { t_on_failure("F"); t_relay(); }
        failure_route[F] { route(A); }
        route[A] { if ($rU == "1") t_reply(480, "None"); }
    """
    kit = converted_kit(tmp_path, text)
    sent = [kit.request("INVITE", f"sip:{user}@192.0.2.9")[-1] for user in "12"]
    assert [kit.answer(each, 486)[-1].message.status for each in sent] == [480, 486]


def test_comments_survive_deferred_and_combined_gateway_checks(tmp_path):
    lines = (
        f"# Choose\nds_select_dst(1, 4);\n# Ask\nif ($rc > 0) {{ {RELAY} }}\n"
        f"# Both\nif ($sp == 1 && ds_select_dst(2, 4)) {{ {RELAY} }}"
    )
    policy = convert_text(tmp_path, ROUTE.format(lines)).files["routing.py"]
    assert [policy.count(f"# {each}") for each in ("Choose", "Ask", "Both")] == [1, 1, 1]
