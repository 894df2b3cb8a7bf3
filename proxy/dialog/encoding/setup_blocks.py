"""The format of `SETUP_STATE_FIELD`, which holds an unanswered INVITE and its branches.

The field is a sequence of blocks, one for the call and one for each branch. Integers are little-endian, and a string
is a u16 length and its bytes. Later versions may append to a block.

    call    0 u16 block length   2 u16 owning node    4 u32 PID of the owning worker
            8 u16 listener      10 u8 cancelled      11 u8 takeovers since the last change
           12 strings: source address, the INVITE as received, the Reason headers of the CANCEL
    branch  0 u16 block length   2 u16 number of its `relay()`   4 u16 failure status, 0 if open
            6 u16 listener       8 u16 Max-Breadth   10 u32 CSeq, 0 if unchanged
           14 u32 methods of the contact             18 u64 sent at ms   26 u64 deadline ms
           34 strings: Via branch, destination, Request-URI, received address, Path, our name, AoR,
              gateway name, failure response
              u8 1, only if the branch has timed out and still awaits its final response

A parallel forward is a branch with its key in place of the Via branch. Its terms have a state of their own, which
lacks the INVITE (parallel_forwards.py).
"""

from __future__ import annotations

import cython

if not cython.compiled:
    from proxy.shm.little_endian import get_u16

CALL_HEADER_BYTES = 12
BRANCH_HEADER_BYTES = 34


def split_blocks(encoded: bytes) -> list[bytes]:
    """Split an encoded call setup state into its length-prefixed blocks, one for the call and one
    per branch. Raise ValueError if a block is truncated.
    """
    blocks, offset = [], 0
    while offset < len(encoded):
        size = get_u16(encoded, offset) if offset + 2 <= len(encoded) else 0
        if size < CALL_HEADER_BYTES or offset + size > len(encoded):
            raise ValueError("a block of the setup state is cut off")
        blocks.append(encoded[offset : offset + size])
        offset += size
    return blocks


def read_strings(block: bytes, offset: int, count: int) -> list[bytes]:
    """Decode `count` length-prefixed strings from `block`, starting at `offset`; raise ValueError
    if one is truncated.
    """
    texts = []
    for _ in range(count):
        if offset + 2 > len(block) or offset + 2 + get_u16(block, offset) > len(block):
            raise ValueError("a string of the setup state is cut off")
        texts.append(block[offset + 2 : offset + 2 + get_u16(block, offset)])
        offset += 2 + get_u16(block, offset)
    return texts


def list_via_branches(encoded: bytes) -> list[bytes]:
    """Return the Via branch parameters of the stored branches. The list is empty if `encoded` is malformed."""
    try:
        return [read_strings(block, BRANCH_HEADER_BYTES, 1)[0] for block in split_blocks(encoded)[1:]]
    except ValueError:
        return []
