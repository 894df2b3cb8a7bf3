"""Generates test_routing.py by running sample requests through the converted policy."""

from __future__ import annotations

import re
import tomllib
from contextlib import redirect_stderr
from io import StringIO
from pathlib import Path
from typing import Any, Final, NamedTuple

from workers.convert.code import quote_python_string
from workers.convert.layout import wrap_statement

PASSWORD: Final = "secret"
PHONE: Final = "192.0.2.2:5060"


class SampleRequest(NamedTuple):
    """A sample request and the name of the test generated for it."""

    test_name: str
    method: str
    uri: str
    extra_arguments: dict[str, Any]


def _sample_requests(domain: str) -> list[SampleRequest]:
    """Return the sample requests, which cover the decisions that most scripts make."""
    alice = {"caller": f"sip:alice@{domain}", "password": PASSWORD}
    eve = {"caller": "sip:eve@example.net", "source": "198.51.100.9:5060"}
    scanner = {**eve, "headers": {"User-Agent": "friendly-scanner"}}
    routed = {**eve, "headers": {"Route": "<sip:192.0.2.66;lr>"}}
    return [
        SampleRequest("a_keep_alive", "OPTIONS", f"sip:{domain}", alice),
        SampleRequest(
            "a_phone_registers", "REGISTER", f"sip:{domain}", {**alice, "to": alice["caller"]}
        ),
        SampleRequest("a_call_to_a_phone", "INVITE", f"sip:bob@{domain}", alice),
        SampleRequest("a_call_to_nobody", "INVITE", f"sip:nobody@{domain}", alice),
        SampleRequest("a_call_to_a_number", "INVITE", f"sip:0049301234567@{domain}", alice),
        SampleRequest("a_message", "MESSAGE", f"sip:bob@{domain}", alice),
        SampleRequest("a_call_from_outside", "INVITE", f"sip:bob@{domain}", eve),
        SampleRequest("a_stranger_who_calls_elsewhere", "INVITE", "sip:x@example.org", eve),
        SampleRequest(
            "a_stranger_who_names_the_next_server", "INVITE", f"sip:bob@{domain}", routed
        ),
        SampleRequest("a_scanner", "INVITE", f"sip:100@{domain}", scanner),
    ]


TEST_FILE_HEADER: Final = '''"""Records how routing.py handles some requests. Run it with pytest.

Compare the expected messages with the old server's behaviour, then keep it as a regression test.
"""

from pathlib import Path

from workers.policy_kit import PolicyKit

SETTINGS = Path(__file__).parent / "sipherd.toml"


def kit() -> PolicyKit:
    made = PolicyKit({options})
    made.register({phone}, {contact})
    return made


def told(kit: PolicyKit, method: str, uri: str, **more: object) -> list[str]:
    """Return the messages sent in reaction to a request, except 100 Trying."""
    sent = kit.request(method, uri, **more)
    return [str(each) for each in sent if "100 Trying" not in each.line]
'''


def make_placeholder_gateways(policy: str, settings: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return a dummy gateway for each gateway set that the policy expects from the database.

    The generated tests use these in place of the real gateways.
    """
    names = sorted(set(re.findall(r'b?"((?:dispatcher|load_balancer):[\w.-]+)"', policy)))
    tables = settings.get("gateways", {})
    kept = {name: tables.get(name.partition(":")[0], {}).get("keep_uri", False) for name in names}
    return {
        name: {"members": {f"gateway-{number}": {"uri": f"sip:192.0.2.{50 + number}"}}}
        | ({"keep_uri": True} if kept[name] else {})
        for number, name in enumerate(names)
    }


def generate_policy_tests(folder: Path, domain: str, policy: str) -> str:
    """Return the source of test_routing.py for the policy and settings in a directory."""
    from workers.policy_kit import PolicyKit  # imports all of the routing code

    users = {"alice": PASSWORD, "bob": PASSWORD}
    gateways = make_placeholder_gateways(
        policy, tomllib.loads((folder / "sipherd.toml").read_text("utf-8"))
    )
    options = "settings=SETTINGS"
    given: dict[str, Any] = {"settings": folder / "sipherd.toml"}
    if ".authorize(" in policy:
        options += f", users={users!r}".replace("'", '"')
        given["users"] = users
    if gateways:
        options += f", gateways={gateways!r}".replace("'", '"')
        given["gateways"] = gateways
    phone, contact = f"sip:bob@{domain}", f"sip:bob@{PHONE}"
    text = TEST_FILE_HEADER.replace("{options}", options).replace(
        "{phone}", quote_python_string(phone)
    )
    out = [text.replace("{contact}", quote_python_string(contact))]
    for case in _sample_requests(domain):
        with redirect_stderr(StringIO()):  # hide the errors logged for unconverted statements
            kit = PolicyKit(**given)
            kit.register(phone, contact)
            sent = kit.request(case.method, case.uri, **case.extra_arguments)
        lines = [str(each) for each in sent if "100 Trying" not in each.line]
        out.append(_format_test(case, lines, _unconverted_location(kit.log)))
    return "\n\n".join(out)


def _unconverted_location(log: list[str]) -> str:
    """Return the file and line of the unconverted script statement that a sample request hit.

    It is extracted from the policy's log. Return "" if the request hit no such statement.
    """
    found = re.search(r"NotImplementedError\(?[\"': ]*([\w./-]+:\d+)", " ".join(log))
    return found[1] if found else ""


def _format_test(case: SampleRequest, lines: list[str], left_open: str) -> str:
    more = "".join(f", {name}={value!r}" for name, value in case.extra_arguments.items()).replace(
        "'", '"'
    )
    expected = "".join(f"        {quote_python_string(line)},\n" for line in lines)
    note = f"    # {left_open} is not converted: see convert.txt\n" if left_open else ""
    asked = (
        f"sent = told(kit(), {quote_python_string(case.method)}, "
        f"{quote_python_string(case.uri)}{more})"
    )
    return (
        f"def test_{case.test_name}() -> None:\n{note}" + "\n".join(wrap_statement(asked, 1)) + "\n"
        f"    assert sent == [{chr(10) + expected + '    ' if expected else ''}]\n"
    )
