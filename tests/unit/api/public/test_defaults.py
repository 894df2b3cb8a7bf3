"""The default behaviour that the server gives a decorated policy."""

import sys

import pytest

from proxy.errors import ConfigError
from tests.support.decorated_policies import (
    BOB,
    BOBS_PHONE,
    CARRIERS,
    REFERENCE_POLICY,
    invite_handler,
    kit_for,
    lines,
    logged,
    write_policy,
)
from workers.policy.policy_script import load_policy

TO_PHONES = invite_handler("request.relay(request.lookup())")
NUMBER = "sip:+4930123@example.com"
THIRD_PARTY = "<sip:203.0.113.66;lr>"


@pytest.fixture
def provider(tmp_path):
    return kit_for(tmp_path, REFERENCE_POLICY, users={"alice": "pw"}, gateways=CARRIERS)


def answered_call(kit, uri=BOB, **options):
    """Set up a call; return the forwarded INVITE and the 200 that the caller got."""
    invite = kit.request("INVITE", uri, **options)[-1]
    (answer,) = kit.answer(invite, 200)
    assert lines(kit.follow_up(answer, "ACK"))[0].startswith("ACK")
    return invite, answer


def refer(kit, answer, target, sender="sip:alice@example.com", password=""):
    """Send a REFER from the caller of an established call."""
    headers = {name: answer.header(name) for name in ("From", "To", "Call-ID")}
    headers |= {"Route": answer.header("Record-Route"), "Refer-To": f"<{target}>"}
    headers["Contact"] = "<sip:alice@192.0.2.1:5060>"
    uri = answer.header("Contact").strip("<>")
    return kit.request("REFER", uri, caller=sender, headers=headers, password=password)


def test_reference_policy_routes_to_phones_and_carriers(provider):
    assert lines(provider.request("INVITE", BOB))[-1].startswith("407")
    assert provider.request("INVITE", BOB, password="pw")[-1].destination == BOBS_PHONE
    invite = provider.request("INVITE", NUMBER, password="pw")[-1]
    assert (invite.destination, invite.header("X-Account")) == ("192.0.2.50:5060", "alice")
    assert invite.header("Record-Route")


@pytest.mark.parametrize("number", ["+499001234", "%2B499001234", "+49900%31234"])
def test_reference_policy_blocks_a_number_however_it_is_escaped(provider, number):
    sent = provider.request("INVITE", f"sip:{number}@example.com", password="pw")
    assert sent[-1].line == "403 Forbidden"


def test_options_to_the_server_gets_200_and_other_methods_405(provider):
    assert lines(provider.request("OPTIONS", "sip:example.com")) == ["200 OK"]
    for method in ("OPTIONS", "MESSAGE", "REFER"):
        (rejection,) = provider.request(method, BOB)
        assert rejection.line == "405 Method Not Allowed"
        assert rejection.header("Allow") == "INVITE, ACK, CANCEL, BYE, OPTIONS, REGISTER"


@pytest.mark.parametrize(("methods", "status"), [('"OPTIONS"', 486), ("", 200)])
def test_only_an_explicit_options_handler_sees_pings(tmp_path, methods, status):
    policy = f"@sipherd.on_request({methods})\nasync def f(request):\n    request.reply(486)\n"
    kit = kit_for(tmp_path, policy)
    assert kit.request("OPTIONS", "sip:example.com")[0].message.status == status
    assert kit.request("OPTIONS", BOB)[0].message.status == 486


def test_forged_dialogs_preloaded_routes_and_exhausted_hops_are_rejected(tmp_path):
    kit = kit_for(tmp_path, invite_handler("request.log('seen')\nrequest.relay()"))
    for headers, status in (
        ({"To": f"<{BOB}>;tag=forged"}, 404),
        ({"To": f"<{BOB}>;tag=forged", "Route": THIRD_PARTY}, 404),
        ({"Route": THIRD_PARTY}, 403),
        ({"Max-Forwards": "0"}, 483),
    ):
        assert [datagram.message.status for datagram in kit.request("INVITE", BOB, headers=headers)] == [status]
    assert logged(kit) == []


def test_handler_options_allow_preloaded_routes_and_omit_record_route(tmp_path):
    options = '"INVITE", preloaded_route=True, record_route=False'
    kit = kit_for(tmp_path, invite_handler("request.relay()").replace('"INVITE"', options))
    invite = kit.request("INVITE", BOB, headers={"Route": THIRD_PARTY})[-1]
    assert (invite.destination, invite.header("Record-Route")) == ("203.0.113.66:5060", None)


