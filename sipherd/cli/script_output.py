"""The `--json` option of the subcommands that scripts use."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from proxy.errors import ConfigError, SipherdError
from sipherd.cli.subcommands import declare_argument
from workers.system.terminal_json import terminal_safe_json

JSON_ARGUMENT: Final = declare_argument("--json", dest="as_json", action="store_true", help="print JSON")


def print_json(value: object) -> None:
    """Print a value so that it cannot control a terminal. A file name that is not UTF-8 is escaped too."""
    text = json.dumps(value, indent=2, ensure_ascii=sys.stdout.encoding != "utf-8")
    print(terminal_safe_json(text.encode(errors="backslashreplace")).decode())


class ChangeReport:
    """The output of a command that changes something: lines as they arise, or one JSON object at the end."""

    def __init__(self, as_json: bool) -> None:
        self.fields: dict[str, Any] = {"changed": False, "messages": [], "warnings": []}
        self._as_json = as_json

    def say(self, text: str) -> None:
        """Report progress or a result."""
        self.fields["messages"] += text.splitlines()
        if not self._as_json:
            print(text, flush=True)

    def warn(self, text: str) -> None:
        """Report something that does not make the command fail."""
        self.fields["warnings"].append(text)
        if not self._as_json:
            print(f"sipherd: warning: {text}.", file=sys.stderr, flush=True)


@contextmanager
def reporting_change(as_json: bool) -> Iterator[ChangeReport]:
    """Yield a report. With `as_json`, print it at the end, with the member `error` if the command has failed."""
    report = ChangeReport(as_json)
    try:
        yield report
    except (SipherdError, OSError, KeyboardInterrupt) as error:
        text = "\n".join(error.errors) if isinstance(error, ConfigError) else str(error)
        report.fields["error"] = text or "interrupted"
        raise
    finally:
        if as_json:
            print_json(report.fields)
