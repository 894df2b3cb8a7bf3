"""The conversion report, convert.txt, which gives a verdict for each script line."""

from __future__ import annotations

import fnmatch
import re
from itertools import chain, groupby
from typing import Final, NamedTuple

from sipherd.converter.script.preprocessor import strip_comments
from sipherd.converter.script.reading import SourceLine
from sipherd.converter.tables.differences import load_behaviour_differences
from sipherd.converter.tables.mappings import SEVERITIES, SEVERITY_MINOR, SEVERITY_ROUTING

VERDICT_CONVERTED = "carried over"
VERDICT_NOTHING_TO_DO = "nothing to do"
VERDICT_NEEDS_DECISION = "to decide"
# a later line of a block that is reported on its first line
VERDICT_CONTINUATION_LINE: Final = "continued"
POINTER_TO_DIFFERENCES_DOC: Final = (
    "The differences that concern every script are in docs/reference/converter-differences.md."
)


class ReportEntry(NamedTuple):
    """The conversion report's result for some script lines, with an explanation and a severity.

    The verdict is "carried over", "nothing to do" or "to decide" (the operator must review the
    lines).
    """

    verdict: str
    explanation: str
    severity: str = SEVERITY_ROUTING


class ReportCollector:
    """Collects what happened to each range of script lines, to build the conversion report.

    The result for a range is called a verdict. If ranges overlap, the verdict of the narrowest one
    applies, but a verdict that asks the operator for a decision always takes precedence.
    """

    def __init__(self, script_lines: list[SourceLine]) -> None:
        self.script_lines = script_lines
        self.verdicts_with_line_ranges: list[tuple[int, int, ReportEntry]] = []
        self.forced_verdicts_with_line_ranges: list[tuple[int, int, ReportEntry]] = []

    def record_verdict(
        self, first_line: int, last_line: int, verdict: str, text: str, severity: str = SEVERITY_ROUTING
    ) -> None:
        """Record for the report how the script lines with indexes `first_line` to `last_line` were converted.

        `text` explains the verdict, and `severity` is its severity.
        """
        self.verdicts_with_line_ranges.append((first_line, last_line, ReportEntry(verdict, text, severity)))

    def override_verdict(
        self, first_line: int, last_line: int, text: str, verdict: str = VERDICT_NOTHING_TO_DO
    ) -> None:
        """Record a verdict for a line range that overrides all other verdicts on it."""
        self.forced_verdicts_with_line_ranges.append((first_line, last_line, ReportEntry(verdict, text)))

    def report_entries_by_line(self) -> list[list[ReportEntry]]:
        """Return the conversion report entries that apply to each script line.

        A line gets all entries that ask the operator for a decision. If there are none, it gets the
        entry with the narrowest line range.
        """
        found: list[list[ReportEntry]] = [[] for _ in self.script_lines]
        for first_line, last_line, entry in sorted(self.verdicts_with_line_ranges, key=lambda mark: mark[0] - mark[1]):
            for row in range(first_line, last_line + 1):
                has_decision = found[row] and found[row][0].verdict == VERDICT_NEEDS_DECISION
                if entry.verdict == VERDICT_NEEDS_DECISION:
                    if row == first_line:  # report a multi-line statement only once
                        found[row] = [*(found[row] if has_decision else []), entry]
                elif not has_decision:
                    found[row] = [entry]
        for first_line, last_line, entry in self.forced_verdicts_with_line_ranges:
            found[first_line : last_line + 1] = [[entry] for _ in range(first_line, last_line + 1)]
        return found


_SEVERITY_HEADINGS: Final = {
    "safety": "security checks",
    "calls": "routing and message content",
    "records": "accounting, storage and events",
    "comfort": "minor differences",
}


class LineConversionResult(NamedTuple):
    """A source line and its verdict in the conversion report."""

    source_line: SourceLine
    report_entry: ReportEntry


def format_conversion_summary(line_reports: list[LineConversionResult], has_general_problems: bool) -> str:
    """Return the report's summary sentence, which says whether the conversion is complete.

    It is incomplete if important lines need a decision, or if `has_general_problems` is True.
    """
    severities = [
        item.report_entry.severity for item in line_reports if item.report_entry.verdict == VERDICT_NEEDS_DECISION
    ]
    lines = f"{len(severities)} line{'s' * (len(severities) != 1)}"
    if has_general_problems or any(item != SEVERITY_MINOR for item in severities):
        return "The conversion is NOT complete" + (f": {lines} to decide" if severities else "")
    if severities:
        return f"The conversion is complete, except for minor differences on {lines}"
    return "The conversion is complete: no line needs a decision"


