"""The SQL of docs/recipes.md works in a real server with each kind of database."""

from __future__ import annotations

import re

import pytest
from sqlalchemy import text

from loadtests.phones.credentials import Credentials
from tests.support.markdown import read_section_blocks
from tests.support.servers.subscribers import add_user

pytestmark = pytest.mark.compiled

SECTIONS = read_section_blocks("recipes.md")
CALLEE = "+4930555101"
SETTINGS = """[routing]
script = "routing.py"
[auth]
enabled = true
algorithms = ["MD5"]
[dialog]
enabled = true
"""


@pytest.fixture
def start(url, engine, make_node, make_phone):
    """A function that starts a recipe, and returns one that dials a number and returns the final response."""

    def start_recipe(heading, caller, change=lambda policy: policy):
        with engine.begin() as connection:
            for statement in SECTIONS[heading]["sql"].split(";")[:-1]:
                connection.execute(text(statement))
        for user in (caller, CALLEE):
            add_user(url, user, "example.com", "example.com", "secret")
        node = make_node(f'urls = ["{url}"]', SETTINGS)
        (node.directory / "routing.py").write_text(change(SECTIONS[heading]["python"]))
        phone = make_phone(node.start())
        phone.user, phone.aor = caller, f"sip:{caller}@example.com"
        return lambda number: phone.send_request_with_digest_auth("INVITE", number, Credentials(caller, "secret"))

    return start_recipe


def test_routing_query_finds_the_longest_active_prefix(start):
    def respond_with_the_set(policy):
        return re.sub(r"await request.relay_to\((.*)\)", r"request.reply(480, \1)", policy)

    dial = start("Route by an SQL table", "alice", respond_with_the_set)
    numbers = ("+4940123456", "+4915112345678", "+4916012345678", "+442079460000")
    responses = [dial(number).start_line.removeprefix("SIP/2.0 ") for number in numbers]
    assert responses == ["480 carriers", "480 mobile", "480 carriers", "404 Not Found"]


def test_phone_book_query_finds_a_blocked_caller(start):
    assert start("Screen incoming calls", "+4940999999")(CALLEE).status == 603
