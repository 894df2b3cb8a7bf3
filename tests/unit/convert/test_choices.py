"""Where a converted script decides only while it runs: gateways, statuses, what a route returns."""

from __future__ import annotations

import pytest

from tests.unit.convert.test_conversion import ROUTE
from tests.unit.convert.test_same_effect import call, kit_of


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
