"""Drops excess REGISTERs in the kernel when there is no time even to reject them.

Reading and discarding a datagram costs a quarter as much as serving it. A worker that receives
twice its capacity would spend a third of its time on discarding.

The filter is an unprivileged classic BPF program. It hashes the same bytes as the worker's load
shedder, so both drop exactly the same requests. It drops only REGISTER, which is never in a dialog
and is recognizable by its first bytes.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from proxy.limits.counters import SHED_BY_KERNEL_FILTER
from proxy.limits.overload import (
    HASH_MULTIPLIER,
    HASHED_MESSAGE_PREFIX_BYTES,
    REQUEST_KIND_REGISTER_REFRESH,
    LoadShedder,
)
from proxy.shm.process_table import Counters
from workers.system import bpf

if TYPE_CHECKING:
    from workers.runtime.logs import Log
    from workers.udp.datagrams import DatagramSocket

_ACCEPT_PACKET: Final = 0xFFFFFFFF
_UDP_PAYLOAD_OFFSET: Final = 8  # offset after the UDP header
_REGISTER_METHOD_AS_32_BIT_WORDS: Final = tuple(map(bpf.bytes_to_bpf_word, (b"REGI", b"STER")))
_FILTER_UPDATE_INTERVAL_S: Final = 0.1
# out of 65,536; below this the filter costs more than it saves
_MIN_DROP_THRESHOLD_FOR_BPF_FILTER: Final = 1_024


def build_shedding_filter(salt: int, drop_threshold: int) -> list[bpf.Instruction]:
    """Build a BPF socket filter that makes the kernel drop a share of REGISTERs during overload.

    The filter computes a 16-bit hash of the start of each REGISTER, seeded with `salt`. It drops
    the request if the hash is less than `drop_threshold`. Other datagrams, and those too short to
    hash, are accepted.
    """
    accept = (bpf.OP_RETURN_CONSTANT, 0, 0, _ACCEPT_PACKET)
    code: list[bpf.Instruction] = [
        (bpf.OP_LOAD_PACKET_LENGTH, 0, 0, 0),
        (bpf.OP_JUMP_IF_AT_LEAST, 1, 0, _UDP_PAYLOAD_OFFSET + HASHED_MESSAGE_PREFIX_BYTES),
        accept,
    ]
    for index, part in enumerate(_REGISTER_METHOD_AS_32_BIT_WORDS):
        code += [
            (bpf.OP_LOAD_PACKET_WORD, 0, 0, _UDP_PAYLOAD_OFFSET + 4 * index),
            (bpf.OP_JUMP_IF_EQUAL, 1, 0, part),
            accept,
        ]
    code.append((bpf.OP_SET_INDEX_REGISTER, 0, 0, salt))
    for offset in range(_UDP_PAYLOAD_OFFSET, _UDP_PAYLOAD_OFFSET + HASHED_MESSAGE_PREFIX_BYTES, 4):
        code += [
            (bpf.OP_LOAD_PACKET_WORD, 0, 0, offset),
            (bpf.OP_XOR_INDEX_REGISTER, 0, 0, 0),
            (bpf.OP_MULTIPLY, 0, 0, HASH_MULTIPLIER),
            (bpf.OP_COPY_TO_INDEX_REGISTER, 0, 0, 0),
            (bpf.OP_SHIFT_RIGHT, 0, 0, 15),
            (bpf.OP_XOR_INDEX_REGISTER, 0, 0, 0),
            (bpf.OP_COPY_TO_INDEX_REGISTER, 0, 0, 0),
        ]
    code += [
        (bpf.OP_SHIFT_RIGHT, 0, 0, 16),
        (bpf.OP_JUMP_IF_AT_LEAST, 0, 1, drop_threshold),
        accept,
        (bpf.OP_RETURN_CONSTANT, 0, 0, 0),
    ]
    return code


def attach_socket_filter(fd: int, code: Sequence[bpf.Instruction]) -> None:
    """Replace a socket's BPF filter.

    The old filter is removed first: each takes 11 KB, and Linux before 6.7 allows 20 KB of options
    per socket.
    """
    detach_socket_filter(fd)
    bpf.attach_bpf_program(fd, bpf.SO_ATTACH_FILTER, code)


def detach_socket_filter(fd: int) -> None:
    """Remove a socket's BPF filter, if it has one."""
    try:
        bpf.set_socket_option(fd, bpf.SO_DETACH_FILTER, 0)
    except OSError as error:
        if error.errno != errno.ENOENT:  # ENOENT: no filter was attached
            raise


