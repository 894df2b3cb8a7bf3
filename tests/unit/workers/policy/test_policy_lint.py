"""Tests for the policy linter: its errors and warnings, and no false positives."""

from __future__ import annotations

import py_compile
import re
import sys
from pathlib import Path

import pytest

from proxy.errors import ConfigError
from proxy.limits.bounds import MAX_PERIODIC_JOBS
from workers.policy.lint.errors import lint_script, script_config_warnings
from workers.policy.policy_check import check_compiled_policy
from workers.policy.policy_script import compile_script, load_policy, run_script
from workers.settings.file import load_config
from workers.settings.sections import Config
from workers.supervisor.reload import load_config_revision

ROOT = Path(__file__).parents[4]
REGISTRATION = "\nimport sipherd\nsipherd.on_every_request(route)\n"
USE_TASK = "move it into a function with @sipherd.task"
SCRIPTS = [ROOT / "conf" / "routing.py", *sorted((ROOT / "conf" / "examples").glob("*.py"))]


def write_policy(directory: Path, text: str) -> Path:
    """Write a policy. Its `route` is registered at the end, so that the lines keep their numbers."""
    (file := directory / "policy.py").write_text(text + (REGISTRATION if "def route(" in text else ""))
    return file


def lint_findings(file: Path, config: Config | None = None) -> list[str]:
    code = compile_script(file)
    findings = lint_script(code, run_script(code, file), file, config)
    return [finding.removeprefix(f"{file}:") for finding in findings]


@pytest.mark.parametrize("file", SCRIPTS, ids=lambda file: file.stem)
def test_shipped_policies_pass_lint(file):
    settings = file.with_name("sipherd.toml") if file.stem == "routing" else file
    assert lint_findings(file, load_config(settings.with_suffix(".toml"))) == []


PERIODIC_POLICY = "import sipherd\n" + "\n".join(
    f"@sipherd.every(5)\nasync def _work{number}(server): pass" for number in range(MAX_PERIODIC_JOBS)
)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("def route(request): pass", "must decorate `async def handler(request)`"),
        ("if", "policy.py:2: the routing script is not valid Python"),
        ("1 / 0", "running the routing script failed: ZeroDivisionError("),
        ("raise SystemExit", "running the routing script failed: SystemExit()"),
        (f"{PERIODIC_POLICY}\nsipherd.every(5)(route)", f"more than {MAX_PERIODIC_JOBS} functions are decorated"),
        (PERIODIC_POLICY, ""),
    ],
)
def test_unusable_policy_is_rejected(text, expected, tmp_path):
    file = write_policy(tmp_path, f"async def route(request): pass\n{text}\n")
    if not expected:
        assert len(load_policy(file).periodic_tasks) == MAX_PERIODIC_JOBS
        assert "sipherd_routing" not in sys.modules, "sys.modules would keep a replaced policy alive"
        return
    with pytest.raises(ConfigError, match=re.escape(expected)):
        load_policy(file)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("async def route(request):\n    requst.relay()", ["2: requst is not defined: perhaps you mean request."]),
        ("import os\nasync def route(r):\n    oss.getpid()", ["3: oss is not defined: perhaps you mean os."]),
        (
            "async def route(r): NameError\ndef ask(r):\n    _ = [prnt for _ in r]",
            ["3: prnt is not defined: perhaps you mean print."],
        ),
    ],
)
def test_errors_that_would_fail_first_call_are_reported(text, expected, tmp_path):
    file = write_policy(tmp_path, text + "\n")
    assert lint_findings(file) == expected


@pytest.mark.compiled
def test_unknown_attributes_are_reported(tmp_path):
    file = write_policy(
        tmp_path,
        "import sipherd; from sipherd import Request\n"
        "async def route(request):\n    request.lokup()\n    call(request)\n"
        "def call(asked: Request):\n    return [asked.methid for _ in '12'], asked.dialog.idd\n"
        "@sipherd.on_reply\ndef on_reply(request, reply):\n    reply.status, request.method, reply.relay()\n",
    )
    assert lint_findings(file) == [
        "3: a request has no attribute `lokup`: perhaps you mean lookup.",
        "6: `asked.dialog` has no attribute `idd`: perhaps you mean id.",
        "6: a request has no attribute `methid`: perhaps you mean method.",
        "9: a reply has no attribute `relay`.",
    ]


