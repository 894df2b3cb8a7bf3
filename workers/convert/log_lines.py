"""Translates `xlog` into `request.log`: a constant phrase, with the variables as fields."""

from __future__ import annotations

import keyword
import re
from typing import Final

from workers.convert.code import BYTES, PythonExpression, constant_value, quote_python_string
from workers.convert.scope import TranslationScope
from workers.convert.variables import (
    SCRIPT_VARIABLE_CLASSES,
    parse_variable,
    resolved_variable_name,
    translate_variable,
)

_BY_NAME: Final = {"xdbg": "debug", "xwarn": "warning"} | dict.fromkeys(
    ("xerr", "xcrit", "xalert", "xbug"), "error"
)
_LEVEL: Final = re.compile(
    r"-?\d|L_\w+|\$\w+.*|\w*(?:ERR|DBG|INFO|WARN|ALERT|CRIT|NOTICE)\w*", re.I
)
_VARIABLE: Final = re.compile(r"(\$\((?:[^()]|\([^()]*\))*\)|\$\w+(?:\([^()]*\))?(?:\.\w+\b)?)")
_LABEL: Final = re.compile(r"(?:\b[\w.-]+ ?=|\b[A-Z]{1,4}:|[<\[({'\"|/@:]+)\s*$")
_EMPTY_BRACKETS: Final = re.compile(
    r"[<\[({'\"][\s:,@/.|-]*[>\])}'\"]|\\?\x1b?\[\d+(?:;\d+)*m|\\0?33\[\d+m"
)
_RULERS: Final = re.compile(r"[-=*#!>+_<]{2,}")
_LAST_WORDS: Final = re.compile(
    r"(?:\s|^)(?:from|to|on|for|at|with|is|via|by|of|in|and|the|as|was)$", re.I
)
_ENDS: Final = " ,;:=-|/<>'\"\\"
_OMITTED_VARIABLES: Final = frozenset(
    {
        "rm",
        "ci",
        "mb",
        "C",
        "T_branch_idx",
        "cfg",
        "proto",
        "pr",
        "rP",
        "oP",
        "dP",
        "mf",
        "bf",
        "rr",
    }
)
_FIELD_NAMES: Final = {
    "ru": "uri",
    "ruri": "uri",
    "rU": "number",
    "rd": "domain",
    "si": "source",
    "sp": "port",
    "su": "source",
    "fu": "caller",
    "fU": "caller",
    "tu": "to",
    "tU": "to",
    "ua": "agent",
    "au": "user",
    "rs": "status",
    "rr": "reason",
    "du": "next_hop",
    "fd": "caller_domain",
    "td": "to_domain",
}


def build_log_call(scope: TranslationScope, function: str, texts: list[str]) -> str:
    """Return the `request.log()` call for an `xlog` call, or "" if it is omitted."""
    level = _BY_NAME.get(function, "info")
    if len(texts) > 1 and _LEVEL.fullmatch(texts[-2]):  # a facility argument may precede the level
        level = _level_of(texts[-2].upper())
    if level == "debug":
        return ""  # use SIP traces instead: docs/tracing.md
    phrase, fields = _parts(scope, texts[-1])
    if not phrase and not fields:
        return ""
    phrase = phrase or next(iter(fields))
    said = [quote_python_string(phrase), *([] if level == "info" else [f'level="{level}"'])]
    return (
        f"request.log({', '.join([*said, *(f'{name}={value}' for name, value in fields.items())])})"
    )


def _level_of(text: str) -> str:
    if "DBG" in text or text in ("3", "4", "5"):
        return "debug"
    if "WARN" in text or text == "0":
        return "warning"
    return "error" if re.search("ERR|CRIT|ALERT|BUG|-", text) else "info"


def _parts(scope: TranslationScope, text: str) -> tuple[str, dict[str, str]]:
    """Split an `xlog` format string into a constant message and named log fields.

    For example, "call from $fU" gives the message "call" and a field `caller` with the Python code
    for `$fU`.
    """
    text = text.replace("$si:$sp", "$su").replace("$(si):$(sp)", "$su")
    words = ""
    fields: dict[str, str] = {}
    for piece in _VARIABLE.split(text):
        if not piece.startswith("$") or len(piece) < 2:
            words += re.sub(r"^[\])}>'\"]+", "", piece) if fields else piece
            continue
        while _LABEL.search(words):
            words = _LABEL.sub("", words)
        words += " "
        if piece.strip("$()") in ("rU", "rd", "rp") and "targets" in scope.path.uri_variables:
            piece = "$ru"  # the script replaced the URI, so log all of it
        own = (
            resolved_variable_name(scope, parse_variable(piece))
            if parse_variable(piece).base in SCRIPT_VARIABLE_CLASSES
            else ""
        )
        if own and not scope.is_variable_read(own):
            continue  # the variable is only used for logging
        scope.unneeded = {own}
        marks, code = len(scope.report.marks), translate_variable(scope, piece)
        scope.unneeded = set()
        if piece == "$su" and "missing(" not in code.text:
            code = PythonExpression("request.source.hostport", BYTES)
        del scope.report.marks[marks:]  # logged values need no entry in the report
        says_nothing = "missing(" in code.text or constant_value(code) is not None
        if name := "" if says_nothing else _field(piece):
            fields.setdefault(name, code.text)
    return _phrase(words), fields


def _field(variable: str) -> str:
    """Return the log field name for a variable, or "" if the variable is not logged."""
    name = re.sub(r"\W+", "_", variable.partition("{")[0]).strip("_")
    if name in _OMITTED_VARIABLES:
        return ""
    name = _FIELD_NAMES.get(
        name, re.sub(r"^(?:var|avp|hdr|xavp|dlg_var)_(?:s_)?", "", name).lower()
    )
    if name in ("self", "event", "level", "call_id", "method") or keyword.iskeyword(name):
        return f"{name}_"
    return f"value_{name}" if name[:1].isdigit() else name


def _phrase(words: str) -> str:
    """Tidy the text that is left of an `xlog` message once its variables have been removed.

    This removes separators such as `====`, empty brackets and words that only introduced a
    variable.
    """
    words = _EMPTY_BRACKETS.sub(" ", _RULERS.sub(" ", words))
    words = re.sub(r"^\s*\[?(?:ALERT|INFO|ERROR|WARNING|DEBUG|NOTICE|SCRIPT)\]?\s*:?\s", "", words)
    words = re.sub(r"\[[\w-]*\s+\]|(?<!\S)[\])}]+(?!\S)", " ", words)  # what is left of `[$ci]`
    words = re.sub(r"\s+", " ", re.sub(r"\s[,;:.|/-]+(?=\s|$)", " ", words)).strip(_ENDS)
    while trimmed := _LAST_WORDS.search(words):
        words = words[: trimmed.start()].rstrip(_ENDS)
    words = words.rstrip("([{ ")
    if words[:1] in "[{(" and not re.search(r"[\]})]", words):
        words = words[1:]
    return words