def test_malformed_request_uri_gets_400_and_is_no_internal_error(tmp_path):
    kit = kit_for(tmp_path, TO_PHONES)
    assert kit.request("OPTIONS", "sip:example.com:99999", to=BOB)[0].message.status == 400
    assert kit.count("sipherd:internal_errors") == kit.count("sipherd:policy_errors") == 0


@pytest.mark.compiled
def test_bye_and_options_ping_run_no_python_code(tmp_path):
    kit = kit_for(tmp_path, TO_PHONES)
    _, answer = answered_call(kit)
    interpreted = []

    def record_call(frame, event, _):
        name = frame.f_globals["__name__"]
        if event == "call" and name.startswith(("proxy.api.public", "sipherd_routing")):
            interpreted.append(frame.f_code.co_qualname)

    sys.setprofile(record_call)
    try:
        sent = kit.follow_up(answer, "BYE") + kit.request("OPTIONS", "sip:example.com")
    finally:
        sys.setprofile(None)
    assert lines(sent) == [f"BYE sip:bob@{BOBS_PHONE}", "200 OK"]
    assert interpreted == []


def test_in_dialog_handler_may_decide_or_leave_it_to_the_default(tmp_path):
    handlers = """
        @sipherd.on_in_dialog("INFO")
        async def info(request):
            request.reply(200)

        @sipherd.on_in_dialog
        async def others(request):
            request.headers["X-Seen"] = request.method
    """
    kit = kit_for(tmp_path, TO_PHONES, handlers)
    _, answer = answered_call(kit)
    assert lines(kit.follow_up(answer, "INFO")) == ["200 OK"]
    (bye,) = kit.follow_up(answer, "BYE")
    assert (bye.destination, bye.header("X-Seen")) == (BOBS_PHONE, "BYE")


def test_transfer_enters_the_invite_handler_as_a_call_of_the_transferor(provider):
    _, answer = answered_call(provider, NUMBER, password="pw")
    sent = refer(provider, answer, "sip:+4940999@example.com", password="pw") + provider.advance(0)
    assert "202 Accepted" in lines(sent)
    assert "INVITE sip:+4940999@192.0.2.50" in lines(sent)
    assert not [line for line in lines(sent) if line.startswith("REFER")]


def test_transfer_to_a_blocked_number_reaches_no_carrier(provider):
    _, answer = answered_call(provider, NUMBER, password="pw")
    sent = refer(provider, answer, "sip:+499001234@example.com", password="pw")
    sent += provider.advance(0)
    assert "202 Accepted" in lines(sent)
    assert not [line for line in lines(sent) if line.startswith("INVITE")]


def test_refer_from_an_outside_caller_is_rejected(tmp_path):
    kit = kit_for(tmp_path, TO_PHONES, users={}, profiles=[])
    outsider = "sip:mallory@other.example"
    _, answer = answered_call(kit, caller=outsider)
    assert lines(refer(kit, answer, NUMBER, outsider) + kit.advance(0)) == ["403 Forbidden"]


@pytest.mark.parametrize("arguments", ["", 'socket="192.0.2.100:5060"'])
def test_users_out_of_dialog_refer_reaches_no_gateway(tmp_path, arguments):
    policy = f"""
        @sipherd.on_request("REFER")
        async def refer(request):
            if await request.authorize():
                request.relay({arguments})

        @sipherd.on_branch
        def branch(request, branch):
            pass
    """
    kit = kit_for(tmp_path, policy, users={"alice": "pw"}, gateways=CARRIERS)
    sent = kit.request("REFER", "sip:1@192.0.2.50", password="pw", headers={"Refer-To": NUMBER})
    assert lines(sent) == ["403 Forbidden"]


