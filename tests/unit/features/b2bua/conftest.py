"""Snapshot check that runs after every transfer test in this directory.

The file "heard" has one row per test: the messages that each phone received and the final state of
the calls. --rewrite only adds or updates rows, so delete the file first when removing a test.
Review the diff.
"""

from __future__ import annotations

import re
from itertools import groupby
from pathlib import Path

import pytest

from proxy.dialog.decoded import decode
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp, parse_sdp
from tests.support.calls.flow import format_fields
from tests.support.features.office import Office
from tests.support.recorded import recorded_row
from workers.testing.fake_worker import WALL_MS

ROWS = Path(__file__).parent / "heard"
USUAL = re.compile(  # fields left out of a row, and the session-level part of SDP
    r" (node|epoch|owner|lifetime|from_uri|to_uri|source|socket|destination)=\S*|v=0\\d.*?(?=m=)"
)


def heard(message: Message) -> str:
    """Summarise a message: method or status, CSeq, sipfrag status and media ports."""
    streams = parse_sdp(extract_sdp(message)).streams
    places = [f"{each.port} {each.direction}".removesuffix(" sendrecv") for each in streams]
    what = message.method if message.is_request else f"{message.status}"
    news = message.body[8:11].decode() if message.body.startswith(b"SIP/2.0 ") else ""
    return " ".join(filter(None, [f"{what}/{message.cseq}", news, *places]))


def row_of(office: Office) -> str:
    """Build the snapshot row of a test from the received messages and the dialog records."""
    said = []
    for name, phone in office.phones.items():
        each = [f"{what} x{len([*same])}" for what, same in groupby(map(heard, phone.received))]
        said.append(re.sub(r" x1\b", "", f"{name}: {', '.join(each)}"))
    for key, payload in office.world.dialog_table.scan(0, 99)[0]:
        record = decode(key, payload)
        for part in (record, *record.callees):
            said.append(USUAL.sub("", f"{record.did} {format_fields(part, WALL_MS)}"))
    return " | ".join(said)


def assert_branches_differ(received: list[Message]) -> None:
    """Assert that each branch identifies exactly one request (RFC 3261 §8.1.1.7)."""
    asked = {(one.branch, one.method, one.cseq, one.to_tag) for one in received if one.is_request}
    assert len(asked) == len({each[:2] for each in asked})


@pytest.fixture(autouse=True)
def _is_as_recorded(request):
    Office.last = None
    yield
    office, Office.last = Office.last, None
    if office is None:
        return
    for phone in office.phones.values():
        assert_branches_differ(phone.received)
    case = getattr(request.node, "callspec", None)
    words = [request.path.stem, request.node.originalname, *(case.indices.values() if case else ())]
    name, row = " ".join(map(str, words)).replace("test_", ""), row_of(office)
    assert row == recorded_row(request, ROWS, name, row)
