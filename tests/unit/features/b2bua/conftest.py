"""Compares the outcome of every transfer test in this directory with its recording.

recordings/MODULE.txt has one section per test, with one fact per line:

    102 <- INVITE/1 4000 x2    phone 102 received an INVITE with CSeq 1 and media port 4000, twice
    102 <- NOTIFY/2 100        a NOTIFY with CSeq 2 and the sipfrag status 100
    dialog 1.1.0               a dialog record at the end of the test, then its non-empty fields
    leg 1.1.0                  a callee leg of that dialog, then its non-empty fields

--rewrite only adds or updates sections, so delete the file first when removing or renaming a test.
Review the diff.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

import pytest

from proxy.dialog.decoded import decode_dialog_record
from proxy.dialog.fields import copy_with_optional_field
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp, parse_sdp
from tests.support.b2bua.blind_transfer import assert_sessions_continue
from tests.support.calls.flow import format_fields
from tests.support.features.blf_harness import Harness
from tests.support.media.fixtures import checked_sdp, unchecked_sdp  # noqa: F401
from tests.support.recorded import recorded_section
from workers.testing.fake_worker import START_UNIX_TIME_MS

RECORDINGS = Path(__file__).parent / "recordings"
# fields that are not recorded, and the session-level part of SDP
UNRECORDED_FIELDS_PATTERN = re.compile(
    r" (node|dialog_id_epoch|owner|lifetime|from_uri|to_uri|source|socket|destination)=\S*|"
    r" (?:sdp_origins|identity_headers)=.*?(?= \w+=|$)|"
    r"v=0\\d.*?(?=m=)"
)


def summarize_message(message: Message) -> str:
    """Summarise a message: method or status, CSeq, sipfrag status and media ports."""
    streams = parse_sdp(extract_sdp(message)).streams
    media = [f"{stream.port} {stream.direction}".removesuffix(" sendrecv") for stream in streams]
    kind = message.method if message.is_request else f"{message.status}"
    sipfrag_status = message.body[8:11].decode() if message.body.startswith(b"SIP/2.0 ") else ""
    return " ".join(filter(None, [f"{kind}/{message.cseq}", sipfrag_status, *media]))


def recording_of(harness: Harness) -> list[str]:
    """Return one line per received message and per field of the dialog records."""
    lines = []
    for name, phone in harness.phones.items():
        for summary, copies in groupby(map(summarize_message, phone.received)):
            count = len(list(copies))
            lines.append(f"{name} <- {summary}" + (f" x{count}" if count > 1 else ""))
    for key, payload in harness.world.dialog_table.scan(0, 99)[0]:
        printable = payload
        for binary_field in (b"branches", b"response"):
            printable = copy_with_optional_field(printable, binary_field, b"")
        record = decode_dialog_record(key, printable)
        for part in (record, *record.callees):
            lines.append(f"{'dialog' if part is record else 'leg'} {record.did}")
            lines += field_lines(UNRECORDED_FIELDS_PATTERN.sub("", " " + format_fields(part, START_UNIX_TIME_MS)))
    return lines


def field_lines(fields: str) -> Iterator[str]:
    """Split `a=1 b=(c=2 d=3)` into one indented line per field."""
    nested = False
    for field in re.split(r" (?=\w+=)", fields.strip()):
        if opening := re.match(r"(\w+)=\(", field):
            yield f" {opening[1]}:"
            nested, field = True, field[opening.end() :]
        yield f"   {field.removesuffix(')')}" if nested else f" {field}"
        nested = nested and not field.endswith(")")


def assert_as_recorded(request: pytest.FixtureRequest, title: str, lines: list[str]) -> None:
    """Compare `lines` with a section of the test module's recording."""
    path = RECORDINGS / f"{request.path.stem.removeprefix('test_')}.txt"
    actual = "\n".join(lines)
    assert actual == recorded_section(request, path, title, actual)


def assert_branches_differ(received: list[Message]) -> None:
    """Assert that each branch identifies exactly one request (RFC 3261 §8.1.1.7)."""
    requests = {
        (message.branch, message.method, message.cseq, message.to_tag) for message in received if message.is_request
    }
    assert len(requests) == len({request[:2] for request in requests})


@pytest.fixture(autouse=True)
def _is_as_recorded(request):
    Harness.last = None
    yield
    harness, Harness.last = Harness.last, None
    if harness is None:
        return
    for phone in harness.phones.values():
        assert_branches_differ(phone.received)
        assert_sessions_continue(phone.received)
    case = getattr(request.node, "callspec", None)
    title_parts = [request.node.originalname, *(case.indices.values() if case else ())]
    assert_as_recorded(request, " ".join(map(str, title_parts)), recording_of(harness))
