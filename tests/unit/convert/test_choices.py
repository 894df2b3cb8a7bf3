"""Where a converted script decides only while it runs: gateways, statuses, what a route returns."""

from __future__ import annotations

import pytest

from tests.unit.convert.test_conversion import ROUTE, made_of
from tests.unit.convert.test_same_effect import GATEWAY, call, kit_of
from workers.convert.gateway_selection import GOES_ON, NOT_ASKED, TOO_EARLY


def test_an_answer_whose_status_is_a_variable_may_be_followed_by_another(tmp_path):
    kit = kit_of(tmp_path, ROUTE.format('send_reply($rU, "First");\nsend_reply(404, "Second");'))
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
    kit = kit_of(tmp_path, text)
    goes_on = ["404" in str(kit.request("MESSAGE", f"sip:{n}@127.0.0.1")) for n in (1, 2, 3)]
    assert goes_on == [False, "$" in zero, True]


# -- what is done where no gateway is free --------------------------------------------------------

CHOSEN = "if (ds_select_dst(1, 4)) "
NONE = 'send_reply(480, "None");'
SENT, REFUSED = "192.0.2.7:5060 INVITE", "480 None"
FULL = {"dispatcher:1": {"members": {}}}


@pytest.mark.parametrize(
    ("text", "with_gateway", "without"),  # what becomes of calls to 1 and to 2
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
            "404",  # of the core, for a set without gateways
        ),
    ],
)
def test_a_call_gets_its_gateway_or_what_the_script_has_for_none(
    tmp_path, text, with_gateway, without
):
    sets = {"dispatcher:1": GATEWAY, "dispatcher:2": {"members": {}}}
    for given, wanted in ({}, (SENT, with_gateway)), (FULL, (REFUSED, without)):
        kit = kit_of(tmp_path, ROUTE.format(text), gateways=sets | given)
        for user, each in zip("12", wanted, strict=True):
            assert each in call(kit, f"sip:{user}@127.0.0.1")


ELSEWHERE, RELAY = 'forward("192.0.2.9"); exit;', "t_relay(); exit;"
EARLY = [(TOO_EARLY, "calls")]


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
        (f"{CHOSEN} strip(1); {RELAY}", [(GOES_ON, "calls")]),
        (f'if (!ds_select_dst(1, 4)) xlog("none"); {RELAY}', [(GOES_ON, "calls")]),
        (f"{CHOSEN} {{ if ($sp == 1) exit; {RELAY} }} {NONE}", [(NOT_ASKED, "comfort")]),
        (f"{CHOSEN} {{ if ($sp == 1) t_relay(); exit; }} {ELSEWHERE}", [(NOT_ASKED, "calls")]),
        (f"{CHOSEN} {{ if ($sp == 1) {{ {RELAY} }} {RELAY} }} {NONE}", []),
    ],
)
def test_the_report_says_what_is_done_before_a_gateway_is_known_to_be_free(tmp_path, text, told):
    entries = (each.entry for each in made_of(tmp_path, ROUTE.format(text)).told)
    assert [(each.text, each.cost) for each in entries if each.verdict == "to decide"] == told


def test_the_report_says_what_becomes_of_a_choice_that_nobody_asks_for(tmp_path):
    made = made_of(tmp_path, ROUTE.format(f"ds_select_dst(1, 4);\n{RELAY}"))
    assert made.files["convert.txt"].count(GOES_ON) == 1


def test_a_route_that_a_failure_route_calls_may_answer(tmp_path):
    text = """route { t_on_failure("F"); t_relay(); }
        failure_route[F] { route(A); }
        route[A] { if ($rU == "1") t_reply(480, "None"); }
    """
    kit = kit_of(tmp_path, text)
    sent = [kit.request("INVITE", f"sip:{user}@192.0.2.9")[-1] for user in "12"]
    assert [kit.answer(each, 486)[-1].message.status for each in sent] == [480, 486]


def test_comments_stay_with_a_choice_that_is_asked_for_below_or_with_more(tmp_path):
    lines = (
        f"# Choose\nds_select_dst(1, 4);\n# Ask\nif ($rc > 0) {{ {RELAY} }}\n"
        f"# Both\nif ($sp == 1 && ds_select_dst(2, 4)) {{ {RELAY} }}"
    )
    policy = made_of(tmp_path, ROUTE.format(lines)).files["routing.py"]
    assert [policy.count(f"# {each}") for each in ("Choose", "Ask", "Both")] == [1, 1, 1]
