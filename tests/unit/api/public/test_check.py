"""`sipherd check` on decorated policies, and the reports of bytes mixed with text."""

import textwrap

import pytest

from sipherd.testing import PolicyKit
from tests.support.decorated_policies import BOB, REFERENCE_POLICY, invite_handler, logged, write_policy
from workers.policy.lint.errors import lint_script, script_config_warnings
from workers.policy.policy_script import compile_script, load_policy
from workers.settings.sections import Config


def findings(path, config=None):
    """Return the lint errors and warnings, each as "line: message"."""
    reported = lint_script(compile_script(path), load_policy(path), path, config)
    return [finding.removeprefix(f"{path}:") for finding in reported]


def test_reference_policy_has_no_findings(tmp_path):
    assert findings(write_policy(tmp_path, REFERENCE_POLICY)) == []


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("if request.authorize(): pass", "request.authorize() is never awaited"),
        ("request.relay_to('a')", "request.relay_to() is never awaited"),
        ("request.unpark('701')", "request.unpark() is never awaited"),
        ("request.hide()", "has no attribute `hide`"),
        ("request.from_uri.usr", "has no attribute `usr`: perhaps you mean user"),
        ("request.uri.user = '7'", "`request.uri.user` is read-only"),
        ("request.relay(silence=3)", "`relay` has no parameter `silence`"),
        ("await request.reply(404)", "`reply` is not awaitable"),
        ("request.uri.user == b'110'", "is str and can never equal b'110'"),
        ("request.body == 'text'", "is bytes and can never equal 'text'"),
        ("request.source.host()", "is not a method"),
        ("(await request.relay()).stats", "has no attribute `stats`"),
        ("request.b2bua(); request.rate_limit('cps')", "rate_limit(): cps is not declared"),
        ("await request.unpark('701')", "unpark(): [dialog] is not enabled"),
        ("request.has_free_gateway('pbx')", "there is no [gateways.pbx]"),
    ],
)
def test_error_is_reported_with_its_line(tmp_path, statement, message):
    reported = findings(write_policy(tmp_path, invite_handler(statement)), Config())
    assert [finding for finding in reported if finding.startswith("4: ") and message in finding], reported


@pytest.mark.parametrize(("profile", "is_reported"), [("caller", False), ("gateway", False), ("callers", True)])
def test_event_handler_for_an_undeclared_profile_is_reported(tmp_path, profile, is_reported):
    source = f"@sipherd.on_event('call_ended', profile={profile!r})\nasync def bill(server, event): ...\n"
    config = Config.model_validate({"dialog": {"enabled": True, "profiles": ["caller"]}})
    path = write_policy(tmp_path, source + invite_handler("pass"))
    reported = list(script_config_warnings(load_policy(path), path, config))
    assert any("would never run" in finding for finding in reported) == is_reported, reported


def test_parameter_types_follow_from_the_decorator_or_the_annotation(tmp_path):
    source = """
        @sipherd.on_reply
        def first(a, b):
            b.remove_header("Server")
        @sipherd.on_event("moved")
        async def second(a, b):
            a.reply(404)
        def third(a: sipherd.Request):
            a.pipe("x")
    """
    reported = findings(write_policy(tmp_path, textwrap.dedent(source) + invite_handler("pass")))
    assert [finding[:2] for finding in reported if "has no attribute" in finding] == ["4:", "7:", "9:"]


def first_api_policy(tmp_path, expression):
    path = tmp_path / "routing.py"
    path.write_text(
        'BLOCKED, ROUTES, RAW = {"110"}, {"110": 1}, [b"110"]\n'
        "async def on_request(request):\n"
        "    user = request.uri.user\n"
        f"    request.reply(403 if {expression} else 404)\n"
    )
    return path


@pytest.mark.parametrize(
    "expression",
    [
        'user == "110"',
        "user in BLOCKED",
        "user not in ROUTES",
        'f"sip:{user}@example.com"',
        '"sip:%s@%s" % (user, "example.com")',
        '"sip:{}@example.com".format(user)',
        "str(user)",
    ],
)
def test_bytes_mixed_with_text_are_reported_by_check_and_by_the_kit(tmp_path, expression, capsys):
    path = first_api_policy(tmp_path, expression)
    assert [finding[:14] for finding in findings(path)] == ["4: `user` is b"]
    kit = PolicyKit(path)
    statuses = [kit.request("INVITE", "sip:110@example.com")[-1].message.status for _ in range(2)]
    assert statuses == 2 * [404 if expression in ('user == "110"', "user in BLOCKED") else 403]
    assert [fields["at"] for fields in logged(kit, "bytes mixed with text")] == [f"{path}:4"]
    assert f"{path}:4" in capsys.readouterr().err


@pytest.mark.parametrize(
    "expression", ["user in RAW", 'f"{user!r} {user.decode()}"', 'b"%b" % user', 'str(user, "utf-8")', "7 % 2"]
)
def test_correct_use_of_bytes_is_not_reported(tmp_path, expression):
    path = first_api_policy(tmp_path, expression)
    kit = PolicyKit(path)
    kit.request("INVITE", BOB)
    assert findings(path) == logged(kit, "bytes mixed with text") == []
