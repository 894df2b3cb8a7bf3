"""Tasks, the clock and HTTP headers as a policy under test sees them, and what `check` says about tasks."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

import pytest

import sipherd
from proxy.shm.task_statistics import TaskStatistics
from sipherd.testing import PolicyKit
from workers.policy.lint.errors import lint_script, script_config_warnings
from workers.policy.policy_script import compile_script, load_policy
from workers.settings.file import load_config
from workers.settings.sections import Config

ROOT = Path(__file__).parents[4]
EXAMPLES = ROOT / "conf/examples/tasks"
POLICY = """
import asyncio, collections, dataclasses, datetime, decimal, enum, ipaddress, socket, sys, threading, time, typing, uuid
import sipherd

@dataclasses.dataclass(frozen=True, slots=True)
class Route:
    class Kind(enum.Enum):
        MOBILE = 1
    kind: object

class Pair(typing.NamedTuple):
    first: object

async def pause():
    await asyncio.sleep(0.001)

@sipherd.task
async def on_loop(text, value=None):
    await pause()
    return eval(text)

@sipherd.task(timeout=30)
def in_thread(text, value=None):
    time.sleep(0.001)
    return eval(text)

@sipherd.task
async def nested():
    return await asyncio.gather(on_loop("1"), in_thread("2"))

slow = sipherd.task(timeout=0.1)(asyncio.sleep)

@sipherd.on_request("MESSAGE")
async def handle(request):
    try:
BODY
        request.reply(200)
    except sipherd.TaskError as error:
        request.reply(503, error.reason)
