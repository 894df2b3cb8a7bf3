"""Import lines used by existing policies and their tests must keep working."""

import copy
import re
from pathlib import Path

import pytest

from sipherd.testing import PolicyKit

LINES = [
    "from proxy.dialog.validation import Validity",
    "from proxy.errors import BadMessage",
    "from proxy.registrar.lookup import Target, target_for",
    "from proxy.routing.auth.authentication import User",
    "from proxy.routing.policy.reply import Reply",
    "from proxy.routing.policy.request import Policy, Request",
    "from proxy.routing.reply import Reply",
    "from proxy.routing.request import Policy, Request",
    "from proxy.routing.server import Server, every",
    "from proxy.sip.header_ids import CONTACT, USER_AGENT, VIA",
    "from proxy.sip.headers import parse_contacts",
    "from proxy.sip.message import Message",
    "from proxy.sip.uri import parse_uri, uri_with",
    "from sipherd.testing import CALLER, PolicyKit",
]


@pytest.mark.parametrize("line", LINES)
def test_public_import_line_works(line):
    exec(line, {})


def test_both_import_paths_give_same_request_class():
    from proxy.api import request as place
    from proxy.routing.request import Request

    assert Request is place.Request


def test_policies_may_copy_a_target():
    from proxy.registrar.lookup import target_for

    assert copy.copy(target_for(b"sip:a@b")).uri == b"sip:a@b"


def test_every_import_in_the_manual_and_the_examples_is_listed():
    root = Path(__file__).parents[1]
    listed = {(module, name) for line in LINES for module, name in imported_names(line)}
    files = [*root.glob("docs/*.md"), *root.glob("conf/**/*.py")]
    text = "\n".join(path.read_text() for path in files)
    used = set(imported_names(text))
    assert ("proxy.routing.request", "Request") in used
    assert used <= listed


def imported_names(text):
    for module, names in re.findall(r"(?m)^from ((?:proxy|workers)\S*) import ([\w, ]+)", text):
        yield from ((module, name.strip()) for name in names.split(","))


def test_a_request_is_a_server():
    from proxy.routing.request import Request
    from proxy.routing.server import Server

    assert issubclass(Request, Server)


def test_converted_policies_can_ask_whether_a_uri_is_local(tmp_path):
    script = tmp_path / "routing.py"
    script.write_text(
        "async def on_request(request):\n"
        "    request.reply(200 if request.worker.identity.is_ours(request.uri) else 404)\n"
    )
    kit = PolicyKit(script)
    assert kit.request("MESSAGE", "sip:bob@example.com")[-1].line == "200 OK"
    assert kit.request("MESSAGE", "sip:bob@example.net")[-1].line == "404 Not Found"