class LoadSheddingSocketFilter:
    """Makes the kernel drop excess REGISTERs during overload, before the worker has to read them.

    It keeps the BPF filters on the worker's sockets in line with the load shedder's current rate. A
    draining worker no longer changes the filters of the sockets it has handed over.
    """

    def __init__(
        self, shedder: LoadShedder, reading: Callable[[], Sequence[DatagramSocket]], counters: Counters, log: Log
    ) -> None:
        self._load_shedder = shedder
        self._counters = counters
        self._log = log
        self._active_sockets_getter = reading
        self._updated_at = 0.0
        self._drop_threshold = 0  # threshold of the attached filters
        self._last_drop_count = 0
        self._unfiltered_sockets: Sequence[DatagramSocket] = ()  # sockets known to have no filter
        self.remove_filters()

    def update_filters(self, now: float) -> None:
        """Adjust the sockets' BPF filters so that the kernel drops the share of REGISTERs that
        overload control currently requires. Also count the datagrams that the filters have dropped.
        """
        if now < self._updated_at + _FILTER_UPDATE_INTERVAL_S:
            return
        self._updated_at = now
        self._count_filtered_drops()
        shedder = self._load_shedder
        drop_threshold = int(
            shedder.hash_threshold_for_shedding(REQUEST_KIND_REGISTER_REFRESH) * shedder.silent_drop_fraction
        )
        if drop_threshold < _MIN_DROP_THRESHOLD_FOR_BPF_FILTER:
            if self._drop_threshold or self._active_sockets_getter() is not self._unfiltered_sockets:
                self.remove_filters()
        elif abs(drop_threshold - self._drop_threshold) >= _MIN_DROP_THRESHOLD_FOR_BPF_FILTER:
            self._attach_filters(drop_threshold)

    def remove_filters(self) -> None:
        """Remove the BPF filters that drop REGISTERs from this worker's sockets, including any that
        an earlier worker left on them.
        """
        self._count_filtered_drops()
        self._drop_threshold = 0
        self._unfiltered_sockets = self._active_sockets_getter()
        for unfiltered_socket in self._unfiltered_sockets:
            detach_socket_filter(unfiltered_socket.fd)

    def _attach_filters(self, drop_threshold: int) -> None:
        if not self._drop_threshold:
            self._last_drop_count = self._kernel_drop_total()
        self._drop_threshold = drop_threshold
        code = build_shedding_filter(self._load_shedder.hash_salt, drop_threshold)
        try:
            for socket in self._active_sockets_getter():
                attach_socket_filter(socket.fd, code)
        except OSError as error:  # the worker then drops them itself, as time allows
            self._log.warning("cannot attach overload filter", reason=error)

    def _count_filtered_drops(self) -> None:
        if self._drop_threshold:
            previous, self._last_drop_count = self._last_drop_count, self._kernel_drop_total()
            dropped = max(self._last_drop_count - previous, 0)  # the worker may now read fewer sockets
            self._load_shedder.add_kernel_drops_to_shed_count(dropped)
            self._counters.add(SHED_BY_KERNEL_FILTER, dropped)

    def _kernel_drop_total(self) -> int:
        return sum(socket.kernel_drop_count() for socket in self._active_sockets_getter())
