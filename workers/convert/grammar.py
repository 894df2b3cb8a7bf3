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
    Source,
    Token,
    Unreadable,
)

BLOCKS: Final = frozenset(
    words(
        "request_route failure_route branch_route onreply_route reply_route onsend_route"
        " error_route local_route startup_route timer_route event_route route"
    )
)
_LEVELS: Final = (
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
class Block:
    """A route block of the script, such as `failure_route[X] { ... }`."""

    kind: str
    name: str
    first: int
    last: int
    body: list[Statement]
    comments: list[str]
    failure: Unreadable | None = None


class Parser:
    """Recursive descent parser for route blocks, statements and expressions."""

    def __init__(self, source: Source) -> None:
        self.tokens = source.tokens
        self.at = 0
        self.comments = [each for each in source.comments if each.alone]
        self.behind = {each.row: each for each in source.comments if not each.alone}
        self._next = 0

    # -- tokens -------------------------------------------------------------------------------

    @property
    def now(self) -> Token:
        """The current token, not yet consumed."""
        return self.tokens[self.at]

    def ahead(self, places: int = 1) -> Token:
        """Return the token `places` positions after the current one."""
        return self.tokens[min(self.at + places, len(self.tokens) - 1)]

    def sees(self, *texts: str) -> bool:
        """Return True if the current token is one of these operators or words."""
        token = self.tokens[self.at]
        return token.text in texts and token.kind in (SIGN, WORD)

    def take(self, text: str = "") -> Token:
        """Consume and return the current token, which must equal `text` if that is given."""
        token = self.now
        if text and token.text != text:
            what = token.text[:30] or "the end of the file"
            raise Unreadable(token.row, f"{what!r} found where {text!r} was expected")
        if token.kind == END:
            raise Unreadable(token.row, "unexpected end of file inside a block")
        self.at += 1
        return token

    def comments_before(self, row: int) -> list[str]:
        """Consume and return the whole-line comments before line `row`."""
        found: list[Comment] = []
        while self._next < len(self.comments) and self.comments[self._next].row < row:
            found.append(self.comments[self._next])
            self._next += 1
        return [each.text for each in found]

    def _just_above(self, row: int) -> list[str]:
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

    def block(self) -> Block:
        """Parse a route block; a syntax error is stored in its `failure` and parsing continues."""
        start = self.at
        head = self.take()
        comments = self._just_above(head.row)
        name = ""
        if self.sees("["):
            self.take()
            while not self.sees("]"):
                name += self.take().text.strip("\"'")
            self.take()
        # route[0] is SER's name for the main route
        name = "" if head.text == "route" and name == "0" else name
        kind = {"request_route": "route", "reply_route": "onreply_route"}.get(head.text, head.text)
        opened = self.at
        try:
            body = self.body()
            failure = None
        except Unreadable as error:
            body, failure = [], error
            self._pass_over(opened)
        last = self.tokens[max(self.at - 1, start)].last
        self.comments_before(last)
        return Block(kind, name, head.row, last, body, comments, failure)

    def _pass_over(self, opened: int) -> None:
        """Skip an unparsable block, up to its closing brace or the start of the next block."""
        depth, self.at = 0, opened
        while self.now.kind != END:
            token = self.now
            depth += (token.text == "{") - (token.text == "}") if token.kind == SIGN else 0
            self.at += 1
            if depth <= 0:
                return
            if token.text == "}" and self.now.text in BLOCKS and self.ahead().text in ("[", "{"):
                return

    def body(self) -> list[Statement]:
        """Parse a brace-enclosed list of statements."""
        self.take("{")
        found: list[Statement] = []
        while not self.sees("}"):
            found += self.statement()
        self.comments_before(self.take("}").row)
        return found

    # -- statements ---------------------------------------------------------------------------

    def statement(self) -> list[Statement]:
        """Parse one statement; a nested brace block yields several, a lone semicolon none."""
        if self.sees(";"):
            self.take()
            return []
        if self.sees("{"):
            return self.body()
        token = self.now
        comments = self.comments_before(token.row)
        if token.kind == WORD and token.text in _STATEMENTS:
            made = _STATEMENTS[token.text](self)
        elif token.kind in (WORD, VARIABLE) or (token.kind == SIGN and token.text == "("):
            made = self._plain()
        else:
            raise Unreadable(
                token.row, f"{token.text[:30] or 'the end'!r} cannot start a statement"
            )
        behind = self.behind.get(made.last) if made.first == made.last else None
        made.comments = comments + ([behind.text] if behind else [])
        return [made]

    def _plain(self) -> Statement:
        first = self.now.row
        left = self.expression()
        made: Statement
        if self.sees(*_ASSIGNS):
            sign = self.take().text
            value = self.expression()
            made = Assign(first, self._before(), left, sign, value)
        elif self.sees("++", "--"):
            sign = self.take().text
            made = Assign(first, self._before(), left, sign[0] + "=", Literal(NUMBER, "1"))
        else:
            if isinstance(left, Literal) and left.kind == WORD:  # `force_rport;`
                left = Call(left.text, [])
            made = Action(first, self._before(), left)
        self._end()
        return made

    def _before(self) -> int:
        return self.tokens[self.at - 1].last

    def _end(self) -> None:
        """Consume a statement's semicolon, which is optional before a brace or a line end."""
        if self.sees(";"):
            self.take()
        elif not self.sees("}") and self.now.row == self._before():
            raise Unreadable(self.now.row, f"unexpected {self.now.text[:30]!r} after a statement")

    def _if(self) -> Statement:
        first = self.take().row
        test = self.expression()
        then = self.statement()
        other: list[Statement] = []
        if self.sees("else"):
            self.take()
            other = self.statement()
        return If(first, self._before(), test, then, other)

    def _while(self) -> Statement:
        first = self.take().row
        test = self.expression()
        return While(first, self._before(), test, self.statement())

    def _for(self) -> Statement:
        """Parse OpenSIPS' `for ($var(x) in ...)` as a loop over an unsupported call named "for"."""
        first = self.take().row
        self.take("(")
        words: list[str] = []
        while not self.sees(")"):
            words.append(self.take().text)
        self.take()
        body = self.statement()
        return While(first, self._before(), Call("for", [Literal(TEXT, " ".join(words))]), body)

    def _switch(self) -> Statement:
        first = self.take().row
        value = self.expression()
        self.take("{")
        cases: list[tuple[list[Expression | None], list[Statement]]] = []
        while not self.sees("}"):
            labels: list[Expression | None] = []
            while self.sees("case", "default"):
                labels.append(self._label(value) if self.take().text == "case" else None)
                self.take(":")
            if labels:
                cases.append((labels, []))
            elif cases:
                cases[-1][1].extend(self.statement())
            else:
                raise Unreadable(self.now.row, "a switch must begin with a case")
        self.take("}")
        return Switch(first, self._before(), value, cases)

    def _label(self, value: Expression) -> Expression:
        """Parse a case label; Kamailio's `case /^0/:` becomes a regular expression test."""
        is_pattern = self.sees("/")
        label = self.expression()
        return Binary("=~", value, label) if is_pattern else label

    def _jump(self) -> Statement:
        token = self.take()
        value = None
        if self.sees("(") and self.ahead().text == ")":
            self.at += 2
        elif not self.sees(";", "}") and self.now.row == token.row:
            value = self.expression()
        made = Jump(token.row, self._before(), token.text, value)
        self._end()
        return made

    # -- expressions --------------------------------------------------------------------------

    def expression(self, level: int = 0) -> Expression:
        """Parse an expression whose operators have at least precedence `level`."""
        if level == len(_LEVELS):
            return self._unary()
        left = self.expression(level + 1)
        while self.sees(*_LEVELS[level]):
            sign = self.take().text
            left = Binary(_SAME.get(sign, sign), left, self.expression(level + 1))
        return left

    def _unary(self) -> Expression:
        if self.sees("!", "not"):  # `!$au == $fU` negates the whole comparison
            self.take()
            return Unary("!", self.expression(_COMPARING))
        if self.sees("-", "~", "+", "defined"):
            return Unary(self.take().text, self._unary())
        if self.sees("["):  # OpenSIPS' brackets for arithmetic
            self.take()
            inside = self.expression()
            self.take("]")
            return inside
        if not self.sees("("):
            return self._single()
        if self.ahead().text in ("int", "str") and self.ahead(2).text == ")":
            is_number = self.ahead().text == "int"
            self.at += 3
            return Unary("(int)", self._unary()) if is_number else self._unary()
        self.take()
        inside = self.expression()
        if self.sees("="):  # `if ($x = y)` is rare and usually a typo
            raise Unreadable(self.now.row, "assignment inside a condition")
        self.take(")")
        return inside

    def _single(self) -> Expression:
        token = self.take()
        if token.kind == TEXT:
            text = token.text
            while self.now.kind == TEXT:  # Kamailio concatenates adjacent strings
                text = text[:-1] + self.take().text[1:]
            return Literal(TEXT, text)
        if token.kind == VARIABLE:
            return Variable(token.text)
        if token.kind in (NUMBER, ADDRESS):
            return Literal(token.kind, token.text)
        if token.kind == WORD:
            if self.sees("("):
                return Call(token.text, self._arguments())
            if token.text in _PROTOCOLS and self.sees(":") and self.ahead().kind in (ADDRESS, WORD):
                return Literal(TEXT, f'"{token.text}:{self._socket()}"')
            return Literal(WORD, token.text)
        if token.text == "/":  # a bare regular expression
            parts = []
            while not self.sees("/"):
                parts.append(self.take().text)
            self.take()
            return Literal(TEXT, '"' + "".join(parts) + '"')
        raise Unreadable(token.row, f"unexpected {token.text[:30] or 'the end'!r} in an expression")

    def _socket(self) -> str:
        self.take()
        text = self.take().text
        if self.sees(":"):
            self.take()
            text += ":" + self.take().text
        return text

    def _arguments(self) -> list[Expression]:
        self.take("(")
        found: list[Expression] = []
        while not self.sees(")"):
            if self.sees(","):
                if self.ahead().text in (",", ")"):  # omitted argument
                    found.append(Literal(TEXT, '""'))
                self.take()
                continue
            found.append(self.expression())
            loose = []
            while not self.sees(",", ")"):  # such as /regular expression/g without quotes
                loose.append(self.take().text)
            if loose and isinstance(found[-1], Literal):
                found[-1] = Literal(TEXT, f'"{found[-1].text}{"".join(loose)}"')
        self.take(")")
        return found


_TOP: Final = frozenset({"loadmodule", "modparam"})
_SAME: Final = {"or": "||", "and": "&&", "not": "!", "eq": "==", "ne": "!=", "mod": "%"}
_STATEMENTS: Final = {
    "if": Parser._if,
    "while": Parser._while,
    "for": Parser._for,
    "switch": Parser._switch,
    **dict.fromkeys(("exit", "return", "drop", "break"), Parser._jump),
}


def text_of(value: Expression) -> str:
    """Format an expression in the script's own syntax."""
    if isinstance(value, Call):
        return f"{value.name}({', '.join(map(text_of, value.arguments))})"
    if isinstance(value, Unary):
        return f"{value.sign}{text_of(value.value)}"
    if isinstance(value, Binary):
        return f"{text_of(value.left)} {value.sign} {text_of(value.right)}"
    return re.sub(r"\s+", " ", value.text)


def parts_of(value: Expression) -> Iterator[Expression]:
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
        yield from parts_of(each)


def has_call(value: Expression) -> bool:
    """Return True if an expression contains a function or route call."""
    return any(isinstance(each, Call) for each in parts_of(value))


@dataclass(slots=True)
class Setting:
    """A line outside the route blocks: `name = value`, `modparam(...)` or `loadmodule ...`."""

    name: str
    values: list[str]
    first: int
    last: int


class Script:
    """A parsed script: its route blocks, global settings and unrecognized lines."""

    def __init__(self, source: Source) -> None:
        self.source = source
        self.parser = Parser(source)
        self.blocks: list[Block] = []
        self.settings: list[Setting] = []
        self.unread: list[tuple[int, int]] = []
        self._read()

    def _read(self) -> None:
        parser = self.parser
        while parser.now.kind != END:
            token = parser.now
            if token.kind == WORD and token.text in BLOCKS and parser.ahead().text in ("[", "{"):
                try:
                    self.blocks.append(parser.block())
                except Unreadable:
                    self.unread.append((token.row, parser.now.last))
                continue
            parser.comments_before(token.row)
            if token.kind in (WORD, NUMBER) and parser.ahead().text in ("(", "="):
                self._setting()
            elif token.text.startswith("loadmodule") or token.text in ("loadpath", "mpath"):
                parser.take()
                value = parser.take() if parser.now.row == token.row else token
                self.settings.append(
                    Setting(token.text, [value.text.strip("\"'")], token.row, value.last)
                )
            else:
                parser.at += 1
                if token.text != ";":
                    self._rest_of_line(token)

    def _setting(self) -> None:
        """Parse a setting: `name = value` up to the end of the line, or `name(a, b, c)`."""
        parser, token = self.parser, self.parser.take()
        opened = parser.now
        parser.at += 1
        values: list[Token] = []
        depth, last = 1, opened
        while parser.now.kind != END:
            now = parser.now
            if now.row > last.last and (now.text in _TOP or now.text in BLOCKS):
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
        while parser.sees(";"):
            parser.at += 1
        text = self.source.text
        if opened.text == "(":
            parts = _split(values)
        else:
            parts = [text[values[0].start : last.end]] if values else [""]
        self.settings.append(Setting(token.text, parts, token.row, last.last))

    def _rest_of_line(self, token: Token) -> None:
        """Skip the rest of an unrecognized line and record it in `unread`."""
        last = token
        while self.parser.now.kind != END and self.parser.now.row == token.row:
            last = self.parser.now
            self.parser.at += 1
        self.unread.append((token.row, last.last))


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