_SECRET_PARAMETER_REGEX: Final = "(?:passw(?:or)?d|secret|credential|_key|_pw)"
# A password in a URL, the value of a parameter that holds one, or a private key. Each match has one
# group, with the text before the secret.
_SECRET_PATTERN: Final = re.compile(
    r"((?::[\w.-]+|//[\w.-]*):)[^\s\"',)]+(?=@)"
    rf"|(?i:({_SECRET_PARAMETER_REGEX}\"?\s*[, ]\s*\"))[^\"\n]+"
    rf"|(?i:({_SECRET_PARAMETER_REGEX}\"\s*,\s*))[A-Za-z_]\w*"
    r"|(-----BEGIN [A-Z ]*PRIVATE KEY-----)(?:.|\n {6})*?(?=-----END|\n(?! {6})|\Z)"
)
_DEFINITION_PATTERN: Final = re.compile(r"(!(?:subst\w*|\w*def(?:ine)?)\s+\W*(\w+)[^\w\n])[^\n]+")
_MARKDOWN_LINK_PATTERN: Final = re.compile(r"\[([^\[\]]+)\]\(([^()]+)\)")
_MAX_LINES_LISTED_PER_DIFFERENCE: Final = 8


def _format_known_differences(lines: list[SourceLine]) -> list[str]:
    """Return the report's section on the known differences that concern the given script lines."""
    rows_by_name: dict[str, list[int]] = {}
    for row, line in enumerate(lines):
        text = line.text.lstrip().removeprefix("#!")  # a directive is not a comment
        code = strip_comments(text).replace("$(", "$")
        for name in re.findall(r"\$\w[\w.]*|\w[\w.]*(?:-[a-z][\w-]*)?", code):
            rows_by_name.setdefault(name, []).append(row)
    out = []
    for names, old, new in chain(*load_behaviour_differences().values()):
        rows = {
            row
            for pattern in names.split()
            for name in (fnmatch.filter(rows_by_name, pattern) if "*" in pattern else [pattern])
            for row in rows_by_name.get(name, ())
        }
        if rows:
            locations = [lines[row].location for row in sorted(rows)]
            more = len(locations) - _MAX_LINES_LISTED_PER_DIFFERENCE
            shown = ", ".join(locations[:_MAX_LINES_LISTED_PER_DIFFERENCE])
            out += [f"  {shown} and {more} more" if more > 0 else f"  {shown}"]
            out += [f"      Old server: {old}.", f"      sipherd: {new}."]
    out = [_MARKDOWN_LINK_PATTERN.sub(r"\1 (docs/\2)", text).replace("`", "") for text in out]
    return ["", "Known differences:", "", *out] if out else []


def format_report(line_reports: list[LineConversionResult], summary: str, remarks: list[str]) -> str:
    """Return the text of the conversion report, convert.txt.

    The lines that need a decision by the operator come first, the most severe at the top.
    """
    out = [f"{summary}.", *remarks, POINTER_TO_DIFFERENCES_DOC]
    for severity in SEVERITIES:
        found = [item for item in line_reports if item.report_entry[::2] == (VERDICT_NEEDS_DECISION, severity)]
        out += ["", f"For you to decide: {_SEVERITY_HEADINGS[severity]}", ""] if found else []
        for line, entry in found:
            out += [f"  {line.location}  {entry.explanation}", f"      {line.text.strip()}"]
    active = [line for line, entry in line_reports if not entry.explanation.startswith("skipped: ")]
    out += _format_known_differences(active)
    by_reason: dict[str, list[str]] = {}
    for line, entry in line_reports:
        if entry.verdict == VERDICT_NOTHING_TO_DO and line.text.strip():
            quoted = f"      {line.location}  {line.text.strip()}"
            by_reason.setdefault(entry.explanation, []).append(quoted)
    out += ["", "Nothing to do:", ""] if by_reason else []
    for reason, quotes in by_reason.items():
        out += [f"  {reason}", *quotes]
    out += ["", "Carried over:", ""]
    for (entry, _), rows in groupby(line_reports, key=lambda item: (item.report_entry, item.source_line.file)):
        first_line, *source_lines = (item.source_line for item in rows)
        if entry.verdict == VERDICT_CONVERTED:
            upto = f"-{source_lines[-1].number}" if source_lines else ""
            out.append(f"  {first_line.location}{upto}  {entry.explanation}")
    return _mask_secrets("\n".join([*out, ""]), [line for line, _ in line_reports])


def _mask_secrets(report: str, script: list[SourceLine]) -> str:
    """Replace the passwords in a report with ***, also where a preprocessor name defines one."""
    secrets = {
        word
        for line in script
        for match in _SECRET_PATTERN.finditer(line.text)
        for word in re.findall(r"\w+", match[0].removeprefix("".join(match.groups(""))))
    }

    def mask_definition(match: re.Match[str]) -> str:
        is_secret = match[2] in secrets or re.search("(?i)pass|pwd|secret", match[2])
        return f"{match[1]}***" if is_secret else match[0]

    return _SECRET_PATTERN.sub(r"\1\2\3\4***", _DEFINITION_PATTERN.sub(mask_definition, report))
