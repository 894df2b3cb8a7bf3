"""Parser and syntax tree for OpenSIPS 1 to 3 and Kamailio 3 to 6 scripts, in one grammar."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from sipherd.converter.script.tokens import (
    ADDRESS_TOKEN,
    END_TOKEN,
    NUMBER_TOKEN,
    PUNCTUATION_TOKEN,
    STRING_TOKEN,
    VARIABLE_TOKEN,
    WORD_TOKEN,
    ScriptComment,
    ScriptSyntaxError,
    Token,
    TokenizedSource,
)
from sipherd.converter.tables.mappings import split_words

_ROUTE_KEYWORDS: Final = frozenset(
    split_words(
        "request_route failure_route branch_route onreply_route reply_route onsend_route"
        " error_route local_route startup_route timer_route event_route route"
    )
)
# The binary operators of each server, from the lowest precedence to the highest.
_KAMAILIO_PRECEDENCE: Final = "|| or, && and, |, &, ^, << >>, == != =~ !~ eq ne ieq ine, < > <= >=, + -, * / % mod"
_OPENSIPS_PRECEDENCE: Final = "|| or && and, == != =~ !~ < > <= >= eq ne, | & ^ << >>, + - * / % mod"
_ASSIGNMENT_OPERATORS: Final = ("=", ":=", "+=", "-=", "|=", "&=", "*=", "/=")
_PROTOCOLS: Final = frozenset(split_words("udp tcp tls ws wss sctp hep_udp hep_tcp hep bin any"))


@dataclass(slots=True)
class Literal:
    """Syntax node for a string, number, address or bare word."""

    kind: str
    text: str


@dataclass(slots=True)
class Variable:
    """Syntax node for a pseudo-variable `$name`, with its arguments and transformations."""

    text: str


@dataclass(slots=True)
class FunctionCall:
    """Syntax node for a module function call or `route(X)`."""

    name: str
    arguments: list[Expression]


@dataclass(slots=True)
class UnaryOperation:
    """Syntax node for a unary operation such as `!x` or `-x`."""

    operator: str
    operand: Expression


@dataclass(slots=True)
class BinaryOperation:
    """Syntax node for a binary operation: an operator and its two operands."""

    operator: str
    left: Expression
    right: Expression


Expression = Literal | Variable | FunctionCall | UnaryOperation | BinaryOperation
# an argument that is left out, as in `f(, x)`
OMITTED_ARGUMENT: Final = Literal(STRING_TOKEN, '""')


@dataclass(slots=True)
class Statement:
    """Base class of the script's statement nodes, with their source lines and comments."""

    first_line: int
    last_line: int
    comments: list[str] = field(default_factory=list, kw_only=True)


@dataclass(slots=True)
class ExpressionStatement(Statement):
    """Statement that consists of a call or another expression whose value is unused."""

    value: Expression


@dataclass(slots=True)
class AssignStatement(Statement):
    """Assignment statement `$x = value`; the operator may also be compound, such as `+=`."""

    target: Expression
    operator: str
    value: Expression


@dataclass(slots=True)
class JumpStatement(Statement):
    """An `exit`, `return`, `drop` or `break` statement."""

    kind: str
    value: Expression | None


@dataclass(slots=True)
class IfStatement(Statement):
    """An `if` statement with its condition and both branches."""

    test: Expression
    then_body: list[Statement]
    else_body: list[Statement]


@dataclass(slots=True)
class WhileStatement(Statement):
    """A `while` or `for` loop."""

    test: Expression
    body: list[Statement]


@dataclass(slots=True)
class SwitchStatement(Statement):
    """A `switch` statement with its cases; the label `None` is the default case."""

    value: Expression
    cases: list[tuple[list[Expression | None], list[Statement]]]


@dataclass(slots=True)
class RouteBlock:
    """A route block of the script, such as `failure_route[X] { ... }`."""

    route_type: str
    name: str
    first_line: int
    last_line: int
    body: list[Statement]
    comments: list[str]
    syntax_error: ScriptSyntaxError | None = None


