"""Call-ID steering: the kernel delivers each datagram to the worker that owns its call.

An unprivileged classic BPF program on a listener's sockets finds the Call-ID and hashes it as
`datagram_call_id_hash` does.

The program cannot parse every message, for example one with the compact header form. Such a message
goes to a worker chosen by source address, which passes it to the inbox of the call's owner (rule
R3 in ARCHITECTURE.md).

REGISTER and OPTIONS are not steered by Call-ID, because any worker can handle them.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from proxy.constants import FNV_OFFSET_BASIS, FNV_PRIME
from proxy.shm.shards import SHARD_COUNT
from workers.system import bpf

if TYPE_CHECKING:
    from workers.runtime.logs import Log
    from workers.supervisor.sockets import ReuseportSocketGroup

_InstructionOrLabel = tuple[int, int | str, int, int | str] | str  # an instruction or a label


class BpfSearchLimits(NamedTuple):
    """Limits on the bytes of a SIP message that the BPF program searches for the Call-ID.

    The limits are needed because the kernel restricts the length of a BPF program.
    """

    # from the start; upstream proxies put their Via and Record-Route first
    max_bytes_from_message_start: int
    # after a partial match of the name, such as "Caller" or Call-Info
    max_bytes_after_partial_name_match: int
    max_call_id_bytes: int  # length of the Call-ID, including its terminator


# Linux before 6.7 accepts only the second, shorter program
CALL_ID_SEARCH_LIMITS_TO_TRY: Final = (BpfSearchLimits(1_024, 512, 96), BpfSearchLimits(576, 128, 56))
_CALL_ID_HEADER_PREFIX: Final = b"\r\nCall-ID: "
_CALL_ID_SEARCH_START_OFFSET: Final = 64  # bytes skipped: the start line and the first Via
# one of any 8 consecutive offsets has four bytes of the header name
_CALL_ID_SEARCH_STRIDE_BYTES: Final = 8
_BYTES_SEARCHED_PER_LENGTH_CHECK: Final = 8 * _CALL_ID_SEARCH_STRIDE_BYTES
_BPF_WORD_BYTES: Final = 4
# BPF scratch memory cells
_BPF_SLOT_FOR_CALL_ID_HASH, _BPF_SLOT_FOR_HEADER_OFFSET, _BPF_SLOT_FOR_CALL_ID_LENGTH = range(3)
_INVALID_SOCKET_INDEX: Final = 0xFFFF_FFFF  # not a valid socket index, so the kernel chooses

_BPF_LET_KERNEL_CHOOSE_SOCKET: Final = (bpf.OP_RETURN_CONSTANT, 0, 0, _INVALID_SOCKET_INDEX)
_CALL_ID_HEADER_AS_32_BIT_WORDS: Final = tuple(
    bpf.bytes_to_bpf_word(_CALL_ID_HEADER_PREFIX[at : at + _BPF_WORD_BYTES])
    for at in range(_CALL_ID_SEARCH_STRIDE_BYTES)
)


def build_bpf_program_to_select_worker(
    worker_count: int, search_limits: BpfSearchLimits = CALL_ID_SEARCH_LIMITS_TO_TRY[0]
) -> list[bpf.Instruction]:
    """Build the BPF program that hashes a datagram's Call-ID and returns the index of the worker that owns the call."""
    if worker_count == 1:
        return [_BPF_LET_KERNEL_CHOOSE_SOCKET]  # only one worker to choose from
    code: list[_InstructionOrLabel] = [
        (bpf.OP_LOAD_PACKET_LENGTH, 0, 0, 0),
        (bpf.OP_JUMP_IF_AT_LEAST, 1, 0, _CALL_ID_SEARCH_START_OFFSET),
    ]
    code += [_BPF_LET_KERNEL_CHOOSE_SOCKET, (bpf.OP_LOAD_PACKET_WORD, 0, 0, 0)]
    for method_prefix in (b"REGI", b"OPTI"):
        code += [(bpf.OP_JUMP_IF_EQUAL, 0, 1, bpf.bytes_to_bpf_word(method_prefix)), _BPF_LET_KERNEL_CHOOSE_SOCKET]
    code += [(bpf.OP_SET_INDEX_REGISTER, 0, 0, _CALL_ID_SEARCH_START_OFFSET - _CALL_ID_SEARCH_STRIDE_BYTES)]
    for search, search_bytes in (
        ("first", search_limits.max_bytes_from_message_start - _CALL_ID_SEARCH_START_OFFSET),
        ("second", search_limits.max_bytes_after_partial_name_match),
    ):
        code += [*_bpf_search_call_id_header(search, search_bytes), *_bpf_check_call_id_header_name()]
    code += [_BPF_LET_KERNEL_CHOOSE_SOCKET, "hash", *_bpf_hash_call_id(search_limits.max_call_id_bytes)]
    code += [(bpf.OP_AND, 0, 0, SHARD_COUNT - 1), (bpf.OP_MODULO, 0, 0, worker_count)]
    return _resolve_bpf_jump_labels([*code, (bpf.OP_RETURN_ACCUMULATOR, 0, 0, 0)])


