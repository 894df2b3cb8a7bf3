"""Parser and syntax tree for OpenSIPS 1 to 3 and Kamailio 3 to 6 scripts, in one grammar."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from workers.convert.mappings import words
from workers.convert.tokens import (
    ADDRESS,
    END,
    NUMBER,
    SIGN,
    TEXT,
    VARIABLE,
    WORD,
    Comment,
    ScriptSyntaxError,
    Token,
    TokenizedSource,
)

ROUTE_KEYWORDS: Final = frozenset(
    words(
        "request_route failure_route branch_route onreply_route reply_route onsend_route"
        " error_route local_route startup_route timer_route event_route route"
    )
)
_PRECEDENCE_LEVELS: Final = (
    ("||", "or"),
    ("&&", "and"),
    ("==", "!=", "=~", "!~", "<", ">", "<=", ">=", "eq", "ne", "ieq", "ine"),
    ("|", "^"),
    ("&",),
    ("<<", ">>"),
    ("+", "-"),
    ("*", "/", "%", "mod"),
)
_COMPARING: Final = 2  # precedence level of ==
_ASSIGNS: Final = ("=", ":=", "+=", "-=", "|=", "&=", "*=", "/=")
_PROTOCOLS: Final = frozenset(words("udp tcp tls ws wss sctp hep_udp hep_tcp hep bin any"))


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
class Call:
    """Syntax node for a module function call or `route(X)`."""

    name: str
    arguments: list[Expression]


@dataclass(slots=True)
class Unary:
    """Syntax node for a unary operation such as `!x` or `-x`."""

    sign: str
    value: Expression


@dataclass(slots=True)
class Binary:
    """Syntax node for a binary operation: an operator and its two operands."""

    sign: str
    left: Expression
    right: Expression


Expression = Literal | Variable | Call | Unary | Binary


@dataclass(slots=True)
class Statement:
    """Base class of statement nodes; `first` and `last` are its source line indexes."""

    first: int
    last: int
    comments: list[str] = field(default_factory=list, kw_only=True)


@dataclass(slots=True)
class Action(Statement):
    """Statement that consists of a call or another expression whose value is unused."""

    value: Expression


@dataclass(slots=True)
class Assign(Statement):
    """Assignment statement `$x = value`; the operator may also be compound, such as `+=`."""

    target: Expression
    sign: str
    value: Expression


@dataclass(slots=True)
class Jump(Statement):
    """An `exit`, `return`, `drop` or `break` statement."""

    kind: str
    value: Expression | None


@dataclass(slots=True)
class If(Statement):
    """An `if` statement with its condition and both branches."""

    test: Expression
    then: list[Statement]
    other: list[Statement]


@dataclass(slots=True)
class While(Statement):
    """A `while` or `for` loop."""

    test: Expression
    body: list[Statement]


@dataclass(slots=True)
class Switch(Statement):
    """A `switch` statement with its cases; the label `None` is the default case."""

    value: Expression
    cases: list[tuple[list[Expression | None], list[Statement]]]


@dataclass(slots=True)
class RouteBlock:
    """A route block of the script, such as `failure_route[X] { ... }`."""

    kind: str
    name: str
    first: int
    last: int
    body: list[Statement]
    comments: list[str]
    failure: ScriptSyntaxError | None = None


class ScriptParser:
    """Recursive descent parser for route blocks, statements and expressions."""

    def __init__(self, source: TokenizedSource) -> None:
        self.tokens = source.tokens
        self.at = 0
        self.comments = [each for each in source.comments if each.alone]
        self.trailing_comments = {each.row: each for each in source.comments if not each.alone}
        self._next = 0

    # -- tokens -------------------------------------------------------------------------------

    @property
    def current(self) -> Token:
        """The current token, not yet consumed."""
        return self.tokens[self.at]

    def peek(self, places: int = 1) -> Token:
        """Return the token `places` positions after the current one."""
        return self.tokens[min(self.at + places, len(self.tokens) - 1)]

    def is_at(self, *texts: str) -> bool:
        """Return True if the current token is one of these operators or words."""
        token = self.tokens[self.at]
        return token.text in texts and token.kind in (SIGN, WORD)

    def consume(self, text: str = "") -> Token:
        """Consume and return the current token, which must equal `text` if that is given."""
        token = self.current
        if text and token.text != text:
            what = token.text[:30] or "the end of the file"
            raise ScriptSyntaxError(token.row, f"{what!r} found where {text!r} was expected")
        if token.kind == END:
            raise ScriptSyntaxError(token.row, "unexpected end of file inside a block")
        self.at += 1
        return token

    def comments_before(self, row: int) -> list[str]:
        """Consume and return the whole-line comments before line `row`."""
        found: list[Comment] = []
        while self._next < len(self.comments) and self.comments[self._next].row < row:
            found.append(self.comments[self._next])
            self._next += 1
        return [each.text for each in found]

    def _comments_above(self, row: int) -> list[str]:
        """Consume the comments before line `row`; return those directly above it."""
        found: list[Comment] = []
        while self._next < len(self.comments) and self.comments[self._next].row < row:
            comment = self.comments[self._next]
            if found and comment.row > found[-1].last + 1:
                found = []
            found.append(comment)
            self._next += 1
        return [each.text for each in found] if found and found[-1].last >= row - 2 else []

    # -- blocks -------------------------------------------------------------------------------

    def parse_block(self) -> RouteBlock:
        """Parse a route block; a syntax error is stored in its `failure` and parsing continues."""
        start = self.at
        head = self.consume()
        comments = self._comments_above(head.row)
        name = ""
        if self.is_at("["):
            self.consume()
            while not self.is_at("]"):
                name += self.consume().text.strip("\"'")
            self.consume()
        # route[0] is SER's name for the main route
        name = "" if head.text == "route" and name == "0" else name
        kind = {"request_route": "route", "reply_route": "onreply_route"}.get(head.text, head.text)
        opened = self.at
        try:
            body = self._parse_body()
            failure = None
        except ScriptSyntaxError as error:
            body, failure = [], error
            self._skip_block(opened)
        last = self.tokens[max(self.at - 1, start)].last
        self.comments_before(last)
        return RouteBlock(kind, name, head.row, last, body, comments, failure)

    def _skip_block(self, opened: int) -> None:
        """Skip an unparsable block, up to its closing brace or the start of the next block."""
        depth, self.at = 0, opened
        while self.current.kind != END:
            token = self.current
            depth += (token.text == "{") - (token.text == "}") if token.kind == SIGN else 0
            self.at += 1
            if depth <= 0:
                return
            if (
                token.text == "}"
                and self.current.text in ROUTE_KEYWORDS
                and self.peek().text in ("[", "{")
            ):
                return

    def _parse_body(self) -> list[Statement]:
        """Parse a brace-enclosed list of statements."""
        self.consume("{")
        found: list[Statement] = []
        while not self.is_at("}"):
            found += self._parse_statement()
        self.comments_before(self.consume("}").row)
        return found

    # -- statements ---------------------------------------------------------------------------

    def _parse_statement(self) -> list[Statement]:
        """Parse one statement; a nested brace block yields several, a lone semicolon none."""
        if self.is_at(";"):
            self.consume()
            return []
        if self.is_at("{"):
            return self._parse_body()
        token = self.current
        comments = self.comments_before(token.row)
        if token.kind == WORD and token.text in _STATEMENTS:
            made = _STATEMENTS[token.text](self)
        elif token.kind in (WORD, VARIABLE) or (token.kind == SIGN and token.text == "("):
            made = self._simple_statement()
        else:
            raise ScriptSyntaxError(
                token.row, f"{token.text[:30] or 'the end'!r} cannot start a statement"
            )
        behind = self.trailing_comments.get(made.last) if made.first == made.last else None
        made.comments = comments + ([behind.text] if behind else [])
        return [made]

    def _simple_statement(self) -> Statement:
        first = self.current.row
        left = self._parse_expression()
        made: Statement
        if self.is_at(*_ASSIGNS):
            sign = self.consume().text
            value = self._parse_expression()
            made = Assign(first, self._previous_row(), left, sign, value)
        elif self.is_at("++", "--"):
            sign = self.consume().text
            made = Assign(first, self._previous_row(), left, sign[0] + "=", Literal(NUMBER, "1"))
        else:
            if isinstance(left, Literal) and left.kind == WORD:  # `force_rport;`
                left = Call(left.text, [])
            made = Action(first, self._previous_row(), left)
        self._end_statement()
        return made

    def _previous_row(self) -> int:
        return self.tokens[self.at - 1].last

    def _end_statement(self) -> None:
        """Consume a statement's semicolon, which is optional before a brace or a line end."""
        if self.is_at(";"):
            self.consume()
        elif not self.is_at("}") and self.current.row == self._previous_row():
            raise ScriptSyntaxError(
                self.current.row, f"unexpected {self.current.text[:30]!r} after a statement"
            )

    def _if(self) -> Statement:
        first = self.consume().row
        test = self._parse_expression()
        then = self._parse_statement()
        other: list[Statement] = []
        if self.is_at("else"):
            self.consume()
            other = self._parse_statement()
        return If(first, self._previous_row(), test, then, other)

    def _while(self) -> Statement:
        first = self.consume().row
        test = self._parse_expression()
        return While(first, self._previous_row(), test, self._parse_statement())

    def _for(self) -> Statement:
        """Parse OpenSIPS' `for ($var(x) in ...)` as a loop over an unsupported call named "for"."""
        first = self.consume().row
        self.consume("(")
        words: list[str] = []
        while not self.is_at(")"):
            words.append(self.consume().text)
        self.consume()
        body = self._parse_statement()
        return While(
            first, self._previous_row(), Call("for", [Literal(TEXT, " ".join(words))]), body
        )

    def _switch(self) -> Statement:
        first = self.consume().row
        value = self._parse_expression()
        self.consume("{")
        cases: list[tuple[list[Expression | None], list[Statement]]] = []
        while not self.is_at("}"):
            labels: list[Expression | None] = []
            while self.is_at("case", "default"):
                labels.append(self._label(value) if self.consume().text == "case" else None)
                self.consume(":")
            if labels:
                cases.append((labels, []))
            elif cases:
                cases[-1][1].extend(self._parse_statement())
            else:
                raise ScriptSyntaxError(self.current.row, "a switch must begin with a case")
        self.consume("}")
        return Switch(first, self._previous_row(), value, cases)

    def _label(self, value: Expression) -> Expression:
        """Parse a case label; Kamailio's `case /^0/:` becomes a regular expression test."""
        is_pattern = self.is_at("/")
        label = self._parse_expression()
        return Binary("=~", value, label) if is_pattern else label

    def _jump(self) -> Statement:
        token = self.consume()
        value = None
        if self.is_at("(") and self.peek().text == ")":
            self.at += 2
        elif not self.is_at(";", "}") and self.current.row == token.row:
            value = self._parse_expression()
        made = Jump(token.row, self._previous_row(), token.text, value)
        self._end_statement()
        return made

    # -- expressions --------------------------------------------------------------------------

    def _parse_expression(self, level: int = 0) -> Expression:
        """Parse an expression whose operators have at least precedence `level`."""
        if level == len(_PRECEDENCE_LEVELS):
            return self._unary()
        left = self._parse_expression(level + 1)
        while self.is_at(*_PRECEDENCE_LEVELS[level]):
            sign = self.consume().text
            left = Binary(
                _OPERATOR_ALIASES.get(sign, sign), left, self._parse_expression(level + 1)
            )
        return left

    def _unary(self) -> Expression:
        if self.is_at("!", "not"):  # `!$au == $fU` negates the whole comparison
            self.consume()
            return Unary("!", self._parse_expression(_COMPARING))
        if self.is_at("-", "~", "+", "defined"):
            return Unary(self.consume().text, self._unary())
        if self.is_at("["):  # OpenSIPS' brackets for arithmetic
            self.consume()
            inside = self._parse_expression()
            self.consume("]")
            return inside
        if not self.is_at("("):
            return self._primary()
        if self.peek().text in ("int", "str") and self.peek(2).text == ")":
            is_number = self.peek().text == "int"
            self.at += 3
            return Unary("(int)", self._unary()) if is_number else self._unary()
        self.consume()
        inside = self._parse_expression()
        if self.is_at("="):  # `if ($x = y)` is rare and usually a typo
            raise ScriptSyntaxError(self.current.row, "assignment inside a condition")
        self.consume(")")
        return inside

    def _primary(self) -> Expression:
        token = self.consume()
        if token.kind == TEXT:
            text = token.text
            while self.current.kind == TEXT:  # Kamailio concatenates adjacent strings
                text = text[:-1] + self.consume().text[1:]
            return Literal(TEXT, text)
        if token.kind == VARIABLE:
            return Variable(token.text)
        if token.kind in (NUMBER, ADDRESS):
            return Literal(token.kind, token.text)
        if token.kind == WORD:
            if self.is_at("("):
                return Call(token.text, self._arguments())
            if token.text in _PROTOCOLS and self.is_at(":") and self.peek().kind in (ADDRESS, WORD):
                return Literal(TEXT, f'"{token.text}:{self._socket()}"')
            return Literal(WORD, token.text)
        if token.text == "/":  # a bare regular expression
            parts = []
            while not self.is_at("/"):
                parts.append(self.consume().text)
            self.consume()
            return Literal(TEXT, '"' + "".join(parts) + '"')
        raise ScriptSyntaxError(
            token.row, f"unexpected {token.text[:30] or 'the end'!r} in an expression"
        )

    def _socket(self) -> str:
        self.consume()
        text = self.consume().text
        if self.is_at(":"):
            self.consume()
            text += ":" + self.consume().text
        return text

    def _arguments(self) -> list[Expression]:
        self.consume("(")
        found: list[Expression] = []
        while not self.is_at(")"):
            if self.is_at(","):
                if self.peek().text in (",", ")"):  # omitted argument
                    found.append(Literal(TEXT, '""'))
                self.consume()
                continue
            found.append(self._parse_expression())
            loose = []
            while not self.is_at(",", ")"):  # such as /regular expression/g without quotes
                loose.append(self.consume().text)
            if loose and isinstance(found[-1], Literal):
                found[-1] = Literal(TEXT, f'"{found[-1].text}{"".join(loose)}"')
        self.consume(")")
        return found