HELPERS = """\
import asyncio
from sipherd import Request
async def is_allowed(request):
    return True
def way_out(request):
    return request.relay_to("carriers")
def by_night(request):
    return way_out(request)
class Guard:
    async def admits(self, request):
        return await self.knows(request)
    async def knows(self, request):
        return await request.authorize(check_user=False)
guard = Guard()
async def route(request):
"""


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("if request.authorize() is not None:\n        request.save()", "request.authorize"),
        ("user = request.authorize()\n    if user is None:\n        return", "request.authorize"),
        ("if (user := request.authorize()) is None:\n        return", "request.authorize"),
        ("if request.is_from_us and not request.authorize():\n        return", "request.authorize"),
        ("return request.authorize()", "request.authorize"),
        ("request.alias_lookup()", "request.alias_lookup"),
        ("request.relay_to('carriers')", "request.relay_to"),
        ("return request.relay_to('carriers')", "request.relay_to"),
        ("request.sleep(1)", "request.sleep"),
        ("row = request.sql_query('SELECT 1').first", "request.sql_query"),
        ("row = request.sql_query('SELECT 1')\n    row = row.first", "request.sql_query"),
        ("answer = request.http_get('http://x/')", "request.http_get"),
        ("if request.http_post('http://x/', b'').ok:\n        return", "request.http_post"),
        ("if request.relay().status == 486:\n        return", "request.relay"),
        ("way = request.relay()\n    if way.status == 486:\n        return", "request.relay"),
        ("if is_allowed(request):\n        request.save()", "is_allowed"),
        ("if guard.admits(request):\n        request.save()", "guard.admits"),
        ("way_out(request)", "way_out"),
        ("by_night(request)", "by_night"),
        ("for row in request.sql_query('SELECT 1'):\n        return", "request.sql_query"),
        ("rows = request.sql_query('SELECT 1')\n    return rows[0]", "request.sql_query"),
        ("asyncio.sleep(1)", "asyncio.sleep"),
        *(
            (text.format("is_allowed(request)"), "is_allowed")
            for text in (
                *("print(1 if {} else 2)", "print({} or 1)", "print({} + 1)", "print(f'{{{}}}')"),
                *("while {}: pass", "assert {}", "match {}:\n        case _: pass"),
                *("print([each for each in {}])", "{} if request.is_from_us else None"),
                "(user := {})",
            )
        ),
        ("user = request.authorize()\n    await request.sleep(1)\n    user.name", "request.authorize"),
        ("def again():\n        return again() if guard else way_out(request)\n    again()", "again"),
        ("request.send_request('OPTIONS', 'sip:a').status", "request.send_request"),
        ("await guard.knows(request)\n    way = request.relay()\n    way.status", "request.relay"),
        ("await request.sleep(1); way = request.relay()\n    way.status", "request.relay"),
        ("await (is_allowed(request) and way_out(request))", "is_allowed"),
        (
            "def ask():\n        return request.relay_to('a')\n    def one(): return ask()\n"
            "    def two(): return ask()\n    one()",
            "one",
        ),
        ("(user := guard and is_allowed(request))", "is_allowed"),
        ("def ask():\n        return guard and (is_allowed(1) if guard else 0)\n    ask()", "ask"),
        ("user = request.authorize()\n    print(user)\n    user.name", "request.authorize"),
        ("(user := is_allowed(request)) if request.is_from_us else None", "is_allowed"),
        ("async def later():\n        return 1\n    later()", "later"),
        ("user: object = request.authorize()\n    return user.name", "request.authorize"),
    ],
)
def test_missing_await_is_reported(text, name, tmp_path):
    file = write_policy(tmp_path, f"{HELPERS}    {text}\n")
    (finding,) = lint_findings(file)
    assert finding.partition(": ")[2] == f"{name}() is never awaited: write `await {name}(...)`."
    with pytest.raises(ConfigError, match="is never awaited"):
        refuse(file)


def refuse(file: Path) -> None:
    code = compile_script(file)
    check_compiled_policy(code, run_script(code, file), config_with(file))


def config_with(policy: Path) -> Config:
    return Config.model_validate({"routing": {"script": str(policy)}}, context={"folder": policy.parent})


@pytest.mark.parametrize(
    "text",
    [
        "request.relay()",
        "return request.relay()",
        "request.http_post('http://x/', b'')",
        "asked = request.http_get('http://x/')\n    await request.authorize()\n    await asked",
        "asked = [request.http_get(each) for each in ('http://x/', 'http://y/')]\n"
        "    for each in asked:\n        await each",
        "user = await request.authorize() if request.is_from_us else None",
        "user = await (request.authorize() if request.is_from_us else is_allowed(request))",
        "if request.behind_nat:\n        await request.sleep(1)\n"
        "    way = request.relay()\n    await request.sleep(5)\n    if way.status:\n        return",
        "request.values['asked'] = request.http_get('http://x/')",
        "way = request.relay()",
        "way = request.relay()\n    async def later():\n        await request.sleep(1)\n"
        "        print(way.status)\n    request.values['later'] = later",
        "asked = request.authorize()\n    print(asked)",
        "async def pages():\n        yield 1\n    await pages().asend(None)",
        "asked = request.is_from_us and request.authorize()\n    if asked:\n        await asked",
        "await way_out(request)",
        "if await guard.admits(request):\n        request.save()",
        "is_allowed(request).close(), is_allowed(request).send(None), {}[is_allowed(request)]",
        "request.send_request('OPTIONS', 'sip:a')\n    request.sql_execute('DELETE FROM x')",
        "def ask():\n        return [is_allowed(request)]\n    ask()",
        "import time\n    time.sleep(0)",
        "async def pages():\n        yield 1\n    async for each in pages():\n        print(each)",
        "is_allowed = print\n    is_allowed(request)",
        "global first, asked\n    asked = request.http_get('http://x/')\nasync def other():\n    await asked",
        "asked = None\n    def ask():\n        nonlocal asked\n"
        "        asked = request.http_get('http://x/')\n    ask()\n    await asked",
    ],
)
def test_deferred_or_unneeded_await_is_accepted(text, tmp_path):
    file = write_policy(tmp_path, f"{HELPERS}    {text}\n")
    assert lint_findings(file) == []


