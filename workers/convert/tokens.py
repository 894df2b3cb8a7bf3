"""Cuts a script into words, texts, numbers and variables."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from workers.convert.reading import Line

TEXT, NUMBER, VARIABLE, ADDRESS, WORD, SIGN, END = (
    *("text", "number", "variable", "address"),
    *("word", "sign", "end"),
)
DEEPEST: Final = 8  # definitions within definitions


class Token(NamedTuple):
    """One token; `row` is its index among the lines, `start` where it begins in the whole text."""

    kind: str
    text: str
    row: int
    last: int
    start: int
    end: int  # what a name stands for begins and ends where the name does


class Comment(NamedTuple):
    """A comment, and whether it stands on lines of its own."""

    text: str
    row: int
    last: int
    alone: bool


class Unreadable(Exception):
    """What the grammar does not know, and where."""

    def __init__(self, row: int, why: str) -> None:
        super().__init__(why)
        self.row = row
        self.why = why


_BEGINS: Final = (  # no text goes on in such a line
    r"\s*(?:modparam|loadmodule|\w*route\b|if\b|xlog|exit|t_\w+\()"
)
_TOKEN: Final = re.compile(
    r"""
    (?P<blank>[\s\ufeff]+)
  | (?P<comment>/\*.*?(?:\*/|\Z)|\#[^\n]*|(?<!:)//[^\n]*)
  | (?P<text>"(?:\\.|[^"\\\n]|\n(?!"""
    + _BEGINS
    + r"""))*"|'(?:\\.|[^'\\\n]|\n(?!"""
    + _BEGINS
    + r"""))*')
  | (?P<open>["'][^\n#]*)  # whose other quote is missing
  | (?P<variable>\$)
  | (?P<address>\d{1,3}(?:\.\d{1,3}){3}(?:/\d[\d.]*)?(?!\w)
    |\[[0-9a-fA-F:.]*:[0-9a-fA-F:.]*\](?:/\d+)?)
  | (?P<select>@[a-z][\w.]*(?:\[[^\]]*\]|\.\w+)*|msg:len)
  | (?P<number>0x[0-9a-fA-F]+|\d+(?![\w.]))
  | (?P<word>[A-Za-z_][\w]*(?:[.][A-Za-z_]\w*)*|\d\w+)
  | (?P<sign>==|!=|=~|!~|<=|>=|&&|\|\||<<|>>|=>|\+=|-=|:=|\|=|&=|\*=|/=|\+\+|--|.)
    """,
    re.VERBOSE | re.DOTALL,
)
_NAME: Final = re.compile(r"\??\w*")
_CLOSERS: Final = {"(": ")", "[": "]", "{": "}"}
_BEHIND: Final = re.compile(r"\.\w+\([^)\n]*\)|=>\w+(?:\[[^\]\n]*\])?")


class Source:
    """A script as one text, with its tokens and comments."""

    def __init__(self, lines: list[Line], defined: Mapping[str, str]) -> None:
        self.lines = lines
        self.text = "\n".join(line.text for line in lines)
        self.defined = defined
        self.comments: list[Comment] = []
        self.tokens = list(self._tokens())
        row, size = len(lines) - 1, len(self.text)
        self.tokens.append(Token(END, "", row, row, size, size))

    def _tokens(self) -> Iterator[Token]:
        row = 0
        begins = True  # nothing but blanks before, on this line
        for kind, value, at in _cut(self.text):
            last = row + value.count("\n")
            if kind == "comment":
                self.comments.append(Comment(value, row, last, begins))
            elif kind != "blank":
                begins = False
                token = Token(kind, value, row, last, at, at + len(value))
                is_name = kind == WORD and value in self.defined
                yield from self._expanded(token, 0) if is_name else [token]
            if last > row:
                begins = True
            row = last

    def _expanded(self, token: Token, depth: int) -> Iterator[Token]:
        """What a name stands for; one for a plain value keeps its name, which says more."""
        parts = [each for each in _cut(self.defined[token.text].strip()) if each[0] != "blank"]
        if len(parts) < 2 or depth == DEEPEST:
            yield token
            return
        for kind, text, _ in parts:
            made = token._replace(kind=kind, text=text)
            if kind == WORD and text in self.defined and text != token.text:
                yield from self._expanded(made, depth + 1)
            elif kind != "comment":
                yield made


def _cut(text: str) -> Iterator[tuple[str, str, int]]:
    """The kind of each piece of a text, the piece, and where it begins."""
    at = 0
    while at < len(text):
        found = _TOKEN.match(text, at)
        assert found is not None
        kind, end = found.lastgroup or SIGN, found.end()
        if kind == "variable":
            end = _end_of_variable(text, at)
        value = text[at:end]
        if kind == "open" or (kind == TEXT and len(value) < 2):
            value = value.rstrip() + value[0]
        yield {"select": VARIABLE, "open": TEXT}.get(kind, kind), value, at
        at = end


def _end_of_variable(text: str, at: int) -> int:
    """Behind `$(avp(x)[1]{s.substr,0,2})`, `$hdr(X)`, `$rU`, `$xavp(a[0]=>b)`, `$?`."""
    end = at + 1
    if end < len(text) and text[end] == "(":
        return _balanced(text, end)
    found = _NAME.match(text, end)
    end = found.end() if found else end
    if end < len(text) and text[end] == "(":
        end = _balanced(text, end)
    while found := _BEHIND.match(text, end):
        end = found.end()
    while end < len(text) and text[end] == "[":
        end = _balanced(text, end)
    return end


def _balanced(text: str, at: int) -> int:
    """Behind the bracket that closes the one at `at`; if none does, behind this one."""
    opener, closer, depth = text[at], _CLOSERS[text[at]], 0
    for i in range(at, min(len(text), at + 2_000)):
        if text[i] == opener:
            depth += 1
        elif text[i] == closer:
            depth -= 1
            if not depth:
                return i + 1
    return at + 1


def number_in(text: str) -> int:
    """A number as both servers read it: 0x10 is 16, and 010 is 8."""
    is_octal = re.fullmatch("0[0-7]+", text)
    return int(text, 8) if is_octal else int(text, 16 if text.startswith("0x") else 10)


def unquoted(text: str) -> str:
    """What a quoted text says."""
    if text[:1] in "\"'" and len(text) > 1:
        text = text[1:-1]
    return re.sub(r"\\([nrt\"'\\])", lambda found: _ESCAPES.get(found[1], found[1]), text)


_ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t"}
