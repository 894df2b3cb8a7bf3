"""The documentation matches the program: settings, commands, statistics, events, examples."""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
import tomllib
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.features.policy_tools.ratelimit import Ratelimit, RateLimitPipeConfig
from proxy.limits import counters
from proxy.sip.message import Message
from sipherd.testing.fake_worker import Sent
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.world import World, address
from tests.support.markdown import anchors, read_section_blocks
from tests.support.streams.pki import certificate
from workers.control.statistics import COMPUTED_STATISTICS
from workers.policy.policy_script import load_policy
from workers.runtime.child import ExitCode
from workers.settings.sections import Config
from workers.settings.value_types import SettingsSection
from workers.supervisor import signals

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"
OPERATE = (DOCS / "operate.md").read_text()
TROUBLE = (DOCS / "trouble.md").read_text()
POLICY = (DOCS / "policy.md").read_text()


# -- generated text -------------------------------------------------------------------------------


def test_generated_documentation_is_up_to_date():
    done = subprocess.run([sys.executable, "-m", "docgen", "--check"], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


# -- configuration --------------------------------------------------------------------------------


def sections() -> Iterator[tuple[str, type[SettingsSection]]]:
    """Yield the name and model of each configuration section."""
    for name, field in Config.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, SettingsSection):
            yield name, field.annotation


def test_settings_mentioned_in_docs_exist():
    text = "\n".join(path.read_text() for path in [ROOT / "README.md", *DOCS.glob("*.md")])
    known = {section: set(model.model_fields) for section, model in sections()}
    for section, key in re.findall(r"`\[(\w+)\] (\w+)`", text):
        assert key in known[section], f"[{section}] {key}"


def test_pages_named_in_messages_and_shipped_files_exist():
    sources = [path for name in ("proxy", "sipherd", "workers") for path in ROOT.glob(f"{name}/**/*.py")]
    shipped = [path for path in ROOT.glob("conf/**/*") if path.is_file()]
    text = "\n".join(path.read_text(errors="replace") for path in (*sources, *shipped) if path.suffix != ".pyc")
    named = set(re.findall(r"\b((?:docs|proxy|sipherd(?!/share|/docs)|workers)/[\w/-]+\.md)(?:#([\w-]+))?", text))
    assert len(named) > 50
    for page, anchor in named:
        assert (ROOT / page).is_file(), page
        assert not anchor or anchor in anchors(ROOT / page), f"{page}#{anchor}"


def test_rtpengine_is_installed_without_its_recommended_packages():
    """They depend on rpcbind, which then listens on all addresses."""
    files = [ROOT / "README.md", *DOCS.glob("*.md"), *ROOT.glob("sipherd/cluster_setup/*.py")]
    commands = [
        each for path in files for each in re.findall(r"apt(?:-get)? install[^`\n]*rtpengine", path.read_text())
    ]
    assert commands
    assert [each for each in commands if "--no-install-recommends" not in each] == []


