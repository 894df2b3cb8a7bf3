"""The recording metadata of RFC 7865, always as a complete snapshot."""

from __future__ import annotations

import re
from base64 import b64encode
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import quote_from_bytes
from uuid import NAMESPACE_URL, uuid5
from xml.sax.saxutils import escape

_NAMESPACE: Final = "urn:ietf:params:xml:ns:recording:1"
_PART_HEADERS: Final = b"Content-Type: application/rs-metadata+xml\r\nContent-Disposition: recording-session\r\n\r\n"
_URI_PUNCTUATION: Final = "%:/?@!$&'()*+,;=[]"
_STRAY_PERCENT_SIGN: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")
# XML 1.0 cannot express most of these, and a line break could start a MIME boundary.
_NOT_TEXT: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ufffe\uffff]")


class Participant(NamedTuple):
    """The party whose audio one labelled stream carries."""

    key: bytes  # tells it from the call's other participants, also former ones
    uri: bytes
    name: bytes
    joined_ms: int


def derive_id(*parts: bytes) -> bytes:
    """Return a base64-encoded UUID, which is the same for the same parts on every node."""
    return b64encode(uuid5(NAMESPACE_URL, b" ".join(parts).decode("latin-1")).bytes)


@lru_cache(maxsize=256)  # each step compares it with what the recorder has
def build_metadata_part(session_id: bytes, call_id: bytes, start_ms: int, *participants: Participant) -> bytes:
    """Return the metadata with its MIME headers. The participants are in the order of their streams' labels."""
    session = escape(session_id.decode(), {'"': "&quot;"})
    ids = [derive_id(session_id, each.key).decode() for each in participants]
    streams = [derive_id(session_id, b"stream %d" % index).decode() for index in range(len(participants))]
    start = _format_time(start_ms)
    elements = [
        "<datamode>complete</datamode>",
        f'<session session_id="{session}">',
        f"<sipSessionID>{_as_text(call_id)}</sipSessionID><start-time>{start}</start-time></session>",
    ]
    for participant_id, participant in zip(ids, participants, strict=True):
        elements.append(f'<participant participant_id="{participant_id}">{_format_name(participant)}</participant>')
    for label, stream_id in enumerate(streams, 1):
        elements.append(f'<stream stream_id="{stream_id}" session_id="{session}"><label>{label}</label></stream>')
    elements.append(f'<sessionrecordingassoc session_id="{session}">')
    elements.append(f"<associate-time>{start}</associate-time></sessionrecordingassoc>")
    for participant_id, participant in zip(ids, participants, strict=True):
        elements.append(f'<participantsessionassoc participant_id="{participant_id}" session_id="{session}">')
        elements.append(f"<associate-time>{_format_time(participant.joined_ms)}</associate-time>")
        elements.append("</participantsessionassoc>")
    for participant_id, sent, received in zip(ids, streams, streams[::-1], strict=True):
        elements.append(f'<participantstreamassoc participant_id="{participant_id}">')
        elements.append(f"<send>{sent}</send><recv>{received}</recv></participantstreamassoc>")
    root = f'<recording xmlns="{_NAMESPACE}">{"".join(elements)}</recording>'
    return _PART_HEADERS + b'<?xml version="1.0" encoding="UTF-8"?>\r\n' + root.encode()


def _format_name(participant: Participant) -> str:
    start_tag = f'<nameID aor="{_as_uri(participant.uri)}"'
    return f"{start_tag}><name>{_as_text(participant.name)}</name></nameID>" if participant.name else f"{start_tag} />"


def _as_text(value: bytes) -> str:
    return escape(_NOT_TEXT.sub("\ufffd", value.decode("utf-8", "replace")))


def _as_uri(uri: bytes) -> str:
    return escape(_STRAY_PERCENT_SIGN.sub("%25", quote_from_bytes(uri, _URI_PUNCTUATION)))


def _format_time(unix_ms: int) -> str:
    return datetime.fromtimestamp(unix_ms // 1_000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
