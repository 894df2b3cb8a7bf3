"""Tests that a policy error fails only the request being handled."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import sipherd
from proxy.core.policy_errors import (
    MAX_TRACEBACK_CHARACTERS,
    PolicyErrorCounter,
    policy_error_location,
    should_log_nth_error,
)
from proxy.features.gateways.failover import Gateways
from proxy.features.lookups.sql_query import PolicySqlClient
from proxy.features.policy_tools.ratelimit import Ratelimit
from proxy.features.policy_tools.services import PolicyServices
from proxy.limits.bounds import MAX_DISTINCT_POLICY_ERRORS
from proxy.shm.shared_cluster_state import SharedClusterState
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.bench import raising_policy, with_policy
from tests.support.calls.world import World, address
from tests.support.policy_text import EVERY_REQUEST
from workers.settings.storage import DialogSettings

PHONE = address("192.0.2.1:5060")
INVITE = (
    b"INVITE sip:bob@example.com SIP/2.0\r\nVia: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK1\r\n"
    b"From: <sip:alice@example.com>;tag=1\r\nTo: <sip:bob@example.com>\r\nCall-ID: 1\r\n"
    b"CSeq: 1 INVITE\r\nContent-Length: 0\r\n\r\n"
)


POLICY_BUGS: dict[str, Callable[[sipherd.Request], object]] = {
    "sys.exit": lambda request: sys.exit(3),
    "KeyboardInterrupt": raising_policy(KeyboardInterrupt()),
    "CancelledError": raising_policy(asyncio.CancelledError()),
    "GeneratorExit": raising_policy(GeneratorExit()),
    "StopIteration": raising_policy(StopIteration()),
    "status 99": lambda request: request.reply(99),
    "status 700": lambda request: request.reply(700),
    "line end in a reason": lambda request: request.reply(480, "No\r\nX: y"),
    "text for headers": lambda request: request.reply(480, headers="X: y\r\n"),
    "a NUL in a header line": lambda request: request.reply(480, headers={"X": "y\0"}),
    "text that is none": lambda request: request.reply(480, "\ud800"),
    "line end in a name": lambda request: request.headers.add("X\r\nY", "z"),
    "no name": lambda request: request.headers.add("", "a"),
    "more than a name": lambda request: request.headers.add("X:", "a"),
    "no target": lambda request: request.relay([None]),  # type: ignore[list-item]
    "no URI for a target": lambda request: request.relay(["bob@192.0.2.2"]),
    "one target of two": lambda request: request.relay(
        ["sip:bob@192.0.2.2", None]  # type: ignore[list-item]
    ),
}


@pytest.mark.parametrize("name", POLICY_BUGS)
def test_policy_error_yields_500(tmp_path: Path, name: str) -> None:
    async def policy(request: sipherd.Request) -> None:
        POLICY_BUGS[name](request)
        request.reply(200)

    world = World(tmp_path, policy=policy)
    (response,) = world.deliver(INVITE, PHONE)
    assert response.message.status == 500
    assert world.count("sipherd:policy_errors") == 1


UNAWAITED = {
    "authorize": "if request.authorize() is not None:\n        request.save()",
    "authorize, kept": "user = request.authorize()\n    if user:\n        request.save()",
    "authorize, at the end": "user = request.authorize()",
    "is_allowed": "if is_allowed(request):\n        request.save()",
    "alias_lookup": "if request.alias_lookup():\n        request.save()",
    "relay_to": "if request.relay_to('carriers'):\n        request.save()",
    "follow_redirect": "request.follow_redirect(request.relay([]))\n    request.save()",
    "sleep, before an answer": "request.sleep(1)\n    request.reply(200)",
    "sleep": "request.sleep(1)\n    request.save()",
    "http_get": "if request.http_get('http://x/'):\n        request.save()",
    "http_get, kept": "answer = request.http_get('http://x/')\n    answer is not None",
    "http_get, beside another": "await is_allowed(request)\n    request.http_get('http://x/')",
    "sql_query": "if request.sql_query('SELECT 1').ok:\n        request.save()",
    "sql_query, lost": "request.sql_query('SELECT 1')\n    request.save()",
    "authorize, before an answer": "user = request.authorize()\n    request.reply(200)",
    "authorize, before a relay": ("user = request.authorize()\n    request.relay('sip:192.0.2.9')"),
}


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("name", UNAWAITED)
def test_missing_await_is_a_policy_error(tmp_path: Path, name: str) -> None:
    """An unawaited `authorize()` is truthy and would accept every request."""
    kit = authenticating_kit(tmp_path, UNAWAITED[name])
    (response,) = kit.request("REGISTER", "sip:example.com", headers={"Contact": "<sip:a@192.0.2.1>"})
    assert response.line == "500 Server Internal Error"
    assert kit.count("sipherd:policy_errors") == 1
    (log_line,) = [line for line in kit.log if line.startswith("policy failed")]
    assert f"missing await for {name.partition(',')[0]}()" in log_line
    assert kit.count("registrar:accepted_regs") == 0


def authenticating_kit(directory: Path, body: str) -> PolicyKit:
    script = directory / "routing.py"
    script.write_text(f"async def is_allowed(request):\n    return False\n{EVERY_REQUEST}    {body}\n")
    gateways = {"carriers": {"members": {"north": {"uri": "sip:192.0.2.50"}}}}
    return PolicyKit(script, users={"alice": "secret"}, gateways=gateways)


@pytest.mark.parametrize(("password", "status"), [("secret", 200), ("wrong", 401)])
def test_lookup_may_be_started_before_it_is_awaited(tmp_path: Path, password: str, status: int) -> None:
    """An unauthenticated request is rejected before the lookup is awaited, which is no error."""
    body = (
        "asked = request.http_get('http://x/')\n    if await request.authorize() is None:\n"
        "        return\n    assert (await asked).status == 204\n    request.save()"
    )
    kit = authenticating_kit(tmp_path, body)
    kit.web.answers["http://x/"] = (204, b"")
    contact = {"Contact": "<sip:alice@192.0.2.1>"}
    aor = "sip:alice@example.com"
    sent = kit.request("REGISTER", "sip:example.com", to=aor, headers=contact, password=password)
    assert sent[-1].message.status == status
    assert not [line for line in kit.log if line.startswith("policy failed")]


INVALID_CALLS = {
    "request.hide_topology(call_id='a b')": "b'a b' is not a valid Call-ID prefix",
    "await request.http_get('ftp://192.0.2.80/')": "is not an http or https URL",
    "request.add_path()": "Path can be added only to a REGISTER",
    "request.count('calls', -1)": "a counter can only increase",
    "await request.relay_to(request.routes('030'), resource='x')": "resource cannot be used",
    "await request.transfer()": "transfer() needs an in-dialog REFER",
    "await request.transfer(notify='all')": "notify must be progress or result or never",
    "await request.transfer(music='moh')": "music must be a SIP URI or 'hold', not b'moh'",
    "request.park('700', timeout=0)": "the parking time must be 1 to 86400 seconds",
    "request.park('700', timeout=86_401)": "the parking time must be 1 to 86400 seconds",
    "request.park('700', recall_to='bob')": "b'bob' is not a SIP URI",
    "request.park('700', music='moh')": "b'moh' is not a SIP URI",
    "request.redirect_on_hang_up('tel:1')": "b'tel:1' is not a SIP URI",
    "request.relay(); request.anchor_media()": ("anchor_media() must be called before the first relay()"),
    "request.anchor_media(networks=('in',))": "networks must be two interface names",
    "request.anchor_media(codecs='PCMA')": "codecs must be a sequence of names",
    "request.anchor_media(caller='jabber')": "a media profile must be one of",
    "request.log('called', level='loud')": ("level must be one of debug, info, warning, error, not loud"),
    "await request.send_request('INVITE', 'sip:bob@192.0.2.2')": "a policy cannot originate INVITE",
    "sipherd.Target('sip:192.0.2.8', next_hop='pbx.example:5060')": "a next hop must start with",
    "request.challenge()": "challenge() needs [auth] enabled = true",
    "await request.authorize()": "authorize() needs [auth] enabled = true",
}
DISABLED_FEATURE_CALLS = {
    "await request.sql_query('SELECT 1')": "this node has no databases",
    "await request.sql_execute('DELETE FROM calls')": "this node has no databases",
    "request.rate_limit('calls', 1)": "this node has no pipes",
    "request.ban('192.0.2.9', 60)": "ban() needs [flood] enabled = true",
    "request.count('calls')": "this node has no custom counters",
    "request.profile_size('caller')": "[dialog] is not enabled",
    "await request.transfer()": "transfer() needs [dialog] enabled = true",
    "request.park('700')": "park(), unpark() and redirect_on_hang_up() need [dialog] enabled = true",
    "await request.unpark('700', other_domains=True)": "need [dialog] enabled = true",
    "request.redirect_on_hang_up('sip:1@x')": "need [dialog] enabled = true",
    "await request.relay_to('carriers')": "this node has no gateways",
    "request.routes('030')": "no [gateways] set has table",
}


def kit_with_failing_call(directory: Path, call: str, **options: Any) -> PolicyKit:
    return with_policy(directory, f"{call}\nrequest.reply(299)", **options)


@pytest.mark.parametrize("call", INVALID_CALLS)
def test_invalid_api_call_is_explained_in_log(tmp_path: Path, call: str) -> None:
    gateways = {"carriers": {"members": {"north": {"uri": "sip:192.0.2.50"}}}}
    kit = kit_with_failing_call(tmp_path, call, profiles=[], gateways=gateways, routes={"030": ["north"]})
    assert kit.request("INVITE", "sip:bob@192.0.2.2")[-1].message.status == 500
    assert INVALID_CALLS[call] in kit.log[-1].replace("\\'", "'")


def test_unknown_sharing_tag_is_an_error(tmp_path: Path) -> None:
    async def policy(request: sipherd.Request) -> None:
        request.create_dialog(tag="vip")

    dialogs = DialogSettings(enabled=True)
    world = World(tmp_path, policy, dialogs=dialogs, cluster=SharedClusterState.create(None, 1))
    world.deliver(INVITE, PHONE)
    assert "[cluster] tags has no vip" in str(world.log.events)


@pytest.mark.parametrize("call", DISABLED_FEATURE_CALLS)
def test_use_of_disabled_feature_is_explained_in_log(tmp_path: Path, call: str) -> None:
    kit = kit_with_failing_call(tmp_path, call)
    worker = kit.world.worker
    worker.features[PolicySqlClient] = worker.features[Ratelimit] = worker.features[Gateways] = None
    worker.features[PolicyServices].bans = worker.features[PolicyServices].custom_counters = None
    assert kit.request("INVITE", "sip:bob@192.0.2.2")[-1].message.status == 500
    assert DISABLED_FEATURE_CALLS[call] in kit.log[-1]


def test_distinct_errors_beyond_limit_share_one_counter() -> None:
    faults = PolicyErrorCounter()
    kinds = [type(f"Error{number}", (Exception,), {}) for number in range(MAX_DISTINCT_POLICY_ERRORS + 9)]
    assert [faults.record_error(kind())[0] for kind in kinds] == [1] * MAX_DISTINCT_POLICY_ERRORS + [*range(1, 10)]
    assert len(faults.count_by_signature) == MAX_DISTINCT_POLICY_ERRORS + 1
    assert faults.record_error(kinds[0]())[0] == 2, "a known error keeps its own counter"


def test_repeated_error_is_logged_at_powers_of_ten() -> None:
    assert [times for times in range(1, 2_001) if should_log_nth_error(times)] == [1, 10, 100, 1_000]


DEEP_STACK_POLICY = """
def down(depth, which, held):
    if depth:
        down(depth - 1, which, held)
    if which:
        raise KeyError
    raise KeyError
