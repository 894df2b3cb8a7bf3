"""The recording metadata of RFC 7865, always as a complete snapshot."""

from __future__ import annotations

import re
from base64 import b64encode
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import quote_from_bytes
from uuid import NAMESPACE_URL, uuid5
from xml.etree.ElementTree import Element, SubElement, tostring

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
    session = session_id.decode()
    ids = [derive_id(session_id, each.key).decode() for each in participants]
    streams = [derive_id(session_id, b"stream %d" % index).decode() for index in range(len(participants))]
    root = Element("recording", xmlns=_NAMESPACE)
    _add(root, "datamode", "complete")
    element = _add(root, "session", session_id=session)
    _add(element, "sipSessionID", _as_text(call_id))
    _add(element, "start-time", _format_time(start_ms))
    for participant_id, participant in zip(ids, participants, strict=True):
        element = _add(_add(root, "participant", participant_id=participant_id), "nameID", aor=_as_uri(participant.uri))
        if participant.name:
            _add(element, "name", _as_text(participant.name))
    for label, stream_id in enumerate(streams, 1):
        _add(_add(root, "stream", stream_id=stream_id, session_id=session), "label", str(label))
    _add(_add(root, "sessionrecordingassoc", session_id=session), "associate-time", _format_time(start_ms))
    for participant_id, participant in zip(ids, participants, strict=True):
        element = _add(root, "participantsessionassoc", participant_id=participant_id, session_id=session)
        _add(element, "associate-time", _format_time(participant.joined_ms))
    for participant_id, sent, received in zip(ids, streams, streams[::-1], strict=True):
        element = _add(root, "participantstreamassoc", participant_id=participant_id)
        _add(element, "send", sent)
        _add(element, "recv", received)
    return _PART_HEADERS + b'<?xml version="1.0" encoding="UTF-8"?>\r\n' + tostring(root, "unicode").encode()


def _add(parent: Element, tag: str, text: str = "", **attributes: str) -> Element:
    element = SubElement(parent, tag, attributes)
    element.text = text
    return element


def _as_text(value: bytes) -> str:
    return _NOT_TEXT.sub("\ufffd", value.decode("utf-8", "replace"))


def _as_uri(uri: bytes) -> str:
    return _STRAY_PERCENT_SIGN.sub("%25", quote_from_bytes(uri, _URI_PUNCTUATION))


def _format_time(unix_ms: int) -> str:
    return datetime.fromtimestamp(unix_ms // 1_000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
