"""Generates test_routing.py by running sample requests through the converted policy."""

from __future__ import annotations

import re
import tomllib
from contextlib import redirect_stderr
from io import StringIO
from pathlib import Path
from typing import Any, Final, NamedTuple

from sipherd.converter.output.code import quote_python_string
from sipherd.converter.output.layout import wrap_statement

TEST_USER_PASSWORD: Final = "secret"
_PHONE_ADDRESS: Final = "192.0.2.2:5060"


class _SampleRequest(NamedTuple):
    """A sample request and the name of the test generated for it."""

    test_name: str
    method: str
    uri: str
    request_keyword_arguments: dict[str, Any]


def _sample_requests(domain: str) -> list[_SampleRequest]:
    """Return the sample requests, which cover the decisions that most scripts make."""
    alice = {"caller": f"sip:alice@{domain}", "password": TEST_USER_PASSWORD}
    eve = {"caller": "sip:eve@example.net", "source": "198.51.100.9:5060"}
    scanner = {**eve, "headers": {"User-Agent": "friendly-scanner"}}
    routed = {**eve, "headers": {"Route": "<sip:192.0.2.66;lr>"}}
    return [
        _SampleRequest("options_to_the_server", "OPTIONS", f"sip:{domain}", alice),
        _SampleRequest("registration", "REGISTER", f"sip:{domain}", {**alice, "to": alice["caller"]}),
        _SampleRequest("call_to_a_registered_user", "INVITE", f"sip:bob@{domain}", alice),
        _SampleRequest("call_to_an_unknown_user", "INVITE", f"sip:nobody@{domain}", alice),
        _SampleRequest("call_to_a_number", "INVITE", f"sip:0049301234567@{domain}", alice),
        _SampleRequest("message", "MESSAGE", f"sip:bob@{domain}", alice),
        _SampleRequest("call_from_a_foreign_domain", "INVITE", f"sip:bob@{domain}", eve),
        _SampleRequest("call_between_foreign_domains", "INVITE", "sip:x@example.org", eve),
        _SampleRequest("preloaded_route", "INVITE", f"sip:bob@{domain}", routed),
        _SampleRequest("scanner", "INVITE", f"sip:100@{domain}", scanner),
    ]


_TEST_FILE_HEADER: Final = '''"""Records how routing.py handles some requests. Run it with pytest.

Compare the expected messages with the old server's behaviour, then keep it as a regression test.
"""

from pathlib import Path

{imports}from sipherd.testing import PolicyKit

SETTINGS = Path(__file__).parent / "sipherd.toml"


def kit() -> PolicyKit:
    policy = PolicyKit({options})
    policy.register({phone}, {contact})
    return policy


def send(kit: PolicyKit, method: str, uri: str, **more: object) -> list[str]:
    """Return the messages sent in reaction to a request, except 100 Trying."""
    sent = kit.request(method, uri, **more)
    return [str(message) for message in sent if "100 Trying" not in message.line]
'''


def make_placeholder_gateways(policy: str, settings: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return a dummy gateway for each gateway set that the policy expects from the database.

    The generated tests use these in place of the real gateways.
    """
    names = sorted(set(re.findall(r'b?"((?:dispatcher|load_balancer):[\w.-]+)"', policy)))
    tables = settings.get("gateways", {})
    keeps_uri = {name: tables.get(name.partition(":")[0], {}).get("keep_uri", False) for name in names}
    return {
        name: {"members": {f"gateway-{number}": {"uri": f"sip:192.0.2.{50 + number}"}}}
        | ({"keep_uri": True} if keeps_uri[name] else {})
        for number, name in enumerate(names)
    }


def generate_policy_tests(directory: Path, domain: str, policy: str) -> str:
    """Return the source of test_routing.py for the policy and settings in a directory."""
    from sipherd.testing.policy_kit import PolicyKit  # imports all of the routing code

    users = {"alice": TEST_USER_PASSWORD, "bob": TEST_USER_PASSWORD}
    gateways = make_placeholder_gateways(policy, tomllib.loads((directory / "sipherd.toml").read_text("utf-8")))
    options = "settings=SETTINGS"
    kit_options: dict[str, Any] = {"settings": directory / "sipherd.toml"}
    if ".authorize(" in policy:
        options += f", users={users!r}".replace("'", '"')
        kit_options["users"] = users
    if gateways:
        options += f", gateways={gateways!r}".replace("'", '"')
        kit_options["gateways"] = gateways
    phone, contact = f"sip:bob@{domain}", f"sip:bob@{_PHONE_ADDRESS}"
    tests = []
    for case in _sample_requests(domain):
        with redirect_stderr(StringIO()):  # hide the errors logged for unconverted statements
            kit = PolicyKit(**kit_options)
            kit.register(phone, contact)
            sent = kit.request(case.method, case.uri, **case.request_keyword_arguments)
        lines = [str(item) for item in sent if "100 Trying" not in item.line]
        tests.append(_format_test(case, lines, _explain_failure(kit.log, lines)))
    header = _TEST_FILE_HEADER.format(
        imports="import pytest\n\n" * any("pytest.mark" in item for item in tests),
        options=options,
        phone=quote_python_string(phone),
        contact=quote_python_string(contact),
    )
    return "\n\n".join([header, *tests])


def _explain_failure(log: list[str], lines: list[str]) -> str:
    """Return the reason why a sample request failed with a server error, or "" if it did not fail."""
    if match := re.search(r"NotImplementedError\(?[\"': ]*([\w./-]+:\d+)", " ".join(log)):
        return f"{match[1]} is not converted: see convert.txt"
    if any(line.split()[1] == "500" for line in lines):
        return "gets 500: does the kit lack a database row, host name or web service?"
    return ""


def _format_test(case: _SampleRequest, lines: list[str], failure: str) -> str:
    """Return the source of a generated test that sends a sample request and expects the output
    `lines`. If `failure` gives a reason, the test is marked xfail.
    """
    extra_arguments = "".join(f", {name}={value!r}" for name, value in case.request_keyword_arguments.items())
    arguments = f"{case.method!r}, {case.uri!r}{extra_arguments}".replace("'", '"')
    out = [f"def test_{case.test_name}() -> None:"]
    out += wrap_statement(f"sent = send(kit(), {arguments})", 1)
    if failure:
        out[:0] = [f"@pytest.mark.xfail(reason={quote_python_string(failure)})"]
        out += ['    assert not any(" 500 " in line for line in sent)']
    elif lines:
        expected = (f"        {quote_python_string(line)}," for line in lines)
        out += ["    assert sent == [", *expected, "    ]"]
    else:
        out += ["    assert sent == []"]
    return "\n".join([*out, ""])
