"""Fixtures that give every scripted phone an offer/answer checker, with a simulated worker or on a socket."""

from __future__ import annotations

from collections import defaultdict

import pytest

from loadtests.phones.party import AutoReplyUserAgent
from loadtests.phones.phone import Phone
from proxy.sip.message import parse
from sipherd.testing.fake_worker import FakeWorker
from tests.support.media.offer_answer import OfferAnswerChecker


@pytest.fixture
def unchecked_sdp():
    """Switch `checked_sdp` off, for a test whose phones have checkers of their own."""


def watch_simulated_phones(monkeypatch, checkers):
    """Pass each phone's messages to `checkers[world.log, hostport].observe`."""
    deliver, collect = FakeWorker.deliver, FakeWorker.collect_sent_messages

    def deliver_checked(world, data, source, *listener):
        checkers[world.log, source.hostport].observe(parse(data), is_sent=True)
        return deliver(world, data, source, *listener)

    def collect_checked(world):
        sent = collect(world)
        for datagram in sent:
            checkers[world.log, datagram.to.hostport].observe(datagram.message, is_sent=False)
        return sent

    monkeypatch.setattr(FakeWorker, "deliver", deliver_checked)
    monkeypatch.setattr(FakeWorker, "collect_sent_messages", collect_checked)


def _watch_socket_phones(monkeypatch, checkers):
    send, receive = Phone.send, Phone.receive_raw
    transmit, on_message = AutoReplyUserAgent._transmit, AutoReplyUserAgent.on_message

    def observe(phone, data, is_sent):
        if data and b"CSeq" in data:  # not a keepalive
            checkers[phone].observe(parse(data), is_sent)
        return data

    def send_checked(phone, data, *arguments, **options):
        observe(phone, data.encode() if isinstance(data, str) else data, True)
        send(phone, data, *arguments, **options)

    def transmit_checked(agent, data):
        transmit(agent, observe(agent, data, True))

    def on_message_checked(agent, message):
        observe(agent, message.data, False)
        on_message(agent, message)

    def receive_checked(phone, *arguments, **options):
        return observe(phone, receive(phone, *arguments, **options), False)

    monkeypatch.setattr(Phone, "send", send_checked)
    monkeypatch.setattr(Phone, "receive_raw", receive_checked)
    monkeypatch.setattr(AutoReplyUserAgent, "_transmit", transmit_checked)
    monkeypatch.setattr(AutoReplyUserAgent, "on_message", on_message_checked)


@pytest.fixture(autouse=True)
def checked_sdp(request, monkeypatch):
    # Scripted phones never change their o= line, and an ordinary call passes it on.
    checkers = defaultdict(lambda: OfferAnswerChecker(checks_origin=False))
    if "unchecked_sdp" not in request.fixturenames:
        watch_simulated_phones(monkeypatch, checkers)
        _watch_socket_phones(monkeypatch, checkers)
    yield
    # The server does not correct the answers of a call that it only relays.
    relayed = tuple(text for checker in checkers.values() for text in checker.own_violations)
    violations = [text for checker in checkers.values() for text in checker.violations if not text.startswith(relayed)]
    assert not violations, violations[0]
