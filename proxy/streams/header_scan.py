"""What a stream knows of a message: how long it is, whose call, and what answers which request.

Everything else is the parser's business. Where the two could read a length differently the stream
is closed (RFC 3261 §18.3): whoever is of two minds about where a message ends can be made to take
the rest of one for another.
"""

from __future__ import annotations

from typing import Final

import cython

from proxy.limits.bounds import DATAGRAM_BYTES

if not cython.compiled:
    from proxy.sip.grammar import (
        PARAM,
        TOKEN,
        find_byte,
        same_name,
        scan_number,
        skip_lws,
        span_param,
        word_at,
    )
    from proxy.sip.scanner import value_hash

MISSING: Final = -1  # in the place of a length
UNREADABLE: Final = -2
TOO_LARGE: Final = -3
_BYTES = DATAGRAM_BYTES
_MISSING = MISSING
_UNREADABLE = UNREADABLE
_TOO_LARGE = TOO_LARGE
# Names as nearly everybody writes them, with the space behind the colon where there is room.
_BRANCH_IS = int.from_bytes(b";branch=", "little")
_CALL_ID_IS = int.from_bytes(b"Call-ID:", "little")
_CONTENT_IS = int.from_bytes(b"Content-", "little")
_LENGTH_IS = int.from_bytes(b"-Length:", "little")
_CSEQ_IS = int.from_bytes(b"CSeq: ", "little")
_VIA_IS = int.from_bytes(b"Via: ", "little")
_NO_BODY = b"Content-Length: 0\r\n\r\n"
_FIVE = 0xFFFFFFFFFF  # bytes of a word
_SIX = 0xFFFFFFFFFFFF


class Head:
    """What is known of a message.

    `branch` is where that of its topmost Via lies, 0 for none; `kind` is A for ACK, C for CANCEL
    (or the answer to one), 1 for anything else, and 0 where nobody has looked; `call` is the hash
    of its Call-ID.
    """

    def __init__(self) -> None:
        self.data = b""
        self.branch = self.branch_end = 0
        self.kind = 0
        self.call = 0

    def read(self, data: bytes, start: int, end: int) -> int:
        """The size of the message that begins at `start`; 0 while its headers have not ended.

        MISSING, UNREADABLE (no number, or two that differ) or TOO_LARGE where its Content-Length
        says nothing to go by.
        """
        p = data
        length = _MISSING
        at = -1  # behind the colon of a Content-Length
        knows_call = False
        self.data = b""
        self.begin(p, start, end)
        i = find_byte(p, start, end, 10) + 1
        while i > 0 and i + 1 < end:
            if at >= 0 and p[i] != 32 and p[i] != 9:  # else the line before goes on
                number = _number_at(p, at, i)
                if number == _UNREADABLE or (length != _MISSING and length != number):
                    length = _UNREADABLE
                else:
                    length = number
                at = -1
            first = p[i] | 32
            if p[i] == ord("\r"):
                if p[i + 1] == 10 and i - 2 > start and p[i - 2] == ord("\r"):
                    return i + 2 - start + length if length >= 0 else length
            elif first == ord("c"):
                if i + 16 <= end and word_at(p, i) == _CONTENT_IS:
                    if word_at(p, i + 7) == _LENGTH_IS:
                        at = i + 15
                    elif p[i + 8] | 32 == ord("l"):
                        at = _after_name(p, i, end, b"content-length")
                elif i + 8 <= end and word_at(p, i) == _CALL_ID_IS:
                    if not knows_call:
                        self.call = value_hash(p, i + 8, end)
                        knows_call = True
                elif self.kind == 0 and self.tells_kind(p, i, end):
                    pass
                elif p[i + 1] | 32 == ord("o"):
                    at = _after_name(p, i, end, b"content-length")
                elif not knows_call and p[i + 1] | 32 == ord("a"):
                    value = _after_name(p, i, end, b"call-id")
                    if value >= 0:
                        self.call = value_hash(p, value, end)
                        knows_call = True
            elif first == ord("v"):
                if self.branch == 0:
                    self.find_branch(p, i, end)
            elif first == ord("l"):
                at = _after_name(p, i, end, b"l")
            elif first == ord("i") and not knows_call:
                value = _after_name(p, i, end, b"i")
                if value >= 0:
                    self.call = value_hash(p, value, end)
                    knows_call = True
            i = find_byte(p, i, end, 10) + 1
        return 0

    def pair(self, data: bytes, with_kind: bool) -> None:
        """Only what a request and its answers have in common."""
        p = data
        end = len(data)
        self.begin(p, 0, end)
        i = find_byte(p, 0, end, 10) + 1
        while 0 < i < end and p[i] != ord("\r"):
            if p[i] | 32 == ord("v"):
                if self.branch == 0:
                    self.find_branch(p, i, end)
            elif p[i] | 32 == ord("c"):
                self.tells_kind(p, i, end)
            if self.branch > 0 and (self.kind > 0 or not with_kind):
                return
            i = find_byte(p, i, end, 10) + 1

    def begin(self, p: bytes, start: int, end: int) -> int:
        """Nothing is known yet but what a request line says."""
        self.branch = self.branch_end = 0
        self.call = 0
        self.kind = 0 if end - start > 3 and p[start + 3] == ord("/") else _kind(p, start, end)
        return 0

    def tells_kind(self, p: bytes, i: int, end: int) -> bool:
        """Whether the line at i is the CSeq of a response, which says what was asked for."""
        if i + 8 <= end and word_at(p, i) & _SIX == _CSEQ_IS:
            i += 6
        else:
            i = _after_name(p, i, end, b"cseq")
            if i < 0:
                return False
        self.kind = _kind(p, i, _next_line(p, i, end))
        return True

    def find_branch(self, p: bytes, i: int, end: int) -> int:
        """Keep the branch of the first Via value, if the line at i has one."""
        if i + 8 <= end and word_at(p, i) & _FIVE == _VIA_IS:
            at = i + 5
        else:
            at = _after_name(p, i, end, b"via")
            if at < 0:
                at = _after_name(p, i, end, b"v")
            if at < 0:
                return 0
        stop = _next_line(p, at, end)
        at = _branch_at(p, at, stop)
        if at > 0:
            self.branch = at
            self.branch_end = span_param(p, at, stop, PARAM)
        return 0