"""
PLAIN_VALUES = """[None, True, 1 << 70, 0.5, "\\udcff", b"\\x80", (1, [2, {3: {4}}]),
    bytearray(1), Route(Route.Kind.MOBILE), Pair([Route(1)]),
    decimal.Decimal("0.01"), request.now("Europe/Berlin"), datetime.timedelta(1), uuid.uuid4(),
    ipaddress.ip_network("192.0.2.0/24"), collections.defaultdict(list), sipherd.Event("registered", 1, 1, {})]"""


def write_policy(directory: Path, body: str, more: str = "") -> Path:
    (directory / "policy.py").write_text(POLICY.replace("BODY", textwrap.indent(body, " " * 8)) + more)
    return directory / "policy.py"


def respond(kit: PolicyKit) -> str:
    return kit.request("MESSAGE", "sip:bob@example.com")[-1].line


@pytest.mark.parametrize("task", ["on_loop", "in_thread"])
@pytest.mark.parametrize(
    ("body", "response", "logged"),
    [
        (
            f"for v in {PLAIN_VALUES}:\n    r = await TASK('value', value=v)\n    assert (r, type(r)) == (v, type(v))",
            "200",
            "",
        ),
        ("items = []\nawait TASK('value.append(1)', items)\nassert not items", "200", ""),
        ("assert await nested() == [1, 2]", "200", ""),
        ("TASK('1 / 0')", "200", "ZeroDivisionError"),
        ("await TASK('sys.exit()')", "503 exception", "SystemExit"),
        ("await TASK('threading.Event()')", "503 exception", "plain data"),
        ("await TASK('bytes(5 << 20)')", "503 too_large", "the result exceeds"),
        ("await slow(60)", "503 timeout", "no result within 0.1 s"),
        ("await TASK('', [request])", "500", "such as request.uri.user"),
        ("await TASK('', Route(request.uri))", "500", "pass str(uri)"),
        ("assert TASK('False')", "500", "missing await"),
        ("while True:\n    TASK('1')", "500", "limit of 100"),
    ],
)
def test_call(tmp_path: Path, task: str, body: str, response: str, logged: str) -> None:
    kit = PolicyKit(write_policy(tmp_path, body.replace("TASK", task)))
    assert respond(kit).startswith(response)
    assert logged in str(kit.log) if logged else not kit.log


def test_stand_in_simulates_a_failure(tmp_path: Path) -> None:
    async def fail(text: str) -> None:
        raise sipherd.TaskError(reason=text)

    kit = PolicyKit(write_policy(tmp_path, "await in_thread('crash')"))
    kit.tasks["in_thread"] = fail
    assert (respond(kit), kit.count("sipherd:failed_task_calls")) == ("503 crash", 1)
    with pytest.raises(KeyError, match="in_thread"):
        kit.tasks["in_threat"] = fail


def test_manual_shows_the_shipped_example_and_a_passing_test(monkeypatch: pytest.MonkeyPatch) -> None:
    policy, *_, test = re.findall(r"^```py\w*\n(.*?)^```", (ROOT / "docs/tasks.md").read_text(), re.M | re.S)
    assert policy == (EXAMPLES / "redis_routes.py").read_text()
    monkeypatch.chdir(EXAMPLES)
    exec(test, {"PolicyKit": PolicyKit})


def check(path: Path, config: Config) -> list[str]:
    script = load_policy(path)
    return [
        *lint_script(compile_script(path), script, path, config),
        *script_config_warnings(script, path, config),
    ]


@pytest.mark.parametrize("path", sorted(EXAMPLES.glob("*.py")), ids=lambda path: path.stem)
def test_check_accepts_the_examples(path: Path) -> None:
    assert check(path, load_config(EXAMPLES / "sipherd.toml")) == []


@pytest.mark.parametrize(
    ("body", "more", "finding"),
    [
        ("on_loop('1')\nlater = in_thread('1')\nawait later", "", ""),
        ("await db.get('a')", "import redis.asyncio\ndb = redis.asyncio.Redis()", "@sipherd.task"),
        ("db.get('a')", "import redis\ndb = redis.Redis()", "@sipherd.task"),
        ("dns.resolver.resolve('a')", "import dns.resolver", "@sipherd.task"),
        ("find()", "def find():\n    socket.gethostbyname('a')", "@sipherd.task"),
        ("await pause()", "", "@sipherd.task"),
        ("asyncio.create_task(on_loop('1'))", "", "@sipherd.task"),
        ("time.sleep(1)", "", "@sipherd.task"),
        ("await on_loop('1', value=request)", "", "pass values such as"),
        ("if in_thread('1'): pass", "", "is never awaited"),
    ],
)
def test_check(tmp_path: Path, body: str, more: str, finding: str) -> None:
    findings = check(write_policy(tmp_path, body, more), Config())
    assert [finding in each for each in findings] == ([True] if finding else []), findings


def test_new_task_takes_the_statistics_row_of_a_removed_one() -> None:
    table = TaskStatistics.create(None, 2)
    for name in ("kept", "removed", "kept", "new"):
        table.claim_row(name, ["kept", name]).record_duration(0.25)
    assert {name: row.total_seconds for name, row in table.rows().items()} == {"kept": 0.5, "new": 0.25}


def test_now_follows_the_clock_of_the_kit(tmp_path: Path) -> None:
    body = "request.reply(200, f\"{request.now('Europe/Berlin'):%F %R} {request.now():%R} {len(request.lookup())}\")"
    kit = PolicyKit(write_policy(tmp_path, body))
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2")
    kit.set_time("2030-03-31T01:59+01:00")
    assert respond(kit) == "200 2030-03-31 01:59 00:59 1"
    kit.advance(60)
    assert respond(kit) == "200 2030-03-31 03:00 01:00 1"


@pytest.mark.parametrize(
    ("data", "runs"),
    [
        ({"profiles": [["gateway", "north"], ["answer", "bob"]]}, 1),
        ({"profiles": [["answer", ""]]}, 1),
        ({"profiles": [["gateway", "answer"], ["answered", "bob"]]}, 0),
        ({"profiles": [], "inferred": ["answer", "end"]}, 0),
        ({"caller": '["answer",'}, 0),
    ],
)
def test_event_handler_with_a_profile_runs_only_for_its_calls(tmp_path: Path, data, runs) -> None:
    handlers = """
@sipherd.on_event("call_ended", profile="answer")
async def some(server, event):
    server.count("some")

@sipherd.on_event("call_ended")
async def each(server, event):
    server.count("each")
"""
    kit = PolicyKit(write_policy(tmp_path, "pass", handlers))
    kit.event("call_ended", **data)
    assert (kit.count("policy:some"), kit.count("policy:each")) == (runs, 1)


def test_event_handler_works_through_a_long_list(tmp_path: Path) -> None:
    handler = """
@sipherd.on_event("registered")
async def deliver(server, event):
    for _ in range(300):
        await server.sleep(0.1)
        server.count("delivered")
"""
    kit = PolicyKit(write_policy(tmp_path, "pass", handler))
    kit.event("registered")
    kit.advance(31)
    assert kit.count("policy:delivered") == 300


@pytest.mark.parametrize(
    "headers", [{"A": "secret\r\nB: c"}, {"A: b": "secret"}, {"content-length": "1"}, {"A": "secret" * 2_000}, {"A": 1}]
)
def test_invalid_http_header_is_rejected_without_its_value(tmp_path: Path, headers: dict[str, str]) -> None:
    body = "for each in HEADERS:\n    await request.http_post('http://192.0.2.80', '', headers=each)"
    kit = PolicyKit(write_policy(tmp_path, body, f"HEADERS = {[{'A': 'b: ü'}, headers]}"))
    assert (respond(kit)[:3], kit.web.headers) == ("500", [{"A": "b: ü"}])
    assert "secret" not in str(kit.log)
