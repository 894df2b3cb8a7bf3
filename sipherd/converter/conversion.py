"""Runs a complete conversion of one script into a policy, settings and a report."""

from __future__ import annotations

import ast
import gc
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from proxy.errors import SipherdError
from sipherd.converter.language.passes import translate_routes
from sipherd.converter.language.scope import SCRIPT_PROPERTY_SENDS_BYE_AT_TIMEOUT
from sipherd.converter.language.timers import find_periodic_routes, translate_timer_and_startup_routes
from sipherd.converter.language.unconverted_actions import called_functions, severity_of_unconverted_route
from sipherd.converter.output.policy import PolicyBuilder
from sipherd.converter.output.report import (
    VERDICT_CONTINUATION_LINE,
    VERDICT_CONVERTED,
    VERDICT_NEEDS_DECISION,
    VERDICT_NOTHING_TO_DO,
    LineConversionResult,
    ReportCollector,
    ReportEntry,
    format_conversion_summary,
    format_report,
)
from sipherd.converter.script.grammar import ParsedScript, RouteBlock, Statement
from sipherd.converter.script.index import ScriptIndex, expression_text
from sipherd.converter.script.preprocessor import Preprocessor, unmet_ifdef_conditions
from sipherd.converter.script.statements import nested_statements
from sipherd.converter.script.tokens import TokenizedSource
from sipherd.converter.settings.builder import SettingsBuilder
from sipherd.converter.settings.required import add_required_settings
from sipherd.converter.tables.mappings import SEVERITIES, SEVERITY_MINOR
from sipherd.converter.tables.settings import find_setting_conversion_rule
from workers.policy.lint.destinations import describe_unprotected_servers, list_destination_hosts

_RECURSION_LIMIT: Final = 20_000  # each `else if` is one level deeper


class ConversionResult(NamedTuple):
    """Result of a conversion: the generated files, the per-line verdicts and a summary."""

    output_text_by_file_name: dict[str, str]
    line_reports: list[LineConversionResult]
    summary: str
    general_notes: list[str]  # general notes that belong to no line
    primary_sip_domain: str
    has_main_request_route: bool
    output_file_permissions: int  # file mode, so a database password stays as protected as it was
    referenced_files: dict[str, Path]  # such as dispatcher.list, by their names in the script


def _report_unconverted_lines(parsed: ParsedScript, report: ReportCollector) -> None:
    """Report the lines that could not be parsed, and the route blocks that were not translated."""
    translated = {
        first for first, _, _ in (*report.verdicts_with_line_ranges, *report.forced_verdicts_with_line_ranges)
    }
    routes = {(block.route_type, block.name): block for block in parsed.blocks}
    for first, last in parsed.unparsed_lines:
        report.record_verdict(first, last, VERDICT_NEEDS_DECISION, "unrecognised syntax")
    blocks = [block for block in parsed.blocks if block.first_line not in translated]
    needed = _names_used_by_unconverted_code(parsed, blocks, report)
    for block in blocks:
        lines, title = (block.first_line, block.last_line), f"{block.route_type}[{block.name}]"
        if _runs_only_if_named(block) and block.name not in needed:
            report.record_verdict(*lines, VERDICT_NOTHING_TO_DO, f"no converted route uses {title}")
        elif block.body or block.syntax_error:
            severity = severity_of_unconverted_route(block, routes)
            text = f"{title} is not converted"
            report.record_verdict(*lines, VERDICT_NEEDS_DECISION, text, severity)
        else:
            report.record_verdict(*lines, VERDICT_NOTHING_TO_DO, "the route is empty")


def _runs_only_if_named(block: RouteBlock) -> bool:
    return bool(block.name) and block.route_type in _ROUTE_TYPES_RUN_ONLY_IF_NAMED