class _ScriptParser:
    """Recursive descent parser for route blocks, statements and expressions."""

    def __init__(self, source: TokenizedSource, is_kamailio: bool) -> None:
        self.tokens = source.tokens
        self.is_kamailio = is_kamailio
        levels = (_KAMAILIO_PRECEDENCE if is_kamailio else _OPENSIPS_PRECEDENCE).split(",")
        self.operator_precedence = {sign: n for n, signs in enumerate(levels) for sign in signs.split()}
        self.token_index = 0
        self.comments = deque(comment for comment in source.comments if comment.is_on_own_line)
        self.trailing_comments = {
            comment.first_line: comment for comment in source.comments if not comment.is_on_own_line
        }

    # -- tokens -------------------------------------------------------------------------------

    @property
    def current_token(self) -> Token:
        """The current token, not yet consumed."""
        return self.tokens[self.token_index]

    def peek(self, offset: int = 1) -> Token:
        """Return the token `offset` positions after the current one."""
        return self.tokens[min(self.token_index + offset, len(self.tokens) - 1)]

    def is_current_token_one_of(self, *texts: str) -> bool:
        """Return True if the current token is one of these operators or words."""
        token = self.tokens[self.token_index]
        return token.text in texts and token.kind in (PUNCTUATION_TOKEN, WORD_TOKEN)

    def consume_token(self, text: str = "") -> Token:
        """Consume and return the current token, which must equal `text` if that is given."""
        token = self.current_token
        if text and token.text != text:
            token_text = token.text[:30] or "the end of the file"
            raise ScriptSyntaxError(token.first_line, f"{token_text!r} found where {text!r} was expected")
        if token.kind == END_TOKEN:
            raise ScriptSyntaxError(token.first_line, "unexpected end of file inside a block")
        self.token_index += 1
        return token

    def consume_comments_before(self, line_index: int) -> list[ScriptComment]:
        """Consume and return the whole-line comments before line `line_index`."""
        consumed = []
        while self.comments and self.comments[0].first_line < line_index:
            consumed.append(self.comments.popleft())
        return consumed

    def _comments_above(self, line_index: int) -> list[str]:
        """Consume the comments before line `line_index`; return those directly above it."""
        texts, nearest = list[str](), line_index - 2
        for comment in reversed(self.consume_comments_before(line_index)):
            if comment.last_line < nearest:
                break
            texts.insert(0, comment.text)
            nearest = comment.first_line - 1
        return texts

    # -- blocks -------------------------------------------------------------------------------

    def parse_route_block(self) -> RouteBlock:
        """Parse one route block, such as `failure_route[X] { ... }`.

        A syntax error is not raised. It is stored in the block's `syntax_error`, and parsing
        continues after the block.
        """
        start = self.token_index
        head = self.consume_token()
        comments = self._comments_above(head.first_line)
        name = ""
        if self.is_current_token_one_of("["):
            self.consume_token()
            while not self.is_current_token_one_of("]"):
                name += self.consume_token().text.strip("\"'")
            self.consume_token()
        # 0 is the number of the main route and of the default reply route
        name = "" if head.text in ("route", "onreply_route") and name == "0" else name
        kind = {"request_route": "route", "reply_route": "onreply_route"}.get(head.text, head.text)
        opened = self.token_index
        try:
            body = self._parse_body()
            failure = None
        except ScriptSyntaxError as error:
            body, failure = [], error
            self._skip_block(opened)
        last = self.tokens[max(self.token_index - 1, start)].last_line
        self.consume_comments_before(last)
        return RouteBlock(kind, name, head.first_line, last, body, comments, failure)

    def _skip_block(self, start_index: int) -> None:
        """Skip an unparsable block, up to its closing brace or the start of the next block."""
        depth, self.token_index = 0, start_index
        while self.current_token.kind != END_TOKEN:
            token = self.current_token
            depth += (token.text == "{") - (token.text == "}") if token.kind == PUNCTUATION_TOKEN else 0
            self.token_index += 1
            if depth <= 0:
                return
            if token.text == "}" and self.current_token.text in _ROUTE_KEYWORDS and self.peek().text in ("[", "{"):
                return

    def _parse_body(self) -> list[Statement]:
        """Parse a brace-enclosed list of statements."""
        self.consume_token("{")
        statements: list[Statement] = []
        while not self.is_current_token_one_of("}"):
            statements += self._parse_statement()
        self.consume_comments_before(self.consume_token("}").first_line)
        return statements

    # -- statements ---------------------------------------------------------------------------

    def _parse_statement(self) -> list[Statement]:
        """Parse one script statement and return it in a list.

        For a nested `{ ... }` block the list holds all its statements, and for a lone semicolon it
        is empty.
        """
        if self.is_current_token_one_of(";"):
            self.consume_token()
            return []
        if self.is_current_token_one_of("{"):
            return self._parse_body()
        token = self.current_token
        comments = [comment.text for comment in self.consume_comments_before(token.first_line)]
        if token.kind == WORD_TOKEN and token.text in _STATEMENT_PARSERS:
            statement = _STATEMENT_PARSERS[token.text](self)
        elif token.kind in (WORD_TOKEN, VARIABLE_TOKEN) or (token.kind == PUNCTUATION_TOKEN and token.text == "("):
            statement = self._parse_simple_statement()
        else:
            raise ScriptSyntaxError(token.first_line, f"{token.text[:30] or 'the end'!r} cannot start a statement")
        script_comment = (
            self.trailing_comments.get(statement.last_line) if statement.first_line == statement.last_line else None
        )
        statement.comments = comments + ([script_comment.text] if script_comment else [])
        return [statement]

    def _parse_simple_statement(self) -> Statement:
        first = self.current_token.first_line
        left = self._parse_expression()
        statement: Statement
        if self.is_current_token_one_of(*_ASSIGNMENT_OPERATORS):
            sign = self.consume_token().text
            value = self._parse_expression()
            statement = AssignStatement(first, self._previous_token_line(), left, sign, value)
        elif self.is_current_token_one_of("++", "--"):
            sign = self.consume_token().text
            statement = AssignStatement(
                first, self._previous_token_line(), left, sign[0] + "=", Literal(NUMBER_TOKEN, "1")
            )
        else:
            if isinstance(left, Literal) and left.kind == WORD_TOKEN:  # `force_rport;`
                left = FunctionCall(left.text, [])
            statement = ExpressionStatement(first, self._previous_token_line(), left)
        self._end_statement()
        return statement

    def _previous_token_line(self) -> int:
        return self.tokens[self.token_index - 1].last_line

    def _end_statement(self) -> None:
        """Consume a statement's semicolon, which is optional before a brace or a line end."""
        if self.is_current_token_one_of(";"):
            self.consume_token()
        elif not self.is_current_token_one_of("}") and self.current_token.first_line == self._previous_token_line():
            raise ScriptSyntaxError(
                self.current_token.first_line, f"unexpected {self.current_token.text[:30]!r} after a statement"
            )

    def _parse_if(self) -> Statement:
        first = self.consume_token().first_line
        test = self._parse_expression()
        then = self._parse_statement()
        other: list[Statement] = []
        if self.is_current_token_one_of("else"):
            self.consume_token()
            other = self._parse_statement()
        return IfStatement(first, self._previous_token_line(), test, then, other)

    def _parse_while(self) -> Statement:
        first = self.consume_token().first_line
        test = self._parse_expression()
        return WhileStatement(first, self._previous_token_line(), test, self._parse_statement())

    def _parse_for(self) -> Statement:
        """Parse an OpenSIPS `for ($var(x) in ...)` loop, which the converter does not support.

        It is represented as a `while` loop whose condition calls an unknown function "for", so that
        it is reported as unsupported.
        """
        first = self.consume_token().first_line
        self.consume_token("(")
        words: list[str] = []
        while not self.is_current_token_one_of(")"):
            words.append(self.consume_token().text)
        self.consume_token()
        body = self._parse_statement()
        return WhileStatement(
            first, self._previous_token_line(), FunctionCall("for", [Literal(STRING_TOKEN, " ".join(words))]), body
        )

    def _parse_switch(self) -> Statement:
        first = self.consume_token().first_line
        value = self._parse_expression()
        self.consume_token("{")
        cases: list[tuple[list[Expression | None], list[Statement]]] = []
        while not self.is_current_token_one_of("}"):
            labels: list[Expression | None] = []
            while self.is_current_token_one_of("case", "default"):
                labels.append(self._parse_case_label(value) if self.consume_token().text == "case" else None)
                self.consume_token(":")
            if labels:
                cases.append((labels, []))
            elif cases:
                cases[-1][1].extend(self._parse_statement())
            else:
                raise ScriptSyntaxError(self.current_token.first_line, "a switch must begin with a case")
        self.consume_token("}")
        return SwitchStatement(first, self._previous_token_line(), value, cases)

    def _parse_case_label(self, value: Expression) -> Expression:
        """Parse a case label; Kamailio's `case /"^0":` becomes a regular expression test."""
        is_pattern = self.is_current_token_one_of("/")
        if is_pattern and self.peek().kind == STRING_TOKEN:
            self.consume_token()
        label = self._parse_expression()
        return BinaryOperation("=~", value, label) if is_pattern else label

    def _parse_jump(self) -> Statement:
        token = self.consume_token()
        value = None
        if self.is_current_token_one_of("(") and self.peek().text == ")":
            self.token_index += 2
        elif not self.is_current_token_one_of(";", "}") and self.current_token.first_line == token.first_line:
            value = self._parse_expression()
        if self.is_kamailio and isinstance(value, FunctionCall):  # 1 for success, and else 0, which exits
            value = UnaryOperation("!", UnaryOperation("!", value))
        jump_statement = JumpStatement(token.first_line, self._previous_token_line(), token.text, value)
        self._end_statement()
        return jump_statement

    # -- expressions --------------------------------------------------------------------------

    def _parse_expression(self, level: int = 0) -> Expression:
        """Parse an expression whose operators have at least precedence `level`."""
        left = self._parse_unary()
        while (precedence := self.operator_precedence.get(self.current_token.text, -1)) >= level:
            sign = self.consume_token().text
            right = self._parse_expression(precedence + 1)
            left = BinaryOperation(_OPERATOR_ALIASES.get(sign, sign), left, right)
        return left

    def _parse_unary(self) -> Expression:
        if self.is_current_token_one_of("!", "not"):
            self.consume_token()
            # Kamailio reads `!$a == $b` as `(!$a) == $b`, but `!method == "X"` as OpenSIPS does.
            is_keyword = self.current_token.kind == WORD_TOKEN and self.peek().text != "("
            if self.is_kamailio and not is_keyword:
                return UnaryOperation("!", self._parse_unary())
            return UnaryOperation("!", self._parse_expression(self.operator_precedence["=="]))
        if self.is_current_token_one_of("-", "~", "+", "defined"):
            return UnaryOperation(self.consume_token().text, self._parse_unary())
        if self.is_current_token_one_of("["):  # OpenSIPS' brackets for arithmetic
            self.consume_token()
            inside = self._parse_expression()
            self.consume_token("]")
            return inside
        if not self.is_current_token_one_of("("):
            return self._parse_primary()
        if self.peek().text in ("int", "str") and self.peek(2).text == ")":
            cast = f"({self.peek().text})"
            self.token_index += 3
            return UnaryOperation(cast, self._parse_unary())
        self.consume_token()
        inside = self._parse_expression()
        if self.is_current_token_one_of("="):  # `if ($x = y)` is rare and usually a typo
            raise ScriptSyntaxError(self.current_token.first_line, "assignment inside a condition")
        self.consume_token(")")
        return inside

    def _parse_primary(self) -> Expression:
        token = self.consume_token()
        if token.kind == STRING_TOKEN:
            text = token.text
            while self.current_token.kind == STRING_TOKEN:  # Kamailio concatenates adjacent strings
                text = text[:-1] + self.consume_token().text[1:]
            return Literal(STRING_TOKEN, text)
        if token.kind == VARIABLE_TOKEN:
            return Variable(token.text)
        if token.kind in (NUMBER_TOKEN, ADDRESS_TOKEN):
            return Literal(token.kind, token.text)
        if token.kind == WORD_TOKEN:
            if self.is_current_token_one_of("("):
                return FunctionCall(token.text, self._parse_arguments())
            if (
                token.text in _PROTOCOLS
                and self.is_current_token_one_of(":")
                and self.peek().kind in (ADDRESS_TOKEN, WORD_TOKEN)
            ):
                return Literal(STRING_TOKEN, f'"{token.text}:{self._parse_socket_address()}"')
            return Literal(WORD_TOKEN, token.text)
        if token.text == "/":  # a bare regular expression
            parts = []
            while not self.is_current_token_one_of("/"):
                parts.append(self.consume_token().text)
            self.consume_token()
            return Literal(STRING_TOKEN, '"' + "".join(parts) + '"')
        raise ScriptSyntaxError(token.first_line, f"unexpected {token.text[:30] or 'the end'!r} in an expression")

    def _parse_socket_address(self) -> str:
        self.consume_token()
        text = self.consume_token().text
        if self.is_current_token_one_of(":"):
            self.consume_token()
            text += ":" + self.consume_token().text
        return text

    def _parse_arguments(self) -> list[Expression]:
        self.consume_token("(")
        arguments: list[Expression] = [OMITTED_ARGUMENT] if self.is_current_token_one_of(",") else []
        while not self.is_current_token_one_of(")"):
            if self.is_current_token_one_of(","):
                if self.peek().text in (",", ")"):  # omitted argument
                    arguments.append(OMITTED_ARGUMENT)
                self.consume_token()
                continue
            arguments.append(self._parse_expression())
            loose = []
            # such as /regular expression/g without quotes
            while not self.is_current_token_one_of(",", ")"):
                loose.append(self.consume_token().text)
            if loose and isinstance(arguments[-1], Literal):
                arguments[-1] = Literal(STRING_TOKEN, f'"{arguments[-1].text}{"".join(loose)}"')
            elif loose:
                raise ScriptSyntaxError(self._previous_token_line(), f"unexpected {loose[0][:30]!r}")
        self.consume_token(")")
        return arguments


