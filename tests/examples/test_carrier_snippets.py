"""Each snippet of the manual that routes to the set `carriers` fails over as docs/gateways.md says."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

import pytest

from sipherd.testing import PolicyKit

DOCS = Path(__file__).resolve().parents[2] / "docs"
MEMBERS = {"north": {"uri": "sip:192.0.2.50"}, "south": {"uri": "sip:192.0.2.51"}}
CARRIERS = {
    "carriers": {"order": "listed", "ringing_within": 6, "members": MEMBERS},
    "routed": {"table": "dr_gateways", "ringing_within": 6},
}
TO_CARRIERS = re.compile(r'relay_to\(("carriers"|request\.routes|routes|gateway|carrier)')
# These depend on the caller, a database or a table, or send the call to one gateway on purpose.
NO_PLAIN_ROUTING = re.compile(r"if request\.|sql_query|budget=|mark_down")
HANDLER = (
    'import sipherd\n@sipherd.on_request("INVITE")\nasync def call(request):\n    user = await request.authorize()\n'
)
# The first carrier's responses, and whether the second carrier must then get the call.
FAULTS = [((), True), ((502,), True), ((503,), True), ((100,), True), ((603,), False), ((180, 500), False)]


def find_snippets():
    for page in (DOCS / name for name in ("gateways.md", "trunking.md", "routing-rules.md", "reference/policy-api.md")):
        for text in re.findall(r"(?ms)^```(?:python|text)\n(.*?)^```", page.read_text()):
            if TO_CARRIERS.search(text) and not NO_PLAIN_ROUTING.search(text):
                yield pytest.param(text, id=f"{page.stem}: {text.splitlines()[0][:50]}")


def start_call(tmp_path, snippet):
    is_whole = "@sipherd.on_request" in snippet
    (tmp_path / "routing.py").write_text(snippet if is_whole else HANDLER + textwrap.indent(snippet, "    "))
    options = {"gateways": CARRIERS, "routes": {"": [*MEMBERS]}, "profiles": ["caller"]}
    kit = PolicyKit(tmp_path / "routing.py", users={"alice": "secret"}, **options)
    return kit, kit.request("INVITE", "sip:+4989123456@example.com", password="secret")[-1]


@pytest.mark.parametrize("snippet", [*find_snippets()])
def test_snippet_fails_over_exactly_when_it_should(tmp_path, snippet):
    for responses, fails_over in FAULTS:
        kit, invite = start_call(tmp_path, snippet)
        assert invite.destination == "192.0.2.50:5060", kit.log
        sent = [each for status in responses for each in kit.answer(invite, status)] + kit.advance(7)
        assert any(each.destination == "192.0.2.51:5060" for each in sent) == fails_over, responses


def test_each_carrier_gets_its_own_caller_id_and_headers(tmp_path):
    (snippet,) = (each.values[0] for each in find_snippets() if "CALLER_IDS" in each.values[0])
    kit, north = start_call(tmp_path, snippet)
    south = kit.answer(north, 503)[-1]
    for invite, number, account in ((north, "+493011", "4711"), (south, "03011", None)):
        assert all(f"sip:{number}@" in invite.header(name) for name in ("From", "P-Asserted-Identity"))
        assert invite.header("X-Account") == account