def blocks() -> list[tuple[str, str]]:
    """Return (page, text) for each non-Python code block in the documentation."""
    found = []
    for path in sorted(DOCS.glob("*.md")):
        if path.stem == "provider":  # covered by tests/process/test_provider.py
            continue
        text = re.sub(r"^```python\n.*?^```", "", path.read_text(), flags=re.MULTILINE | re.DOTALL)
        fenced = re.findall(r"^```\w*\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
        indented = re.findall(r"(?:^ {4}.*\n)+", text, re.MULTILINE)
        found += [(path.stem, textwrap.dedent(each)) for each in fenced + indented]
    return found


SETTINGS = [(page, each) for page, each in blocks() if re.match(r"\[[\w.]+\]\n", each)]
# The output of `sipherd explain` quotes lines of a policy.
SNIPPETS = [
    (page, each) for page, each in blocks() if re.search(r"\brequest\.\w+\(", each) and not each.startswith("Call:")
]


@pytest.mark.parametrize(("page", "text"), SETTINGS)
def test_every_settings_example_is_valid(page, text, tmp_path):
    certificate(tmp_path, "sip.example.com", stem="tls")
    for key in ("AuthKey_ABC123DEFG.p8", "service-account.json", "routing.py"):
        (tmp_path / key).touch()
    for secret in re.findall(r'"file:([\w.]+)"', text):
        (tmp_path / secret).write_text("1" if secret == "node.id" else secret * 2)
    (tmp_path / "webhook.secret").write_text("whsec_" + "x" * 32)
    text = text.replace("the public key of node 2", "x" * 40).replace('"eth0:', '"lo:')
    text = text.replace("file:/etc/sipherd/database", "mysql://sipherd:x@192.0.2.1/opensips")
    Config.model_validate(tomllib.loads(text), context={"folder": tmp_path})


@pytest.mark.parametrize(("page", "text"), [each for each in SNIPPETS if "PolicyKit" not in each[1]])
def test_every_policy_snippet_runs(page, text, tmp_path):
    """Each snippet is wrapped in a full script and run for a call to a gateway number."""
    script = tmp_path / "routing.py"
    script.write_text(
        "import sipherd, types\n@sipherd.on_request()\nasync def handle(request):\n"
        "    user = types.SimpleNamespace(aor='alice@example.com')\n"
        + textwrap.indent(text, "    ")
        + "    request.relay(request.lookup())  # does nothing if the call is already answered\n"
    )
    gateways = {"carriers": {"members": {"north": {"uri": "sip:192.0.2.50"}}}}
    kit = PolicyKit(script, profiles=["caller"], gateways=gateways, routes={"": ["north"]})
    pipes = {"carrier": RateLimitPipeConfig(300, 0)}
    kit.world.worker.features[Ratelimit] = Ratelimit(kit.world.rate_limit_table, pipes, "TAILDROP", kit.world.counters)
    kit.register("sip:0301234@example.com", "sip:0301234@192.0.2.2:5060")
    *_, invite = kit.request("INVITE", "sip:0301234@example.com")
    assert invite.line.startswith("INVITE")
    *_, answer = kit.answer(invite, 200)
    assert answer.line.startswith("200")
    assert kit.log == []


# -- operate.md, trouble.md -----------------------------------------------------------------------


def test_every_signal_is_documented():
    table = OPERATE.partition("## Signals")[2].partition("## ")[0]
    for number in signals.STOP_SIGNALS | signals.IMMEDIATE_STOP_SIGNALS | signals.UPGRADE_SIGNALS:
        assert re.search(rf"\b{number.name.removeprefix('SIG')}\b", table), number.name


def test_every_exit_status_is_documented():
    for code in ExitCode:
        words = code.name.lower().replace("_", " ")
        assert re.search(rf"^\| {code.value} \|.*\b{words}\b", OPERATE, re.MULTILINE), code


def test_statistics_mentioned_in_docs_exist():
    for path in [ROOT / "SECURITY.md", ROOT / "README.md", *DOCS.glob("*.md")]:
        for name in re.findall(r"`((?:core|sl|tm|usrloc|registrar|sipherd):\w[\w-]*)`", path.read_text()):
            assert name in counters.COUNTER_NAMES or name in COMPUTED_STATISTICS, f"{path.name}: {name}"


def test_log_events_in_troubleshooting_guide_exist():
    explained = re.findall(r"^- (`.*?`): ", TROUBLE, re.MULTILINE)
    named = {event for line in explained for event in re.findall(r"`(.*?)`", line)}
    assert len(named) > 10
    sources = [path for name in ("proxy", "sipherd", "workers") for path in ROOT.glob(f"{name}/**/*.py")]
    code = "".join(path.read_text() for path in sources)
    assert not [event for event in named if f'"{event}"' not in code]


def test_rules_cited_in_code_are_listed_in_architecture_and_stated_on_the_linked_page():
    written = set()
    for page, listed in re.findall(r"(?m)^\| \[.*?\]\((\S+)#rules\) \|(.*)", (ROOT / "ARCHITECTURE.md").read_text()):
        stated = re.findall(r"(?m)^\*\*(R\d+) ", (ROOT / page).read_text())
        assert re.findall(r"\*\*(R\d+)\*\*", listed) == stated, page
        written.update(stated)
    sources = [path for name in ("proxy", "sipherd", "workers") for path in ROOT.glob(f"{name}/**/*.py*")]
    texts = [path.read_text() for path in sources if path.suffix in {".py", ".pyx", ".pxd"}]
    named = {rule for text in texts for rule in re.findall(r"\bR[1-9]\d?\b", text)}
    assert named
    assert named <= written


# -- policy.md ------------------------------------------------------------------------------------


EXAMPLES = re.findall(r"^```python\n(.*?)^```", POLICY, re.MULTILINE | re.DOTALL)
EXAMPLES += [
    read_section_blocks("recipes.md")[heading]["python"]
    for heading in ("Rewrite numbers, headers and responses", "Route by an HTTP lookup")
]
SMALLEST, VOICEMAIL, HEADERS, WEB = 0, 1, -2, -1
KIT_EXAMPLE = re.findall(r"^```py\n(.*?)^```", POLICY, re.MULTILINE | re.DOTALL)[-1]


class Harness:
    """Two phones and a proxy that runs an example from policy.md."""

    def __init__(self, directory: Path, example: int) -> None:
        script = directory / "routing.py"
        script.write_text(EXAMPLES[example])
        self.world = World(directory, load_policy(script))
        self.alice = ScriptedPhone("alice", address("192.0.2.1:5060"))
        self.bob = ScriptedPhone("bob", address("192.0.2.2:5060"))

    def register(self) -> None:
        """Register both phones."""
        for phone in (self.alice, self.bob):
            assert self.send(phone, phone.register()) == [f"{phone.at.hostport.decode()} 200"]

    def call(self, user: str, **options: str) -> list[str]:
        """Send an INVITE from Alice and return a summary of what the proxy sent."""
        return self.send(self.alice, self.alice.request("INVITE", f"sip:{user}@example.com", **options))

    def send(self, phone: ScriptedPhone, data: bytes) -> list[str]:
        """Deliver a phone's datagram and return "address start-line" for each message sent."""
        sent = self.world.deliver(data, phone.at)
        if phone is not self.bob:
            self.bob.received += [one.message for one in sent if one.to == self.bob.at]
        return [f"{one.to.hostport.decode()} {line_of(one.message)}" for one in sent]


def line_of(message: Message) -> str:
    """Return a request's method and Request-URI, or a response's status."""
    if message.is_request:
        return f"{message.method} {message.request_uri.decode()}"
    return str(message.status)


@pytest.mark.parametrize("example", range(len(EXAMPLES)))
def test_examples_load(example, tmp_path):
    script = tmp_path / "routing.py"
    script.write_text(EXAMPLES[example])
    load_policy(script)


def test_voicemail_example_forwards_busy_and_unknown_users(tmp_path):
    harness = Harness(tmp_path, VOICEMAIL)
    harness.register()
    assert harness.call("bob") == ["192.0.2.1:5060 100", "192.0.2.2:5060 INVITE sip:bob@192.0.2.2:5060"]
    assert "192.0.2.20:5060 INVITE sip:voicemail@192.0.2.20:5060" in harness.send(
        harness.bob, harness.bob.reply(486, "INVITE")
    )
    assert harness.call("nobody")[1:] == ["192.0.2.20:5060 INVITE sip:voicemail@192.0.2.20:5060"]


def test_cancelled_call_does_not_go_to_voicemail(tmp_path):
    harness = Harness(tmp_path, VOICEMAIL)
    harness.register()
    harness.call("bob")
    harness.send(harness.bob, harness.bob.reply(180, "INVITE"))
    harness.send(harness.alice, harness.alice.cancel())
    ended = harness.send(harness.bob, harness.bob.reply(487, "INVITE"))
    assert "192.0.2.1:5060 487" in ended
    assert not [line for line in ended if "voicemail" in line]


def test_minimal_example_routes_calls(tmp_path):
    harness = Harness(tmp_path, SMALLEST)
    harness.register()
    assert harness.call("bob")[1:] == ["192.0.2.2:5060 INVITE sip:bob@192.0.2.2:5060"]
    assert harness.call("nobody")[-1:] == ["192.0.2.1:5060 480"]


def kit_of(directory: Path, example: int) -> PolicyKit:
    script = directory / "routing.py"
    script.write_text(EXAMPLES[example])
    return PolicyKit(script, users={"alice": "secret"})


def texts(sent: list[Sent]) -> list[str]:
    return [str(datagram) for datagram in sent]


def test_header_example_rewrites_headers(tmp_path):
    kit = kit_of(tmp_path, HEADERS)
    headers = {"User-Agent": "x", "P-Asserted-Identity": "<sip:me@example.com>"}
    _, invite = kit.request("INVITE", "sip:0301234@example.com", headers=headers, password="secret")
    assert str(invite) == "192.0.2.50:5060 INVITE sip:+49301234@192.0.2.50:5060"
    assert invite.header("User-Agent") is None
    assert invite.header("P-Asserted-Identity") == "<sip:+4930123456@example.com>"
    assert (invite.header("From") or "").startswith('"Example Ltd" <sip:+4930123456@example.com>')
    assert kit.answer(invite, 183) == []
    (up,) = kit.answer(invite, 200, headers={"Server": "x"})
    assert up.header("Server") is None
    assert (up.header("From") or "").startswith("<sip:alice@example.com>")


@pytest.mark.parametrize("dialled", ["0044201234", "+44201234"])
def test_header_example_keeps_a_foreign_country_code(tmp_path, dialled):
    invite = kit_of(tmp_path, HEADERS).request("INVITE", f"sip:{dialled}@example.com", password="secret")[-1]
    assert invite.line.startswith("INVITE sip:+44201234@")


def test_start_example_loads_a_large_table_after_an_outage(tmp_path):
    kit = kit_of(tmp_path, next(number for number, text in enumerate(EXAMPLES) if "on_start" in text))
    kit.database.script("CREATE TABLE caller_names (number TEXT, name TEXT)")
    rows = [(str(number), f"Caller {number}") for number in range(1000, 1450)]
    kit.database.connection.executemany("INSERT INTO caller_names VALUES (?, ?)", rows)
    kit.database.away = True
    kit.advance(1)
    kit.database.away = False
    kit.advance(10)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    kit.add_address(1, "192.0.2.50")
    for number, name in (rows[0], rows[200], rows[-1]):
        options = {"caller": f"sip:{number}@example.org", "source": "192.0.2.50:5060"}
        invite = kit.request("INVITE", "sip:bob@example.com", **options)[-1]
        assert invite.header("From").startswith(f'"{name}" ')


def test_http_example_routes_by_lookup_result(tmp_path):
    kit = kit_of(tmp_path, WEB)
    url = "http://192.0.2.80/route?number=4930"
    kit.web.answers[url + "1"] = (200, b'{"gateway": "192.0.2.77:5060"}')
    kit.web.answers[url + "2"] = (404, b"")
    kit.web.answers[url + "3"] = (200, b"no JSON")
    call = partial(kit.request, "INVITE", password="secret")
    assert texts(call("sip:+49301@example.com"))[-1].startswith("192.0.2.77:5060 ")
    assert texts(call("sip:+49302@example.com"))[-1].endswith("404 Not Found")
    for number in "34":
        sent = texts(call(f"sip:+4930{number}@example.com"))
        assert sent[-1].startswith("192.0.2.50:5060 INVITE"), number
    assert kit.log == []


def test_policy_kit_example_passes(tmp_path, monkeypatch):
    (tmp_path / "routing.py").write_text(EXAMPLES[VOICEMAIL])
    monkeypatch.chdir(tmp_path)
    found: dict[str, object] = {"__name__": "test_routing"}
    exec(compile(KIT_EXAMPLE, "test_routing.py", "exec"), found)
    tests = [value for name, value in found.items() if name.startswith("test_")]
    assert tests
    for test in tests:
        assert callable(test)
        test()