def test_request_is_tracked_through_function_calls(tmp_path):
    """This includes calls to functions defined earlier and to methods of the same class."""
    file = write_policy(
        tmp_path,
        "from functools import lru_cache\n"
        "async def route(request):\n    first(request)\n"
        "def first(asked):\n    (lambda: second(asked))()\n"
        "def second(asked):\n    asked.lokup(), second(asked)\n"
        "@lru_cache(5)\ndef of_another(request, user: str):\n    return request.upper()\n"
        "class Guard:\n    async def admits(self, request):\n        self.knows(request)\n"
        "    async def knows(self, request):\n        Guard.waits(request)\n"
        "    @staticmethod\n    async def waits(request):\n        pass\n"
        "    def looks(self, user, asked, /):\n        asked.qq, user.x, third(user, by=asked)\n"
        "def third(user, *, by):\n    by.two, user.x, request_of(*user, by)\n"
        "def request_of(user, asked):\n    return asked.x\n"
        "def fourth(*, asked: 'Request'):\n    guard.looks(1, asked)\n    asked.sleep(1)\n"
        "guard = Guard()\n",
    )
    nobody = "{0}() is never awaited: write `await {0}(...)`."
    assert lint_findings(file) == [
        "7: a request has no attribute `lokup`: perhaps you mean lookup.",
        f"13: {nobody.format('self.knows')}",
        f"15: {nobody.format('Guard.waits')}",
        "20: a request has no attribute `qq`.",
        "22: a request has no attribute `two`.",
        f"27: {nobody.format('asked.sleep')[:-1]} in an `async def`.",
    ]


def test_request_parameters_are_inferred_from_calls(tmp_path):
    file = write_policy(
        tmp_path,
        "async def route(request, /):\n    request.qq, request.qq\n"
        "    marked(request), many(1, request); Guard.waits(request)\n"
        "@(lambda one: one)\n@(lambda other: other)\ndef marked(asked):\n    asked.qq\n"
        "def many(first, *others):\n    first.qq\n"
        "async def password(server, name, realm):\n    name.qq\n"
        "class Guard:\n    @classmethod\n    async def waits(cls, request):\n        pass\n"
        "    def on_reply(one, other):\n        one.qq; other.waits()\n",
    )
    assert lint_findings(file) == [
        "2: a request has no attribute `qq`.",
        "3: Guard.waits() is never awaited: write `await Guard.waits(...)`.",
        "7: a request has no attribute `qq`.",
    ]


@pytest.mark.parametrize(
    ("method", "call"),
    [
        ("def looks(self, ", "guard.looks("),
        ("def looks(this, ", "guard.looks("),
        ("def looks(self, ", "Guard.looks(guard, "),
        ("@classmethod\n    def looks(cls, ", "Guard.looks("),
        ("@staticmethod\n    def looks(", "guard.looks("),
        ("def first(self, a, b): self.looks(a, b, 3)\n    def looks(self, ", "guard.first("),
    ],
)
def test_request_argument_position_accounts_for_method_binding(method, call, tmp_path):
    file = write_policy(
        tmp_path,
        f"class Guard:\n    {method}user, asked, more=3):\n        user.aa, asked.qq, more.zz\n"
        f"guard = Guard()\nasync def route(request):\n    {call}1, request)\n",
    )
    assert [finding.partition(": ")[2] for finding in lint_findings(file)] == ["a request has no attribute `qq`."]


def test_request_and_reply_are_tracked_at_any_argument_position(tmp_path):
    file = write_policy(
        tmp_path,
        "import sipherd\nasync def route(request): pass\n"
        "@sipherd.on_reply\ndef on_reply(request, reply):\n    one(1, request, reply), two(a=reply, b=request)\n"
        "def one(a, b, c):\n    b.qq, c.qq\ndef two(a, b):\n    a.qq, b.qq\n",
    )
    assert lint_findings(file) == [
        f"{n}: a {kind} has no attribute `qq`." for n in (7, 9) for kind in ("reply", "request")
    ]