"""


def test_error_is_identified_and_logged_by_its_last_frames() -> None:
    """The call depth does not matter, and the locals of the frames are released."""
    script, names = "x" * 900, {"__name__": "proxy_rules"}
    exec(compile(DEEP_STACK_POLICY, script, "exec"), names)
    faults, reports = PolicyErrorCounter(), []
    for depth, variant in ((20, 0), (30, 0), (20, 1)):
        with pytest.raises(KeyError) as raised:
            names["down"](depth, variant, "much")
        reports.append((*faults.record_error(raised.value), policy_error_location(raised.value)))
        assert raised.traceback[-1].locals == {}
    summaries = [(times, len(trace), trace[-16:], location) for times, trace, location in reports]
    assert summaries == [
        (1, MAX_TRACEBACK_CHARACTERS, "line 7, in down\n", f"{script}:7"),
        (2, 0, "", f"{script}:7"),
        (1, MAX_TRACEBACK_CHARACTERS, "line 6, in down\n", f"{script}:6"),
    ]


def test_all_unawaited_calls_are_named_in_log(tmp_path):
    kit = authenticating_kit(tmp_path, "request.sleep(1); request.http_get('http://192.0.2.80/')")
    kit.request("OPTIONS", "sip:example.com")
    assert "missing await for sleep(), http_get()" in kit.log[-1]