def test_forwarded_call_enters_the_invite_handler_as_a_call_of_the_forwarder(tmp_path):
    body = """
        user = await request.authorize()
        if user is None:
            return
        request.log("seen", user=user, to=request.uri.user, by=request.transferred_by)
        if contacts := request.lookup():
            await request.follow_redirect(await request.relay(contacts))
        else:
            await request.relay_to("carriers")
    """
    kit = kit_for(tmp_path, invite_handler(body), users={"alice": "pw", "bob": "pw"}, gateways=CARRIERS)
    invite = kit.request("INVITE", BOB, password="pw")[-1]
    sent = kit.answer(invite, 302, headers={"Contact": f"<{NUMBER}>"})
    assert sent[-1].line == "INVITE sip:+4930123@192.0.2.50"
    assert logged(kit) == [
        {"user": "alice@example.com", "to": "bob", "by": None},
        {"user": "bob@example.com", "to": "+4930123", "by": "bob@example.com"},
    ]


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (TO_PHONES + TO_PHONES, r"routing.py:5: on_request for INVITE is already at .*py:2\."),
        (TO_PHONES.replace("async ", ""), r"routing.py:2: .*must decorate `async def handler"),
        (TO_PHONES.replace("(request)", "()", 1), r"routing.py:2: .*handler\(request\)"),
        (TO_PHONES.replace("INVITE", "invite"), r"routing.py:2: .*upper case"),
        (TO_PHONES.replace("INVITE", "ACK"), r"routing.py:2: .*ACK never reaches"),
        ("sipherd.on_event('hangup')", r"routing.py:2: .*call_ended"),
        ("sipherd.on_event('moved', profile='caller')", r"routing.py:2: .*takes a profile only"),
        ("import json\njson.loads('{')", r"routing.py:3: .*JSONDecodeError"),
    ],
)
def test_invalid_policy_is_rejected_when_it_is_loaded(tmp_path, source, message):
    with pytest.raises(ConfigError, match=message):
        load_policy(write_policy(tmp_path, source))


def test_handlers_in_an_imported_module_survive_a_reload(tmp_path, monkeypatch):
    (tmp_path / "api_test_calls.py").write_text("import sipherd\n" + TO_PHONES)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        for _ in range(2):
            kit = kit_for(tmp_path, "import api_test_calls")
            assert kit.request("INVITE", BOB)[-1].destination == BOBS_PHONE
    finally:
        del sys.modules["api_test_calls"]


def test_exception_in_a_library_is_logged_with_the_policys_line(tmp_path):
    kit = kit_for(tmp_path, invite_handler("import json\njson.loads(request.uri.user)"))
    assert kit.request("INVITE", BOB)[-1].message.status == 500
    assert logged(kit, "policy failed")[0]["at"] == f"{tmp_path}/routing.py:5"


@pytest.mark.parametrize(
    "call", ["authorize()", "relay_to('carriers')", "unpark('701')", "accept_subscription()", "sql_query('SELECT 1')"]
)
def test_missing_await_fails_the_request(tmp_path, call):
    body = f"if request.{call}:\n    request.relay(request.lookup())"
    kit = kit_for(tmp_path, invite_handler(body), users={}, gateways=CARRIERS)
    kit.add_address(1, "192.0.2.9")
    assert [datagram.message.status for datagram in kit.request("INVITE", BOB, source="192.0.2.9:5060")] == [500]
    assert call.partition("(")[0] in logged(kit, "policy failed")[0]["error"]


def test_transfer_with_options_also_enters_the_invite_handler(tmp_path):
    handler = """
        @sipherd.on_in_dialog("REFER")
        async def refer(request):
            await request.transfer(notify="never")
    """
    kit = kit_for(tmp_path, REFERENCE_POLICY, handler, users={"alice": "pw"}, gateways=CARRIERS)
    _, answer = answered_call(kit, password="pw")
    sent = lines(refer(kit, answer, NUMBER, password="pw") + kit.advance(0))
    assert {"202 Accepted", "BYE sip:alice@192.0.2.1:5060", "INVITE sip:+4930123@192.0.2.50"} == {*sent}
    assert kit.log == []


def test_call_after_an_announcement_enters_the_invite_handler(tmp_path):
    body = """
        if request.dialog is None:
            request.redirect_on_hang_up(request.uri)
            request.relay("sip:credit@192.0.2.9")
        else:
            request.relay(request.lookup())
    """
    kit = kit_for(tmp_path, invite_handler(body), profiles=[])
    invite, answer = answered_call(kit)
    headers = {"From": answer.header("To"), "To": answer.header("From")}
    headers |= {"Call-ID": answer.header("Call-ID"), "Route": invite.header("Record-Route")}
    sent = kit.request("BYE", "sip:alice@192.0.2.1:5060", source="192.0.2.9:5060", headers=headers)
    assert f"INVITE sip:bob@{BOBS_PHONE}" in lines(sent + kit.advance(2))