def test_imported_modules_are_linted(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    module, file = tmp_path / "house_rules.py", tmp_path / "policy.py"
    module.write_text(
        "async def is_paid(request):\n    return request.authorize() is not None\n"
        "def is_late(request):\n    return request.methods, request.method == b'BYE'\n"
        "from house_limits import is_full\ndef on_reply(one, other):\n    one.qq\n"
    )
    (deeper := tmp_path / "house_limits.py").write_text(
        "async def is_full(request):\n    await request.save(1), request.count(NAME)\nNAME = 'x'\n"
    )
    write_policy(
        tmp_path,
        "import house_rules\nfrom house_rules import is_paid\n"
        "async def route(request):\n    if is_paid(request):\n        request.save()\n"
        "    house_rules.is_paid(request)\n    house_rules.is_late(request)\n"
        "    await house_rules.is_full(request)\n",
    )
    try:
        findings = lint_findings(file, Config())
    finally:
        del sys.modules["house_rules"], sys.modules["house_limits"]
    assert findings == [
        f"{deeper}:2: `save` gets too many positional arguments.",
        f"{deeper}:2: `save` is not awaitable: remove `await`.",
        f"{deeper}:2: count(): [metrics] counters does not list x.",
        f"{module}:2: authorize(): [auth] is not enabled.",
        f"{module}:2: request.authorize() is never awaited: write `await request.authorize(...)`.",
        f"{module}:4: `request.method` is str and can never equal b'BYE': write 'BYE'.",
        f"{module}:4: a request has no attribute `methods`: perhaps you mean method.",
        "4: is_paid() is never awaited: write `await is_paid(...)`.",
        "6: house_rules.is_paid() is never awaited: write `await house_rules.is_paid(...)`.",
    ]


def test_each_imported_module_is_linted_in_its_own_namespace(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    names = {"house_a": "hide_topology", "house_b": "record_to", "house_c": "change_from"}
    for name, call in names.items():
        (tmp_path / f"{name}.py").write_text(
            "class Guard:\n    async def admits(self, request: 'Request'):\n"
            "        self.knows(request.must_authenticate and await request.authorize())\n"
            f"    async def knows(self, user):\n        user.{call}()\n",
            encoding="utf-8-sig",
        )
    file = write_policy(tmp_path, f"import {', '.join(names)}\nasync def route(request): pass\n")
    try:
        findings, script = lint_findings(file, Config()), load_policy(file)
    finally:
        for name in names:
            del sys.modules[name]
    nobody = "self.knows() is never awaited: write `await self.knows(...)`."
    assert findings == [f"{tmp_path / name}.py:3: {nobody}" for name in names]
    assert (script.uses_topology_hiding, script.records_calls, script.may_rewrite_from_header) == (True, True, True)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("request.relay(timeout=3, socke=3)", "`relay` has no parameter `socke`: perhaps you mean socket."),
        ("request.relay(timeot=3)", "`relay` has no parameter `timeot`: perhaps you mean timeout."),
        ("request.reply(*ROW), request.reply(reason='')", "`reply` is missing a required argument: 'status'."),
        (
            "request.must_authenticate, await request.authorize(), str(request.count('x'))",
            "count(): [metrics] counters does not list x.",
        ),
        ("request.ban(**{}), request.count('x')", "count(): [metrics] counters does not list x."),
        ("request.reply()", "`reply` is missing a required argument: 'status'."),
        ("request.save(1)", "`save` gets too many positional arguments."),
        ("await request.save()", "`save` is not awaitable: remove `await`."),
        ("await request.relay_to('carrier')", "relay_to(): there is no [gateways.carrier]: perhaps you mean carriers."),
        ("await request.relay_to('servers')", "relay_to(): there is no [gateways.servers]."),
        ("request.routes()", 'routes(): no [gateways.NAME] section has table = "dr_gateways".'),
        (
            "request.join_profile('callers', 'a')",
            "join_profile(): [dialog] does not declare the profile callers: perhaps you mean caller.",
        ),
        ("request.join_profile('caller')", "join_profile(): the profile needs a value."),
        ("request.rate_limit('new')", "rate_limit(): new is not declared in [ratelimit] pipes and has no limit."),
        ("await request.http_get('http://x/')", "http_get(): [lookups] is not enabled."),
        ("await request.http_post('http://x/', b'')", "http_post(): [lookups] is not enabled."),
        ("await request.authorize()", "authorize(): [auth] is not enabled."),
        ("request.challenge()", "challenge(): [auth] is not enabled."),
        ("request.count('lat')", "count(): [metrics] counters does not list lat: perhaps you mean late."),
        ("request.count('late'), request.rate_limit(name='new', limit=3)", ""),
        ("request.leave_profile('caller')", "leave_profile(): the profile needs a value."),
        ("request.profile_size('x')", "profile_size(): [dialog] does not declare the profile x."),
        (
            "await request.sql_query(ROW, name='x')",
            "sql_query(): the query's placeholders and the given values do not match: name, user.",
        ),
        ("await request.sql_query('DELETE FROM x')", "sql_query(): a query must begin with SELECT or WITH."),
        (
            "await request.sql_execute('SELECT 1')",
            "sql_execute(): a write statement must begin with INSERT, UPDATE, DELETE or REPLACE.",
        ),
        ("request.ban('192.0.2.9', 60)", "ban(): [flood] is not enabled."),
        ("request.table('note').get('a')", "table(): there is no [tables.note]: perhaps you mean notes."),
        (
            "request.rate_limit('olds')",
            "rate_limit(): olds is not declared in [ratelimit] pipes and has no limit: perhaps you mean old.",
        ),
        ("await request.relay_to('lines:1')", "relay_to(): there is no [gateways.lines:1]: perhaps you mean lines."),
        ("request.table('notes').get('a'), request.table(request.method)", ""),
        ("request.rate_limit(request.method), request.join_profile(request.method)", ""),
        ("request.rate_limit('new', **{'limit': 3}), request.join_profile('caller', value='a')", ""),
        ("await request.relay_to('servers:1'), await request.relay_to('lines')", ""),
        ("await request.relay_to(request.method)", ""),
        ("request.profile_size('gateway', 'a'), request.join_profile('all')", ""),
        ("request.count(request.method)", ""),
        ("request.rate_limit('new', 3), request.rate_limit('old')", ""),
        ("await request.sql_query(request.method)", ""),
        ("await request.sql_query(ROW, user=request.uri.user, timeout=0.5)", ""),
        ("if request.must_authenticate:\n        await request.authorize()", ""),
    ],
)
def test_calls_that_do_not_match_configuration_are_reported(text, expected, tmp_path):
    file, settings = tmp_path / "policy.py", tmp_path / "s.toml"
    write_policy(tmp_path, f"ROW = 'SELECT 1 WHERE :user = 1'\nasync def route(request):\n    {text}\n")
    settings.write_text(
        '[routing]\nscript = "policy.py"\n[dialog]\nenabled = true\nprofiles = ["caller"]\n'
        'profiles_no_value = ["all"]\n[ratelimit]\npipes = [{ name = "old", limit = 1 }]\n'
        '[gateways.carriers.members]\nnorth = { uri = "sip:192.0.2.50" }\n'
        '[tables.notes]\n[gateways.servers]\ntable = "dispatcher"\n[storage]\nurls = '
        '["sqlite:///x.db"]\n'
        '[gateways.lines]\ntable = "registrant"\n[metrics]\ncounters = ["late"]\n'
    )
    assert lint_findings(file, load_config(settings)) == ([f"3: {expected}"] if expected else [])


