"""The kinds of cases, their baselines, and the accounts that they use."""

from __future__ import annotations

import shlex
import sys
from typing import Any, Final, NamedTuple

from loadtests.speed.interfaces.population import make_user

PROVIDER: Final = "provider"  # the staff account that sees all tenants
TENANT: Final = "tenant"  # the staff account of the large tenant
CALL: Final = 65  # the index of a call in progress, and of one that has ended
USER: Final = make_user(7 * CALL)  # the caller of both, in the large tenant
SMALL_TENANT_USER: Final = make_user(7)
RESIDENT: Final = make_user(14)
BASELINE_DATABASE: Final = "baseline.db"  # each baseline that names it gets a new copy of the server's database


class Baseline(NamedTuple):
    """A shell command that does the least that any program must do for a case."""

    name: str
    command: str


EMPTY_PYTHON: Final = Baseline("python -c pass", f"exec {shlex.quote(sys.executable)} -c pass")
UNPACKED_CDRS: Final = Baseline("gzip -d", "exec gzip -dc var/copies-of-cdr/*.copy")


def with_sqlite(*statements: str) -> Baseline:
    """Return the baseline in which `sqlite3` runs statements on the same data."""
    return Baseline("sqlite3", shlex.join(("exec", "sqlite3", "-csv", BASELINE_DATABASE, *statements)))


def with_sqlite_import(file: str, *statements: str) -> Baseline:
    """Return the baseline in which `sqlite3` reads a CSV file as the table `file`, and then runs statements."""
    return with_sqlite(f".import --csv --schema temp {file} file", "BEGIN", *statements, "COMMIT")


class Command(NamedTuple):
    """A command line, without `sipherd` and `-c`. Its output must contain `expected`."""

    line: str
    expected: str
    baseline: Baseline = EMPTY_PYTHON
    is_write: bool = False
    statuses: tuple[int, ...] = (0,)
    label: str = ""  # distinguishes the cases of one command
    output: str = "output"  # the file that gets the standard output


class Request(NamedTuple):
    """An HTTP request. Its response must contain `expected`, so that an empty page cannot pass."""

    method: str
    url: str
    expected: str
    fields: dict[str, Any] | None = None  # JSON for the API, and a form for the console
    file: str = ""  # one of `INPUT_FILES`, which is uploaded
    baseline: Baseline | None = None  # None stands for a static file from the same server
    account: str = PROVIDER
    has_next_page: bool = False
    label: str = ""

    @property
    def is_write(self) -> bool:
        """True if the request changes something, so that the server may have work after its response."""
        return self.method != "GET"


Case = Command | Request
# Cases that need those before them, such as adding and removing a user. They run in order, and only together.
Steps = tuple[Case, ...]
