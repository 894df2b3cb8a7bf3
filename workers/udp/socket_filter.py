"""Has the kernel drop the REGISTERs and initial INVITEs that an overloaded worker would drop without a response.

Reading, parsing and discarding a request takes time that the worker lacks, and room in the queue that the messages of
accepted calls need. shedding_program.py builds the filter, which needs no privileges.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from proxy.core.context import WorkerContext
from proxy.limits.counters import SHED_BY_KERNEL_FILTER
from proxy.limits.overload import REQUEST_KIND_NEW_INVITE, REQUEST_KIND_REGISTER_REFRESH, SHEDDING_HASH_RANGE
from workers.system import bpf
from workers.udp.shedding_program import build_register_filter, build_request_filter

if TYPE_CHECKING:
    from workers.udp.datagrams import DatagramSocket

_FILTER_UPDATE_INTERVAL_S: Final = 0.1
# A smaller share or change costs more than it saves. One step also always passes, as the load shedder's sample.
_THRESHOLD_STEP: Final = SHEDDING_HASH_RANGE // 64


class DropThresholds(NamedTuple):
    """The hashes below which the kernel drops each method; 0 drops none."""

    register: int = 0
    invite: int = 0


def attach_socket_filter(fd: int, code: Sequence[bpf.Instruction]) -> None:
    """Replace a socket's BPF filter. The old one is removed first, because `net.core.optmem_max` may not allow two."""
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
    """Keeps the filters on the sockets that a worker reads in line with its load shedder.

    Sockets outlive workers, and so do their filters. A worker therefore removes the filters of the sockets that it
    takes over, and no longer changes those that it has handed over.
    """

    def __init__(self, worker: WorkerContext, list_sockets: Callable[[], Sequence[DatagramSocket]]) -> None:
        self._worker = worker
        self._load_shedder = worker.load_shedder
        self._list_sockets = list_sockets
        self._sockets: Sequence[DatagramSocket] = ()  # those whose filters have `_thresholds`
        self._thresholds = DropThresholds()
        self._can_drop_invites = True
        self._updated_at = 0.0
        self._last_drop_count = 0

    def update_filters(self, now: float) -> None:
        """Count the datagrams that the filters have dropped, and apply the load shedder's current shares."""
        if now < self._updated_at + _FILTER_UPDATE_INTERVAL_S:
            return
        self._updated_at = now
        sockets, thresholds = self._list_sockets(), self._choose_thresholds()
        if any(self._thresholds) and sockets is self._sockets:
            previous, self._last_drop_count = self._last_drop_count, self._count_kernel_drops()
            self._worker.counters.add(SHED_BY_KERNEL_FILTER, max(self._last_drop_count - previous, 0))  # it may wrap
        if thresholds != self._thresholds or sockets is not self._sockets:
            self._sockets, self._thresholds = sockets, thresholds
            self._last_drop_count = self._count_kernel_drops()
            self._replace_filters()
            self._load_shedder.set_kernel_thresholds(*self._thresholds)

    def _choose_thresholds(self) -> DropThresholds:
        # The filter cannot tell a refresh from a new registration, which the worker sheds earlier.
        register = self._round_threshold(REQUEST_KIND_REGISTER_REFRESH)
        return DropThresholds(register, self._round_threshold(REQUEST_KIND_NEW_INVITE) if self._can_drop_invites else 0)

    def _round_threshold(self, request_kind: int) -> int:
        shedder = self._load_shedder
        threshold = int(shedder.hash_threshold_for_shedding(request_kind) * shedder.silent_drop_fraction)
        return min(threshold - threshold % _THRESHOLD_STEP, SHEDDING_HASH_RANGE - _THRESHOLD_STEP)

    def _replace_filters(self) -> None:
        code = self._build_program()
        try:
            for sock in self._sockets:
                if code:
                    attach_socket_filter(sock.fd, code)
                else:
                    detach_socket_filter(sock.fd)
        except OSError as error:  # the worker then drops the requests itself, as time allows
            if error.errno != errno.ENOMEM or not self._thresholds.invite:
                self._worker.log.warning("cannot attach overload filter", reason=error)
                return
            self._worker.log.warning(
                "overload filter cannot drop INVITEs", remedy="sysctl -w net.core.optmem_max=131072"
            )
            self._can_drop_invites = False
            self._thresholds = self._choose_thresholds()
            self._replace_filters()

    def _build_program(self) -> list[bpf.Instruction]:
        """Return the filter for the current thresholds, which is empty if it would drop nothing."""
        salt, (register, invite) = self._load_shedder.hash_salt, self._thresholds
        if invite:
            return build_request_filter(salt, register, invite)
        return build_register_filter(salt, register) if register else []

    def _count_kernel_drops(self) -> int:
        return sum(sock.kernel_drop_count() for sock in self._sockets)