_TOP: Final = frozenset({"loadmodule", "modparam"})
_OPERATOR_ALIASES: Final = {"or": "||", "and": "&&", "not": "!", "eq": "==", "ne": "!=", "mod": "%"}
_STATEMENTS: Final = {
    "if": ScriptParser._if,
    "while": ScriptParser._while,
    "for": ScriptParser._for,
    "switch": ScriptParser._switch,
    **dict.fromkeys(("exit", "return", "drop", "break"), ScriptParser._jump),
}


def format_expression(value: Expression) -> str:
    """Format an expression in the script's own syntax."""
    if isinstance(value, Call):
        return f"{value.name}({', '.join(map(format_expression, value.arguments))})"
    if isinstance(value, Unary):
        return f"{value.sign}{format_expression(value.value)}"
    if isinstance(value, Binary):
        return f"{format_expression(value.left)} {value.sign} {format_expression(value.right)}"
    return re.sub(r"\s+", " ", value.text)


def walk_expression(value: Expression) -> Iterator[Expression]:
    """Yield an expression and all of its subexpressions."""
    yield value
    inner: list[Expression] = []
    if isinstance(value, Call):
        inner = value.arguments
    elif isinstance(value, Unary):
        inner = [value.value]
    elif isinstance(value, Binary):
        inner = [value.left, value.right]
    for each in inner:
        yield from walk_expression(each)


