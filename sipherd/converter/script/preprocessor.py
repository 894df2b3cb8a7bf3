"""Script preprocessor: includes, `#!ifdef`, `#!define` and `#!substdef`."""

from __future__ import annotations

import re
from functools import partial
from operator import eq, ge, gt, le, lt, ne
from pathlib import Path
from typing import Final, NamedTuple

from sipherd.converter.output.code import split_outside_brackets
from sipherd.converter.runtime.values import python_regex
from sipherd.converter.script.reading import SourceLine, read_source_lines, uses_m4
from sipherd.converter.script.tokens import MAX_DEFINE_DEPTH

_MAX_INCLUDE_DEPTH: Final = 16  # maximum include depth
MAX_LINES: Final = 200_000
_COMPARISON_PATTERN: Final = re.compile(r"(\w+)\s*([=!<>]=|[<>])\s*(\w+|\"[^\"]*\"|'[^']*')")
_IFEXP_OPERATORS: Final = {"==": eq, "!=": ne, "<": lt, "<=": le, ">": gt, ">=": ge}
_PREDEFINED_VALUES: Final = {"KAMAILIO_VERSION": "5008000", "OS_NAME": "linux"}

_DIALECTS: Final = "KAMAILIO|OPENSER|OPENSIPS|SER|ALL|MAXCOMPAT"
# With a blank after `#!`, or in capitals, a directive is a comment.
_DIRECTIVE_PATTERN: Final = re.compile(rf"\s*(?:#!|!!)([a-z]\w*|{_DIALECTS})\s*(.*?)\s*$")
_LOADMODULE_PATTERN: Final = re.compile(r"""\s*loadmodule\W*?["'](?:\S*/)?(\w+)""")
_INCLUDE_PATTERN: Final = re.compile(
    r"""\s*(?:\#!|!!)?(include_file|import_file)\s+["']?([^"'\s;]+)["']?\s*;?\s*(?:\#.*)?$"""
)
_DEFINE_PATTERN: Final = re.compile(r"(\w+)\s*=?\s*(.*)", re.DOTALL)
_STRING_OR_LINE_COMMENT_REGEX: Final = r"""("(?:\\.|[^"\\])*"?|'[^']*')|(?:#|(?<!:)//).*"""
_STRING_OR_COMMENT_PATTERN: Final = re.compile(rf"{_STRING_OR_LINE_COMMENT_REGEX}|/\*.*?(?:\*/|$)")
# What matters outside and inside a comment.
_COMMENT_SCANNERS: Final = (re.compile(rf"{_STRING_OR_LINE_COMMENT_REGEX}|/\*"), re.compile(r"/\*|\*/"))
_STRING_OR_VARIABLE_PATTERN: Final = re.compile(r"""("(?:\\.|[^"\\])*"|'[^']*'|\$\w*\([^()]*\))""")
_IDENTIFIER_PATTERN: Final = re.compile(r"\w+")
_TEMPLATE_TAG_PATTERN: Final = re.compile(r"\{%.*?%\}|<%.*?%>")
_TEMPLATE_PLACEHOLDER_PATTERN: Final = re.compile(r"\{\{\{?([^{}]*)\}?\}\}|\$\{(\w+)[^}]*\}|@@(\w+)@@")


# Modules that identify each server. In OpenSIPS, `#!ifdef` is only a comment.
_OPENSIPS_SCRIPT_PATTERN: Final = re.compile(r"^[ \t]*loadmodule\s+[\"'][^\"']*(?:proto_|signaling|sipmsgops)", re.M)
_KAMAILIO_SCRIPT_PATTERN: Final = re.compile(
    r"""^[ \t]*(?:#!(?:KAMAILIO|SER)\b|request_route|reply_route|loadmodule\s*["'](?:\S*/)?"""
    r"""(?:kex|pv|tmx|siputils|corex|ctl|jsonrpcs|htable|sanity)(?:\.so)?["'])""",
    re.M,
)