_TOP_LEVEL_KEYWORDS: Final = frozenset({"loadmodule", "modparam"})
_SETTINGS_WITHOUT_EQUALS_SIGN: Final = ("loadpath", "mpath", "cfgengine")
_OPERATOR_ALIASES: Final = {"or": "||", "and": "&&", "mod": "%"}
_STATEMENT_PARSERS: Final = {
    "if": _ScriptParser._parse_if,
    "while": _ScriptParser._parse_while,
    "for": _ScriptParser._parse_for,
    "switch": _ScriptParser._parse_switch,
    **dict.fromkeys(("exit", "return", "drop", "break"), _ScriptParser._parse_jump),
}


def format_expression(value: Expression) -> str:
    """Format an expression in the script's own syntax."""
    if isinstance(value, FunctionCall):
        return f"{value.name}({', '.join(map(format_expression, value.arguments))})"
    if isinstance(value, UnaryOperation):
        return f"{value.operator}{format_expression(value.operand)}"
    if isinstance(value, BinaryOperation):
        return f"{format_expression(value.left)} {value.operator} {format_expression(value.right)}"
    return re.sub(r"\s+", " ", value.text)


def walk_expression(value: Expression) -> Iterator[Expression]:
    """Yield an expression and all of its subexpressions."""
    yield value
    inner: list[Expression] = []
    if isinstance(value, FunctionCall):
        inner = value.arguments
    elif isinstance(value, UnaryOperation):
        inner = [value.operand]
    elif isinstance(value, BinaryOperation):
        inner = [value.left, value.right]
    for item in inner:
        yield from walk_expression(item)


