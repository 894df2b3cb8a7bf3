"""Reports where a policy under test mixes bytes with str, as `python -b` would.

This concerns policies with a plain `on_request` function (the first version of the API). `b"110" ==
"110"` is false and `f"{b'110'}"` is "b'110'", and neither raises an error. The policy is compiled
with a check around each comparison and formatting operation. The checks change no result.
"""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from workers.policy.policy_code import PolicyCode, compile_policy, read_script_source
from workers.policy.policy_script import RoutingScript, run_script

# the name of the `BytesStrMixChecker` in the policy
_BYTES_STR_CHECKER_GLOBAL_NAME: Final = "__sipherd_mixed_text__"
_COMPARISON_OPERATORS: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "Eq": operator.eq,
    "NotEq": operator.ne,
    "In": lambda item, container: item in container,
    "NotIn": lambda item, container: item not in container,
}
_CONTAINER_TYPES: Final = (tuple, list, set, frozenset, dict)


class BytesStrMixChecker:
    """Run-time checks that find where a policy mixes bytes with str.

    The policy is compiled with calls to these checks. The `on_problem` callback is called once per
    problem, with its location and description.
    """

    def __init__(self, path: Path) -> None:
        self.on_problem: Callable[[str, str], None] | None = None
        self._path = path
        self._reported_lines_and_problems: set[tuple[int, str]] = set()

    def check_comparison(self, line: int, name: str, left: object, right: Any) -> object:
        """Evaluate a comparison for the policy, and report it if it compares bytes with str.

        Args:
            line: The comparison's line number in the policy.
            name: The operator's `ast` class name, such as "Eq" or "NotIn".
        """
        operands = right if name.endswith("In") and isinstance(right, _CONTAINER_TYPES) else [right]
        kinds = {type(item) for item in operands} & {str, bytes}
        if type(left) in (str, bytes) and kinds and type(left) not in kinds:
            self._report_once(line, "bytes are compared with str, and are never equal")
        return _COMPARISON_OPERATORS[name](left, right)

    def check_formatted_value(self, line: int, value: object) -> object:
        """Report `value` if it is bytes that the policy is about to format into a str, and return it unchanged."""
        if isinstance(value, bytes):
            self._report_once(line, "bytes are formatted into a str as b'...'")
        return value

    def check_percent_formatting(self, line: int, left: Any, right: object) -> object:
        """Evaluate `left % right` for the policy, and report any bytes that it formats into a str.

        `line` is the expression's line number in the policy.
        """
        if isinstance(left, str) and "%r" not in left:
            for value in right if isinstance(right, tuple) else (right,):
                self.check_formatted_value(line, value)
        return left % right

    def _report_once(self, line: int, problem: str) -> None:
        if self.on_problem is not None and (line, problem) not in self._reported_lines_and_problems:
            self._reported_lines_and_problems.add((line, problem))
            self.on_problem(f"{self._path}:{line}", problem)


class _BytesStrCheckInserter(ast.NodeTransformer):
    """Rewrites a policy's syntax tree so that comparisons and string formatting go through
    `BytesStrMixChecker`, which reports where bytes are mixed with str.
    """

    def visit(self, node: ast.AST) -> ast.AST:
        self.generic_visit(node)
        match node:
            case ast.Compare(left=left, ops=[comparison], comparators=[right]):
                if (name := type(comparison).__name__) in _COMPARISON_OPERATORS:
                    return _build_checker_call(
                        BytesStrMixChecker.check_comparison, node, ast.Constant(name), left, right
                    )
            case ast.BinOp(left=left, op=ast.Mod(), right=right):
                return _build_checker_call(BytesStrMixChecker.check_percent_formatting, node, left, right)
            case ast.FormattedValue() if node.conversion not in (ord("r"), ord("a")):
                node.value = _wrap_formatted_value(node.value)
            case ast.Call(func=ast.Name(id="str"), args=[value], keywords=[]):
                node.args = [_wrap_formatted_value(value)]
            case ast.Call(func=ast.Attribute(value=ast.Constant(value=str(text)), attr="format")):
                if "!r" not in text:
                    node.args = [_wrap_formatted_value(item) for item in node.args]
                    for keyword in node.keywords:
                        keyword.value = _wrap_formatted_value(keyword.value)
        return node


def _wrap_formatted_value(value: ast.expr) -> ast.expr:
    is_starred = isinstance(value, ast.Starred)
    return value if is_starred else _build_checker_call(BytesStrMixChecker.check_formatted_value, value, value)


def _build_checker_call(method: Callable[..., object], original: ast.expr, *arguments: ast.expr) -> ast.expr:
    function = ast.Attribute(ast.Name(_BYTES_STR_CHECKER_GLOBAL_NAME, ast.Load()), method.__name__, ast.Load())
    call = ast.Call(function, [ast.Constant(original.lineno), *arguments], [])
    return ast.copy_location(call, original)


def load_policy_with_bytes_str_checks(path: Path) -> tuple[RoutingScript, BytesStrMixChecker]:
    """Load a policy for a test, and return it with its `BytesStrMixChecker`.

    If the policy has an `async def on_request` without a decorator (the first version of the policy
    API), run-time checks are compiled in that report where it mixes bytes with str. Any other
    policy is loaded unchanged.
    """
    try:
        source = read_script_source(path)
    except (OSError, ValueError):
        source = b""  # compile_policy() fails too, and explains why
    code, has_checks = _compile_with_checks(path, source)
    if code.modules:  # they may have changed
        code = compile_policy(path)._replace(script=code.script)
    checker = BytesStrMixChecker(path)
    preset = {_BYTES_STR_CHECKER_GLOBAL_NAME: checker} if has_checks else None
    return run_script(code.encode(), path, preset), checker


@lru_cache(maxsize=4)  # each test loads the same policy, which may have thousands of lines
def _compile_with_checks(path: Path, source: str | bytes) -> tuple[PolicyCode, bool]:
    """Return a policy's code, and True if bytes/str checks were added to it."""
    code = compile_policy(path)  # raises ConfigError for an unreadable file or a syntax error
    tree = ast.parse(source)
    functions = [item for item in tree.body if isinstance(item, ast.AsyncFunctionDef)]
    if not any(item.name == "on_request" and not item.decorator_list for item in functions):
        return code, False
    _BytesStrCheckInserter().visit(tree)
    ast.fix_missing_locations(tree)
    return code._replace(script=compile(tree, str(path), "exec", dont_inherit=True)), True