_head = Head()


def message_size(data: bytes, start: int, end: int) -> int:
    """As Head.read."""
    return _head.read(data, start, end)


def measured(message: bytes, start: int) -> None:
    """What message_size has just read is this whole message, which began at `start` there."""
    _head.data = message
    if _head.branch > 0:
        _head.branch -= start
        _head.branch_end -= start


def head_of(message: bytes) -> Head:
    """What is known of a whole message, until the next is looked at."""
    if _head.data is not message:
        _head.read(message, 0, len(message))
    return _head


def pair_of(message: bytes, with_kind: bool) -> Head:
    """The same, but only what a request and its answers have in common.

    Without the kind of an answer, which is far behind, unless that is wanted.
    """
    _head.data = b""
    _head.pair(message, with_kind)
    return _head


def with_length(message: bytes) -> bytes:
    """The message with a Content-Length, which a stream cannot do without (RFC 3261 §20.14).

    Whoever speaks UDP or WebSocket may leave it out. What only seems to end in one has got its
    own from the parser.
    """
    p = message
    end = len(message)
    at = end - len(_NO_BODY)
    if at > 0 and word_at(p, at) == _CONTENT_IS and word_at(p, at + 7) == _LENGTH_IS:
        return message
    i = find_byte(p, 0, end, 10) + 1
    while i > 0 and i + 1 < end:
        first = p[i] | 32
        if p[i] == ord("\r"):
            line = b"Content-Length: %d\r\n" % (end - i - 2)
            return message[:i] + line + message[i:]
        if first == ord("c") and _after_name(p, i, end, b"content-length") >= 0:
            return message
        if first == ord("l") and _after_name(p, i, end, b"l") >= 0:
            return message
        i = find_byte(p, i, end, 10) + 1
    return message


def is_response(data: bytes) -> bool:
    """Whether a message answers another: no method has a slash in it."""
    p = data
    return len(data) > 3 and p[3] == ord("/")


def _after_name(p: bytes, i: int, end: int, name: bytes) -> int:
    """The index after the colon if the line at i has this name, else -1."""
    at = i + len(name)
    if at >= end or (p[at] != ord(":") and p[at] > 32) or not same_name(p, i, at, name):
        return -1
    while at < end and (p[at] == 32 or p[at] == 9):
        at += 1
    return at + 1 if at < end and p[at] == ord(":") else -1


def _next_line(p: bytes, i: int, end: int) -> int:
    """Where the next header begins: a line that begins with white space goes on with this one."""
    while True:
        i = find_byte(p, i, end, 10) + 1
        if i == 0:
            return end
        if i >= end or (p[i] != 32 and p[i] != 9):
            return i


def _number_at(p: bytes, i: int, end: int) -> int:
    i = skip_lws(p, i, end)
    at = i
    while at < end and 48 <= p[at] <= 57:
        at += 1
    if at == i or skip_lws(p, at, end) != end:
        return _UNREADABLE
    while i < at - 1 and p[i] == 48:
        i += 1
    number = scan_number(p, i, at, _BYTES)
    return number if number >= 0 else _TOO_LARGE


def _branch_at(p: bytes, i: int, end: int) -> int:
    """Where the branch of the first Via value in p[i:end] begins; 0 for none."""
    comma = find_byte(p, i, end, ord(","))
    if comma >= 0:
        end = comma
    i = find_byte(p, i, end, ord(";"))
    while i >= 0:
        if i + 8 <= end and word_at(p, i) == _BRANCH_IS:
            return i + 8
        start = i = skip_lws(p, i + 1, end)
        while i < end and TOKEN[p[i]]:
            i += 1
        if same_name(p, start, i, b"branch"):
            i = skip_lws(p, i, end)
            if i < end and p[i] == ord("="):
                return skip_lws(p, i + 1, end)
        i = find_byte(p, i, end, ord(";"))
    return 0


def _kind(p: bytes, i: int, end: int) -> int:
    """A for ACK, C for CANCEL, 1 for anything else."""
    while i < end and not (65 <= p[i] <= 90):
        i += 1
    if i + 2 < end and p[i] == ord("A") and p[i + 1] == ord("C"):
        return ord("A")
    return ord("C") if i + 2 < end and p[i] == ord("C") and p[i + 1] == ord("A") else 1
