"""Shared helpers for routing tests: request builders and test nodes."""

from __future__ import annotations

import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import sipherd
from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.api.background_task import PolicyBackgroundTask
from proxy.api.public.server import create_public_server_api
from proxy.api.public.values import to_public_target
from proxy.core.async_operations import AsyncOperation, RunningAsyncOperations
from proxy.core.forwarding import ForwardingState
from proxy.dialog.encoding.decoded import DialogRecord, decode_dialog_record
from proxy.limits.bounds import MAX_PENDING_POLICY_LOOKUPS
from proxy.limits.overload import (
    REQUEST_KIND_NEW_INVITE,
    REQUEST_KIND_NEW_REGISTER,
    REQUEST_KIND_OPTIONS,
    REQUEST_KIND_OTHER,
    REQUEST_KIND_REGISTER_REFRESH,
    OverloadRules,
)
from proxy.registrar.lookup import Target, lookup, target_for
from proxy.sip.message import Message, parse
from sipherd.testing.fake_worker import FakeWorker
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.world import World, address
from tests.support.policy_text import EVERY_REQUEST

CALLER = address("192.0.2.1:5060")


def with_policy(directory: Path, body: str, more: str = "", **options: Any) -> PolicyKit:
    """Return a `PolicyKit` whose `on_every_request` handler runs `body`; `more` is appended to the script."""
    script = directory / "routing.py"
    handler = textwrap.indent(textwrap.dedent(body).strip() + "\n", "    ")
    script.write_text(f"{EVERY_REQUEST}{handler}{textwrap.dedent(more)}")
    return PolicyKit(script, **options)


def malformed_target(uri: bytes) -> sipherd.Target:
    """Return a target with a URI that `sipherd.Target` would reject."""
    return to_public_target(target_for(uri))


def server_of(node: FakeWorker) -> sipherd.Server:
    """Return the object that a handler without a request would receive."""
    return create_public_server_api(PolicyBackgroundTask(node.worker))


def request(
    method: str = "INVITE",
    uri: str = "sip:bob@192.0.2.2",
    headers: str = "",
    vias: tuple[str, ...] = ("192.0.2.1;branch=z9hG4bKa",),
    to_tag: str = "",
    max_forwards: str = "70",
) -> Message:
    """Build a request from alice; `headers` holds header lines separated by |."""
    lines = [f"{method} {uri} SIP/2.0"]
    lines += [f"Via: SIP/2.0/UDP {via}" for via in vias]
    lines += [
        "From: <sip:alice@example.com>;tag=a",
        "To: <sip:bob@example.com>" + (f";tag={to_tag}" if to_tag else ""),
        "Call-ID: c1",
        f"CSeq: 1 {method}",
    ]
    if max_forwards:
        lines.append(f"Max-Forwards: {max_forwards}")
    lines += [line for line in headers.split("|") if line]
    return parse("\r\n".join([*lines, "Content-Length: 0", "", ""]).encode())


def forwarding_state_of(world: World, message: Message, listener: int = 0) -> ForwardingState:
    """Return a `ForwardingState` with its top Via already fixed, as the core does before forwarding."""
    forwarding = ForwardingState.__new__(ForwardingState)
    forwarding.init_forwarding_state(world.worker, message, CALLER, listener)
    forwarding.top_via_with_received()
    return forwarding


def world(directory: Path, *listeners: str) -> World:
    """Create a test node with the given listeners, or with the default listener."""
    for number in range(1000):
        path = directory / f"node-{number}"
        if not path.exists():
            path.mkdir()
            return World(path, listeners=listeners) if listeners else World(path)
    raise AssertionError("too many nodes")


def fill_pending_slots(operations: RunningAsyncOperations) -> None:
    """Fill all slots for suspended policies."""
    while operations.count < MAX_PENDING_POLICY_LOOKUPS:
        assert operations.try_add_with_timeout(AsyncOperation(), 300, 0)


def register_target(node: World, contact: str, source: str = "", path: str = "") -> Target:
    """Register `contact` from `source` through `path`, and return the resulting target."""
    phone = ScriptedPhone("bob", address(source or contact.partition("@")[2]))
    headers = f"Supported: path|Path: {path}" if path else ""
    node.deliver(phone.register(contact=f"<{contact}>", headers=headers), phone.at)
    return lookup(node.location, b"bob@example.com", "INVITE", node.worker.wall)[0]


KINDS = (
    REQUEST_KIND_OPTIONS,
    REQUEST_KIND_NEW_REGISTER,
    REQUEST_KIND_NEW_INVITE,
    REQUEST_KIND_OTHER,
    REQUEST_KIND_REGISTER_REFRESH,
)


def overload(world: World, refreshes: bool = True) -> None:
    """Overload a node so that it sheds all new requests, and refreshes too if `refreshes`."""
    shedder = world.worker.load_shedder
    shedder.apply_settings(OverloadRules(target_queue_delay_s=0.0))
    # allows for the decay with an empty queue
    shedder.shed_fraction = (1.0 if refreshes else 0.5) / 0.93
    for _ in range(100):
        for kind in KINDS:
            shedder.decide_admission(kind, 0xFFFFFFFF)
        for _ in range(11):  # as much load as all other kinds together
            shedder.decide_admission(REQUEST_KIND_REGISTER_REFRESH, 0xFFFFFFFF)
    shedder.shed_request_count = 0
    shedder.observe_queue_delay(0.0, 0.0, world.now)
    assert shedder.hash_threshold_for_shedding(REQUEST_KIND_NEW_INVITE) == 65_536
    assert shedder.hash_threshold_for_shedding(REQUEST_KIND_REGISTER_REFRESH) == (65_536 if refreshes else 0)


def raising_policy(error: BaseException) -> Callable[[sipherd.Request], object]:
    def policy(request: sipherd.Request) -> None:
        raise error

    return policy


def records(table) -> list[DialogRecord]:  # type: ignore[no-untyped-def]
    return [decode_dialog_record(*row) for row in table.scan(0, 99)[0]]
