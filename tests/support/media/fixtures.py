"""Fixtures that give every phone of a simulated worker an offer/answer checker."""

from __future__ import annotations

from collections import defaultdict

import pytest

from proxy.sip.message import parse
from tests.support.media.offer_answer import OfferAnswerChecker
from workers.testing.fake_worker import FakeWorker


@pytest.fixture
def unchecked_sdp():
    """Switch `checked_sdp` off, for a test whose phones or relay break the rules on purpose."""


@pytest.fixture(autouse=True)
def checked_sdp(request, monkeypatch):
    # Scripted phones never change their o= line, and an ordinary call passes it on.
    checkers = defaultdict(lambda: OfferAnswerChecker(checks_origin=False))
    deliver, collect = FakeWorker.deliver, FakeWorker.collect_sent_messages

    def deliver_checked(world, data, source, *listener):
        checkers[world.log, source.hostport].observe(parse(data), is_sent=True)
        return deliver(world, data, source, *listener)

    def collect_checked(world):
        sent = collect(world)
        for datagram in sent:
            checkers[world.log, datagram.to.hostport].observe(datagram.message, is_sent=False)
        return sent

    if "unchecked_sdp" not in request.fixturenames:
        monkeypatch.setattr(FakeWorker, "deliver", deliver_checked)
        monkeypatch.setattr(FakeWorker, "collect_sent_messages", collect_checked)
    yield
    # The server does not correct the answers of a call that it only relays.
    relayed = tuple(text for checker in checkers.values() for text in checker.own_violations)
    violations = [text for checker in checkers.values() for text in checker.violations if not text.startswith(relayed)]
    assert not violations, violations[0]
