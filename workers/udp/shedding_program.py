"""The classic BPF program with which the kernel drops a share of the REGISTERs and initial INVITEs.

The program drops a request only if it can prove that the worker may shed it. It passes everything else, including
unusual spellings, to the worker. Classic BPF has no loops, so each search is unrolled and has a limited range. A load
beyond the datagram's end would drop it, so a length check precedes every load.
"""

from __future__ import annotations

from functools import cache
from typing import Final

from proxy.limits.overload import HASH_MULTIPLIER, HASHED_MESSAGE_PREFIX_BYTES
from workers.system import bpf
from workers.system.bpf import InstructionOrLabel, bytes_to_bpf_word

_START: Final = 8  # of the SIP message; a socket filter also sees the UDP header
_WORD_BYTES: Final = 4
_PASS: Final = (bpf.OP_RETURN_CONSTANT, 0, 0, 0xFFFF_FFFF)
_DROP: Final = (bpf.OP_RETURN_CONSTANT, 0, 0, 0)
_THRESHOLD_CELL: Final = 0
_LOWER_CASE_BITS: Final = 0x2020_2020

_INVITE_START: Final = b"INVITE sip:"
_TO_START: Final = b"\r\nTo: "
_PRIORITY_START: Final = b"\nresource-priority"  # RFC 4412

# These ranges keep the program within the kernel's 4,096 instructions.
_TO_SEARCH_RANGE: Final = range(_START + 64, _START + 640, len(_TO_START) - _WORD_BYTES + 1)
_MAX_DISPLAY_NAME_BYTES: Final = 40
_MAX_TO_URI_BYTES: Final = 72
_MAX_INVITE_BYTES: Final = 1_400
_PROBES_PER_BLOCK: Final = 12  # a conditional jump reaches at most 255 instructions


def build_register_filter(salt: int, threshold: int) -> list[bpf.Instruction]:
    """Return a program that drops each REGISTER whose 16-bit `load_shedding_hash` is below `threshold`."""
    return bpf.resolve_jump_labels([*_select_by_hash(salt, threshold, 0), _DROP])


def build_request_filter(salt: int, register_threshold: int, invite_threshold: int) -> list[bpf.Instruction]:
    """Return a program that also drops initial INVITEs, except emergency calls."""
    code = _select_by_hash(salt, register_threshold, invite_threshold)
    code += [(bpf.OP_LOAD_PACKET_WORD, 0, 0, _START), (bpf.OP_JUMP_IF_EQUAL, 0, 1, bytes_to_bpf_word(b"REGI")), _DROP]
    return [*bpf.resolve_jump_labels(code), *_build_invite_check()]


def _select_by_hash(salt: int, register_threshold: int, invite_threshold: int) -> list[InstructionOrLabel]:
    """Return instructions that pass all but the REGISTERs and INVITEs whose hash is below their method's threshold."""
    code: list[InstructionOrLabel] = [
        *_pass_unless_length(_START + HASHED_MESSAGE_PREFIX_BYTES),
        (bpf.OP_SET_INDEX_REGISTER, 0, 0, _START),
    ]
    for start, threshold in ((b"REGISTER ", register_threshold), (_INVITE_START, invite_threshold)):
        if threshold:
            code += [*_jump_unless_text(start, f"no {start!r}"), (bpf.OP_LOAD_IMMEDIATE, 0, 0, threshold)]
            code += [(bpf.OP_JUMP, 0, 0, "hash"), f"no {start!r}"]
    code += [_PASS, "hash", (bpf.OP_STORE_SCRATCH, 0, 0, _THRESHOLD_CELL), (bpf.OP_SET_INDEX_REGISTER, 0, 0, salt)]
    for offset in range(_START, _START + HASHED_MESSAGE_PREFIX_BYTES, _WORD_BYTES):
        code += [
            (bpf.OP_LOAD_PACKET_WORD, 0, 0, offset),
            (bpf.OP_XOR_INDEX_REGISTER, 0, 0, 0),
            (bpf.OP_MULTIPLY, 0, 0, HASH_MULTIPLIER),
            (bpf.OP_COPY_TO_INDEX_REGISTER, 0, 0, 0),
            (bpf.OP_SHIFT_RIGHT, 0, 0, 15),
            (bpf.OP_XOR_INDEX_REGISTER, 0, 0, 0),
            (bpf.OP_COPY_TO_INDEX_REGISTER, 0, 0, 0),
        ]
    code += [(bpf.OP_SHIFT_RIGHT, 0, 0, 16), (bpf.OP_LOAD_INDEX_REGISTER, 0, 0, _THRESHOLD_CELL)]
    return [*code, (bpf.OP_JUMP_IF_AT_LEAST_INDEX_REGISTER, 0, 1, 0), _PASS]