class SubstdefRule(NamedTuple):
    """A `#!subst` or `#!substdef` replacement rule. `max_replacements` is 0 (unlimited) with the
    flag `g`, and otherwise 1.
    """

    macro_name: str
    pattern: re.Pattern[str]
    replacement: str
    max_replacements: int
    macro_value: str | None  # what replaces `macro_name` as a whole word outside strings

    def apply(self, line: str) -> str:
        """Return a script line with this rule applied. The pattern is replaced in quoted strings
        and script variables; elsewhere, the rule's macro name is replaced as a whole word.
        """
        pieces = _STRING_OR_VARIABLE_PATTERN.split(line)
        for at, piece in enumerate(pieces):
            if at % 2:
                pieces[at] = self.pattern.sub(self._expand_backreferences, piece, self.max_replacements)
            elif self.macro_value is not None and self.macro_name in piece:
                pieces[at] = re.sub(rf"\b{self.macro_name}\b", lambda _: self.macro_value, piece)
        return "".join(pieces)

    def _expand_backreferences(self, match: re.Match[str]) -> str:
        groups = dict(enumerate([match[0], *match.groups("")]))
        return re.sub(r"\\(\d)", lambda number: groups.get(int(number[1]), ""), self.replacement)


class PreprocessorNote(NamedTuple):
    """A note for the conversion report about a line that the preprocessor handled or skipped.

    Examples are a directive, an include and a line excluded by `#!ifdef`. `needs_manual_review` is
    True if the operator must review the line.
    """

    line: SourceLine
    needs_manual_review: bool
    text: str


