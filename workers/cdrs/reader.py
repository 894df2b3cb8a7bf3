"""Reads CDRs from files, including files that were compressed, truncated, concatenated or
reformatted on their way to a billing system.
"""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import json
import lzma
import re
import zlib
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from proxy.dialog.billing.duplicate_cdrs import CdrFields, is_cdr

MAX_CDR_CHARS: Final = 1 << 20
_DECOMPRESSORS: Final[dict[bytes, Callable[[Any], Any]]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\0": lzma.open,
}
_UNSUPPORTED_FORMAT_BY_MAGIC_BYTES: Final = {b"\x28\xb5\x2f\xfd": "zstd", b"PK\3\4": "ZIP", b"\4\x22\x4d\x18": "LZ4"}
_TAR_MAGIC_OFFSET: Final = 257
# between CDRs: white space, the punctuation of a JSON array, BOMs of joined files, the zeros that a
# power failure leaves, and the end-of-file character of DOS
_CDR_SEPARATOR_PATTERN: Final = re.compile("[\\s,\\[\\]\ufeff\0\x1a]*")
_UNDECODABLE_BYTE_PATTERN: Final = re.compile("[\udc80-\udcff]")
_JSON_DECODER: Final = json.JSONDecoder(parse_constant=int)  # `int` rejects NaN and Infinity


# kinds of problem
PROBLEM_DAMAGED_DATA: Final = 0  # may hide a CDR
PROBLEM_TRUNCATED_LINE: Final = 1
PROBLEM_NON_CDR_TEXT: Final = 2


class UnreadableCdrLine(NamedTuple):
    """A part of a CDR file that could not be read as a CDR. `line` is its line number, `text` is
    the message for the operator, and `kind` is one of the `PROBLEM_*` constants.
    """

    line: int
    text: str
    kind: int


def _is_json(text: str) -> bool:
    try:
        _JSON_DECODER.raw_decode(text)
    except (ValueError, RecursionError):
        return False
    return True


def _describe_non_cdr(text: str) -> str:
    """Return the reason why a text does not start with a CDR."""
    try:
        value, _ = _JSON_DECODER.raw_decode(text)
    except json.JSONDecodeError as error:
        return f"invalid JSON at character {error.pos + 1}"
    except ValueError:
        return "a number is NaN, infinite or too long"
    except RecursionError:
        return "nested too deeply"
    if not isinstance(value, dict) or "did" not in value:
        return "no JSON object with the field did"
    if is_cdr(value | {"inferred": []}):
        return "the field inferred is not a list"
    return "the field end is not a Unix time in seconds, without quotes"


