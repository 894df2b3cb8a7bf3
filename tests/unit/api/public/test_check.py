"""`sipherd check` on handlers: unknown members, and values of the wrong type or range."""

import textwrap

import pytest

import sipherd
from tests.support.decorated_policies import REFERENCE_POLICY, invite_handler, write_policy
from workers.policy.lint.api_types import ValueSet, describe_class_members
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


PARTS = "dialog, uri = request.dialog, request.uri\nfor target in request.lookup():\n    "


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("request.source_group != -1", "to 4,294,967,295 or None and can never equal -1: test `is None` or `is not"),
        ("-1 == request.source_group", "can never equal -1"),
        ("request.source_group in (-1, -2)", "can never equal -1"),
        ("request.source_group >= 0", "its comparison with 0 is always true: test `is None`"),
        ("0 > request.source_group", "its comparison with 0 is always false"),
        ("request.max_forwards < 0", "is always false"),
        ("uri.port == 0", "`uri.port` is a number from 1 to 65,535 or None and can never equal 0: test `is None`"),
        ("target.uri.port != 0", "can never equal 0"),
        ("request.received.via_port == 0", "can never equal 0"),
        ("0 < target.q < 500", "its comparison with 500 is always true"),
        ("target.q == 1000", "`target.q` is a number from 0 to 1 and can never equal 1000."),
        ("dialog.state == 4", "`dialog.state` is one of 'trying', 'early', 'answered', 'confirmed', 'terminated' and"),
        ("dialog.state == signal.SIGILL", "can never equal <Signals.SIGILL: 4>"),
        ("dialog.state >= 3", "cannot be compared with 3"),
        ("dialog.state == 'CONFIRMED'", "can never equal 'CONFIRMED'"),
        ("match dialog.state:\n        case 'early' | 4: pass", "can never equal 4"),
        ("request.socket == 0", "`request.socket` is str and can never equal 0."),
        ("uri.user == 110", "is str and can never equal 110"),
        ("uri.user in BLOCKED", "is str and can never equal b'110': write '110'"),
        ("uri == b'sip:a@b'", "`uri` is Uri and can never equal b'sip:a@b': write 'sip:a@b'"),
        ("uri.user == request.body", "can never equal `request.body`, which is bytes"),
        ("request.gateway == 'pbx'", "is Gateway and can never equal 'pbx'"),
        ("request.headers.get('X', '') == b'1'", "write '1'"),
        ("request.headers['X'] == 1", "can never equal 1"),
        ("b'timer' in request.headers.get_all('Supported')", "is str, never b'timer': write 'timer'"),
        ("b'a.test' in request.certificate_names", "write 'a.test'"),
        ("dialog.variable('a') == b'1'", "write '1'"),
        ("request.table('t').get('a') == b'1'", "is str or a number and can never equal b'1': write '1'"),
        ("uri.params.get('user') == b'phone'", "write 'phone'"),
        ("uri.params.get(b'user')", "the keys of `uri.params` are str in lower case: write 'user'"),
        ("'Transport' in uri.params", "write 'transport'"),
        ("request.join_profile('caller', request.from_uri)", "as `value`, not Uri: write `str(request.from_uri)`"),
        ("request.rate_limit(request.source, 5)", "not Address: write `str(request.source)`"),
        ("request.change_uri(user=b'1')", "takes str as `user`, not bytes: write '1'"),
        ("request.headers.get(17)", "takes str as `name`, not a number"),
        ("request.headers['X'] = b'1'", "`request.headers` takes str or Uri as `value`, not bytes: write '1'"),
        ("request.source_group == 0 or request.source_group > 1 or request.source_group is None", ""),
        ("uri.port in (None, 0) or uri.port in (0, 5060) or uri.port > 1024 or (uri.port or 0) == 0", ""),
        ("target.q >= 0.5 or target.q == 1 or request.max_forwards > 0 or request.is_for_us == 1", ""),
        ("dialog.state in ('early', 'trying') or dialog.state[:3] == 'con' or dialog.state != uri.user", ""),
        ("uri == 'sip:a@b' or request.headers['X'] == uri or uri == request.from_uri", ""),
        ("request.headers.get('X', 0) == 0 or request.table('t').get('a') in (1, '1')", ""),
        ("b'v=0' in request.body or request.body[0] == 118 or request.values.get('a') == b'1'", ""),
        ("request.headers['X'] = uri; request.table('t').set(uri, 1); dialog.set_variable('a', uri)", ""),
        ("await request.relay_to('a', key=request.from_uri, timeout=3); request.lookup(uri)", ""),
        ("request.join_profile('caller', str(uri), limit=request.cseq); request.b2bua(keep_user=uri.user)", ""),
    ],
)
def test_value_of_the_wrong_type_or_range_is_reported(tmp_path, statement, message):
    source = f"import signal\nBLOCKED = {{b'110'}}\n{invite_handler(PARTS + statement)}"
    reported = findings(write_policy(tmp_path, source))
    assert [message in finding for finding in reported] == ([True] if message else []), reported


def test_every_optional_number_of_the_api_has_declared_bounds():
    """None stands for an absent value there, so a comparison with 0 or -1 would silently fail."""
    classes = [each for each in map(vars(sipherd).get, sipherd.__all__) if isinstance(each, type)]
    without_bounds = {
        name
        for kind in classes
        for name, member in describe_class_members(kind).items()
        if member.result == ValueSet((int,), is_optional=True)
    }
    assert without_bounds == set()
