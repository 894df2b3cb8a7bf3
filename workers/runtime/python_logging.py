"""Sends the records of Python's `logging` to the server's log, with its level, format, destination and rate limit."""

from __future__ import annotations

import logging
import sys
import traceback
from typing import Final

from workers.policy.policy_script import RoutingScript
from workers.runtime.logs import Log

_LEVEL_NAMES: Final = ((logging.ERROR, "error"), (logging.WARNING, "warning"), (logging.INFO, "info"))
_MAX_TRACE_CHARACTERS: Final = 2_500


class _ServerLogHandler(logging.Handler):
    def __init__(self, log: Log) -> None:
        super().__init__()
        self._log = log

    def emit(self, record: logging.LogRecord) -> None:
        level = next((name for number, name in _LEVEL_NAMES if record.levelno >= number), "debug")
        try:
            fields = {"logger": record.name, "message": record.getMessage()}
        except Exception as error:  # noqa: BLE001 - a wrong format must not fail the caller
            fields = {"logger": record.name, "message": f"{record.pathname}:{record.lineno}: {error!r}"}
        if record.exc_info and record.exc_info[1]:
            fields["trace"] = "".join(traceback.format_exception(record.exc_info[1]))[-_MAX_TRACE_CHARACTERS:]
        getattr(self._log, level)(f"logging.{level}", **fields)  # each level has its own rate limit


def redirect_python_logging(script: RoutingScript, log: Log) -> None:
    """Replace the root logger's console output. Call this after loading the policy, whose other handlers are kept."""
    root, handler = logging.getLogger(), _ServerLogHandler(log)
    root.handlers = [each for each in root.handlers if getattr(each, "stream", None) not in (sys.stdout, sys.stderr)]
    if root.level == logging.WARNING and not root.handlers:
        # Python's default stays in force for libraries, which log every request with its URL.
        files = {namespace.get("__file__") for namespace in (script.namespace, *script.local_modules.values())}
        handler.addFilter(
            lambda record: record.levelno >= logging.WARNING or record.pathname in files or _has_own_level(record.name)
        )
        root.setLevel(logging.DEBUG if log.is_level_enabled("debug") else logging.INFO)
    root.addHandler(handler)
    logging.captureWarnings(True)


def _has_own_level(name: str) -> bool:
    """Return True if a logger, or a parent other than the root, has been given a level."""
    return name not in ("", "root") and bool(logging.getLogger(name).level or _has_own_level(name.rpartition(".")[0]))
