"""Keeps the header order of a policy that `sipherd convert` has generated.

Such a policy uses `headers.add()` for `insert_hf()`, which puts a line below those that were inserted earlier. In any
other policy, that method puts it above them. Released policies are not converted again, so their calls are redirected
when they are compiled.
"""

from __future__ import annotations

import ast
from typing import Final

_DOCSTRING_MARK: Final = "by `sipherd convert`"
_GENERATED_METHODS: Final = ("request.headers.add", "reply.headers.add")
_CALL_IN_HELPER: Final = "headers.add(name, value)"  # in the released `remove_original_headers`


def keep_converted_header_order(script: ast.Module) -> bool:
    """Redirect the `headers.add()` calls of a converted policy. Return False for any other policy."""
    if _DOCSTRING_MARK not in " ".join((ast.get_docstring(script) or "").split()):
        return False
    for call in ast.walk(script):
        match call:
            case ast.Call(ast.Attribute(attr="add") as method):
                if ast.unparse(method) in _GENERATED_METHODS or ast.unparse(call) == _CALL_IN_HELPER:
                    method.attr = "_add_above_received"
    return True
