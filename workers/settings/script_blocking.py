"""Lint warnings for blocking calls in handlers, which stall all calls of a worker.

Awaiting asyncio is reported too, because workers run no asyncio event loop.
"""

from __future__ import annotations

import ast
import time
from collections.abc import Iterator
from typing import Final

from workers.settings.script_analysis import ScriptCalls
from workers.settings.script_modules import module_name

WEB: Final = "write `await request.http_get(...)`"
DATABASE: Final = "write `await request.sql_query(...)`"
PROGRAM: Final = "move it to an HTTP service and call `await request.http_post(...)`"
FILE: Final = "read files at module level"
VERBS: Final = ("get", "post", "put", "patch", "delete", "head", "request")
INSTEAD: Final = {  # advice by (package, function name)
    **{(package, verb): WEB for package in ("requests", "httpx") for verb in VERBS},
    **{
        (package, "connect"): DATABASE
        for package in ("sqlite3", "psycopg", "psycopg2", "pymysql", "MySQLdb")
    },
    **{
        ("subprocess", name): PROGRAM
        for name in ("run", "call", "check_call", "check_output", "getoutput", "Popen")
    },
    ("urllib", "urlopen"): WEB,
    ("posix", "system"): PROGRAM,
    ("os", "popen"): PROGRAM,
    ("io", "open"): FILE,
}


def waits_of(calls: ScriptCalls, call: ast.Call) -> Iterator[tuple[ast.expr, str]]:
    """Yield a warning with an alternative if a call in a handler blocks or awaits asyncio."""
    function = calls.function_around(call)
    if not isinstance(function, ast.AsyncFunctionDef) and not calls.kinds.get(function):
        return
    called, name = calls.meaning(call.func), ast.unparse(call.func)
    package = module_name(called).partition(".")[0].removeprefix("_")
    sleep = f"write `await request.sleep({', '.join(map(ast.unparse, call.args))})`"
    if package == "asyncio" and isinstance(calls.parent(call), ast.Await):
        how = sleep if name.endswith("sleep") else "await only the request's methods"
        yield call, f"policies do not run under asyncio, so {name}() never returns: {how}"
        return
    how = INSTEAD.get((package, getattr(called, "__name__", "")), "")
    if called is time.sleep and [*map(calls.meaning, call.args)] != [0]:
        how = sleep
    if how:
        yield call, f"{name}() blocks all calls of this worker: {how}"