@cache
def _build_invite_check() -> list[bpf.Instruction]:
    """Return instructions that drop an INVITE if it has no To tag and nothing that `EmergencyMatcher` looks for."""
    code: list[InstructionOrLabel] = [
        (bpf.OP_SET_INDEX_REGISTER, 0, 0, _START + len(b"INVITE ")),
        *_pass_if_emergency_uri("Request-URI"),
        *_find_to_header(),
        *_find_to_uri(),
        *_pass_if_emergency_uri("To"),
        *_pass_if_header_parameters(),
        *_drop_unless_resource_priority(),
    ]
    return bpf.resolve_jump_labels(code)


def _pass_if_emergency_uri(name: str) -> list[InstructionOrLabel]:
    """Return instructions that pass a datagram if the URI at the index register might be an emergency destination.

    A SIP URI is none if its user part begins with a letter, or has nine digits. Emergency numbers are shorter, even
    after a prefix such as *67. `name` makes the labels unique.
    """
    user, is_unsure, is_ordinary = len(b"sip:"), f"{name} may be an emergency", f"{name} is ordinary"
    code: list[InstructionOrLabel] = [
        *_jump_unless_text(b"sip:", is_unsure),
        (bpf.OP_LOAD_PACKET_BYTE_INDEXED, 0, 0, user),
        (bpf.OP_JUMP_IF_AT_LEAST, is_ordinary, 0, ord("A")),
        (bpf.OP_JUMP_IF_EQUAL, 0, f"{name} has no +", ord("+")),
        *_jump_unless_digits(user + 6, is_unsure),
        f"{name} has no +",
        *_jump_unless_digits(user + 1, is_unsure),
        *_jump_unless_digits(user + 5, is_unsure),
    ]
    return [*code, (bpf.OP_JUMP, 0, 0, is_ordinary), is_unsure, _PASS, is_ordinary]


def _find_to_header() -> list[InstructionOrLabel]:
    """Return instructions that point the index register to the line break before To, or else pass the datagram."""
    words = _list_words(_TO_START)
    code: list[InstructionOrLabel] = []
    for block in _split_into_blocks(_TO_SEARCH_RANGE):
        match = f"To in {block}"
        code += _pass_unless_length(
            block[-1] + len(_TO_START) + _MAX_DISPLAY_NAME_BYTES + _MAX_TO_URI_BYTES + _WORD_BYTES
        )
        for offset in block:
            code += [(bpf.OP_SET_INDEX_REGISTER, 0, 0, offset), (bpf.OP_LOAD_PACKET_WORD_INDEXED, 0, 0, 0)]
            code += [(bpf.OP_JUMP_IF_EQUAL, match, 0, word) for word in words]
        code += [(bpf.OP_JUMP, 0, 0, 1), match, (bpf.OP_JUMP, 0, 0, "part of To")]
    code += [_PASS, "part of To"]
    for offset, word in enumerate(words):
        code += [(bpf.OP_JUMP_IF_EQUAL, 0, 2, word), (bpf.OP_LOAD_IMMEDIATE, 0, 0, -offset & 0xFFFF_FFFF)]
        code += [(bpf.OP_JUMP, 0, 0, "move to To")]
    code += ["move to To", (bpf.OP_ADD_INDEX_REGISTER, 0, 0, 0), (bpf.OP_COPY_TO_INDEX_REGISTER, 0, 0, 0)]
    return [*code, *_jump_unless_text(_TO_START, "other header"), (bpf.OP_JUMP, 0, 0, 1), "other header", _PASS]


def _find_to_uri() -> list[InstructionOrLabel]:
    """Return instructions that move the index register past the < of the To line, or else pass the datagram."""
    code: list[InstructionOrLabel] = []
    for offset in range(len(_TO_START), len(_TO_START) + _MAX_DISPLAY_NAME_BYTES):
        code += [(bpf.OP_LOAD_PACKET_BYTE_INDEXED, 0, 0, offset), (bpf.OP_JUMP_IF_ABOVE, 0, "no URI", ord("\r"))]
        code += [(bpf.OP_JUMP_IF_EQUAL, 0, 2, ord("<")), (bpf.OP_LOAD_IMMEDIATE, 0, 0, offset + 1)]
        code += [(bpf.OP_JUMP, 0, 0, "URI")]
    code += ["no URI", _PASS, "URI"]
    return [*code, (bpf.OP_ADD_INDEX_REGISTER, 0, 0, 0), (bpf.OP_COPY_TO_INDEX_REGISTER, 0, 0, 0)]


