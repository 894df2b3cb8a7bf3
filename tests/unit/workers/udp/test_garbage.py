"""A worker collects the reference cycles of its policy, and exits when its memory is exhausted."""

from __future__ import annotations

import gc
import itertools
import json
import sys
import weakref
from xml.dom import minidom

import pytest

from proxy.errors import OutOfMemory
from tests.support.shm.processes import run
from workers.system import heap_slices
from workers.udp.garbage import CycleCollector, MemoryGuard

MIB = 1 << 20


class Payload:
    pass


def saved_exception(payload):
    yield
    try:
        int("busy")
    except ValueError as error:
        problem = error
    yield problem


def document(payload):
    root = minidom.parseString("<a><b/></a>")
    yield
    root.documentElement.appendChild(root.createElement("c")).setUserData("payload", payload, None)
    yield


def encoder(payload):
    yield json.dumps({"user": "alice"}, indent=2, default=lambda _: payload)


def class_data(payload):
    yield type("Rates", (), {"table": [payload]})


def late_link(payload):
    parent = [payload]
    yield
    parent.append({"parent": parent})
    yield


@pytest.mark.parametrize("is_suspended", [False, True])
@pytest.mark.parametrize("handler", [saved_exception, document, encoder, class_data, late_link])
def test_cycles_are_collected_without_a_full_collection(handler, is_suspended):
    if is_suspended and heap_slices.__file__.endswith(".py"):
        pytest.skip("needs the compiled modules")
    if is_suspended and sys.version_info >= (3, 14):
        pytest.skip("Python 3.14 and later have no slices")

    def serve():
        # Each tick is due for one slice.
        collector = CycleCollector(itertools.accumulate(itertools.cycle([1_000, 1, 1])).__next__)
        payloads = weakref.WeakSet()
        transactions = []
        full_collections = gc.get_stats()[2]["collections"]
        payloads.add(payload := Payload())
        for _ in handler(payload):
            if is_suspended:
                transactions += ([number] for number in range(15_000))
                collector.tick(0.0)
        del payload, _
        for _ in range(60):
            collector.tick(0.0)
        assert (len(payloads), gc.get_stats()[2]["collections"]) == (0, full_collections)
        assert all(len(transaction) == 1 and gc.is_tracked(transaction) for transaction in transactions)

    assert run(serve) == 0


@pytest.mark.parametrize(
    ("before_mb", "after_mb", "transactions", "errors", "expected"),
    [
        (110, 100, 0, 0, "nothing"),
        (130, 100, 0, 0, "collected"),
        (500, 100, 20_000, 0, "nothing"),
        (600, 600, 20_000, 0, "collected"),
        (100, 100, 0, 1, "nothing"),  # one request that asks for too much
        (999, 100, 0, 1, "collected"),
        (999, 999, 20_000, 0, "replaced"),  # the policy catches its MemoryErrors
        (500, 500, 20_000, 1, "replaced"),  # a dictionary cannot double
    ],
)
def test_guard_collects_when_cheap_or_urgent(before_mb, after_mb, transactions, errors, expected):
    def check():
        gc.freeze()
        readings = [after_mb * MIB, before_mb * MIB, 100 * MIB]
        try:
            MemoryGuard(1_000, True, readings.pop).check(transactions, errors)
            outcome = "nothing" if readings else "collected"
        except OutOfMemory:
            outcome = "replaced"
        assert outcome == expected

    assert run(check) == 0