def contains_function_call(expression: Expression) -> bool:
    """Return True if an expression contains a function or route call."""
    return any(isinstance(item, FunctionCall) for item in walk_expression(expression))


@dataclass(slots=True)
class GlobalSetting:
    """A line outside the route blocks: `name = value`, `modparam(...)` or `loadmodule ...`."""

    name: str
    values: list[str]
    first_line: int
    last_line: int


class ParsedScript:
    """A parsed script: its route blocks, global settings and unrecognized lines."""

    def __init__(self, source: TokenizedSource, is_kamailio: bool = False) -> None:
        self.source = source
        self.parser = _ScriptParser(source, is_kamailio)
        self.blocks: list[RouteBlock] = []
        self.settings: list[GlobalSetting] = []
        self.unparsed_lines: list[tuple[int, int]] = []
        self._parse_top_level()

    def _parse_top_level(self) -> None:
        parser = self.parser
        while parser.current_token.kind != END_TOKEN:
            token = parser.current_token
            if token.kind == WORD_TOKEN and token.text in _ROUTE_KEYWORDS and parser.peek().text in ("[", "{"):
                try:
                    self._add_block(parser.parse_route_block())
                except ScriptSyntaxError:
                    self.unparsed_lines.append((token.first_line, parser.current_token.last_line))
                continue
            parser.consume_comments_before(token.first_line)
            if token.kind in (WORD_TOKEN, NUMBER_TOKEN) and parser.peek().text in ("(", "="):
                self._parse_setting()
            elif token.text.startswith("loadmodule") or token.text in _SETTINGS_WITHOUT_EQUALS_SIGN:
                parser.consume_token()
                value = parser.consume_token() if parser.current_token.first_line == token.first_line else token
                self.settings.append(
                    GlobalSetting(token.text, [value.text.strip("\"'")], token.first_line, value.last_line)
                )
            elif token.text == "scale" and self.settings:  # it continues auto_scaling_profile
                self.settings[-1].last_line = self._skip_line()
            elif token.text == ";":
                parser.token_index += 1
            else:
                self.unparsed_lines.append((token.first_line, self._skip_line()))

    def _add_block(self, block: RouteBlock) -> None:
        """Add a route. Kamailio appends a second default reply route to the first."""
        key = block.route_type, block.name
        if self.parser.is_kamailio and key == ("onreply_route", "") and not block.syntax_error:
            for first in self.blocks:
                if (first.route_type, first.name) == key and not first.syntax_error:
                    first.body.extend(block.body)
                    return
        self.blocks.append(block)

    def _parse_setting(self) -> None:
        """Parse a setting: `name = value` up to the end of the line, or `name(a, b, c)`."""
        parser, token = self.parser, self.parser.consume_token()
        opened = parser.current_token
        parser.token_index += 1
        values: list[Token] = []
        depth, last = 1, opened
        while parser.current_token.kind != END_TOKEN:
            now = parser.current_token
            if now.first_line > last.last_line and (now.text in _TOP_LEVEL_KEYWORDS or now.text in _ROUTE_KEYWORDS):
                break  # a closing parenthesis is missing
            if opened.text == "(":
                depth += (now.text == "(") - (now.text == ")") if now.kind == PUNCTUATION_TOKEN else 0
                if depth == 0:
                    last = now
                    parser.token_index += 1
                    break
            elif now.text == ";" or (now.first_line > last.last_line and (values or parser.peek().text == "=")):
                break
            values.append(now)
            last = now
            parser.token_index += 1
        while parser.is_current_token_one_of(";"):
            parser.token_index += 1
        text = self.source.text
        if opened.text == "(":
            parts = _split_arguments(values)
        else:
            parts = [text[values[0].start_offset : last.end_offset]] if values else [""]
        self.settings.append(GlobalSetting(token.text, parts, token.first_line, last.last_line))

    def _skip_line(self) -> int:
        """Skip all tokens that start on the current line. Return the number of the line on which
        the last of them ends, which is a later one if that token spans several lines.
        """
        parser = self.parser
        last = parser.consume_token()
        row = last.first_line
        while parser.current_token.kind != END_TOKEN and parser.current_token.first_line == row:
            last = parser.consume_token()
        return last.last_line


def _split_arguments(tokens: list[Token]) -> list[str]:
    """Split argument tokens at commas, concatenating adjacent strings."""
    parts: list[str] = [""]
    for token in tokens:
        if token.kind == PUNCTUATION_TOKEN and token.text == ",":
            parts.append("")
        elif token.kind == STRING_TOKEN:
            parts[-1] += token.text[1:-1].replace('\\"', '"')
        else:
            parts[-1] += token.text
    return parts
