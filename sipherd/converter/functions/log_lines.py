"""Translates `xlog()` and its relatives into `request.log()`, with the same text and values."""

from __future__ import annotations

from typing import Final

from sipherd.converter.language.arguments import literal_argument_text
from sipherd.converter.language.scope import TranslationScope
from sipherd.converter.language.variables import join_format_parts, translate_format_string_part
from sipherd.converter.output.code import TRUE_LITERAL, PythonExpression, str_literal, str_literal_value
from sipherd.converter.output.report import VERDICT_NEEDS_DECISION
from sipherd.converter.script.grammar import FunctionCall, Variable
from sipherd.converter.script.variable_syntax import split_format_string
from sipherd.converter.tables.mappings import SEVERITY_MINOR

LEVEL_BY_FUNCTION: Final = {
    **dict.fromkeys(("xlog", "xlogl", "xlogm", "xerr", "xcrit", "xalert", "xbug"), "error"),
    **dict.fromkeys(("xinfo", "xnotice"), "info"),
    **dict.fromkeys(("xdbg", "xdbgl", "log"), "debug"),
    "xwarn": "warning",
}
# The servers look only at the first letter after "L_".
_LEVEL_BY_LETTER: Final = dict.fromkeys("ABCE", "error") | {"W": "warning", "D": "debug"}


def convert_log(scope: TranslationScope, call: FunctionCall) -> PythonExpression:
    """Translate `xlog([facility,] [level,] text)`, `xinfo(text)`, `log(level, text)` and so on."""
    *options, text = [literal_argument_text(scope, item) for item in call.arguments] or [""]
    level = _parse_log_level(scope, options[-1]) if options else LEVEL_BY_FUNCTION[call.name]
    if call.name == "xlog" and not options and not scope.is_kamailio:
        level = "info"
    parts = [text.strip()] if call.name == "log" else split_format_string(text.strip())
    is_printed = level != "debug" or _prints_debug_lines(scope)
    message = join_format_parts([_translate_log_part(scope, item, is_printed) for item in parts])
    option = "" if level == "info" else f', level="{level}"'
    if str_literal_value(message) is None:  # the log is rate-limited by its constant phrase
        option += f", text={message.text}"
        message = str_literal(f"xlog at {scope.source_location_by_line[scope.statement_first_line]}")
    scope.emit_line(f"request.log({message.text}{option})")
    return TRUE_LITERAL


def _parse_log_level(scope: TranslationScope, text: str) -> str:
    """Return the log level for a name such as "L_WARN" or a number; "info" for a variable."""
    if not text.lstrip("-").isdigit():
        return _LEVEL_BY_LETTER.get(text[2:3].upper() if text[:2] == "L_" else "", "info")
    warning, debug = (0, 3) if scope.is_kamailio else (1, 4)
    if int(text) <= warning:
        return "warning" if int(text) == warning else "error"
    return "info" if int(text) < debug else "debug"


def _prints_debug_lines(scope: TranslationScope) -> bool:
    """Return True if the script's log level includes debug lines."""
    level = scope.modparam("xlog_level") or scope.modparam("log_level") or scope.modparam("debug")
    return level.isdigit() and _parse_log_level(scope, level) == "debug"


def _translate_log_part(scope: TranslationScope, part: str | Variable, is_printed: bool) -> PythonExpression:
    """Translate a part of a log text. A variable that has no exact translation is logged by name,
    which is reported if the old server prints the line.
    """
    verdict_count = len(scope.report.verdicts_with_line_ranges)
    code = translate_format_string_part(scope, part)
    is_open = any(
        entry.verdict == VERDICT_NEEDS_DECISION for *_, entry in scope.report.verdicts_with_line_ranges[verdict_count:]
    )
    if not is_open or isinstance(part, str):
        return code
    del scope.report.verdicts_with_line_ranges[verdict_count:]
    if is_printed:
        scope.add_report_note(f"the log line shows {part.text}, not its value", SEVERITY_MINOR)
    return str_literal(part.text)
