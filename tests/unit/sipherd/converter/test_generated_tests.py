"""The tests that `sipherd convert` generates for a converted policy."""

from __future__ import annotations

import pytest

from sipherd.converter.output import generated_tests
from tests.support.convert.conversion import ROUTE, convert_text


def test_each_gateway_set_in_the_policy_gets_a_gateway():
    policy = 'relay_to("load_balancer:a-1.b"); relay_to(b"dispatcher:2", "dispatcher:2")'
    assert generated_tests.make_placeholder_gateways(policy, {"gateways": {"dispatcher": {"keep_uri": True}}}) == {
        "dispatcher:2": {"members": {"gateway-0": {"uri": "sip:192.0.2.50"}}, "keep_uri": True},
        "load_balancer:a-1.b": {"members": {"gateway-1": {"uri": "sip:192.0.2.51"}}},
    }


def test_generated_tests_register_a_phone_and_mark_open_decisions(tmp_path, capsys):
    lines = 'if (!lookup("location")) moon(); t_relay();'
    policy = convert_text(tmp_path, ROUTE.format(lines), "old-one.cfg").output_text_by_file_name["routing.py"]
    text = generated_tests.generate_policy_tests(tmp_path, "127.0.0.1", policy)
    _, _, registered, unknown, *_ = text.split("\n\n\n")[3:]
    assert "192.0.2.2:5060 INVITE" in registered
    assert unknown.startswith('@pytest.mark.xfail(reason="old-one.cfg:2 is not converted')
    assert " 500 Server" not in text
    assert capsys.readouterr().err == ""
    namespace = {"__file__": str(tmp_path / "test_routing.py")}
    exec(text, namespace)
    namespace["test_call_to_a_registered_user"]()
    with pytest.raises(AssertionError):
        namespace["test_call_to_an_unknown_user"]()
