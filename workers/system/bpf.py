"""Classic BPF: programs that the kernel runs on each packet of a socket, without privileges."""

from __future__ import annotations

import socket
import struct
from array import array
from collections.abc import Sequence
from typing import Final

# Not named by Python 3.11's socket module.
SO_ATTACH_FILTER: Final = 26  # filter that accepts or drops each packet
SO_DETACH_FILTER: Final = 27
SO_ATTACH_REUSEPORT_CBPF: Final = 51  # program that picks a socket of the SO_REUSEPORT group

# Instructions of linux/filter.h: one accumulator, one index register, and cells of memory.
OP_LOAD_PACKET_LENGTH: Final = 0x80
OP_LOAD_PACKET_WORD: Final = 0x20  # four bytes of the packet
OP_LOAD_PACKET_WORD_INDEXED: Final = 0x40
OP_LOAD_SCRATCH: Final = 0x60
OP_LOAD_IMMEDIATE: Final = 0x00
OP_STORE_SCRATCH: Final = 0x02
OP_SET_INDEX_REGISTER: Final = 0x01
OP_LOAD_INDEX_REGISTER: Final = 0x61  # from a cell
OP_STORE_INDEX_REGISTER: Final = 0x03
OP_COPY_TO_INDEX_REGISTER: Final = 0x07
OP_ADD_INDEX_REGISTER: Final = 0x0C
OP_SUBTRACT_INDEX_REGISTER: Final = 0x1C
OP_XOR_INDEX_REGISTER: Final = 0xAC
OP_MULTIPLY: Final = 0x24
OP_SHIFT_RIGHT: Final = 0x74
OP_AND: Final = 0x54
OP_MODULO: Final = 0x94
OP_JUMP: Final = 0x05
OP_JUMP_IF_EQUAL: Final = 0x15
OP_JUMP_IF_ABOVE: Final = 0x25
OP_JUMP_IF_AT_LEAST: Final = 0x35
OP_RETURN_CONSTANT: Final = 0x06
OP_RETURN_ACCUMULATOR: Final = 0x16

Instruction = tuple[int, int, int, int]  # code, jump if true, jump if false, operand


def bytes_to_bpf_word(text: bytes) -> int:
    """Return four bytes as the big-endian integer that a BPF `OP_LOAD_PACKET_WORD` instruction yields."""
    return int.from_bytes(text, "big")


def attach_bpf_program(fd: int, option: int, code: Sequence[Instruction]) -> None:
    """Attach a classic BPF program to a socket with the given socket option."""
    packed = array("B", b"".join(struct.pack("HBBI", *item) for item in code))
    address, _ = packed.buffer_info()
    set_socket_option(fd, option, struct.pack("HP", len(code), address))


def set_socket_option(fd: int, option: int, value: int | bytes) -> None:
    """Set an option of a socket that is known by its descriptor."""
    sock = socket.socket(fileno=fd)
    try:
        sock.setsockopt(socket.SOL_SOCKET, option, value)
    finally:
        sock.detach()
