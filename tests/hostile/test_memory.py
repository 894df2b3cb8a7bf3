"""Mutated messages must not leak memory, measured in live objects rather than pages.

`loadtests/reliability/mutate.py` checks the same on a running server, which needs a million
messages for the allocator to reach its high-water mark.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from loadtests.phones.mutations import (
    SipMessageFuzzer,
    build_message_from_template,
    build_request_template,
    build_template_corpus,
)
from proxy.registrar.rules import RegistrarRules
from proxy.sip.address import Address, parse_address
from proxy.sip.credentials import parse_credentials
from proxy.sip.digest import DigestVerifier
from tests.support.calls.world import World

BATCH = 50
ROUND = 4_000
MAX_BLOCKS_PER_MESSAGE = 0.05  # allowed blocks per message; new addresses are cached up to a limit
CALLER = Address.parse(b"127.0.0.1", 22_000)
CONTACT = "Contact: <sip:callee@127.0.0.1:22001>\r\nExpires: 7200\r\n"


class Flood:
    """A proxy that gets mutated messages from one address and no responses."""

    def __init__(self, directory: Path) -> None:
        self.world = World(directory, listeners=("127.0.0.1:5060",))
        self.mutator = SipMessageFuzzer(1)
        self.templates = build_template_corpus(CALLER.hostport.decode(), "127.0.0.1:5060")
        self.number = 0

    def send(self, data: bytes) -> None:
        self.world.core.receive_batch([(0, CALLER.sockaddr, 0, data)])

    def round(self, watch: Callable[[bytes], object] = len) -> int:
        """Send `ROUND` mutated messages, let all timers expire, and return the blocks in use."""
        rng = self.mutator.rng
        for sent in range(ROUND):
            self.number += 1
            if sent % (10 * BATCH) == 0:
                caller_address = CALLER.hostport.decode()
                self.send(
                    build_message_from_template(
                        build_request_template("REGISTER", "callee", caller_address, CONTACT), self.number
                    )
                )
            good = build_message_from_template(rng.choice(self.templates), self.number)
            mutant = self.mutator.mutate(good, rng.choice(self.templates))
            watch(mutant)
            self.send(mutant)
            if sent % BATCH == 0:
                self.world.wait(0.05)
                self.world.layer.outbox.clear()
        self.world.wait(400)
        self.world.layer.outbox.clear()
        self.world.log.events.clear()
        self.world.log.history_events.clear()
        return sys.getallocatedblocks()


@pytest.fixture
def flood(tmp_path: Path) -> Iterator[Flood]:
    gc.collect()
    gc.disable()
    yield Flood(tmp_path)
    gc.enable()


@pytest.mark.slow
@pytest.mark.compiled
def test_mutated_messages_leak_no_memory(flood):
    flood.round()
    before = flood.round()
    assert flood.round() - before < MAX_BLOCKS_PER_MESSAGE * ROUND
    assert flood.world.transaction_and_timer_counts() == (0, 0, 0)


@pytest.mark.slow
@pytest.mark.compiled
@pytest.mark.optimised
def test_leak_check_detects_retained_objects(flood):
    retained: list[bytes] = []
    before = flood.round()
    assert flood.round(retained.append) - before > MAX_BLOCKS_PER_MESSAGE * ROUND


RULES, VERIFIER = RegistrarRules([b"example.com"]), DigestVerifier()
CREDENTIALS = 'Digest username="a", realm="r", nonce="n", response="%032x", uri="sip:%d"'


def host(number: int) -> None:
    parse_address(b"10.%d.%d.%d" % (number >> 16, number >> 8 & 255, number & 255), 5060)


def login(number: int) -> None:
    credentials = parse_credentials((CREDENTIALS % (1, number)).encode())
    assert credentials is not None
    VERIFIER.expected_response(credentials, b"REGISTER", b"", b"")


def phone(number: int) -> None:
    RULES.allow_header_to_method_mask(b"INVITE, X%d" % number)


@pytest.mark.compiled  # pure Python is too slow to reach the limits
@pytest.mark.parametrize(("fill_entry", "limit"), [(host, 65_536), (login, 1_024), (phone, 1_024)])
def test_caches_have_a_size_limit(fill_entry, limit):
    """A full cache is cleared, so after another `limit` entries it has the same size."""
    for number in range(limit):
        fill_entry(number)
    before = sys.getallocatedblocks()
    for number in range(limit, 2 * limit):
        fill_entry(number)
    assert sys.getallocatedblocks() - before < limit // 4
