"""Keeps the header order of a policy that `sipherd convert` of version 1.0.0 or earlier has generated.

Such a policy uses `headers.add()` for `insert_hf()`, which puts a line below those that were inserted earlier. In any
other policy, that method puts it above them. Released policies are not converted again, so their calls get
`below_added=True` when they are compiled. Later converters write that argument, and another docstring.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_ARGUMENT: Final = "below_added"
_DOCSTRING_MARK: Final = "by `sipherd convert`"
_GENERATED_METHODS: Final = ("request.headers.add", "reply.headers.add")
_CALL_IN_HELPER: Final = "headers.add(name, value)"  # in the released `remove_original_headers`


def keep_converted_header_order(script: ast.Module) -> bool:
    """Add the argument to the `headers.add()` calls of such a policy. Return False if there is none."""
    calls = [*_find_implicit_calls(script)]
    for call in calls:
        call.keywords.append(ast.keyword(_ARGUMENT, ast.Constant(True)))
        ast.fix_missing_locations(call)
    return bool(calls)


def header_order_warnings(script: ast.Module, path: Path) -> Iterator[str]:
    """Yield a warning for each call whose header order depends on the policy's docstring and on a variable's name."""
    for call in _find_implicit_calls(script):
        yield f"{path}:{call.lineno}: pass {_ARGUMENT}=True to headers.add(), or its order depends on the docstring"


def _find_implicit_calls(script: ast.Module) -> Iterator[ast.Call]:
    if _DOCSTRING_MARK not in " ".join((ast.get_docstring(script) or "").split()):
        return
    for call in ast.walk(script):
        match call:
            case ast.Call(ast.Attribute(attr="add") as method) if all(each.arg != _ARGUMENT for each in call.keywords):
                if ast.unparse(method) in _GENERATED_METHODS or ast.unparse(call) == _CALL_IN_HELPER:
                    yield call
