"""A policy of the first API is rejected with advice, and each row of the manual's porting tables is right."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from proxy.errors import ConfigError
from sipherd.testing import PolicyKit
from tests.support.decorated_policies import BOB, invite_handler, kit_for, logged, write_policy
from workers.policy.lint.errors import lint_script
from workers.policy.policy_script import compile_script, load_policy

TITLE = "Porting a policy of the first API"
SECTION = (Path(__file__).parents[4] / "docs/upgrade.md").read_text().partition(f"\n## {TITLE}\n")[2]
ADVICE = f'first policy API.*see "{TITLE}" in docs/upgrade.md'


def read_table(text: str) -> list[tuple[list[str], list[str]]]:
    """Return the code in the first two cells of each row."""
    rows = [line.split(" | ")[:2] for line in text.splitlines() if line.startswith("| `")]
    return [(re.findall(r"`(.*?)`", old), re.findall(r"`(.*?)`", new)) for old, new in rows]


HANDLERS, DIFFERENCES, NAMES = map(read_table, SECTION.split("\n## ")[0].split("\n### "))
VARIABLES = """
name, value, uri, hop, socket, text, ID = "X-A", "1", "sip:a@192.0.2.9", "sip:192.0.2.8", None, "sip:a@b", 1
result = await request.relay()
for target in request.lookup():
    """


def find_errors(directory: Path, statement: str) -> list[str]:
    path = write_policy(directory, invite_handler(VARIABLES + statement))
    return lint_script(compile_script(path), load_policy(path), path)


@pytest.mark.parametrize(("old", "new"), [pair for row in NAMES for pair in zip(*row, strict=True)])
def test_check_reports_the_old_form_and_accepts_the_new(tmp_path, old, new):
    if not old.startswith("request.reply"):  # which raises TypeError when it runs
        errors = find_errors(tmp_path, old)
        assert errors
        assert all(re.search(ADVICE, error) for error in errors if " has no " in error)
    assert find_errors(tmp_path, new) == []


@pytest.mark.parametrize(("old", "new"), [(old, new) for (old,), (new,) in HANDLERS if " def " in f" {old}"])
def test_handler_is_rejected_until_it_is_decorated(tmp_path, old, new):
    for other_handler in ("", "@sipherd.on_start\nasync def start(server): pass\n"):
        with pytest.raises(ConfigError, match=rf"routing.py:2: .*{new}.*{ADVICE}"):
            load_policy(write_policy(tmp_path, f"{old}: pass\n{other_handler}"))
    (handler,) = load_policy(write_policy(tmp_path, f"{new}\n{old}: pass\n")).handlers.registered_handlers
    assert new == f"@sipherd.{handler.decorator_name}"


def test_test_kit_is_imported_as_the_table_says():
    (line,) = next(new for (old,), new in HANDLERS if "PolicyKit" in old)
    namespace: dict[str, object] = {}
    exec(line, namespace)
    assert namespace["PolicyKit"] is PolicyKit


def test_periodic_job_keeps_its_schedule(tmp_path):
    (job,) = load_policy(write_policy(tmp_path, f"{HANDLERS[-1][1][0]}\nasync def job(server): pass\n")).periodic_tasks
    assert (job.interval_s, job.sharing_tag) == (60, "vip")


@pytest.mark.parametrize(
    "line",
    [
        "from proxy.routing.request import Request",
        "from proxy.routing.server import every",
        "import proxy.routing.policy.reply",
        "from proxy.api.request import Request",
        "from proxy.registrar.lookup import target_for",
        "from proxy.sip.uri import parse_uri",
        "from proxy.sip.header_ids import FROM",
        "from proxy.sip.headers import parse_contacts",
        "from workers.policy_kit import PolicyKit",
    ],
)
@pytest.mark.parametrize("is_in_module", [False, True])
def test_import_of_the_first_api_is_rejected(tmp_path, line, is_in_module):
    (tmp_path / "porting_rules.py").write_text(line)
    source = f"{'import porting_rules' if is_in_module else line}\n{invite_handler('pass')}"
    with pytest.raises(ConfigError, match=ADVICE):
        load_policy(write_policy(tmp_path, source))


def test_handler_imported_by_name_is_rejected(tmp_path):
    (tmp_path / "porting_handler.py").write_text("async def on_request(request): pass\n")
    with pytest.raises(ConfigError, match=rf"porting_handler.py:1: .*{ADVICE}"):
        load_policy(write_policy(tmp_path, "from porting_handler import on_request\n"))


RULES = """
import hashlib
BLOCKED, PRICES, LAST = {b"0900123"}, {b"0900123": 1}, b""
def normalise(text):
    text = text.strip()
    return "0" + text[3:] if text.startswith("+49") else text
def remember(text):
    global LAST
    LAST = text
def check(number):
    return CONDITION
