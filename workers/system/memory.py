"""Per-process memory limit, and returning memory to the system after a traffic flood.

malloc keeps memory as long as a small part of it is still in use. Without trimming, a worker
flooded for a few seconds would stay at its peak size forever.
"""

from __future__ import annotations

import ctypes
import resource
from collections.abc import Callable
from typing import Final

_MIB: Final = 1 << 20
MIN_PEAK_TRANSACTIONS_FOR_TRIM: Final = 5_000  # transactions, about 2 kB each
# a flood is over when usage drops below a quarter of the peak
_USAGE_DROP_FACTOR_TRIGGERING_TRIM: Final = 4

_LIBC: Final = ctypes.CDLL(None)
# These two functions exist only in glibc. The argument of malloc_trim(3) is the number of free bytes to keep.
release_free_memory: Final[Callable[[int], int]] = getattr(_LIBC, "malloc_trim", lambda _pad: 0)
_set_malloc_option: Final[Callable[[int, int], int]] = getattr(_LIBC, "mallopt", lambda _option, _value: 0)
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


def set_memory_limit(megabytes: int) -> None:
    """Limit this process's private memory (RLIMIT_DATA); shared files do not count."""
    # By default, glibc takes large blocks from the heap once one was freed. One small block after them would then keep
    # them counting against the limit, so a single request that asks for too much would end the process.
    _set_malloc_option(_M_MMAP_THRESHOLD, _MIB // 2)
    _set_malloc_option(_M_TRIM_THRESHOLD, 8 * _MIB)  # otherwise 128 KiB, once the other threshold is set
    hard = resource.getrlimit(resource.RLIMIT_DATA)[1]
    limit_bytes = megabytes * _MIB
    soft = limit_bytes if hard == resource.RLIM_INFINITY else min(limit_bytes, hard)
    resource.setrlimit(resource.RLIMIT_DATA, (soft, hard))


def private_bytes() -> int:
    """Return how much of its memory limit this process uses, or 0 if /proc cannot be read."""
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            return int(file.read(256).split()[5]) * resource.getpagesize()
    except OSError:
        return 0


class MemoryTrimmer:
    """Returns free heap memory to the system after a traffic flood.

    It tracks the number of transactions and trims the heap once when a flood is over.
    """

    def __init__(self, trim: Callable[[int], int] = release_free_memory) -> None:
        self._trim_function = trim
        self._peak_transaction_count = 0

    def record_transaction_count(self, transaction_count: int) -> None:
        """Record the current number of SIP transactions. If it has fallen far below a high peak,
        return the freed heap memory to the operating system. Call this once a second.
        """
        if transaction_count > self._peak_transaction_count:
            self._peak_transaction_count = transaction_count
        elif (
            self._peak_transaction_count >= MIN_PEAK_TRANSACTIONS_FOR_TRIM
            and transaction_count * _USAGE_DROP_FACTOR_TRIGGERING_TRIM < self._peak_transaction_count
        ):
            self._peak_transaction_count = transaction_count
            self._trim_function(0)