@pytest.mark.parametrize(
    "call", ["park('1')", "unpark('1')", "redirect_on_hang_up('a')", "create_dialog()", "profile_size('a')"]
)
def test_dialog_features_require_dialog_tracking(call, tmp_path):
    file, settings = tmp_path / "policy.py", tmp_path / "s.toml"
    name = call.partition("(")[0]
    awaited = "await " if name == "unpark" else ""
    write_policy(tmp_path, f"async def route(request):\n    {awaited}request.{call}\n")
    settings.write_text('[routing]\nscript = "policy.py"\n')
    assert lint_findings(file, load_config(settings)) == [f"2: {name}(): [dialog] is not enabled."]


@pytest.mark.parametrize("is_imported", [False, True])
@pytest.mark.parametrize(
    "other",
    [
        "def other(request):\n    request.{}()",
        "def other(request):\n    def inner():\n        request.{}()",
        "class First: pass\nclass Rules:\n    def other(self, request):\n        request.{}()",
        "class Rules:\n    @classmethod\n    def other(cls, request):\n        request.{}()",
        "class Rules:\n    @staticmethod\n    def other(request):\n        request.{}()",
        "from functools import cache\n@cache\ndef other(request):\n    request.{}()",
        "def again(f):\n    def g(r):\n        f(r), g(r), late\n    return g\n    late = 1\n"
        "@again\ndef other(request):\n    request.{}()",
    ],
)
def test_features_used_by_policy_are_detected(other, is_imported, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    features_by_call = {"record_to": (True, False, False)}
    features_by_call |= dict.fromkeys(("hide_topology", "b2bua"), (False, True, False))
    features_by_call |= {"change_from": (False, False, True), "relay": (False, False, False)}
    for name, expected in features_by_call.items():
        text = f"from sipherd import Request\n{other.format(name)}"
        (tmp_path / "own_rules.py").write_text(text)
        text = "import own_rules" if is_imported else text
        script = load_policy(write_policy(tmp_path, f"{text}\nasync def route(request): pass\n"))
        sys.modules.pop("own_rules", None)
        assert (script.records_calls, script.uses_topology_hiding, script.may_rewrite_from_header) == expected


def test_modules_in_namespace_packages_count_as_policy_code(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "own").mkdir()
    (tmp_path / "own" / "rules.py").write_text("def other(request):\n    request.hide_topology()")
    (tmp_path / "bought.py").write_text("def other(request):\n    request.park()")
    py_compile.compile(str(tmp_path / "bought.py"), str(tmp_path / "sealed.pyc"))
    text = "import own.rules, sealed\nclass Odd: __module__ = [5]\nasync def route(r): pass\n"
    file = write_policy(tmp_path, text)
    try:
        assert load_policy(file).uses_topology_hiding
        assert lint_findings(file) == [], "a module without source is not linted"
    finally:
        del sys.modules["own"], sys.modules["own.rules"], sys.modules["sealed"]


def test_features_enabled_indirectly_are_accepted(tmp_path):
    file = write_policy(tmp_path, "async def route(r): r.ban('192.0.2.9', 60), r.http_post('h', b'')")
    settings = {"flood": {"wrong_passwords": 5}, "webhook": {"url": "http://h"}}
    assert lint_findings(file, Config.model_validate(settings)) == []


def test_periodic_tasks_are_linted(tmp_path):
    file, settings = tmp_path / "policy.py", tmp_path / "s.toml"
    write_policy(
        tmp_path,
        "from sipherd import every; import sipherd as clock\n"
        "@clock.every(5, tag='vips')\nasync def one(server):\n    server.http_get('http://x/')\n"
        "@every(5)\nasync def two(server, more=None):\n    more.x\n"
        "@every(5, tag='vip')\nasync def three(server):\n    server.reply(404)\n"
        "async def route(request):\n    request.reply(404)\n"
        "async def password(server: 'Server', name, realm):\n    server.sql_query('SELECT 1')\n"
        "@(lambda work: work)\n@every(5, tag='c')\nasync def four(server):\n    server.qq\n"
        "@every(5, tag='b')\nasync def five(server): pass\n",
    )
    settings.write_text(
        '[node]\nsecret = "0123456789abcdef"\n'
        '[routing]\nscript = "policy.py"\n[lookups]\nenabled = true\n'
        '[cluster]\nbind = "tcp://127.0.0.1:5555"\ninsecure = true\ntags = { vip = "backup" }\n'
        'peers = { 2 = "tcp://127.0.0.2:5555" }\n'
        "further = [{ id = 2, contents = [], tags.b = {}, peers.2 = 'tcp://127.0.0.2' }]"
    )
    assert lint_findings(file, load_config(settings)) == [
        "2: every(): [cluster] tags does not list vips: perhaps you mean vip.",
        "4: server.http_get() is never awaited: write `await server.http_get(...)`.",
        "10: a server has no attribute `reply`.",
        "14: server.sql_query() is never awaited: write `await server.sql_query(...)`.",
        "15: every(): [cluster] tags does not list c.",
        "18: a server has no attribute `qq`.",
    ]
    standalone, _, _ = settings.read_text().partition("[cluster]")
    settings.write_text(standalone)
    assert not any("vips" in finding for finding in lint_findings(file, load_config(settings)))


def test_dynamically_defined_names_are_not_errors(tmp_path):
    file = write_policy(
        tmp_path,
        "from __future__ import annotations\n"
        "from dataclasses import dataclass\nfrom sipherd import Request\n"
        "@dataclass\nclass Rule:\n    prefix: bytes\nif __name__ == '__main__':\n    5 / 0\n"
        "def load():\n    global table\n    table = {}\n"
        "def newer():\n    try:\n        return fancy\n    except NameError:\n        return None\n"
        "async def route(request: Request, more=None):\n"
        "    load(), newer(), table, __file__, _HERE\n"
        "    if hasattr(request, 'invite_all'):\n        request.invite_all()\n"
        "def of_another(request: Request):\n    request = str(request)\n    return request.x()\n"
        "_HERE = __file__\n",
    )
    assert (lint_findings(file), load_policy(file).namespace["_HERE"]) == ([], str(file))


def test_policy_without_a_handler_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match="has no handler"):
        load_policy(write_policy(tmp_path, "import sipherd\n"))


