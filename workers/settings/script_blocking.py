"""Lint warnings for blocking calls in handlers, which stall all calls of a worker.

Awaiting asyncio is reported too, because workers run no asyncio event loop.
"""

from __future__ import annotations

import ast
import time
from collections.abc import Iterator
from typing import Final

from workers.settings.script_analysis import ScriptAnalysis
from workers.settings.script_modules import defining_module_name

_BLOCKING_HTTP_LINT_HINT: Final = "write `await request.http_get(...)`"
_BLOCKING_SQL_LINT_HINT: Final = "write `await request.sql_query(...)`"
_BLOCKING_SUBPROCESS_LINT_HINT: Final = "move it to an HTTP service and call `await request.http_post(...)`"
_BLOCKING_FILE_IO_LINT_HINT: Final = "read files at module level"
_BLOCKING_HTTP_FUNCTION_NAMES: Final = ("get", "post", "put", "patch", "delete", "head", "request")
_LINT_HINT_BY_BLOCKING_FUNCTION: Final = {  # advice by (package, function name)
    **{
        (package, verb): _BLOCKING_HTTP_LINT_HINT
        for package in ("requests", "httpx")
        for verb in _BLOCKING_HTTP_FUNCTION_NAMES
    },
    **{
        (package, "connect"): _BLOCKING_SQL_LINT_HINT
        for package in ("sqlite3", "psycopg", "psycopg2", "pymysql", "MySQLdb")
    },
    **{
        ("subprocess", name): _BLOCKING_SUBPROCESS_LINT_HINT
        for name in ("run", "call", "check_call", "check_output", "getoutput", "Popen")
    },
    ("urllib", "urlopen"): _BLOCKING_HTTP_LINT_HINT,
    ("posix", "system"): _BLOCKING_SUBPROCESS_LINT_HINT,
    ("os", "popen"): _BLOCKING_SUBPROCESS_LINT_HINT,
    ("io", "open"): _BLOCKING_FILE_IO_LINT_HINT,
}


def blocking_call_warnings(analysis: ScriptAnalysis, call: ast.Call) -> Iterator[tuple[ast.expr, str]]:
    """Yield (AST node, warning) if `call` is in a handler and would block the worker or await an asyncio function.

    The warning suggests what to write instead, such as `await request.sleep(...)` for
    `time.sleep(...)`.
    """
    function = analysis.enclosing_function(call)
    if not isinstance(function, ast.AsyncFunctionDef) and not analysis.parameter_types.get(function):
        return
    callee, name = analysis.static_value(call.func), ast.unparse(call.func)
    package = defining_module_name(callee).partition(".")[0].removeprefix("_")
    sleep_hint = f"write `await request.sleep({', '.join(map(ast.unparse, call.args))})`"
    if package == "asyncio" and isinstance(analysis.parent_node(call), ast.Await):
        hint = sleep_hint if name.endswith("sleep") else "await only the request's methods"
        yield call, f"policies do not run under asyncio, so {name}() never returns: {hint}"
        return
    hint = _LINT_HINT_BY_BLOCKING_FUNCTION.get((package, getattr(callee, "__name__", "")), "")
    if callee is time.sleep and [*map(analysis.static_value, call.args)] != [0]:
        hint = sleep_hint
    if hint:
        yield call, f"{name}() blocks all calls of this worker: {hint}"