def _names_used_by_unconverted_code(
    parsed: ParsedScript, unconverted_blocks: list[RouteBlock], report: ReportCollector
) -> set[str]:
    """Return the words that may name a route, such as a callback, on the lines to decide and in the
    unconverted routes that the old server runs.
    """
    rows = {
        row
        for first, last, entry in report.verdicts_with_line_ranges
        if entry.verdict == VERDICT_NEEDS_DECISION and entry.severity != SEVERITY_MINOR
        for row in range(first, last + 1)
    }
    names = {
        word
        for setting in parsed.settings
        if setting.first_line in rows and "route" in " ".join(setting.values)
        for word in re.findall(r"[A-Za-z_][\w-]*", setting.values[-1])
    }
    statements = (each for block in parsed.blocks for each in nested_statements(block.body))
    waiting = [each for each in statements if each.first_line in rows]
    unused_bodies: dict[str, list[Statement]] = {}  # by route name
    for block in unconverted_blocks:
        is_run = block.name in names or not _runs_only_if_named(block)
        body = waiting if is_run else unused_bodies.setdefault(block.name, [])
        body.extend(nested_statements(block.body))
    while waiting:
        for call in called_functions(waiting.pop()):
            takes_number = call.name.startswith(("route", "t_on_"))
            for text in (expression_text(each, parsed.source.defines) for each in call.arguments):
                if takes_number or not text.isdigit():
                    names.add(text)
                    waiting += unused_bodies.pop(text, [])
    return names


def _list_problems_without_script_line(settings: SettingsBuilder, policy: str) -> list[str]:
    """Return report notes on problems of the whole conversion, which belong to no script line."""
    gaps = [NOTE_UNCONVERTED_STATEMENTS] if "NotImplementedError(" in policy else []
    if kinds := " and ".join(settings.pending_tls_listeners):
        gaps.append(f"Uncomment {kinds} in [listen] once [tls] has a certificate.")
    if "anchor_media(" in policy and not settings.sections.get("media", {}).keys() & _MEDIA_RELAY_SETTING_NAMES:
        gaps.append(NOTE_NO_MEDIA_RELAY)
    values = settings.script_setting_values
    names_database = any(find_setting_conversion_rule(name, "").conversion_mode == "database" for name in values)
    if (_DATABASE_USE_PATTERN.search(policy) or "domain.so" in values) and not names_database:
        gaps.append(NOTE_NO_DATABASE)
    if settings.is_kamailio and re.search(r"(?i)sql_query\(\s*.*\b(?:location|dialog)\b", policy):
        gaps.append("Change the SQL queries of location or dialog: sipherd writes neither table.")
    relays = [call.name for call in settings.script.calls_matching(".*relay_to_tls")]
    destinations = " ".join([*settings.script.strings, *relays, settings.render_toml("")])
    calls_over_tls = re.search(r"(?i)transport=tls|sips:|relay_to_tls", destinations)
    if calls_over_tls and settings.is_kamailio and settings.get_setting("tls", "verify_servers"):
        gaps.append("Check the TLS destinations: their certificates must now name their hosts.")
    if values.keys() & {"topoh.so", "topos.so"} and "hide_topology(" not in policy:
        gaps.append("Call request.hide_topology() in routing.py: the original hides every call.")
    if settings.get_setting("dialog", "cdr_file") and not _DIALOG_TRACKING_CALL_PATTERN.search(policy):
        gaps.append(NOTE_DIALOGS_NOT_TRACKED)
    return gaps


def _list_fixed_servers(policy: str, settings: SettingsBuilder) -> list[str]:
    """Return the hosts, other than its own domains, to which a policy sends requests by their address."""
    domains = settings.get_list_setting("node", "domains")
    return [host for host in list_destination_hosts(ast.parse(policy)) if host not in domains]


def _list_preprocessor_remarks(preprocessor: Preprocessor, script: Path) -> list[str]:
    """Return report notes on how the script was read."""
    remarks = [NOTE_SERVER_GUESSED] * preprocessor.is_server_guessed
    if preprocessor.is_m4_expanded:
        remarks.append(f"{script.name} was preprocessed with m4.")
    if names := unmet_ifdef_conditions(preprocessor.notes):
        reasons = ", ".join(
            f"{text} until later" if text.split()[0] in preprocessor.defines else text for text in names
        )
        remarks.append(f"Blocks were skipped because {reasons}. Define names with -A NAME.")
    return remarks