class Preprocessor:
    """Reads a script and its includes; `lines` holds the active lines after preprocessing."""

    def __init__(self, script: Path, defines: dict[str, str]) -> None:
        self.script_dir = script.parent
        self.defines = dict(defines)
        self.lines: list[SourceLine] = []
        self.notes: list[PreprocessorNote] = []
        self.active_and_skipped_lines: list[SourceLine] = []
        self.ifdef_stack: list[tuple[str, bool]] = []
        self.substitutions: list[tuple[str, SubstdefRule]] = []  # with text that any match has
        self.names_defined_for_ifdef = {*defines, "KAMAILIO_5"}
        self.is_opensips = False
        self.names_defined_by_substdef: set[str] = set()  # names already substituted in all lines
        self._comment_depth = 0  # of the /* comments that are open
        self.file_permissions = 0o666  # intersection of all source files' permissions
        self._command_line_defines = frozenset(defines)
        self.is_m4_expanded = uses_m4(script)
        self._read_file(script, 0)
        for _ in range(MAX_DEFINE_DEPTH):  # a name may stand for another name
            self.defines = {name: self.defines.get(value, value) for name, value in self.defines.items()}
        code = "\n".join(line.text for line in self.active_and_skipped_lines)
        names_kamailio = "kamailio" in script.name or re.search(r"(?m)^mpath.*kamailio", code)
        self.is_kamailio = bool(
            _KAMAILIO_SCRIPT_PATTERN.search(code) or (names_kamailio and not _OPENSIPS_SCRIPT_PATTERN.search(code))
        )
        self.is_server_guessed = not (
            self.is_kamailio
            or _OPENSIPS_SCRIPT_PATTERN.search(code)
            or re.search(r"(?m)^(?:mpath.*)?open(?:sips|ser)", f"{script.name}\n{code}")
        )
        if self.ifdef_stack:
            reason = f"an #!endif is missing: the lines after `{self.ifdef_stack[-1][0]}` may be skipped"
            self._report(self.active_and_skipped_lines[-1], reason)

    def _report(self, line: SourceLine, text: str) -> None:
        self.notes.append(PreprocessorNote(line, True, text))

    def _read_file(self, path: Path, depth: int) -> None:
        lines = read_source_lines(path, self.script_dir)
        self.file_permissions &= path.stat().st_mode
        if not depth:
            text = "\n".join(line.text for line in lines)
            if not _KAMAILIO_SCRIPT_PATTERN.search(text):
                self.is_opensips = bool(_OPENSIPS_SCRIPT_PATTERN.search(text))
        if lines and not lines[-1].text:
            lines.pop()
        pending = ""
        for line in lines:
            self.active_and_skipped_lines.append(line)
            if self._comment_depth:
                self._add_line(line)
                continue
            text = pending + line.text
            directive = None if self.is_opensips else _DIRECTIVE_PATTERN.match(text)
            if directive and text.endswith("\\"):
                pending = text[:-1]
                self.notes.append(PreprocessorNote(line, False, "continues on the next line"))
                continue
            pending = ""
            include = _INCLUDE_PATTERN.match(text)
            if include:
                if self._is_excluded_by_ifdef(line):
                    continue
                self._include(line, include, path.parent, depth)
            elif directive:
                self._on_directive(line, directive[1], directive[2])
            elif not self._is_excluded_by_ifdef(line):
                self._add_line(line)

    def _is_excluded_by_ifdef(self, line: SourceLine) -> bool:
        for name, is_active in self.ifdef_stack:
            if not is_active:
                self.notes.append(PreprocessorNote(line, False, f"skipped: {name}"))
                return True
        return False

    def _apply_substitutions(self, text: str) -> str:
        for needle, rule in self.substitutions:
            if needle in text:
                text = rule.apply(text)
        return text

    def _blank_nested_comment_delimiters(self, text: str) -> str:
        """Replace the `/*` and `*/` of comments inside other comments with blanks. OpenSIPS and
        Kamailio allow nested comments; afterwards only the outermost comment remains.
        """
        at = 0
        while match := _COMMENT_SCANNERS[self._comment_depth > 0].search(text, at):
            at, outer_depth = match.end(), self._comment_depth
            self._comment_depth += {"/*": 1, "*/": -1}.get(match[0], 0)
            if outer_depth and self._comment_depth:
                text = f"{text[: match.start()]}  {text[at:]}"
        return text

    def _add_line(self, line: SourceLine) -> None:
        was_in_comment = self._comment_depth > 0
        text = self._blank_nested_comment_delimiters(self._apply_substitutions(line.text))
        if not was_in_comment and (module := _LOADMODULE_PATTERN.match(text)):
            self.names_defined_for_ifdef.add(f"MOD_{module[1]}")
        if _TEMPLATE_TAG_PATTERN.search(text):
            self._report(line, "template syntax: render it first; both branches were kept")
            text = _TEMPLATE_TAG_PATTERN.sub("", text)
        if "{{" in text or "${" in text or "@@" in text:
            code = "" if was_in_comment else strip_comments(text)
            is_code = bool(_TEMPLATE_PLACEHOLDER_PATTERN.search(code))
            text = _TEMPLATE_PLACEHOLDER_PATTERN.sub(partial(self._fill_placeholder, line, is_code), text)
        self.lines.append(line._replace(text=text))

    def _fill_placeholder(self, line: SourceLine, is_code: bool, match: re.Match[str]) -> str:
        """Return the value given with `-A` for a template placeholder such as `{{ NAME }}`. Without
        a value, report the placeholder and return its name.
        """
        name = "_".join(_IDENTIFIER_PATTERN.findall("".join(match.groups("")))) or "PLACE"
        if is_code and name not in self._command_line_defines:
            self._report(line, f"give the value with -A {name}=...")
        return self.defines[name] if name in self._command_line_defines else name

    def _include(self, line: SourceLine, include: re.Match[str], directory: Path, depth: int) -> None:
        kind, name = include[1], self._apply_substitutions(f'"{include[2]}"')[1:-1]
        # An absolute path may be another server's, so a copy below the script's directory wins.
        parts = Path(name).parts
        copies = [self.script_dir.joinpath(*parts[start:]) for start in range(1, len(parts))]
        candidates = [directory / name, self.script_dir / name, *copies]
        candidates = [*copies, Path(name)] if Path(name).is_absolute() else candidates
        sources = *candidates, *(item.parent / f"{item.name}.m4" for item in candidates)
        paths = [item for item in sources if item.is_file()]
        if not paths:
            is_needed = kind == "include_file"
            advice = ": add it and convert again" if is_needed else " (optional)"
            self.notes.append(PreprocessorNote(line, is_needed, f"{name} was not found{advice}"))
            return
        if depth == _MAX_INCLUDE_DEPTH or len(self.active_and_skipped_lines) > MAX_LINES:
            self._report(line, f"{name} includes itself, or too many files")
            return
        self.notes.append(PreprocessorNote(line, False, f"included {name}"))
        self._read_file(paths[0], depth + 1)

    # -- directives ---------------------------------------------------------------------------

    def _on_directive(self, line: SourceLine, directive: str, arguments: str) -> None:
        if directive in ("ifdef", "ifndef", "ifexp"):
            self._begin_conditional(directive, arguments)
            operators = _STRING_OR_COMMENT_PATTERN.sub("0", arguments)
            if directive == "ifexp" and re.search(r"[-+*/%^~]|\w\s*\(|[a-z]\s+[A-Z]", operators):
                self._report(line, "the expression is not evaluated: replace it with 0 or 1")
        elif directive == "else" and self.ifdef_stack:
            if arguments:
                self._report(line, "Kamailio 5.6 ignores an #!else that is not alone on its line")
            name, is_active = self.ifdef_stack[-1]
            self.ifdef_stack[-1] = (_negate_condition_text(name), not is_active)
        elif directive == "endif" and self.ifdef_stack:
            self.ifdef_stack.pop()
        elif self._is_excluded_by_ifdef(line):
            return
        elif re.fullmatch(r"(?:try|re)?def(?:ine|(?:exp|env)s?)?", directive):
            self._on_define(line, directive, arguments)
        elif directive in ("substdef", "substdefs", "subst"):
            self._on_subst_directive(line, directive, arguments)
        elif not re.fullmatch(_DIALECTS, directive, re.IGNORECASE):
            self._report(line, f"unknown directive {directive}")
            return
        self.notes.append(PreprocessorNote(line, False, "applied by the preprocessor"))

    def _begin_conditional(self, directive: str, arguments: str) -> None:
        if directive == "ifexp":
            is_active = self._evaluate_ifexp(strip_comments(arguments))
            self.ifdef_stack.append((f"#!ifexp {arguments}", is_active))
            return
        match = _IDENTIFIER_PATTERN.search(arguments)
        name = match[0] if match else ""
        is_active = (name in self.names_defined_for_ifdef) == (directive == "ifdef")
        reason = f"{name} is {'not ' if directive == 'ifdef' else ''}defined"
        self.ifdef_stack.append((reason, is_active))

    def _evaluate_ifexp(self, text: str) -> bool:
        """Evaluate an `#!ifexp` expression: names, comparisons, `!`, `||`, `&&` and parentheses."""
        plain = text.strip()
        for sign, joined in (("||", any), ("&&", all)):
            if len(operands := split_outside_brackets(plain, (sign,))) > 1:
                return joined(self._evaluate_ifexp(operand.removeprefix(sign)) for operand in operands)
        if plain.startswith("("):
            return self._evaluate_ifexp(plain[1:].removesuffix(")"))
        if plain.startswith("!"):
            return not self._evaluate_ifexp(plain[1:])
        if compared := _COMPARISON_PATTERN.fullmatch(plain):
            left, other = (self._defined_value(item) for item in compared.group(1, 3))
            if left.isdigit() and other.isdigit():
                return bool(_IFEXP_OPERATORS[compared[2]](int(left), int(other)))
            return (left == other) == (compared[2] != "!=")
        return self._defined_value(plain) != "0"

    def _defined_value(self, name: str) -> str:
        """Return an operand's value: "0" for an undefined name, "1" for one without a value."""
        if name.isidentifier():
            default = _PREDEFINED_VALUES.get(name, str(int(name in self.names_defined_for_ifdef)))
            name = self.defines.get(name, "").strip() or default
        return name.strip("\"'")

    def _on_define(self, line: SourceLine, directive: str, arguments: str) -> None:
        match = _DEFINE_PATTERN.match(arguments)
        if not match:
            return
        name, value = match[1], match[2]
        if name in self._command_line_defines and directive.endswith("envs"):
            self.defines[name] = '"{}"'.format(self.defines[name].strip('"'))
        if name in self._command_line_defines or (name in self.names_defined_for_ifdef and directive.startswith("try")):
            return
        if "env" in directive:
            self._report(line, f"give the value with -A {name}=...")
            return
        if "exp" in directive and not re.fullmatch(r'\d+|"[^"]*"', strip_comments(value)):
            self._report(line, f"the expression is not evaluated: give its result with -A {name}=...")
        if name in self.defines and any(name in earlier.text for earlier in self.lines):
            self._report(line, f"the new value of {name} also applies to the lines above")
        self.names_defined_for_ifdef.add(name)
        self.defines[name] = self._apply_substitutions(strip_comments(value))

    def _on_subst_directive(self, line: SourceLine, directive: str, arguments: str) -> None:
        text = strip_comments(arguments).strip("\"'").replace("\\\\", "\\")
        parts = re.split(rf"(?<!\\){re.escape(text[:1])}", text[1:]) if text else []
        if len(parts) < 2:
            return
        name, flags = parts[0], "".join(parts[2:])
        # Earlier rules change this one too, so HOST_B still matches after a rule for HOST.
        old, new = (self._apply_substitutions(f'"{part}"')[1:-1] for part in parts[:2])
        new, definition = new.replace(f"\\{text[0]}", text[0]), None
        if re.search(r"\$\(?\w", new) and name not in self._command_line_defines:
            self._report(line, f"{new} is evaluated at the start: give the value with -A {name}=...")
        if directive != "subst" and _IDENTIFIER_PATTERN.fullmatch(name):
            self.names_defined_for_ifdef.add(name)
            self.names_defined_by_substdef.add(name)
            new = self.defines[name] if name in self._command_line_defines else new
            definition = self.defines[name] = f'"{new}"' if directive == "substdefs" else new
        try:
            pattern = re.compile(python_regex(old), re.IGNORECASE if "i" in flags else 0)
        except re.error:
            pattern = re.compile(re.escape(old))
        is_literal = old == name and _IDENTIFIER_PATTERN.fullmatch(old) and "i" not in flags
        needle = old if is_literal else ""
        rule = SubstdefRule(name, pattern, new, int("g" not in flags), definition)
        self.substitutions.append((needle, rule))
        for other in self.defines.keys() - {name}:  # a rule applies where a name is used
            if needle in self.defines[other]:
                self.defines[other] = rule.apply(self.defines[other])


def strip_comments(text: str) -> str:
    """Return a script line without its comments and surrounding blanks."""
    return _STRING_OR_COMMENT_PATTERN.sub(lambda match: match[1] or "", text).strip()


def _negate_condition_text(name: str) -> str:
    return name.replace("is not", "is") if "is not" in name else name.replace(" is ", " is not ")


def unmet_ifdef_conditions(preprocessor_notes: list[PreprocessorNote]) -> dict[str, None]:
    """Return the distinct preprocessor conditions, such as `#!ifdef`, that excluded script lines.

    Only conditions that could be met by defining a name are included.
    """
    texts = (remark.text.removeprefix("skipped: ") for remark in preprocessor_notes if "skipped: " in remark.text)
    return dict.fromkeys(text for text in texts if not text.endswith(" is defined"))
