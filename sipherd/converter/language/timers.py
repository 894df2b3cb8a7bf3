"""Translates timer routes and start-up routes into `@sipherd.every` and `@sipherd.on_start`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from sipherd.converter.language.passes import translate_routes
from sipherd.converter.language.scope import RESERVED_PYTHON_NAMES
from sipherd.converter.language.translator import RouteTranslator
from sipherd.converter.output.code import STRING_LITERAL_REGEX
from sipherd.converter.output.policy import PolicyBuilder, identifiers_used_transitively
from sipherd.converter.output.report import VERDICT_CONVERTED, VERDICT_NEEDS_DECISION, ReportCollector, ReportEntry
from sipherd.converter.runtime.source import SOURCE_BY_HELPER_FUNCTION
from sipherd.converter.script.grammar import GlobalSetting, RouteBlock
from sipherd.converter.script.index import ScriptIndex
from sipherd.converter.script.reading import SourceLine
from sipherd.converter.tables.mappings import SEVERITY_MINOR, SEVERITY_ROUTING, split_words


class PeriodicRoute(NamedTuple):
    """A timer or start-up route of the script, with its interval (0 for a start-up route) and the
    modparam lines that declare it.
    """

    route_block: RouteBlock
    interval_seconds: int
    modparam_lines: list[GlobalSetting]


def find_periodic_routes(blocks: list[RouteBlock], script: ScriptIndex) -> Iterator[PeriodicRoute]:
    """Yield all routes that the script runs periodically."""
    for block in blocks:
        name, _, seconds = block.name.partition(",")
        if block.route_type == "timer_route" and seconds.strip().isdigit() and int(seconds):
            yield PeriodicRoute(replace(block, name=name.strip()), int(seconds), [])
        if block.route_type == "startup_route" or block.name.strip('"') == "htable:mod-init":
            yield PeriodicRoute(block, 0, [])
    lines = [
        (line, dict(re.findall(r"(\w+)\s*=\s*([^;\s]*)", value)))
        for line, name, value in script.settings
        if name.startswith("rtimer.")
    ]
    routes = {block.name: block for block in blocks if block.route_type == "route"}
    clocks = {fields["name"]: (line, fields) for line, fields in lines if "name" in fields}
    for line, fields in lines:
        clock, called = clocks.get(fields.get("timer", "")), routes.get(fields.get("route", ""))
        if clock and called and re.fullmatch(r"[1-9]\d*", clock[1].get("interval", "")):
            yield PeriodicRoute(called, int(clock[1]["interval"]), [clock[0], line])


def translate_timer_and_startup_routes(
    periodic_routes: Iterator[PeriodicRoute],
    route_blocks: list[RouteBlock],
    source_lines: list[SourceLine],
    script: ScriptIndex,
    main_translator: RouteTranslator,
    report: ReportCollector,
) -> Iterator[str]:
    """Yield the source of a policy function for each timer or start-up route of the script.

    A route that needs a SIP message, or has a statement without a translation, is left in the
    conversion report for the operator to review.
    """
    subroutes = [item for item in route_blocks if item.route_type == "route" and item.name]
    taken = {main_translator.python_name_of_route(key) for key in main_translator.route_summaries}
    for block, seconds, settings in periodic_routes:
        route_block = replace(block, route_type="route", name="")
        own, own_report = translate_routes(
            [route_block, *subroutes], source_lines, script, dict(main_translator.constants)
        )
        body = _adapt_body_to_server(PolicyBuilder(own, "").build_main_function_body())
        if body is None:
            continue
        name = re.sub(r"\W+", "_", block.name or block.route_type).strip("_").lower()
        if name in RESERVED_PYTHON_NAMES | taken or not name.isidentifier():
            name = f"timer_{name}"
        while name in taken:
            name += "_"
        taken.add(name)
        main_translator.constants |= own.constants
        for setting in settings:
            rows = setting.first_line, setting.last_line
            report.override_verdict(*rows, f"routing.py, {name}", VERDICT_CONVERTED)
        converted = ReportEntry(VERDICT_CONVERTED, f"routing.py, {name}")
        report.verdicts_with_line_ranges[:0] = [  # in front, so that those of the main route win
            (first, last, converted if entry.verdict == VERDICT_CONVERTED else entry)
            for first, last, entry in own_report.verdicts_with_line_ranges
        ]
        is_sensitive = re.search(r"\bawait |\.increment\(|increment_table_entry\(|\.send_request\(", body)
        if not seconds and (is_sensitive or ".table(" in body):
            row, severity = block.first_line, SEVERITY_ROUTING if is_sensitive else SEVERITY_MINOR
            report.record_verdict(row, row, VERDICT_NEEDS_DECISION, _ON_START_NOTE, severity)
        yield (
            f"\n@sipherd.{f'every({seconds})' if seconds else 'on_start'}\n"
            f"async def {name}(server: sipherd.Server) -> None:\n"
            f'    """{block.route_type}[{block.name}]."""\n{body}'
        )


_ON_START_NOTE: Final = "on_start runs in each worker and again after a reload, and requests do not wait for it"
_REQUEST_IDENTIFIER_PATTERN: Final = re.compile(rf"({STRING_LITERAL_REGEX}|#.*)|(?<![.\w])request\b")
_REQUEST_ATTRIBUTES_WITHOUT_MESSAGE: Final = frozenset(
    split_words("log sql_query sql_execute http_get http_post table ban send_request translate count values")
)


def _adapt_body_to_server(body: str) -> str | None:
    """Rewrite a generated function body so that it uses `server` instead of `request`. Return None
    if the body, or a helper that it calls, needs a SIP message or has an unconverted statement.
    """
    body = re.sub(r"(?m)^ *request\.drop\(\)\n(?= *return\b)", "", body)
    body = re.sub(r"\n    return\n*$", "\n", body.replace("request.drop()", "return"))
    names = identifiers_used_transitively(body)
    code = "".join([body, *(SOURCE_BY_HELPER_FUNCTION.get(name, "") for name in names)])
    attributes = set(re.findall(r"\brequest\.(\w+)", code))
    if "NotImplementedError" in names or attributes - _REQUEST_ATTRIBUTES_WITHOUT_MESSAGE:
        return None
    body = body.replace("request: sipherd.Request", "request: sipherd.Server")
    body = _REQUEST_IDENTIFIER_PATTERN.sub(lambda match: match[1] or "server", body)
    return "    server = server_with_script_variables(server)\n" * ("values" in attributes) + body