def test_all_errors_and_unreadable_policy_are_reported(tmp_path):
    file = write_policy(tmp_path, "async def route(request):\n" + "    request.qq\n" * 30)
    assert lint_findings(file) == [f"{line}: a request has no attribute `qq`." for line in range(2, 32)]
    with pytest.raises(ConfigError, match="cannot be read: Is a directory"):
        compile_script(tmp_path)


def test_reload_rejects_lint_errors_and_a_failing_self_test(tmp_path):
    file = tmp_path / "s.toml"
    write_policy(tmp_path, "async def route(request):\n    nothing()\n")
    file.write_text('[routing]\nscript = "policy.py"\n')
    config = load_config(file)
    with pytest.raises(ConfigError, match=r"policy.py:2: nothing is not defined"):
        load_config_revision(config)
    for test, error in (
        ("def self_test():\n    assert 100 in ()\n", "AssertionError"),
        ("async def self_test():\n    assert 100 in ()\n", "AssertionError"),
        ("import types\nasync def self_test():\n    await types.coroutine(lambda: (yield))()\n", ".*it awaits"),
        ("def self_test():\n    raise SystemExit(0)\n", "SystemExit"),
    ):
        write_policy(tmp_path, f"async def route(request):\n    pass\n{test}")
        with pytest.raises(ConfigError, match=f"self_test of the routing script failed: {error}"):
            load_config_revision(config)
    write_policy(tmp_path, "async def route(request):\n    pass\nasync def self_test(): pass\n")
    assert load_config_revision(config).config == config


def test_reload_rejects_removing_settings_that_policy_needs(tmp_path):
    file = tmp_path / "s.toml"
    write_policy(tmp_path, "async def route(request):\n    await request.relay_to('north')\n")
    gateways = '[gateways.north.members]\nn = { uri = "sip:192.0.2.50" }\n'
    settings = '[routing]\nscript = "policy.py"\n[dialog]\nenabled = false\n'
    file.write_text(settings + gateways)
    config = load_config(file)
    file.write_text(settings)
    with pytest.raises(ConfigError, match=r"policy.py:2: relay_to\(\): there is no \[gateways.nor"):
        load_config_revision(config)