class CdrReader:
    """Yields the CDRs of one file, and reports whatever else it contains."""

    def __init__(
        self, file: io.BufferedReader, encoding: str | None, report: Callable[[UnreadableCdrLine], None]
    ) -> None:
        self._chunks = self._read_text(file, encoding)
        self._report_problem = report
        self._buffered_text = ""
        self._read_position = 0
        self._line_number_at_buffer_start = 1  # line number at which `_buffered_text` starts
        self._is_at_end_of_file = False
        self._has_cdrs = False

    @property
    def line_number(self) -> int:
        """The line on which the last CDR ended."""
        return self._line_number_at(self._read_position)

    def __iter__(self) -> Iterator[CdrFields]:
        skipped, skipped_line = "", 0
        while self._skip_separators():
            start, cdr = self._read_position, self._decode_object()
            if cdr is None:
                skipped_line = skipped_line if skipped else self._line_number_at(start)
                next_start = self._buffered_text.find("{", start + 1)
                self._read_position = len(self._buffered_text) if next_start < 0 else next_start
                skipped = (skipped + self._buffered_text[start : self._read_position])[:MAX_CDR_CHARS]
                continue
            if skipped:
                self._report_skipped_text(skipped_line, skipped, False)
                skipped = ""
            if self._buffered_text.isascii() or not _UNDECODABLE_BYTE_PATTERN.search(
                self._buffered_text, start, self._read_position
            ):
                yield cdr
            else:
                self._report_problem(
                    UnreadableCdrLine(self._line_number_at(start), "not UTF-8; use --encoding", PROBLEM_DAMAGED_DATA)
                )
        if skipped:
            self._report_skipped_text(skipped_line, skipped, True)

    def _report_skipped_text(self, line: int, text: str, is_last: bool) -> None:
        excerpt = ascii(text.splitlines()[0][:40])
        if is_last and text.startswith("{") and "\n" not in text and not _is_json(text):
            # The server writes that CDR again, and removes the line unless the file was rotated.
            self._report_problem(UnreadableCdrLine(line, "incomplete last line skipped", PROBLEM_TRUNCATED_LINE))
        elif '"' in text or "{" in text:
            reason = _describe_non_cdr(text)
            self._report_problem(UnreadableCdrLine(line, f"not a CDR ({reason}): {excerpt}", PROBLEM_DAMAGED_DATA))
        elif is_last and not self._has_cdrs:
            message = "no CDR found; each CDR must be a JSON object"
            self._report_problem(UnreadableCdrLine(line, message, PROBLEM_DAMAGED_DATA))
        else:
            self._report_problem(UnreadableCdrLine(line, f"text skipped: {excerpt}", PROBLEM_NON_CDR_TEXT))

    def _decode_object(self) -> CdrFields | None:
        """Return the CDR at the read position and advance past it; None if there is none."""
        try:
            value, end = _JSON_DECODER.raw_decode(self._buffered_text, self._read_position)
        except (ValueError, RecursionError):
            return None
        if not is_cdr(value):
            return None
        self._read_position, self._has_cdrs = end, True
        return dict(value)

    def _skip_separators(self) -> bool:
        """Skip whitespace and other separators, and buffer enough text for a whole CDR. Return
        False at the end of the file.
        """
        while True:
            while not self._is_at_end_of_file and len(self._buffered_text) - self._read_position < MAX_CDR_CHARS:
                chunk = next(self._chunks, None)
                self._line_number_at_buffer_start = self._line_number_at(self._read_position)
                self._buffered_text, self._read_position = (
                    self._buffered_text[self._read_position :] + (chunk or ""),
                    0,
                )
                self._is_at_end_of_file = chunk is None
            match = _CDR_SEPARATOR_PATTERN.match(self._buffered_text, self._read_position)
            if match is None or match.end() == self._read_position:
                return self._read_position < len(self._buffered_text)
            self._read_position = match.end()

    def _line_number_at(self, position: int) -> int:
        return self._line_number_at_buffer_start + self._buffered_text.count("\n", 0, position)

    def _read_text(self, file: io.BufferedReader, encoding: str | None) -> Iterator[str]:
        """Yield the file's text in chunks, decompressed and with normalized line ends."""
        decoder = None
        try:
            stream = self._decompress(file)
            while stream is not None and (data := stream.read1(MAX_CDR_CHARS)):
                if decoder is None:
                    decoder_class = codecs.getincrementaldecoder(encoding or json.detect_encoding(data))
                    decoder = io.IncrementalNewlineDecoder(decoder_class("surrogateescape"), True)
                yield decoder.decode(data)
        except (OSError, EOFError, UnicodeError, zlib.error, lzma.LZMAError) as error:
            reason = getattr(error, "strerror", None) or error
            self._report_problem(
                UnreadableCdrLine(
                    self._line_number_at(len(self._buffered_text)),
                    f"unreadable from here: {reason}",
                    PROBLEM_DAMAGED_DATA,
                )
            )

    def _decompress(self, file: io.BufferedReader) -> io.BufferedReader | None:
        """Return the decompressed stream, or None if the file's format is not supported."""
        head = file.peek(8)
        opener = next((decompress for magic, decompress in _DECOMPRESSORS.items() if head.startswith(magic)), None)
        stream: io.BufferedReader = file if opener is None else opener(file)
        head = stream.peek(_TAR_MAGIC_OFFSET + 5)
        name = next((name for magic, name in _UNSUPPORTED_FORMAT_BY_MAGIC_BYTES.items() if head.startswith(magic)), "")
        if name or head.startswith(b"ustar", _TAR_MAGIC_OFFSET):
            self._report_problem(UnreadableCdrLine(1, f"a {name or 'tar'} file; unpack it first", PROBLEM_DAMAGED_DATA))
            return None
        return stream
