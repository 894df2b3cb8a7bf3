"""Tokenizer for OpenSIPS and Kamailio scripts."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from sipherd.converter.script.reading import SourceLine

(STRING_TOKEN, NUMBER_TOKEN, VARIABLE_TOKEN, ADDRESS_TOKEN, WORD_TOKEN, PUNCTUATION_TOKEN, END_TOKEN) = (
    *("text", "number", "variable", "address"),
    *("word", "sign", "end"),
)
MAX_DEFINE_DEPTH: Final = 8  # maximum nesting depth of defined names


class Token(NamedTuple):
    """One token of an OpenSIPS or Kamailio script, with its kind, text and position."""

    kind: str
    text: str
    first_line: int
    last_line: int
    start_offset: int
    end_offset: int  # tokens expanded from a defined name keep the name's position


class ScriptComment(NamedTuple):
    """A comment in the script, with its line range and whether it is on a line of its own."""

    text: str
    first_line: int
    last_line: int
    is_on_own_line: bool


class ScriptSyntaxError(Exception):
    """Syntax error in the script, with the line index and a reason."""

    def __init__(self, line_index: int, reason: str) -> None:
        super().__init__(reason)
        self.line_index = line_index
        self.reason = reason


_STATEMENT_START_REGEX: Final = (  # a string cannot continue on a line that starts like this
    r"\s*(?:modparam|loadmodule|\w*route\b|if\b|xlog|exit|t_\w+\()"
)
_TOKEN_PATTERN: Final = re.compile(
    r"""
    (?P<blank>[\s\ufeff]+)
  | (?P<comment>/\*.*?(?:\*/|\Z)|\#[^\n]*|(?<!:)//[^\n]*)
  | (?P<text>"(?:\\.|[^"\\\n]|\n(?!"""
    + _STATEMENT_START_REGEX
    + r"""))*"|'(?:\\.|[^'\\\n]|\n(?!"""
    + _STATEMENT_START_REGEX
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
_VARIABLE_NAME_PATTERN: Final = re.compile(r"\??\w*")
_CLOSING_BRACKETS: Final = {"(": ")", "[": "]", "{": "}"}
_VARIABLE_SUFFIX_PATTERN: Final = re.compile(r"\.\w+\([^)\n]*\)|=>\w+(?:\[[^\]\n]*\])?")


class TokenizedSource:
    """A preprocessed script as one text, with its tokens and comments."""

    def __init__(self, lines: list[SourceLine], defines: Mapping[str, str]) -> None:
        self.lines = lines
        self.text = "\n".join(line.text for line in lines)
        self.defines = defines
        self.comments: list[ScriptComment] = []
        self.tokens = list(self._tokenize())
        row, size = len(lines) - 1, len(self.text)
        self.tokens.append(Token(END_TOKEN, "", row, row, size, size))

    def _tokenize(self) -> Iterator[Token]:
        row = 0
        begins = True  # only whitespace so far on this line
        for kind, value, at in _scan_lexemes(self.text):
            last = row + value.count("\n")
            if kind == "comment":
                self.comments.append(ScriptComment(value, row, last, begins))
            elif kind != "blank":
                begins = False
                token = Token(kind, value, row, last, at, at + len(value))
                is_name = kind == WORD_TOKEN and value in self.defines
                yield from self._expand_define(token, 0) if is_name else [token]
            if last > row:
                begins = True
            row = last

    def _expand_define(self, token: Token, depth: int) -> Iterator[Token]:
        """Replace a name defined by `#!define` with the tokens of its value.

        If the value is a single token, the name is kept, because it is more readable.
        """
        parts = [lexeme for lexeme in _scan_lexemes(self.defines[token.text].strip()) if lexeme[0] != "blank"]
        if len(parts) < 2 or depth == MAX_DEFINE_DEPTH:
            yield token
            return
        for kind, text, _ in parts:
            expanded = token._replace(kind=kind, text=text)
            if kind == WORD_TOKEN and text in self.defines and text != token.text:
                yield from self._expand_define(expanded, depth + 1)
            elif kind != "comment":
                yield expanded


def _scan_lexemes(text: str) -> Iterator[tuple[str, str, int]]:
    """Yield (kind, text, offset) for each lexeme, including whitespace and comments."""
    at = 0
    while at < len(text):
        match = _TOKEN_PATTERN.match(text, at)
        assert match is not None
        kind, end = match.lastgroup or PUNCTUATION_TOKEN, match.end()
        if kind == "variable":
            end = _end_of_variable(text, at)
        value = text[at:end]
        if kind == "open" or (kind == STRING_TOKEN and len(value) < 2):
            value = value.rstrip() + value[0]
        yield {"select": VARIABLE_TOKEN, "open": STRING_TOKEN}.get(kind, kind), value, at
        at = end


def _end_of_variable(text: str, offset: int) -> int:
    """Return the end offset of a variable such as `$hdr(X)` or `$(avp(x)[1]{s.substr,0,2})`."""
    end = offset + 1
    if end < len(text) and text[end] == "(":
        return _offset_after_closing_bracket(text, end)
    match = _VARIABLE_NAME_PATTERN.match(text, end)
    end = match.end() if match else end
    if end < len(text) and text[end] == "(":
        end = _offset_after_closing_bracket(text, end)
    while match := _VARIABLE_SUFFIX_PATTERN.match(text, end):
        end = match.end()
    while end < len(text) and text[end] == "[":
        end = _offset_after_closing_bracket(text, end)
    return end


def _offset_after_closing_bracket(text: str, open_offset: int) -> int:
    """Return the offset after the bracket that closes the one at `open_offset`, or `open_offset + 1` if none does."""
    opener, closer, depth = text[open_offset], _CLOSING_BRACKETS[text[open_offset]], 0
    for i in range(open_offset, min(len(text), open_offset + 2_000)):
        if text[i] == opener:
            depth += 1
        elif text[i] == closer:
            depth -= 1
            if not depth:
                return i + 1
    return open_offset + 1


def parse_script_number(text: str) -> int:
    """Parse a decimal, hexadecimal or octal integer as OpenSIPS and Kamailio do.

    For example, 0x10 is 16, and 010 is 8.
    """
    is_octal = re.fullmatch("0[0-7]+", text)
    return int(text, 8) if is_octal else int(text, 16 if text.startswith("0x") else 10)


def unquote_string_literal(text: str) -> str:
    """Remove a string literal's quotes; if they are double, also resolve escape sequences."""
    if text[:1] in "\"'" and len(text) > 1:
        if text[0] == "'":
            return text[1:-1]
        text = text[1:-1]
    return re.sub(r'\\(?:([anrt"\\\n])|x([0-9a-fA-F]{1,2})|([0-7]{2,3}))', _resolve_escape, text)


def _resolve_escape(match: re.Match[str]) -> str:
    if match[1]:
        return {"a": "\a", "n": "\n", "r": "\r", "t": "\t", "\n": ""}.get(match[1], match[1])
    code = int(match[2], 16) if match[2] else int(match[3], 8)
    return bytes([code & 0xFF]).decode("utf-8", "surrogateescape")
