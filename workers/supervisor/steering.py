"""The kernel gives a message to the worker that owns its call, so that nobody has to hand it over.

A classic BPF program on the sockets of a listener, which needs no privilege, finds the Call-ID and
hashes it as `call_id_hash` does. What it does not recognise, such as a Call-ID by its short name,
goes to whom the kernel chooses by the sender's address, and from there through an inbox (R3). So
does what stands alone, REGISTER and OPTIONS: any worker answers that.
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
    from workers.supervisor.sockets import SocketGroup

Line = tuple[int, int | str, int, int | str] | str  # an instruction, or the name of a place


class Reach(NamedTuple):
    """How far a program looks, in bytes; the kernel bounds its length."""

    first: int  # of the message; proxies before us put their Via and Record-Route first
    second: int  # behind what only begins like the name: "Caller", Call-Info
    call_id: int  # with what ends it


REACHES: Final = (Reach(1_024, 512, 96), Reach(576, 128, 56))  # Linux before 6.7 takes the second
NAME: Final = b"\r\nCall-ID: "
BEFORE: Final = 64  # bytes of a first line and the Via below it
STRIDE: Final = 8  # of any eight places in a row one shows four letters of the name
BLOCK: Final = 8 * STRIDE
WORD: Final = 4
HASH, BEGIN, LETTERS = range(3)  # cells
NOBODY: Final = 0xFFFF_FFFF  # is no member of the group: the kernel chooses

CHOOSE: Final = (bpf.RETURN, 0, 0, NOBODY)
WORDS: Final = tuple(bpf.word(NAME[at : at + WORD]) for at in range(STRIDE))


def program(workers: int, reach: Reach = REACHES[0]) -> list[bpf.Instruction]:
    """Returns the number of the worker that owns the call."""
    if workers == 1:
        return [CHOOSE]  # there is nothing to find out
    code: list[Line] = [(bpf.LOAD_LENGTH, 0, 0, 0), (bpf.JUMP_IF_AT_LEAST, 1, 0, BEFORE)]
    code += [CHOOSE, (bpf.LOAD, 0, 0, 0)]
    for alone in (b"REGI", b"OPTI"):
        code += [(bpf.JUMP_IF_EQUAL, 0, 1, bpf.word(alone)), CHOOSE]
    code += [(bpf.SET_INDEX, 0, 0, BEFORE - STRIDE)]
    for search, bytes_long in (("first", reach.first - BEFORE), ("second", reach.second)):
        code += [*_search(search, bytes_long), *_compare()]
    code += [CHOOSE, "hash", *_hash(reach.call_id)]
    code += [(bpf.AND, 0, 0, SHARDS - 1), (bpf.MODULO, 0, 0, workers)]
    return _linked([*code, (bpf.RETURN_RESULT, 0, 0, 0)])


def _search(name: str, bytes_long: int) -> list[Line]:
    """Move the index on until it is at four letters of the name."""
    code: list[Line] = []
    for block in range(bytes_long // BLOCK):
        code += [(bpf.LOAD_LENGTH, 0, 0, 0), (bpf.SUBTRACT_INDEX, 0, 0, 0)]
        enough = STRIDE + BLOCK + len(NAME)  # who reads behind the end returns 0
        code += [(bpf.JUMP_IF_AT_LEAST, 1, 0, enough), CHOOSE]
        found = f"{name} {block}"
        for _ in range(BLOCK // STRIDE):
            code += [*_move(STRIDE), (bpf.LOAD_AT_INDEX, 0, 0, 0)]
            code += [(bpf.JUMP_IF_EQUAL, found, 0, each) for each in WORDS]
        # jumps that ask may go no further than 255 instructions
        code += [(bpf.JUMP, 0, 0, 1), found, (bpf.JUMP, 0, 0, name)]
    return [*code, CHOOSE, name]


def _move(by: int) -> list[Line]:
    """Move the index."""
    return [
        (bpf.LOAD_NUMBER, 0, 0, by & 0xFFFF_FFFF),
        (bpf.ADD_INDEX, 0, 0, 0),
        (bpf.TO_INDEX, 0, 0, 0),
    ]


def _compare() -> list[Line]:
    """Move the index to where the name begins, and hash what follows if it is all there."""
    code: list[Line] = []
    for at, each in enumerate(WORDS):
        others = 5 * (len(WORDS) - at - 1)
        code += [(bpf.JUMP_IF_EQUAL, 0, 4, each), *_move(-at), (bpf.JUMP, 0, 0, others)]
    parts = (0, 4, len(NAME) - WORD)
    for left, at in zip((4, 2, 0), parts, strict=True):
        part = bpf.word(NAME[at : at + WORD])
        code += [(bpf.LOAD_AT_INDEX, 0, 0, at), (bpf.JUMP_IF_EQUAL, 0, left + 1, part)]
    return [*code, (bpf.JUMP, 0, 0, "hash")]


def _hash(longest: int) -> list[Line]:
    """Hash what stands behind the name, up to a space or the end of the line."""
    code: list[Line] = [(bpf.STORE_INDEX, 0, 0, BEGIN), (bpf.SET_INDEX, 0, 0, FNV_OFFSET)]
    for at in range(0, longest, WORD):
        code += [(bpf.STORE_INDEX, 0, 0, HASH), (bpf.LOAD_INDEX, 0, 0, BEGIN)]
        code += [(bpf.LOAD_AT_INDEX, 0, 0, len(NAME) + at), (bpf.STORE, 0, 0, LETTERS)]
        code += [(bpf.LOAD_INDEX, 0, 0, HASH)]
        for shift in (24, 16, 8, 0):
            code += [(bpf.LOAD_CELL, 0, 0, LETTERS), (bpf.SHIFT_RIGHT, 0, 0, shift)]
            code += [(bpf.AND, 0, 0, 0xFF), (bpf.JUMP_IF_ABOVE, 1, 0, ord(" "))]
            code += [(bpf.JUMP, 0, 0, "hashed"), (bpf.XOR_INDEX, 0, 0, 0)]
            code += [(bpf.MULTIPLY, 0, 0, FNV_PRIME), (bpf.TO_INDEX, 0, 0, 0)]
    return [*code, CHOOSE, "hashed", (bpf.LOAD_NUMBER, 0, 0, 0), (bpf.ADD_INDEX, 0, 0, 0)]


def _linked(code: Sequence[Line]) -> list[bpf.Instruction]:
    """The instructions, with distances in place of names."""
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


def steer(groups: Iterable[SocketGroup], workers: int, log: Log) -> None:
    """Let the kernel know that so many workers read these sockets, each those of its number."""
    for group in groups:
        try:
            _attach(group.fds[0], workers)
        except OSError as error:  # the workers hand over what is not theirs
            log.warning("the kernel does not steer calls", reason=error.strerror)


def _attach(fd: int, workers: int) -> None:
    """The program that reaches furthest of those that the kernel has room for."""
    for reach in REACHES:
        try:
            bpf.attach_program(fd, bpf.SO_ATTACH_REUSEPORT_CBPF, program(workers, reach))
            return
        except OSError as error:
            if error.errno != errno.ENOMEM or reach is REACHES[-1]:
                raise