BELOW = """\
import asyncio, sqlite3, subprocess, time, urllib.request
from asyncio import sleep
VOICEMAIL, CLOSED, BARRED = b"100", (b"1", b"2"), frozenset([b"9"])
MIXED, BLOCKED = ("1", b"1"), [100]  # which may become others
async def route(request):
    number = request.uri.user
    changing = request.uri.user
    changing = changing.encode()
"""


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("request.uri.usr", "`request.uri` has no attribute `usr`: perhaps you mean user."),
        ("request.gateway.url", "`request.gateway` has no attribute `url`: perhaps you mean uri."),
        ("(user := request.uri).usr", "`(user := request.uri)` has no attribute `usr`: perhaps you mean user."),
        ("number.strip().encode().x", "`number.strip().encode()` has no attribute `x`."),
        ("uri: object = request.uri; uri.usr", "`uri` has no attribute `usr`: perhaps you mean user."),
        ("(uri := request.uri), uri.usr", "`uri` has no attribute `usr`: perhaps you mean user."),
        ("number.encode().decode().x", "`number.encode().decode()` has no attribute `x`."),
        ("(lambda: lambda: request.uri.usr)", "`request.uri` has no attribute `usr`: perhaps you mean user."),
        ("number.init__", "`number` has no attribute `init__`."),
        ("(await request.relay_to('a')).qq", "`await request.relay_to('a')` has no attribute `qq`."),
        ("request.body.encode()", "`request.body` has no attribute `encode`: perhaps you mean decode."),
        ("request.method.decode()", "`request.method` has no attribute `decode`: perhaps you mean encode."),
        ("(await request.relay()).statu", "`await request.relay()` has no attribute `statu`: perhaps you mean status."),
    ],
)
def test_unknown_attributes_of_request_parts_are_reported(text, expected, tmp_path):
    file = write_policy(tmp_path, f"{BELOW}    {text}\n")
    assert lint_findings(file) == [f"9: {expected}"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('request.uri.user == b"100"', "`request.uri.user` is str and can never equal b'100': write '100'."),
        ("VOICEMAIL != number", "`number` is str and can never equal b'100': write '100'."),
        ('number not in (b"1", b"2")', "`number` is str and can never equal b'1': write '1'."),
        ('number in [b"1"]', "`number` is str and can never equal b'1': write '1'."),
        ('number in {b"1"}', "`number` is str and can never equal b'1': write '1'."),
        ('number + b"#"', "`number` is str: write '#'."),
        ('request.method.lower()[0] + b"b"', "`request.method.lower()[0]` is str: write 'b'."),
        ("while request.save: pass", "`request.save` is not called: write `request.save()`."),
        ("if request.save and 1: pass", "`request.save` is not called: write `request.save()`."),
        ("await request.relay", "`request.relay` is not called: write `request.relay()`."),
        (
            "request.reply(reason='', status=b'404')",
            "`request.reply` takes a number as `status`, not bytes: write 404.",
        ),
        ("await request.sleep('x')", "`request.sleep` takes a number as `seconds`, not str."),
        ("number in BARRED", "`number` is str and can never equal b'9': write '9'."),
        ("number.replace('+', b'00')", "`number` is str: write '00'."),
        ("request.method + b'\\xff'", "`request.method` is str: write '\ufffd'."),
        (
            "await request.sql_query('SELECT 1', timeout='3')",
            "`request.sql_query` takes a number as `timeout`, not str: write 3.",
        ),
        ("number in CLOSED", "`number` is str and can never equal b'1': write '1'."),
        ('number.lower() == b"a"', "`number.lower()` is str and can never equal b'a': write 'a'."),
        ('number[:1] == b"+"', "`number[:1]` is str and can never equal b'+': write '+'."),
        ('request.body[0] == b"+"', "`request.body[0]` is a number and can never equal b'+'."),
        ('number.startswith(b"0")', "`number` is str: write '0'."),
        ('number.startswith((b"+", b"00"))', "`number` is str: write '+'."),
        ('b"+49" + number', "`number` is str: write '+49'."),
        ('request.method == b"BYE"', "`request.method` is str and can never equal b'BYE': write 'BYE'."),
        (
            "(await request.relay()).status == '486'",
            "`(await request.relay()).status` is a number and can never equal '486': write 486.",
        ),
        (
            "(await request.http_get('http://x')).status == '200'",
            "`(await request.http_get('http://x')).status` is a number and can never equal '200': write 200.",
        ),
        ("request.save", "`request.save` is not called: write `request.save()`."),
        ("1 if not request.save else 2", "`request.save` is not called: write `request.save()`."),
        ("1 if number.isdigit else 2", "`number.isdigit` is not called: write `number.isdigit()`."),
        (
            "time.sleep(3)",
            f"time.sleep() blocks all calls of this worker: write `await request.sleep(3)`, or {USE_TASK}.",
        ),
        (
            "await asyncio.sleep(3)",
            f"policies do not run under asyncio, so asyncio.sleep() never returns: "
            f"write `await request.sleep(3)`, or {USE_TASK}.",
        ),
        (
            "await asyncio.wait([])",
            f"policies do not run under asyncio, so asyncio.wait() never returns: {USE_TASK}.",
        ),
        (
            "urllib.request.urlopen('http://x')",
            f"urllib.request.urlopen() blocks all calls of this worker: "
            f"write `await request.http_get(...)`, or {USE_TASK}.",
        ),
        (
            "sqlite3.connect('x')",
            f"sqlite3.connect() blocks all calls of this worker: write `await request.sql_query(...)`, or {USE_TASK}.",
        ),
        (
            "subprocess.run(['x'])",
            f"subprocess.run() blocks all calls of this worker: {USE_TASK}.",
        ),
        ("open('x')", f"open() blocks all calls of this worker: read files at module level, or {USE_TASK}."),
        ("request.is_for_us()", "`request.is_for_us` is not a method: remove the `()`."),
        ("request.certificate_names()", "`request.certificate_names` is not a method: remove the `()`."),
        ("request.gateway.strip()", "`request.gateway.strip` is not a method: remove the `()`."),
        (
            "await sleep(3)",
            f"policies do not run under asyncio, so sleep() never returns: "
            f"write `await request.sleep(3)`, or {USE_TASK}.",
        ),
        ("request.reply('404')", "`request.reply` takes a number as `status`, not str: write 404."),
    ],
)
def test_legal_but_suspicious_code_gives_warning(text, expected, tmp_path):
    file = write_policy(tmp_path, f"{BELOW}    {text}\n")
    assert lint_findings(file) == [f"9: {expected}"]