def _bpf_search_call_id_header(label: str, search_bytes: int) -> list[_InstructionOrLabel]:
    """Return BPF instructions that search a datagram for a four-byte fragment of "Call-ID".

    They search `search_bytes` bytes from the position in the BPF index register. On a match, they
    leave its position in that register and continue at `label`, which is placed at their end.
    Without a match, the program ends and lets the kernel choose the socket.
    """
    code: list[_InstructionOrLabel] = []
    for block in range(search_bytes // _BYTES_SEARCHED_PER_LENGTH_CHECK):
        code += [(bpf.OP_LOAD_PACKET_LENGTH, 0, 0, 0), (bpf.OP_SUBTRACT_INDEX_REGISTER, 0, 0, 0)]
        # a load past the end makes the program return 0
        min_length = _CALL_ID_SEARCH_STRIDE_BYTES + _BYTES_SEARCHED_PER_LENGTH_CHECK + len(_CALL_ID_HEADER_PREFIX)
        code += [(bpf.OP_JUMP_IF_AT_LEAST, 1, 0, min_length), _BPF_LET_KERNEL_CHOOSE_SOCKET]
        match_label = f"{label} {block}"
        for _ in range(_BYTES_SEARCHED_PER_LENGTH_CHECK // _CALL_ID_SEARCH_STRIDE_BYTES):
            code += [*_bpf_advance_offset(_CALL_ID_SEARCH_STRIDE_BYTES), (bpf.OP_LOAD_PACKET_WORD_INDEXED, 0, 0, 0)]
            code += [(bpf.OP_JUMP_IF_EQUAL, match_label, 0, word) for word in _CALL_ID_HEADER_AS_32_BIT_WORDS]
        # conditional jumps reach at most 255 instructions
        code += [(bpf.OP_JUMP, 0, 0, 1), match_label, (bpf.OP_JUMP, 0, 0, label)]
    return [*code, _BPF_LET_KERNEL_CHOOSE_SOCKET, label]


def _bpf_advance_offset(byte_count: int) -> list[_InstructionOrLabel]:
    """Return BPF instructions that advance the read position (the index register) by `byte_count` bytes."""
    return [
        (bpf.OP_LOAD_IMMEDIATE, 0, 0, byte_count & 0xFFFF_FFFF),
        (bpf.OP_ADD_INDEX_REGISTER, 0, 0, 0),
        (bpf.OP_COPY_TO_INDEX_REGISTER, 0, 0, 0),
    ]


def _bpf_check_call_id_header_name() -> list[_InstructionOrLabel]:
    """Return BPF instructions that check whether the search has really found the Call-ID header.

    The search matches only four bytes of the header name. These instructions move back to where the
    name would start and compare all of it. If it matches, they jump to the label "hash", where the
    header's value is hashed.
    """
    code: list[_InstructionOrLabel] = []
    for offset, word in enumerate(_CALL_ID_HEADER_AS_32_BIT_WORDS):
        skip_count = 5 * (len(_CALL_ID_HEADER_AS_32_BIT_WORDS) - offset - 1)
        code += [(bpf.OP_JUMP_IF_EQUAL, 0, 4, word), *_bpf_advance_offset(-offset), (bpf.OP_JUMP, 0, 0, skip_count)]
    parts = (0, 4, len(_CALL_ID_HEADER_PREFIX) - _BPF_WORD_BYTES)
    for remaining_instructions, offset in zip((4, 2, 0), parts, strict=True):
        part = bpf.bytes_to_bpf_word(_CALL_ID_HEADER_PREFIX[offset : offset + _BPF_WORD_BYTES])
        code += [
            (bpf.OP_LOAD_PACKET_WORD_INDEXED, 0, 0, offset),
            (bpf.OP_JUMP_IF_EQUAL, 0, remaining_instructions + 1, part),
        ]
    return [*code, (bpf.OP_JUMP, 0, 0, "hash")]


def _bpf_hash_call_id(max_bytes: int) -> list[_InstructionOrLabel]:
    """Return BPF instructions that hash the Call-ID value, up to a space or the end of the line."""
    code: list[_InstructionOrLabel] = [
        (bpf.OP_STORE_INDEX_REGISTER, 0, 0, _BPF_SLOT_FOR_HEADER_OFFSET),
        (bpf.OP_SET_INDEX_REGISTER, 0, 0, FNV_OFFSET_BASIS),
    ]
    for offset in range(0, max_bytes, _BPF_WORD_BYTES):
        code += [
            (bpf.OP_STORE_INDEX_REGISTER, 0, 0, _BPF_SLOT_FOR_CALL_ID_HASH),
            (bpf.OP_LOAD_INDEX_REGISTER, 0, 0, _BPF_SLOT_FOR_HEADER_OFFSET),
        ]
        code += [
            (bpf.OP_LOAD_PACKET_WORD_INDEXED, 0, 0, len(_CALL_ID_HEADER_PREFIX) + offset),
            (bpf.OP_STORE_SCRATCH, 0, 0, _BPF_SLOT_FOR_CALL_ID_LENGTH),
        ]
        code += [(bpf.OP_LOAD_INDEX_REGISTER, 0, 0, _BPF_SLOT_FOR_CALL_ID_HASH)]
        for shift in (24, 16, 8, 0):
            code += [(bpf.OP_LOAD_SCRATCH, 0, 0, _BPF_SLOT_FOR_CALL_ID_LENGTH), (bpf.OP_SHIFT_RIGHT, 0, 0, shift)]
            code += [(bpf.OP_AND, 0, 0, 0xFF), (bpf.OP_JUMP_IF_ABOVE, 1, 0, ord(" "))]
            code += [(bpf.OP_JUMP, 0, 0, "hashed"), (bpf.OP_XOR_INDEX_REGISTER, 0, 0, 0)]
            code += [(bpf.OP_MULTIPLY, 0, 0, FNV_PRIME), (bpf.OP_COPY_TO_INDEX_REGISTER, 0, 0, 0)]
    return [
        *code,
        _BPF_LET_KERNEL_CHOOSE_SOCKET,
        "hashed",
        (bpf.OP_LOAD_IMMEDIATE, 0, 0, 0),
        (bpf.OP_ADD_INDEX_REGISTER, 0, 0, 0),
    ]


def _resolve_bpf_jump_labels(code: Sequence[_InstructionOrLabel]) -> list[bpf.Instruction]:
    """Replace the jump labels in a BPF program with relative offsets, and return the plain instructions."""
    label_offsets: dict[str, int] = {}
    instructions: list[tuple[int, int | str, int, int | str]] = []
    for line in code:
        if isinstance(line, str):
            label_offsets[line] = len(instructions)
        else:
            instructions.append(line)

    def distance(target: int | str, index: int) -> int:
        return label_offsets[target] - index - 1 if isinstance(target, str) else target

    return [
        (operation, distance(jump_true, index), jump_false, distance(operand, index))
        for index, (operation, jump_true, jump_false, operand) in enumerate(instructions)
    ]


def attach_call_id_steering(groups: Iterable[ReuseportSocketGroup], worker_count: int, log: Log) -> None:
    """Attach a BPF program to each SO_REUSEPORT socket group, so that the kernel distributes
    datagrams among `worker_count` workers by Call-ID. A failure is only logged, because workers can
    also pass messages to each other.
    """
    for group in groups:
        try:
            if group.steered_worker_count != worker_count:
                _attach_steering_program(group.fds[0], worker_count)
                group.steered_worker_count = worker_count
        except OSError as error:  # workers then pass on the messages they do not own
            log.warning("kernel Call-ID steering unavailable", reason=error.strerror)


def _attach_steering_program(fd: int, worker_count: int) -> None:
    """Make the kernel distribute the datagrams of a socket group among the workers by Call-ID.

    A BPF program is attached to `fd`, one socket of the SO_REUSEPORT group. If the kernel rejects
    the program as too large, a version that searches fewer bytes of each datagram is tried.
    """
    for limits in CALL_ID_SEARCH_LIMITS_TO_TRY:
        try:
            bpf.attach_bpf_program(
                fd, bpf.SO_ATTACH_REUSEPORT_CBPF, build_bpf_program_to_select_worker(worker_count, limits)
            )
            return
        except OSError as error:
            if error.errno != errno.ENOMEM or limits is CALL_ID_SEARCH_LIMITS_TO_TRY[-1]:
                raise
