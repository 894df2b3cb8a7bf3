"""Runs a complete conversion of one script into a policy, settings and a report."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from workers.convert.grammar import ParsedScript
from workers.convert.idioms import find_unconverted_actions
from workers.convert.mappings import RECORDS, SEVERITIES, split_words
from workers.convert.passes import translate_routes
from workers.convert.policy import PolicyBuilder
from workers.convert.preprocessor import Preprocessor, unmet_ifdef_conditions
from workers.convert.reading import SourceLine
from workers.convert.report import (
    CARRIED,
    DECIDE,
    NOTHING_TO_DO,
    LineReport,
    ReportCollector,
    ReportEntry,
    format_report,
    summarize_verdicts,
)
from workers.convert.required_settings import add_listeners_constant, add_required_settings
from workers.convert.scope import DISPATCHER_FROM_FILE
from workers.convert.settings import SettingsBuilder
from workers.convert.timers import build_periodic_functions, find_periodic_routes
from workers.convert.tokens import TokenizedSource


class ConversionResult(NamedTuple):
    """Result of a conversion: the generated files, the per-line verdicts and a summary."""

    files: dict[str, str]
    line_reports: list[LineReport]
    summary: str
    general_notes: list[str]  # general notes that belong to no line
    domain: str
    has_routes: bool
    file_mode: int  # file mode, so a database password stays as protected as it was
    side_files: dict[str, Path]  # such as dispatcher.list, by their names in the script


def _report_unconverted_lines(parsed: ParsedScript, account: ReportCollector) -> None:
    """Add the conversion report's initial entries, before any route is translated.

    Lines that could not be parsed are marked for the operator to review. Each route is marked as
    unused; translating the route later replaces that entry.
    """
    for first, last in parsed.unparsed_lines:
        account.record_verdict(first, last, DECIDE, "unrecognised syntax")
    for block in parsed.blocks:
        account.record_verdict(
            block.first_line,
            block.last_line,
            NOTHING_TO_DO,
            _unused_route_reason(block.route_type, block.name),
        )
        if block.route_type in INTERNAL_ROUTE_TYPES:
            for row, text in find_unconverted_actions(block.body):
                account.record_verdict(
                    row, row, DECIDE, f"{block.route_type}[{block.name}]: {text}", RECORDS
                )


def convert_script(script: Path, defined: dict[str, str]) -> ConversionResult:
    """Convert a script, including the files it includes, and return the result."""
    read = Preprocessor(script, defined)
    source = TokenizedSource(read.lines, read.defined)
    parsed = ParsedScript(source)
    account = ReportCollector(read.lines)
    settings = SettingsBuilder(account, read.lines, read.defined, script.parent)
    settings.convert_global_settings(parsed.settings)
    _report_unconverted_lines(parsed, account)
    for table, seconds in settings.tables.items():
        settings.constants[f"seconds of {table}"] = str(seconds) if seconds else ""
    if settings.listed_gateways:
        settings.constants[DISPATCHER_FROM_FILE] = ""
    translator, more = translate_routes(parsed.blocks, read.lines, read.defined, settings.constants)
    account.marks += more.marks
    account.overrides += more.overrides
    title = f"Generated from {script.name} by `sipherd convert`. See convert.txt for open items."
    found = find_periodic_routes(parsed.blocks, parsed.settings)
    clock = build_periodic_functions(
        found, parsed.blocks, read.lines, read.defined, translator, account
    )
    made = PolicyBuilder(translator, title, clock)
    policy = made.build_source_text()
    remarks = [ROUTE_REFUSED] if made.refuses_route else []
    if "listen" not in settings.sections:
        remarks.append(NO_ADDRESS)
    remarks += add_required_settings(settings, policy, translator.constants)
    policy = add_listeners_constant(policy, settings)
    told, blank = _collect_line_reports(read, account, source)
    if "raise NotImplementedError" in policy:
        remarks.append(NOTE_UNSUPPORTED)
    if settings.pending_tls_listeners:
        kinds = " and ".join(settings.pending_tls_listeners)
        remarks.append(f"Uncomment {kinds} in [listen] once [tls] has a certificate.")
    if "anchor_media(" in policy and not settings.get_setting("media", "rtpengine"):
        remarks.append(NOTE_NO_MEDIA_RELAY)
    if read.ran_m4:
        remarks.append(f"{script.name} was preprocessed with m4.")
    if names := unmet_ifdef_conditions(read.remarks):
        reasons = ", ".join(names)
        remarks.append(f"Blocks were skipped because {reasons}. Define names with -A NAME.")
    files = {
        "sipherd.toml": settings.render_toml(title),
        "routing.py": policy,
        "convert.txt": format_report(told, blank, remarks),
    }
    address = settings.get_list_setting("listen", "udp")[0].partition("=")[0]
    domain = (settings.get_list_setting("node", "domains") or [address.rpartition(":")[0]])[0]
    has_routes = any(block.route_type == "route" and not block.name for block in parsed.blocks)
    summary, mode = summarize_verdicts(told), read.mode | 0o600
    return ConversionResult(
        files, told, summary, remarks, domain, has_routes, mode, settings.side_files
    )


ROUTE_REFUSED: Final = (
    "Changed: initial requests with a preloaded Route are rejected. The original did not check."
)

NOTE_UNSUPPORTED: Final = (
    "Requests that reach an unconverted statement get a 500 response until you rewrite it."
)

NO_ADDRESS: Final = (
    "Set this server's address in [listen] of sipherd.toml: the script names none, and phones"
    " cannot reach 127.0.0.1."
)

NOTE_NO_MEDIA_RELAY: Final = (
    "Set [media] rtpengine in sipherd.toml: without it, media flows directly between endpoints."
)

# Route types that are not triggered by an incoming request.
INTERNAL_ROUTE_TYPES: Final = split_words(
    "event_route timer_route startup_route local_route error_route"
)


def _unused_route_reason(kind: str, name: str) -> str:
    return (
        f"{kind}[{name}] is never called"
        if kind == "route"
        else f"{kind}[{name}]: handled by the core"
    )


def _collect_line_reports(
    read: Preprocessor, account: ReportCollector, source: TokenizedSource
) -> tuple[list[LineReport], int]:
    """Return the conversion report's entry for each script line that contains code.

    The second result is the number of remaining lines, which are blank or comments.
    """
    said = {row for token in source.tokens for row in range(token.first_line, token.last_line + 1)}
    # a line may be included twice or come from an m4 macro
    verdicts: dict[str, list[ReportEntry]] = {}
    for row, entries in enumerate(account.verdicts_per_line()):
        if row in said and read.lines[row].text.strip():
            found = entries or [ReportEntry(CARRIED, "part of the enclosing block")]
            verdicts.setdefault(read.lines[row].location, []).extend(found)
    for remark in read.remarks:
        verdict = DECIDE if remark.needs_decision else NOTHING_TO_DO
        verdicts.setdefault(remark.line.location, []).append(ReportEntry(verdict, remark.text))
    told, blank = [], 0
    for line in _unique_lines(read.all_lines):
        if line.location in verdicts:
            told.append(LineReport(line, _merge_verdicts(verdicts[line.location])))
        else:
            blank += 1
    return told, blank


def _merge_verdicts(entries: list[ReportEntry]) -> ReportEntry:
    """Merge all conversion report entries for one script line into a single entry.

    Entries that ask the operator for a decision are joined and get the highest of their severities.
    If there are none, "carried over" is preferred to "nothing to do".
    """
    decisions = [each for each in entries if each.verdict == DECIDE]
    if not decisions:
        return min(entries, key=lambda each: each.verdict != CARRIED)
    text = "; ".join(dict.fromkeys(each.explanation for each in decisions))
    return ReportEntry(
        DECIDE, text, min((each.severity for each in decisions), key=SEVERITIES.index)
    )


def _unique_lines(lines: list[SourceLine]) -> list[SourceLine]:
    """Remove the duplicate lines of files that are included more than once."""
    return list({(line.file, line.number): line for line in lines}.values())