def _pass_if_header_parameters() -> list[InstructionOrLabel]:
    """Return instructions that pass a datagram unless its header ends with the URI at the index register.

    A header that ends with > has no parameters, and so no tag. A second < means that the first was in a display name.
    """
    code: list[InstructionOrLabel] = []
    for offset in range(len(b"sip:"), _MAX_TO_URI_BYTES):
        code += [(bpf.OP_LOAD_PACKET_BYTE_INDEXED, 0, 0, offset), (bpf.OP_JUMP_IF_EQUAL, 1, 0, ord("<"))]
        code += [(bpf.OP_JUMP_IF_ABOVE, 2, 0, ord("\r")), (bpf.OP_LOAD_PACKET_WORD_INDEXED, 0, 0, offset - 1)]
        code += [(bpf.OP_JUMP, 0, 0, "line end")]
    # A letter must follow, because white space would continue the header (RFC 3261 §7.3.1).
    code += [_PASS, "line end", (bpf.OP_AND, 0, 0, 0xFFFF_FFC0)]
    return [*code, (bpf.OP_JUMP_IF_EQUAL, 1, 0, bytes_to_bpf_word(b">\r\n@")), _PASS]


def _drop_unless_resource_priority() -> list[InstructionOrLabel]:
    """Return instructions that drop a datagram if they can search all of it, and find no part of that header's name."""
    words = [word | _LOWER_CASE_BITS for word in _list_words(_PRIORITY_START)]
    code: list[InstructionOrLabel] = []
    for block in _split_into_blocks(range(_START + len(_INVITE_START), _START + _MAX_INVITE_BYTES, len(words))):
        match, end = f"priority in {block}", f"end in {block}"
        for offset in block:
            code += [(bpf.OP_LOAD_PACKET_LENGTH, 0, 0, 0), (bpf.OP_JUMP_IF_AT_LEAST, 0, end, offset + _WORD_BYTES)]
            code += [(bpf.OP_LOAD_PACKET_WORD, 0, 0, offset), (bpf.OP_OR, 0, 0, _LOWER_CASE_BITS)]
            code += [(bpf.OP_JUMP_IF_EQUAL, match, 0, word) for word in words]
        code += [(bpf.OP_JUMP, 0, 0, 2), match, _PASS, end, _DROP]
    return [*code, _PASS]


def _pass_unless_length(min_bytes: int) -> list[InstructionOrLabel]:
    return [(bpf.OP_LOAD_PACKET_LENGTH, 0, 0, 0), (bpf.OP_JUMP_IF_AT_LEAST, 1, 0, min_bytes), _PASS]


def _jump_unless_text(text: bytes, label: str) -> list[InstructionOrLabel]:
    """Return instructions that jump to `label` unless the index register points to `text`."""
    code: list[InstructionOrLabel] = []
    last = len(text) - _WORD_BYTES
    for offset in (*range(0, last, _WORD_BYTES), last):
        word = bytes_to_bpf_word(text[offset : offset + _WORD_BYTES])
        code += [(bpf.OP_LOAD_PACKET_WORD_INDEXED, 0, 0, offset), (bpf.OP_JUMP_IF_EQUAL, 0, label, word)]
    return code


def _jump_unless_digits(offset: int, label: str) -> list[InstructionOrLabel]:
    """Return instructions that jump to `label` unless four digits begin `offset` bytes after the index register."""
    code: list[InstructionOrLabel] = []
    for addend in (0, 0x0606_0606):  # only a digit has 3 in its upper half both before and after adding 6
        code += [(bpf.OP_LOAD_PACKET_WORD_INDEXED, 0, 0, offset), (bpf.OP_ADD, 0, 0, addend)]
        code += [(bpf.OP_AND, 0, 0, 0xF0F0_F0F0), (bpf.OP_JUMP_IF_EQUAL, 0, label, 0x3030_3030)]
    return code


def _list_words(text: bytes) -> list[int]:
    """Return every four consecutive bytes of a text. Loads that are as many bytes apart cannot all miss the text."""
    return [bytes_to_bpf_word(text[at : at + _WORD_BYTES]) for at in range(len(text) - _WORD_BYTES + 1)]


def _split_into_blocks(offsets: range) -> list[range]:
    return [offsets[first : first + _PROBES_PER_BLOCK] for first in range(0, len(offsets), _PROBES_PER_BLOCK)]
