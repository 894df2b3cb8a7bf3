"""Lint warnings for blocking calls in handlers, which stall all calls of a worker.

Awaiting asyncio is reported too, because workers run no asyncio event loop.
"""

from __future__ import annotations

import ast
import inspect
import time
from collections.abc import Iterator
from functools import cache
from typing import Final

from proxy.features.tasks.task import Task
from workers.policy.lint.analysis import ScriptAnalysis
from workers.policy.local_modules import SIPHERD_PACKAGES, defining_module_name

_CACHED_FUNCTION_TYPE: Final = type(cache(len))
_TASK_HINT: Final = "move it into a function with @sipherd.task"
_BLOCKING_HTTP_LINT_HINT: Final = f"write `await request.http_get(...)`, or {_TASK_HINT}"
_BLOCKING_SQL_LINT_HINT: Final = f"write `await request.sql_query(...)`, or {_TASK_HINT}"
_BLOCKING_FILE_IO_LINT_HINT: Final = f"read files at module level, or {_TASK_HINT}"
# Modules, and single functions, that wait for the network or need an asyncio loop.
_IO_NAMES: Final = """aiohttp.client aiomysql asyncio asyncpg boto3 botocore.client dns.asyncquery dns.asyncresolver
    dns.e164.query dns.query dns.resolver grpc http.client httpx.Client httpx.AsyncClient httpx2.Client
    httpx2.AsyncClient kafka ldap.ldapobject ldap.functions ldap3.core.connection motor MySQLdb pika psycopg.Connection
    psycopg2 pymemcache pymongo pymysql pyrad.client redis requests.sessions smtplib socket.create_connection
    socket.getaddrinfo socket.gethostbyaddr socket.gethostbyname sqlite3 urllib3.poolmanager valkey"""
_IO_PREFIXES: Final = tuple(f"{name}." for name in _IO_NAMES.split())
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
        ("subprocess", name): _TASK_HINT for name in ("run", "call", "check_call", "check_output", "getoutput", "Popen")
    },
    ("urllib", "urlopen"): _BLOCKING_HTTP_LINT_HINT,
    ("posix", "system"): _TASK_HINT,
    ("os", "popen"): _TASK_HINT,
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
    if analysis.has_tasks and function not in analysis.functions_in_workers:
        return
    callee, name = analysis.static_value(call.func), ast.unparse(call.func)
    package = defining_module_name(callee).partition(".")[0].removeprefix("_")
    sleep_hint = f"write `await request.sleep({', '.join(map(ast.unparse, call.args))})`, or {_TASK_HINT}"
    if package == "asyncio" and isinstance(analysis.parent_node(call), ast.Await):
        hint = sleep_hint if name.endswith("sleep") else _TASK_HINT
        yield call, f"policies do not run under asyncio, so {name}() never returns: {hint}"
        return
    hint = _blocking_function_hint(callee)
    if callee is time.sleep and [*map(analysis.static_value, call.args)] != [0]:
        hint = sleep_hint
    if hint:
        yield call, f"{name}() blocks all calls of this worker: {hint}"


def _blocking_function_hint(callee: object) -> str:
    package = defining_module_name(callee).partition(".")[0].removeprefix("_")
    return _LINT_HINT_BY_BLOCKING_FUNCTION.get((package, getattr(callee, "__name__", "")), "")


def task_warnings(analysis: ScriptAnalysis) -> Iterator[str]:
    """Yield a warning for each library call in a worker that probably needs a task, and each request passed to one."""
    yield from _cached_coroutine_warnings(analysis)
    for call in analysis.call_nodes:
        if analysis.enclosing_function(call) not in analysis.functions_in_workers:
            continue
        problem = ""
        if isinstance(analysis.static_value(call.func), Task):
            if any(map(analysis.infer_api_class, (*call.args, *(keyword.value for keyword in call.keywords)))):
                problem = "is a task, which takes only plain data: pass values such as request.uri.user"
        elif _does_io(analysis, call) and not any(blocking_call_warnings(analysis, call)):
            problem = f"blocks the worker or needs asyncio, which handlers do not have: {_TASK_HINT}"
        if problem:
            yield f"{analysis.source_file_of_node(call).path}:{call.lineno}: {ast.unparse(call.func)}() {problem}"


def _cached_coroutine_warnings(analysis: ScriptAnalysis) -> Iterator[str]:
    for source in analysis.sources:
        for name, value in source.namespace.items():
            if isinstance(value, _CACHED_FUNCTION_TYPE) and inspect.iscoroutinefunction(value.__wrapped__):
                code = value.__wrapped__.__code__
                yield (
                    f"{code.co_filename}:{code.co_firstlineno}: {name}() fails at its second call, because a cached "
                    "coroutine can be awaited only once: use @sipherd.resource"
                )


def _does_io(analysis: ScriptAnalysis, call: ast.Call) -> bool:
    """Return True for a call of a known I/O library, or of any library's coroutine function."""
    callee = analysis.static_value(call.func)
    owner = analysis.static_value(call.func.value) if isinstance(call.func, ast.Attribute) else None
    names = [f"{defining_module_name(each)}.{getattr(each, '__name__', '')}." for each in (callee, type(owner))]
    if callee is time.sleep:
        return [*map(analysis.static_value, call.args)] != [0]
    if _blocking_function_hint(callee) or any(name.removeprefix("_").startswith(_IO_PREFIXES) for name in names):
        return True
    module = defining_module_name(callee)
    is_local = any(module == source.namespace["__name__"] for source in analysis.sources)
    return inspect.iscoroutinefunction(callee) and not is_local and module.partition(".")[0] not in SIPHERD_PACKAGES
