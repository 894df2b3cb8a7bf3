"""The syntax tree of the generated Python functions, with its simplification and formatting.

Output lines are at most 100 columns wide, and the script's comments keep their positions.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from sipherd.converter.output.code import (
    PythonExpression,
    is_side_effect_free,
    logical_and,
    negate_expression,
    split_outside_brackets,
)

MAX_LINE_LENGTH: Final = 100
_MAX_ONE_LINE_CONDITION_LENGTH: Final = 84
_MAX_ELIF_BRANCHES: Final = 200  # Python compiles each `elif` by recursion
_COMMENTED_OUT_CODE_PATTERN: Final = re.compile(
    r"[;{}]\s*$|^\w*(?:param|module)\b|^\$|^(?:if|else|exit|route|xlog)\b ?\("
)


@dataclass(slots=True)
class GeneratedStatementNode:
    """Base class of generated Python statements, with the comments that precede them."""

    comments: list[str] = field(default_factory=list, kw_only=True)


@dataclass(slots=True)
class SimpleStatementNode(GeneratedStatementNode):
    """A generated simple statement, with an optional trailing comment."""

    text: str
    trailing_comment: str = ""


@dataclass(slots=True)
class IfNode(GeneratedStatementNode):
    """A generated `if` statement."""

    test: PythonExpression
    then_body: list[GeneratedStatementNode]
    else_body: list[GeneratedStatementNode]


@dataclass(slots=True)
class LoopNode(GeneratedStatementNode):
    """A generated `for` loop. `test` is the expression that it iterates over."""

    test: PythonExpression
    body: list[GeneratedStatementNode]


@dataclass(slots=True)
class JumpNode(GeneratedStatementNode):
    """A generated jump that ends the whole script ("exit") or only this route ("return")."""

    kind: str
    value: str = ""


CodeNodes = list[GeneratedStatementNode]


def walk_nodes(nodes: CodeNodes) -> Iterator[GeneratedStatementNode]:
    """Yield all nodes of a tree, in the order of the code."""
    waiting = nodes[::-1]
    while waiting:
        yield (node := waiting.pop())
        if isinstance(node, IfNode | LoopNode):
            waiting += reversed(node.body if isinstance(node, LoopNode) else node.then_body + node.else_body)


def always_ends_in_jump(nodes: CodeNodes) -> bool:
    """Return True if every path through `nodes` ends in a jump, so later code is unreachable."""
    if not nodes:
        return False
    last = nodes[-1]
    if isinstance(last, IfNode):
        return always_ends_in_jump(last.then_body) and always_ends_in_jump(last.else_body)
    return isinstance(last, JumpNode)


def collect_jump_kinds(nodes: CodeNodes) -> set[str]:
    """Return the kinds of jump ("exit", "return", ...) that occur anywhere in `nodes`."""
    return {node.kind for node in walk_nodes(nodes) if isinstance(node, JumpNode)}


def comments_to_plain_text(comments: list[str]) -> list[str]:
    """Convert script comments to plain text lines for the generated policy.

    Comment markers, commented-out code and separator lines such as `#####` are removed.
    """
    lines: list[str] = []
    for comment in comments:
        text = comment.strip()
        text = text[2:].removesuffix("*/") if text.startswith("/*") else text
        for line in text.split("\n"):
            plain = line.strip().lstrip("#*/").strip().rstrip("#*").strip()
            if re.search(r"\w", plain) and not _COMMENTED_OUT_CODE_PATTERN.search(plain):
                lines.append(plain.expandtabs(1))
    return lines


class PythonFunctionWriter:
    """Formats the node tree of one generated function as lines of Python."""

    def __init__(self, return_value_by_jump_kind: dict[str, str]) -> None:
        # the return value to write for "exit" and for "return"
        self.return_value_by_jump_kind = return_value_by_jump_kind
        self.lines: list[str] = []

    def write_body(self, nodes: CodeNodes, depth: int, is_end_of_function: bool = False) -> None:
        """Write a block of nodes; a bare `return` at the end of the function is omitted."""
        for at, node in enumerate(nodes):
            self._write_comments(node.comments, depth)
            is_last = is_end_of_function and at == len(nodes) - 1
            if isinstance(node, SimpleStatementNode):
                self._write_line(node.text, depth, node.trailing_comment)
            elif isinstance(node, JumpNode):
                self._write_jump(node, depth, is_last)
            elif isinstance(node, IfNode):
                self._write_if(node, depth, is_last)
            elif isinstance(node, LoopNode):
                self._write_line(f"for _ in {node.test.text}:", depth)
                self._write_block(node.body, depth + 1, False)

    def _write_jump(self, node: JumpNode, depth: int, is_last: bool) -> None:
        value = node.value if node.kind == "return" and node.value else self.return_value_by_jump_kind[node.kind]
        if node.kind in ("break", "continue"):
            self._write_line(node.kind, depth)
        elif value or not is_last:
            self._write_line(f"return {value}".rstrip(), depth)

    def _write_block(self, nodes: CodeNodes, depth: int, is_tail: bool) -> None:
        before = len(self.lines)
        self.write_body(nodes, depth, is_tail)
        if not any(line.strip() and line.lstrip()[0] != "#" for line in self.lines[before:]):
            self._write_line("return" if nodes and isinstance(nodes[-1], JumpNode) else "pass", depth)

    def _write_if(self, node: IfNode, depth: int, is_last: bool) -> None:
        """Write an `if`/`elif` chain, splitting it if it is too long for the Python compiler."""
        chain, part = [node], f"_part_{depth}"
        while len(rest := chain[-1].else_body) == 1 and isinstance(rest[0], IfNode):
            chain.append(rest[0])
        self.lines += [f"{'    ' * depth}{part} = 0"] * (len(chain) > _MAX_ELIF_BRANCHES)
        for at, branch in enumerate(chain):
            if at and not at % _MAX_ELIF_BRANCHES:
                lines = "else:", f"    {part} = {at}", f"if {part} != {at}:", "    pass"
                self.lines += ["    " * depth + line for line in lines]
            self._write_comments(branch.comments if at else [], depth)
            self._write_condition("elif " if at else "if ", branch.test, depth)
            self._write_block(branch.then_body, depth + 1, is_last)
        if rest:
            self._write_line("else:", depth)
            self._write_block(rest, depth + 1, is_last)

    def _write_condition(self, keyword: str, test: PythonExpression, depth: int) -> None:
        lead = "    " * depth
        line = f"{lead}{keyword}{test.text}:"
        parts = split_outside_brackets(test.text, (" and ", " or "))
        lines = wrap_statement(test.text, depth) if len(parts) == 1 else []
        if len(line) <= MAX_LINE_LENGTH or len(lines) == 1:
            self.lines.append(line)
        elif lines:
            self.lines += [lead + keyword + lines[0].strip(), *lines[1:-1], f"{lines[-1]}:"]
        else:
            self.lines.append(f"{lead}{keyword}(")
            for part in parts:
                self.lines += wrap_statement(part.strip(), depth + 1)
            self.lines.append(f"{lead}):")

    def _write_comments(self, comments: list[str], depth: int) -> None:
        lines, lead = comments_to_plain_text(comments), "    " * depth + "# "
        if any(len(lead + line) > MAX_LINE_LENGTH for line in lines):
            lines = textwrap.wrap(" ".join(lines), MAX_LINE_LENGTH - len(lead))
        self.lines += [lead + line for line in lines]

    def _write_line(self, text: str, depth: int, note: str = "") -> None:
        whole = f"{'    ' * depth}{text}"
        if note and len(whole) + len(note) + 4 <= MAX_LINE_LENGTH:
            whole += f"  # {note}"
        if len(whole) <= MAX_LINE_LENGTH:
            self.lines.append(whole)
        else:
            self.lines += wrap_statement(text, depth)


def wrap_statement(text: str, depth: int) -> list[str]:
    """Wrap a long statement into several lines at its outermost parentheses."""
    lead = "    " * depth
    if len(lead + text) <= MAX_LINE_LENGTH:
        return [lead + text]
    opened = re.match(r"""(?:[^"'(]|"[^"]*")*?\(""", text)
    # A blank after the text is outside all brackets; any earlier one follows the closing bracket.
    rest = opened and split_outside_brackets(f"{text[opened.end() - 1 :]} ", (" ", ".", "[", ":"))
    if not opened or text[-1] != ")" or len(rest or ()) != 2:
        return [lead + text]
    inside = text[opened.end() : -1]
    parts = [part.lstrip(", ") for part in split_outside_brackets(inside, (",",))]
    if len(parts) == 1:
        chain = [part.strip() for part in split_outside_brackets(inside, (" and ", " or "))]
        if len(chain) > 1:
            return [lead + opened[0], *(f"{lead}    {item}" for item in chain), lead + ")"]
        if len(lead) + len(inside) + 4 > MAX_LINE_LENGTH:
            halves = _split_long_literal(inside, MAX_LINE_LENGTH - len(lead) - 6)
            return [lead + opened[0], *[f"{lead}    {item}" for item in halves], lead + ")"]
    nodes = [lead + opened[0]]
    for part in parts:
        nodes += wrap_statement(part, depth + 1)
        nodes[-1] += "," if len(parts) > 1 else ""
    return [*nodes, lead + ")"]


def _split_long_literal(text: str, width: int) -> list[str]:
    """Split a long string literal into adjacent literals that fit into `width`."""
    match = re.fullmatch(r'(r?)"((?:[^"\\]|\\.)*)"', text)
    if not match:
        return [text]
    pieces = re.findall(r"(?:\\x..|\\.|[^\\])", match[2])
    lines, line = [], ""
    for piece in pieces:
        line += piece
        if (len(line) >= width - 12 and piece == " ") or len(line) >= width - 3:
            lines.append(f'{match[1]}"{line}"')
            line = ""
    return [*lines, f'{match[1]}"{line}"'] if line else lines


def drop_trailing_returns(nodes: CodeNodes, may_drop_exits: bool) -> CodeNodes:
    """Remove trailing `if` statements that only return where the function would end anyway."""
    nodes = list(nodes)
    while nodes:
        last = nodes[-1]
        if not isinstance(last, IfNode):
            break
        inside = [*last.then_body, *last.else_body]
        if not all(isinstance(code_node, JumpNode) and not code_node.value for code_node in inside):
            break
        if not may_drop_exits and "exit" in collect_jump_kinds(inside):
            break
        nodes.pop()
        if _ROUTE_FUNCTION_CALL_PATTERN.fullmatch(last.test.text):
            nodes.append(SimpleStatementNode(last.test.text, comments=last.comments))
            break
        if not is_side_effect_free(last.test):
            nodes.append(last)
            break
    return nodes


def _merge_nested_ifs(if_node: IfNode) -> IfNode:
    """Merge `if a: if b:` into `if a and b:` if the result fits on one line."""
    inner = if_node.then_body[0]
    if len(if_node.then_body) > 1 or if_node.else_body or not isinstance(inner, IfNode) or inner.else_body:
        return if_node
    test = logical_and(if_node.test, inner.test)
    if len(test.text) > _MAX_ONE_LINE_CONDITION_LENGTH:
        return if_node
    return IfNode(test, inner.then_body, [], comments=if_node.comments + inner.comments)


def join_code_nodes_into_text(nodes: CodeNodes) -> str:
    """Return all code in a node tree as one string, for searching."""
    return "\n".join(
        node.test.text
        if isinstance(node, IfNode | LoopNode)
        else getattr(node, "text", "") or getattr(node, "value", "")
        for node in walk_nodes(nodes)
    )


def simplify_nodes(nodes: CodeNodes) -> CodeNodes:
    """Simplify a block of generated code by removing dead code and `else` after a jump. Its nested
    blocks must already be simplified.
    """
    code_nodes: CodeNodes = []
    for node in nodes:
        if isinstance(node, IfNode):
            test, then, other = node.test, node.then_body, node.else_body
            if not then:
                test, then, other = negate_expression(test), other, []
            after, other = (other, []) if always_ends_in_jump(then) else ([], other)
            code_nodes += [_merge_nested_ifs(IfNode(test, then, other, comments=node.comments)), *after]
        else:
            _drop_redundant_return(code_nodes, node)
            code_nodes.append(node)
        if always_ends_in_jump(code_nodes):
            break
    return code_nodes


def _drop_redundant_return(nodes: CodeNodes, end: GeneratedStatementNode) -> None:
    """Replace the last `if` in `nodes` by its condition, if that calls a route function and the
    `if` body is the same jump as `end`, the statement that follows.

    `if done(request): return` followed by `return` becomes `done(request)` followed by `return`.
    """
    last = nodes[-1] if nodes else None
    if not isinstance(end, JumpNode) or not isinstance(last, IfNode) or last.else_body:
        return
    jumps = [
        (code_node.kind, code_node.value) if isinstance(code_node, JumpNode) else None for code_node in last.then_body
    ]
    if jumps == [(end.kind, end.value)] and _ROUTE_FUNCTION_CALL_PATTERN.fullmatch(last.test.text):
        nodes[-1] = SimpleStatementNode(last.test.text, comments=last.comments)


_ROUTE_FUNCTION_CALL_PATTERN: Final = re.compile(r"\w+\(request[^()]*\)")  # a route call, which may have side effects


def has_only_log_statements(nodes: CodeNodes) -> bool:
    """Return True if the nodes do nothing but log."""
    return all(
        is_side_effect_free(node.test)
        if isinstance(node, IfNode | LoopNode)
        else isinstance(node, SimpleStatementNode) and node.text.startswith("request.log(")
        for node in walk_nodes(nodes)
    )