def convert_script(
    script: Path, defines: dict[str, str], interfaces: Mapping[str, list[str]] | None = None
) -> ConversionResult:
    """Convert a script with its includes. Raise SipherdError if it is nested too deeply.

    `interfaces` has this machine's IP addresses, for listeners such as `eth0` or `0.0.0.0`.
    """
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(_RECURSION_LIMIT)
    was_collecting = gc.isenabled()
    gc.disable()  # the translation creates many objects and hardly any garbage cycles
    try:
        return _convert(script, defines, interfaces or {})
    except RecursionError:
        raise SipherdError(f"{script}: blocks or expressions are nested too deeply") from None
    finally:
        sys.setrecursionlimit(limit)
        if was_collecting:
            gc.enable()


def _convert(script: Path, defines: dict[str, str], interfaces: Mapping[str, list[str]]) -> ConversionResult:
    preprocessor = Preprocessor(script, defines)
    source = TokenizedSource(preprocessor.lines, preprocessor.defines)
    parsed = ParsedScript(source, preprocessor.is_kamailio)
    script_index = ScriptIndex(parsed)
    report = ReportCollector(preprocessor.lines)
    settings = SettingsBuilder(report, script_index, script.parent, preprocessor.is_kamailio, interfaces)
    settings.convert_global_settings()
    translator, route_report = translate_routes(
        parsed.blocks, preprocessor.lines, script_index, settings.constants_for_route_translation
    )
    report.verdicts_with_line_ranges += route_report.verdicts_with_line_ranges
    report.forced_verdicts_with_line_ranges += route_report.forced_verdicts_with_line_ranges
    title = f"Generated from {script.name} with `sipherd convert`. See convert.txt for open items."
    periodic = find_periodic_routes(parsed.blocks, script_index)
    clock = translate_timer_and_startup_routes(
        periodic, parsed.blocks, preprocessor.lines, script_index, translator, report
    )
    policy_builder = PolicyBuilder(translator, title, clock)
    policy = policy_builder.build_source_text()
    _report_unconverted_lines(parsed, report)
    remarks = [NOTE_PRELOADED_ROUTE] if policy_builder.rejects_preloaded_route else []
    remarks += [NOTE_SQL_LIMITS] * (".sql_query(" in policy)
    if settings.is_kamailio and settings.get_setting("dialog", "cdr_tables"):
        remarks.append(NOTE_ACC_LACKS_DURATION)
    remarks += [NOTE_NO_LISTEN_ADDRESS] * (not settings.listeners)
    remarks += add_required_settings(settings, policy, translator.constants)
    if not settings.get_setting("auth", "enabled"):
        settings.set_setting("[node] protected_mode", False, "the script decides which senders are served")
    if (
        ".save(" in policy
        and settings.get_setting("auth", "enabled")
        and (hosts := _list_fixed_servers(policy, settings))
    ):
        remarks.append(f"The script {describe_unprotected_servers(hosts)}.")
    sends_bye = SCRIPT_PROPERTY_SENDS_BYE_AT_TIMEOUT in translator.constants
    sends_bye |= translator.is_modparam_enabled("dialog.send_bye")
    if settings.get_setting("dialog", "enabled") and not sends_bye:
        remarks.append(NOTE_MAXIMUM_CALL_DURATION)
    line_reports = _collect_line_reports(preprocessor, report, source)
    gaps = _list_problems_without_script_line(settings, policy)
    remarks += gaps + _list_preprocessor_remarks(preprocessor, script)
    summary = format_conversion_summary(line_reports, bool(gaps))
    files = {
        "sipherd.toml": settings.render_toml(title),
        "routing.py": policy,
        "convert.txt": format_report(line_reports, summary, remarks),
    }
    address = settings.get_list_setting("listen", "udp")[0].partition("=")[0]
    domain = (settings.get_list_setting("node", "domains") or [address.rpartition(":")[0]])[0]
    has_routes = any(block.route_type == "route" and not block.name for block in parsed.blocks)
    mode = preprocessor.file_permissions | 0o600
    return ConversionResult(files, line_reports, summary, remarks, domain, has_routes, mode, settings.referenced_files)


NOTE_PRELOADED_ROUTE: Final = (
    "Changed: initial requests with a preloaded Route are rejected. The original did not check."
)

