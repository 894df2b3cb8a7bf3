"""Policy exceptions, grouped by their origin so that each traceback is logged once."""

from __future__ import annotations

import sys
from traceback import clear_frames, format_tb
from types import FrameType, TracebackType

from proxy.limits.bounds import MAX_DISTINCT_POLICY_ERRORS

_POLICY_MODULE_NAME = "sipherd_routing"  # the `__name__` of a loaded policy
_STACK_FRAMES_IDENTIFYING_ERROR = 8  # innermost frames that identify an error
MAX_TRACEBACK_CHARACTERS = 2_500


class PolicyErrorCounter:
    """A counter of the exceptions that the policy has raised in this worker, by type and origin."""

    def __init__(self) -> None:
        self.count_by_signature: dict[tuple[object, ...], int] = {}
        self.memory_error_count = 0

    def record_error(self, error: BaseException) -> tuple[int, str]:
        """Count an exception; return its count and, only the first time, its traceback.

        Once the limit of distinct errors is reached, all new ones share a single count.
        """
        self.memory_error_count += isinstance(error, MemoryError)
        clear_frames(error.__traceback__)  # frees memory for logging after a MemoryError
        key = _error_signature(error)
        if key not in self.count_by_signature and len(self.count_by_signature) >= MAX_DISTINCT_POLICY_ERRORS:
            key = ()
        count = self.count_by_signature[key] = self.count_by_signature.get(key, 0) + 1
        trace = "".join(format_tb(error.__traceback__))[-MAX_TRACEBACK_CHARACTERS:] if count == 1 else ""
        return count, trace


def _error_signature(error: BaseException) -> tuple[object, ...]:
    """Return the key that groups exceptions: class and traceback lines, not the message."""
    lines: list[tuple[str, int]] = []
    trace: TracebackType | None = error.__traceback__
    while trace is not None:
        lines.append((trace.tb_frame.f_code.co_filename, trace.tb_lineno))
        trace = trace.tb_next
    return (type(error).__name__, *lines[-_STACK_FRAMES_IDENTIFYING_ERROR:])


def policy_error_location(error: BaseException) -> str:
    """Return the policy file and line from which an exception came, skipping library frames."""
    location = "end of the policy"  # a missing await is detected when the policy ends
    trace: TracebackType | None = error.__traceback__
    while trace is not None:
        frame = trace.tb_frame
        if _is_policy_frame(frame):
            location = f"{frame.f_code.co_filename}:{trace.tb_lineno}"
        trace = trace.tb_next
    return location


def _is_policy_frame(frame: FrameType) -> bool:
    """Return True if a stack frame is in the policy's own code, rather than in sipherd, the
    standard library or an installed package.
    """
    module, file = str(frame.f_globals.get("__name__")), frame.f_code.co_filename
    if module == _POLICY_MODULE_NAME:
        return True
    package = module.partition(".")[0]
    if package in ("proxy", "sipherd", "workers") or package in sys.stdlib_module_names:
        return False
    return "/site-packages/" not in file and "/dist-packages/" not in file


def should_log_nth_error(occurrence: int) -> bool:
    """Return True if an error that has now occurred `occurrence` times should be logged: the 1st,
    10th, 100th time and so on.
    """
    while occurrence >= 10 and occurrence % 10 == 0:
        occurrence //= 10
    return occurrence == 1