def test_blocking_call_in_helper_function_gives_warning(tmp_path):
    file = write_policy(
        tmp_path,
        "import time\ndef wait_for(request):\n    time.sleep(3)\n"
        "def prepare():\n    time.sleep(0.001)\nprepare()\n"
        "async def route(request):\n    wait_for(request)\n",
    )
    (warning,) = lint_findings(file)
    assert warning.startswith("3: time.sleep() blocks all calls of this worker: ")


def test_bytes_pattern_matched_against_str_gives_warning(tmp_path):
    file = write_policy(tmp_path, f"{BELOW}    match number:\n        case '3': pass\n        case b'1' | '2': pass\n")
    assert lint_findings(file) == ["11: `number` is str and can never equal b'1': write '1'."]


@pytest.mark.parametrize(
    "text",
    [
        'changing == b"100"',
        "(lambda request: request.qq)(1)",
        "def ask(way):\n        way.qq\n        way = request.uri",
        "def ask():\n        nonlocal number, request\n        request = 1\n    request.qq",
        "request.method.split()[0].qq, number.count('1').bit_length(), request.save.qq",
        "del request\n    request.qq",
        "def ask(request):\n        return lambda: request.qq",
        "own = own.lower()\n    own.qq",
        "asked = request.authorize()\n    asked.close()\n    await asked",
        'number in () or request.body.hex(":") or "1" in request.method or number < "1" != b"x"',
        "request.uri.mine = 1\n    request.uri.mine",
        "try: pass\n    except OSError as number: number == b'x'",
        "def ask():\n        nonlocal number\n        number = b'1'\n    number == b'1'",
        "asyncio.iscoroutine(number), request.save or 1, number % 'x', request.reply(*[], 'x')",
        'number == "100" or number in ("1", "2", b"1") or number in MIXED or number is None',
        'request.body.decode("utf-8") == "100"',
        "number in request.values or number in BLOCKED or BLOCKED.append(number)",
        "request.gateway and request.gateway.name == VOICEMAIL.decode()",
        "hook = (number and request.save) or (request.save if number else None)\n    hook()",
        "request.dialog is not None and request.dialog.variable('account') == '1'",
        "request.sdp.payloads if hasattr(request.sdp, 'payloads') else 0",
        "request.validate_dialog().name == 'VALID'",
        "[number for number in (b'1', b'2') if number == b'1']",
        "match [request.method]:\n        case [number]: number == b'BYE'",
        "time.sleep(0)",
        "subprocess.list2cmdline([])",
        "request.send_request(*['OPTIONS', 'sip:a']), request.reply(**{'status': 404})",
        "request.source.host + ':5060'",
        "(await request.http_get('http://x')).json().get('to'), number.lower.__name__",
    ],
)
def test_valid_code_gives_no_warning(text, tmp_path):
    file = write_policy(tmp_path, f"{BELOW}    {text}\n")
    assert lint_findings(file) == []


def test_running_policy_is_unaffected_by_changed_or_deleted_file(tmp_path):
    file = write_policy(tmp_path, "async def route(request): pass\n")
    code = compile_script(file)
    script, config = run_script(code, file), config_with(file)
    write_policy(tmp_path, "async def route(request): request.authorize()\n")
    check_compiled_policy(code, script, config)
    file.unlink()
    check_compiled_policy(code, script, config)


def test_parking_without_music_on_hold_gives_warning(tmp_path):
    file, script = tmp_path / "sipherd.toml", tmp_path / "policy.py"
    write_policy(tmp_path, "async def route(r):\n    r.anchor_media(caller='a')\n    r.park('701')\n")
    settings = '[storage]\nurls = ["sqlite:///x.db"]\n[dialog]\nenabled = true\n'
    warnings = []
    relay, music = 'rtpengine = ["192.0.2.7"]\n', 'music = "/music.wav"\n'
    for media in ("", music, relay, relay + music, f'table = "rtpengine"\n{music}'):
        file.write_text(f"{settings}[media]\n{media}")
        policy = run_script(compile_script(script), script)
        warnings.append(list(script_config_warnings(policy, script, load_config(file))))
    without = "park() without [media] {}: parked callers hear silence"
    straight = "anchor_media() without [media] rtpengine: media flows directly between endpoints"
    assert warnings == [
        [without.format("rtpengine and music"), straight],
        [without.format("rtpengine"), straight],
        [without.format("music")],
        *([], []),
    ]

    write_policy(tmp_path, "async def route(request):\n    request.park('701', music='sip:a@b')\n")
    file.write_text(settings)
    policy = run_script(compile_script(script), script)
    # a media server plays the music
    assert list(script_config_warnings(policy, script, load_config(file))) == []


@pytest.mark.parametrize(
    ("methods", "attribute", "expected"),
    [
        ('"INVITE", "MESSAGE", "KDMQ", "BENOTIFY", "SHOUT"', "aor", []),
        ('"INVTE"', "aor", ['2: "INVTE" is not a SIP method, so its handler never runs: write "INVITE".']),
        ('"INVITE"', "aro", ["7: `user` has no attribute `aro`: write `aor`."]),
    ],
)
def test_misspelt_method_or_attribute_of_the_user_gives_warning(methods, attribute, expected, tmp_path):
    file = write_policy(
        tmp_path,
        f"import sipherd\n@sipherd.on_request({methods})\nasync def call(request):\n    show(request, None)\n"
        f"    show(request, await request.authorize())\ndef show(request, user):\n    print(user.{attribute})\n",
    )
    assert lint_findings(file) == expected