NOTE_SERVER_GUESSED: Final = (
    "The script was read as an OpenSIPS script. If it is for Kamailio, add the line #!KAMAILIO."
)

NOTE_MAXIMUM_CALL_DURATION: Final = (
    "Changed: a call ends with BYEs after [dialog] default_timeout (12 hours unless set). The original left it up."
)

NOTE_ACC_LACKS_DURATION: Final = (
    "Changed: the table acc gets no row for the BYE. Add an integer column `duration` with"
    " default 0, or call durations are only in the CDR file."
)
NOTE_SQL_LIMITS: Final = (
    "Changed: an SQL query that takes over 2 to 3 s or has over 200 rows fails, and its request"
    " gets 500. Check that the script's queries stay within these limits."
)

NOTE_UNCONVERTED_STATEMENTS: Final = (
    "Requests that reach an unconverted statement get a 500 response until you rewrite it."
)

NOTE_NO_LISTEN_ADDRESS: Final = (
    "Set this server's address in [listen] of sipherd.toml: the script names none, and phones cannot reach 127.0.0.1."
)

_MEDIA_RELAY_SETTING_NAMES: Final = {"rtpengine", "table"}  # in [media]
NOTE_NO_MEDIA_RELAY: Final = (
    "Set [media] rtpengine in sipherd.toml: without it, media flows directly between endpoints."
)

NOTE_NO_DATABASE: Final = "Set [storage] urls in sipherd.toml: the script relies on the old server's default database."
NOTE_DIALOGS_NOT_TRACKED: Final = (
    "Call request.record_route() in routing.py: only the calls that sipherd tracks get a CDR."
)
_DATABASE_USE_PATTERN: Final = re.compile(
    r"check_user=False(?!,\s*password=)"  # authorize() with the table subscriber
    r"|\.(?:(?:check_source_address|check_trusted|routes|sql_query|translate)\(|source_group)"
)
_DIALOG_TRACKING_CALL_PATTERN: Final = re.compile(r"\.(?:record_route|create_dialog|hide_top|b2bua|anchor_)")
# Route types that run only if another route names them.
_ROUTE_TYPES_RUN_ONLY_IF_NAMED: Final = ("route", "failure_route", "branch_route", "onreply_route")


def _collect_line_reports(
    preprocessor: Preprocessor, report: ReportCollector, source: TokenizedSource
) -> list[LineConversionResult]:
    """Return the conversion report's entry for each script line that contains code."""
    code_lines = {row for token in source.tokens for row in range(token.first_line, token.last_line + 1)}
    # a line may be included twice or come from an m4 macro
    verdicts: dict[str, list[ReportEntry]] = {}
    for row, entries in enumerate(report.report_entries_by_line()):
        if row in code_lines and preprocessor.lines[row].text.strip():
            report_entries = entries or [ReportEntry(VERDICT_CONTINUATION_LINE, "")]
            verdicts.setdefault(preprocessor.lines[row].location, []).extend(report_entries)
    for remark in preprocessor.notes:
        verdict = VERDICT_NEEDS_DECISION if remark.needs_manual_review else VERDICT_NOTHING_TO_DO
        verdicts.setdefault(remark.line.location, []).append(ReportEntry(verdict, remark.text))
    lines = {line.location: line for line in preprocessor.active_and_skipped_lines if line.location in verdicts}
    return [LineConversionResult(line, _merge_report_entries_of_line(verdicts[key])) for key, line in lines.items()]


def _merge_report_entries_of_line(entries: list[ReportEntry]) -> ReportEntry:
    """Merge all conversion report entries for one script line into a single entry.

    Entries that ask the operator for a decision are joined and get the highest of their severities.
    If there are none, "carried over" is preferred to "nothing to do".
    """
    decisions = [item for item in entries if item.verdict == VERDICT_NEEDS_DECISION]
    if not decisions:
        return min(entries, key=lambda item: item.verdict != VERDICT_CONVERTED)
    text = "; ".join(dict.fromkeys(item.explanation for item in decisions))
    severity = min((item.severity for item in decisions), key=SEVERITIES.index)
    return ReportEntry(VERDICT_NEEDS_DECISION, text, severity)
