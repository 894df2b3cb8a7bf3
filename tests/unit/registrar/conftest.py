"""Registrar fixtures: a real location table and helpers that send REGISTER requests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from proxy.registrar import save
from proxy.registrar.binding import Binding, LocationErrorCounts, decode_bindings
from proxy.registrar.edit import LocationEditor
from proxy.registrar.rules import RegistrarRules
from proxy.registrar.save import RegisterResult
from proxy.sip.address import Address
from proxy.sip.message import Message, parse
from proxy.versions.hlc import HybridClock
from tests.support.shm.racing_table import RacingTable

AOR = b"alice@example.com"
LISTENER = b"192.0.2.1:5060"
NOW = 1_000_000


def register(
    *lines: bytes, cseq: int = 1, call_id: bytes = b"c1@phone", to: bytes = b"<sip:alice@example.com>"
) -> Message:
    """Return a REGISTER with the given extra header lines."""
    head = (
        b"REGISTER sip:example.com SIP/2.0\r\n"
        b"Via: SIP/2.0/UDP 198.51.100.7:5060;branch=z9hG4bK%d\r\n"
        b"Max-Forwards: 70\r\nFrom: <sip:alice@example.com>;tag=1\r\n"
        b"To: %b\r\nCall-ID: %b\r\nCSeq: %d REGISTER\r\n"
    ) % (cseq, to, call_id, cseq)
    return parse(head + b"".join(line + b"\r\n" for line in lines) + b"Content-Length: 0\r\n\r\n")


class Registrar:
    """A test registrar with its table, clock and rules."""

    def __init__(self, table: RacingTable) -> None:
        self.table = table
        self.clock = HybridClock()
        self.error_counts = LocationErrorCounts()
        self.rules = RegistrarRules([b"example.com", b"192.0.2.1"])
        self.source = Address.parse(b"198.51.100.7", 5060)

    def use(self, **settings: Any) -> None:
        self.rules = RegistrarRules([b"example.com"], **settings)

    @property
    def editor(self) -> LocationEditor:
        return LocationEditor(self.table, self.rules, self.clock)

    def new_registrar(self) -> save.Registrar:
        return save.Registrar(self.table, self.rules, self.clock, self.error_counts)

    def send(self, request: Message, now: int = NOW) -> RegisterResult:
        return self.new_registrar().save(request, self.source, LISTENER, now * 1000)

    def register(self, *lines: bytes, now: int = NOW, **fields: Any) -> RegisterResult:
        return self.send(register(*lines, **fields), now)

    def bindings(self, aor: bytes = AOR) -> list[Binding]:
        payload = self.table.read_with_cas_token(aor)[0]
        return [] if payload is None else decode_bindings(payload)

    def contacts(self, aor: bytes = AOR) -> list[bytes]:
        return [binding.contact for binding in self.bindings(aor)]


@pytest.fixture
def table(tmp_path: Path) -> Iterator[RacingTable]:
    path = str(tmp_path / "location.table")
    table = RacingTable.create(path, 100)
    yield table
    table.close()


@pytest.fixture
def registrar(table: RacingTable) -> Registrar:
    return Registrar(table)


def contact(number: int) -> bytes:
    """Return a Contact header whose IP address ends in `number`."""
    return b"Contact: <sip:alice@198.51.100.%d>" % number