"""


def lint_with_rules(directory: Path, condition: str, statements: str) -> list[str]:
    """Lint a handler with `statements`, beside a module whose function `check(number)` returns `condition`."""
    (directory / "rules.py").write_text(RULES.replace("CONDITION", condition))
    path = write_policy(directory, f"import rules\nfrom rules import *\n{invite_handler(statements)}")
    return lint_script(compile_script(path), load_policy(path), path)


BYTES_MATCHES = [
    "number in BLOCKED",
    "number[:7] not in BLOCKED",
    "PRICES.get(number)",
    "PRICES[number]",
    "number in PRICES.keys()",
    "{b'1': 1}.get(number)",
    "number.startswith((b'0900', b'0137'))",
    "number == b'110'",
    "any(number == each for each in BLOCKED)",
]


@pytest.mark.parametrize("condition", BYTES_MATCHES)
@pytest.mark.parametrize(
    "statements",
    [
        "number = request.uri.user\nCONDITION",
        "check(request.uri.user)",
        "rules.check(number=normalise(request.uri.user))",
        "number, _, _ = request.headers['X-A'].partition('@')\nnumber += '0'\ncheck(number), check('1')",
    ],
)
def test_bytes_that_are_matched_against_text_are_reported(tmp_path, condition, statements):
    (error,) = lint_with_rules(tmp_path, condition, statements.replace("CONDITION", condition))
    assert " is str" in error


def test_bytes_of_a_local_module_are_reported(tmp_path):
    (error,) = lint_with_rules(tmp_path, "True", "request.uri.user in rules.BLOCKED")
    assert "`request.uri.user` is str and never matches the bytes of `rules.BLOCKED`" in error


@pytest.mark.parametrize(
    "statements",
    [
        "check(request.body)",
        "check(request.uri.user.encode())",
        "check(request.uri.user), check(request.body)",
        "check(hashlib.sha256(request.body).digest())",
        "number = request.uri.user\nnumber = bytes(number, 'ascii')\ncheck(number)",
        "parts = [request.uri.user]\nparts.append(request.body)\ncheck(parts[1])",
        "str(request.uri) == rules.LAST or remember(request.call_id)",
    ],
)
def test_bytes_that_may_match_are_accepted(tmp_path, statements):
    assert lint_with_rules(tmp_path, " or ".join(BYTES_MATCHES), statements) == []


def test_decorators_may_be_imported_by_name(tmp_path):
    source = "from sipherd import on_reply, on_request\n@on_request()\nasync def call(request): pass\n"
    assert load_policy(write_policy(tmp_path, source)).has_default_checks


# By the old form: statements in which NEW stands for the new form, an expression, and its value in the first API.
BEHAVIOURS = {
    "request.message": ("request.headers['X-A'] = '2'; request.change_from(user='x')", "NEW.headers['X-A']", "1"),
    "request.add_header(name, value)": (
        "name = 'X-A'\nfor value in '23': NEW",
        "request.headers.get_all(name)",
        ["2", "3", "1"],
    ),
    "request.uri.transport": ("pass", "NEW", "tcp"),
    "request.description": ("pass", "NEW.codecs", []),
    'result.first["n"] == b"1"': ("result = await request.sql_query('SELECT 1 AS n')", "NEW", True),
    'result.first["flag"] == b"1"': ("result = await request.sql_query('SELECT :x AS flag', x='1')", "NEW", True),
}
NEW_BY_OLD = {old: new[0] for (old,), new in DIFFERENCES if new}


def observe(directory: Path, statements: str, expression: str) -> object:
    kit = kit_for(directory, invite_handler(f"{statements}\nrequest.log('seen', value={expression})\nrequest.drop()"))
    kit.request("INVITE", "sip:%2B49@example.com;Transport=TCP", headers={"X-A": "1"})
    (fields,) = logged(kit)
    return fields["value"]


@pytest.mark.parametrize("old", BEHAVIOURS)
def test_new_form_behaves_like_the_old(tmp_path, old):
    statements, expression, value = BEHAVIOURS[old]
    new = NEW_BY_OLD[old]
    assert observe(tmp_path, statements.replace("NEW", new), expression.replace("NEW", new)) == value


def test_obvious_form_differs_as_the_table_says(tmp_path):
    statements = "for value in '23': request.headers.add('X-A', value)"
    expression = "[request.headers.get_all('X-A'), request.uri.params, request.uri.user, bool(request.sdp)]"
    assert observe(tmp_path, statements, expression) == [["3", "2", "1"], {"transport": "TCP"}, "+49", False]


@pytest.mark.parametrize(("statement", "status"), [("request.relay([])", 486), (NEW_BY_OLD["request.relay([])"], 480)])
def test_only_reply_replaces_an_earlier_failure(tmp_path, statement, status):
    kit = kit_for(tmp_path, invite_handler(f"await request.relay(request.lookup())\n{statement}"))
    assert kit.answer(kit.request("INVITE", BOB)[-1], 486)[-1].message.status == status


def test_every_difference_is_tested():
    """test_records.py has the transfer."""
    others = {"request.uri.user", "request.relay([])", "call = await request.transfer()"}
    assert {old for (old,), _ in DIFFERENCES} == {*BEHAVIOURS, *others}
