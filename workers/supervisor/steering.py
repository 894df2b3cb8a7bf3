"""Call-ID steering: the kernel delivers each datagram to the worker that owns its call.

An unprivileged classic BPF program on a listener's sockets finds the Call-ID and hashes it as
`datagram_call_id_hash` does. Messages it cannot parse, such as those with the compact header form,
go to a worker chosen by source address and from there through an inbox (R3). REGISTER and OPTIONS
are not steered either, because any worker can handle them.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from proxy.constants import FNV_OFFSET, FNV_PRIME
from proxy.shm.shards import SHARDS
from workers.system import bpf

if TYPE_CHECKING:
    from workers.runtime.logs import Log
    from workers.supervisor.sockets import ReuseportSocketGroup

Line = tuple[int, int | str, int, int | str] | str  # an instruction or a label


class BpfSearchLimits(NamedTuple):
    """Limits on the bytes of a SIP message that the BPF program searches for the Call-ID.

    The limits are needed because the kernel restricts the length of a BPF program.
    """

    # from the start; upstream proxies put their Via and Record-Route first
    max_first_search_bytes: int
    max_second_search_bytes: int  # after a partial match of the name, such as "Caller" or Call-Info
    max_call_id_bytes: int  # length of the Call-ID, including its terminator


# Linux before 6.7 takes the second
SEARCH_LIMITS: Final = (BpfSearchLimits(1_024, 512, 96), BpfSearchLimits(576, 128, 56))
CALL_ID_PREFIX: Final = b"\r\nCall-ID: "
SKIPPED_BYTES: Final = 64  # bytes skipped: the start line and the first Via
STRIDE: Final = 8  # one of any 8 consecutive offsets has four bytes of the header name
BLOCK: Final = 8 * STRIDE
WORD: Final = 4
HASH, BEGIN, LETTERS = range(3)  # BPF scratch memory cells
NO_SOCKET: Final = 0xFFFF_FFFF  # not a valid socket index, so the kernel chooses

RETURN_NO_SOCKET: Final = (bpf.RETURN, 0, 0, NO_SOCKET)
WORDS: Final = tuple(bpf.bpf_word(CALL_ID_PREFIX[at : at + WORD]) for at in range(STRIDE))


def build_steering_program(
    workers: int, reach: BpfSearchLimits = SEARCH_LIMITS[0]
) -> list[bpf.Instruction]:
    """Build the BPF program that returns the index of the worker that owns the call."""
    if workers == 1:
        return [RETURN_NO_SOCKET]  # only one worker to choose from
    code: list[Line] = [(bpf.LOAD_LENGTH, 0, 0, 0), (bpf.JUMP_IF_AT_LEAST, 1, 0, SKIPPED_BYTES)]
    code += [RETURN_NO_SOCKET, (bpf.LOAD, 0, 0, 0)]
    for alone in (b"REGI", b"OPTI"):
        code += [(bpf.JUMP_IF_EQUAL, 0, 1, bpf.bpf_word(alone)), RETURN_NO_SOCKET]
    code += [(bpf.SET_INDEX, 0, 0, SKIPPED_BYTES - STRIDE)]
    for search, bytes_long in (
        ("first", reach.max_first_search_bytes - SKIPPED_BYTES),
        ("second", reach.max_second_search_bytes),
    ):
        code += [*_search(search, bytes_long), *_compare()]
    code += [RETURN_NO_SOCKET, "hash", *_hash(reach.max_call_id_bytes)]
    code += [(bpf.AND, 0, 0, SHARDS - 1), (bpf.MODULO, 0, 0, workers)]
    return _resolve_labels([*code, (bpf.RETURN_RESULT, 0, 0, 0)])


def _search(name: str, bytes_long: int) -> list[Line]:
    """Return BPF instructions that scan a datagram for any four bytes of the Call-ID header name.

    They leave the position of the match in the BPF index register.
    """
    code: list[Line] = []
    for block in range(bytes_long // BLOCK):
        code += [(bpf.LOAD_LENGTH, 0, 0, 0), (bpf.SUBTRACT_INDEX, 0, 0, 0)]
        # a load past the end makes the program return 0
        enough = STRIDE + BLOCK + len(CALL_ID_PREFIX)
        code += [(bpf.JUMP_IF_AT_LEAST, 1, 0, enough), RETURN_NO_SOCKET]
        found = f"{name} {block}"
        for _ in range(BLOCK // STRIDE):
            code += [*_move(STRIDE), (bpf.LOAD_AT_INDEX, 0, 0, 0)]
            code += [(bpf.JUMP_IF_EQUAL, found, 0, each) for each in WORDS]
        # conditional jumps reach at most 255 instructions
        code += [(bpf.JUMP, 0, 0, 1), found, (bpf.JUMP, 0, 0, name)]
    return [*code, RETURN_NO_SOCKET, name]


def _move(by: int) -> list[Line]:
    """Return BPF instructions that advance the read position (the index register) by `by` bytes."""
    return [
        (bpf.LOAD_NUMBER, 0, 0, by & 0xFFFF_FFFF),
        (bpf.ADD_INDEX, 0, 0, 0),
        (bpf.TO_INDEX, 0, 0, 0),
    ]


def _compare() -> list[Line]:
    """Return BPF instructions that check whether a partial match is really the Call-ID header.

    They move back to the start of the header name and, if the whole name matches, jump to the label
    "hash".
    """
    code: list[Line] = []
    for at, each in enumerate(WORDS):
        others = 5 * (len(WORDS) - at - 1)
        code += [(bpf.JUMP_IF_EQUAL, 0, 4, each), *_move(-at), (bpf.JUMP, 0, 0, others)]
    parts = (0, 4, len(CALL_ID_PREFIX) - WORD)
    for left, at in zip((4, 2, 0), parts, strict=True):
        part = bpf.bpf_word(CALL_ID_PREFIX[at : at + WORD])
        code += [(bpf.LOAD_AT_INDEX, 0, 0, at), (bpf.JUMP_IF_EQUAL, 0, left + 1, part)]
    return [*code, (bpf.JUMP, 0, 0, "hash")]


def _hash(longest: int) -> list[Line]:
    """Return BPF instructions that hash the Call-ID value, up to a space or the end of the line."""
    code: list[Line] = [(bpf.STORE_INDEX, 0, 0, BEGIN), (bpf.SET_INDEX, 0, 0, FNV_OFFSET)]
    for at in range(0, longest, WORD):
        code += [(bpf.STORE_INDEX, 0, 0, HASH), (bpf.LOAD_INDEX, 0, 0, BEGIN)]
        code += [(bpf.LOAD_AT_INDEX, 0, 0, len(CALL_ID_PREFIX) + at), (bpf.STORE, 0, 0, LETTERS)]
        code += [(bpf.LOAD_INDEX, 0, 0, HASH)]
        for shift in (24, 16, 8, 0):
            code += [(bpf.LOAD_CELL, 0, 0, LETTERS), (bpf.SHIFT_RIGHT, 0, 0, shift)]
            code += [(bpf.AND, 0, 0, 0xFF), (bpf.JUMP_IF_ABOVE, 1, 0, ord(" "))]
            code += [(bpf.JUMP, 0, 0, "hashed"), (bpf.XOR_INDEX, 0, 0, 0)]
            code += [(bpf.MULTIPLY, 0, 0, FNV_PRIME), (bpf.TO_INDEX, 0, 0, 0)]
    return [*code, RETURN_NO_SOCKET, "hashed", (bpf.LOAD_NUMBER, 0, 0, 0), (bpf.ADD_INDEX, 0, 0, 0)]


def _resolve_labels(code: Sequence[Line]) -> list[bpf.Instruction]:
    """Resolve labels into relative jump offsets and return the instructions."""
    places: dict[str, int] = {}
    plain: list[tuple[int, int | str, int, int | str]] = []
    for line in code:
        if isinstance(line, str):
            places[line] = len(plain)
        else:
            plain.append(line)

    def distance(to: int | str, at: int) -> int:
        return places[to] - at - 1 if isinstance(to, str) else to

    return [
        (operation, distance(true, at), false, distance(operand, at))
        for at, (operation, true, false, operand) in enumerate(plain)
    ]


def attach_call_id_steering(groups: Iterable[ReuseportSocketGroup], workers: int, log: Log) -> None:
    """Attach the Call-ID steering program for `workers` workers to each socket group."""
    for group in groups:
        try:
            _attach(group.fds[0], workers)
        except OSError as error:  # workers then pass on the messages they do not own
            log.warning("kernel Call-ID steering unavailable", reason=error.strerror)


def _attach(fd: int, workers: int) -> None:
    """Attach the BPF program that steers datagrams to workers by Call-ID to a socket group.

    If the kernel rejects the program as too large, a version that searches fewer bytes of each
    datagram is tried.
    """
    for reach in SEARCH_LIMITS:
        try:
            bpf.attach_bpf_program(
                fd, bpf.SO_ATTACH_REUSEPORT_CBPF, build_steering_program(workers, reach)
            )
            return
        except OSError as error:
            if error.errno != errno.ENOMEM or reach is SEARCH_LIMITS[-1]:
                raise