def has_call(value: Expression) -> bool:
    """Return True if an expression contains a function or route call."""
    return any(isinstance(each, Call) for each in walk_expression(value))


@dataclass(slots=True)
class Setting:
    """A line outside the route blocks: `name = value`, `modparam(...)` or `loadmodule ...`."""

    name: str
    values: list[str]
    first: int
    last: int


class ParsedScript:
    """A parsed script: its route blocks, global settings and unrecognized lines."""

    def __init__(self, source: TokenizedSource) -> None:
        self.source = source
        self.parser = ScriptParser(source)
        self.blocks: list[RouteBlock] = []
        self.settings: list[Setting] = []
        self.unparsed_lines: list[tuple[int, int]] = []
        self._read()

    def _read(self) -> None:
        parser = self.parser
        while parser.current.kind != END:
            token = parser.current
            if (
                token.kind == WORD
                and token.text in ROUTE_KEYWORDS
                and parser.peek().text in ("[", "{")
            ):
                try:
                    self.blocks.append(parser.parse_block())
                except ScriptSyntaxError:
                    self.unparsed_lines.append((token.row, parser.current.last))
                continue
            parser.comments_before(token.row)
            if token.kind in (WORD, NUMBER) and parser.peek().text in ("(", "="):
                self._setting()
            elif token.text.startswith("loadmodule") or token.text in ("loadpath", "mpath"):
                parser.consume()
                value = parser.consume() if parser.current.row == token.row else token
                self.settings.append(
                    Setting(token.text, [value.text.strip("\"'")], token.row, value.last)
                )
            else:
                parser.at += 1
                if token.text != ";":
                    self._rest_of_line(token)

    def _setting(self) -> None:
        """Parse a setting: `name = value` up to the end of the line, or `name(a, b, c)`."""
        parser, token = self.parser, self.parser.consume()
        opened = parser.current
        parser.at += 1
        values: list[Token] = []
        depth, last = 1, opened
        while parser.current.kind != END:
            now = parser.current
            if now.row > last.last and (now.text in _TOP or now.text in ROUTE_KEYWORDS):
                break  # a closing parenthesis is missing
            if opened.text == "(":
                depth += (now.text == "(") - (now.text == ")") if now.kind == SIGN else 0
                if depth == 0:
                    last = now
                    parser.at += 1
                    break
            elif (now.row > last.last and values) or now.text == ";":
                break
            values.append(now)
            last = now
            parser.at += 1
        while parser.is_at(";"):
            parser.at += 1
        text = self.source.text
        if opened.text == "(":
            parts = _split(values)
        else:
            parts = [text[values[0].start : last.end]] if values else [""]
        self.settings.append(Setting(token.text, parts, token.row, last.last))

    def _rest_of_line(self, token: Token) -> None:
        """Skip the rest of an unrecognized line and record it in `unparsed_lines`."""
        last = token
        while self.parser.current.kind != END and self.parser.current.row == token.row:
            last = self.parser.current
            self.parser.at += 1
        self.unparsed_lines.append((token.row, last.last))


def _split(tokens: list[Token]) -> list[str]:
    """Split argument tokens at commas, concatenating adjacent strings."""
    parts: list[str] = [""]
    for token in tokens:
        if token.kind == SIGN and token.text == ",":
            parts.append("")
        elif token.kind == TEXT:
            parts[-1] += token.text[1:-1].replace('\\"', '"')
        else:
            parts[-1] += token.text
    return parts
