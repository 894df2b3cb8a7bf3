"""Translates timer routes and start-up routes into `@sipherd.every` and `@sipherd.on_start`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from workers.convert.language.passes import translate_routes
from workers.convert.language.scope import RESERVED_PYTHON_NAMES
from workers.convert.language.translator import RouteTranslator
from workers.convert.output.policy import PolicyBuilder
from workers.convert.output.report import (
    VERDICT_CONVERTED,
    VERDICT_NEEDS_DECISION,
    ReportCollector,
    ReportEntry,
)
from workers.convert.script.grammar import GlobalSetting, RouteBlock
from workers.convert.script.reading import SourceLine
from workers.convert.tables.mappings import SEVERITY_MINOR, split_words


class PeriodicRoute(NamedTuple):
    """A timer or start-up route of the script, with its interval (0 for a start-up route) and the
    modparam lines that declare it.
    """

    route_block: RouteBlock
    interval_seconds: int
    modparam_lines: list[GlobalSetting]


def find_periodic_routes(
    blocks: list[RouteBlock], settings: list[GlobalSetting]
) -> Iterator[PeriodicRoute]:
    """Yield all routes that the script runs periodically."""
    for block in blocks:
        name, _, seconds = block.name.partition(",")
        if block.route_type == "timer_route" and seconds.strip().isdigit() and int(seconds):
            yield PeriodicRoute(replace(block, name=name.strip()), int(seconds), [])
        if block.route_type == "startup_route" or block.name.strip('"') == "htable:mod-init":
            yield PeriodicRoute(block, 0, [])
    lines = [
        (setting, _parse_modparam_fields(setting))
        for setting in settings
        if setting.values[:1] == ["rtimer"]
    ]
    routes = {block.name: block for block in blocks if block.route_type == "route"}
    clocks = {fields["name"]: (line, fields) for line, fields in lines if "name" in fields}
    for line, fields in lines:
        clock, called = clocks.get(fields.get("timer", "")), routes.get(fields.get("route", ""))
        if clock and called and re.fullmatch(r"[1-9]\d*", clock[1].get("interval", "")):
            yield PeriodicRoute(called, int(clock[1]["interval"]), [clock[0], line])


def _parse_modparam_fields(setting: GlobalSetting) -> dict[str, str]:
    """Parse a modparam value such as `name=ta;interval=60` into a dict."""
    text = setting.values[2].strip("\"'") if len(setting.values) > 2 else ""
    pairs = (part.partition("=") for part in text.split(";"))
    return {name.strip(): value.strip() for name, _, value in pairs if name.strip()}


def build_periodic_functions(
    periodic_routes: Iterator[PeriodicRoute],
    blocks: list[RouteBlock],
    lines: list[SourceLine],
    defines: dict[str, str],
    main: RouteTranslator,
    report: ReportCollector,
) -> Iterator[str]:
    """Yield the source of a policy function for each timer or start-up route of the script.

    Only routes that need no SIP message can be converted. The others are left in the conversion
    report for the operator to review.
    """
    route_blocks = [item for item in blocks if (item.route_type, item.name) != ("route", "")]
    taken = {
        item
        for key, item in main.function_name_by_route.items()
        if "{}[{}]".format(*key) in main.route_summaries
    }
    for block, seconds, settings in periodic_routes:
        route_block = replace(block, route_type="route", name="")
        own, timer_report = translate_routes(
            [route_block, *route_blocks], lines, defines, dict(main.constants)
        )
        if any(
            entry.verdict == VERDICT_NEEDS_DECISION
            for _, _, entry in timer_report.verdicts_with_line_ranges
        ):
            continue
        body = _replace_request_with_server(
            PolicyBuilder(own, "").main_function_body() or "request"
        )
        if not _can_run_without_request(body):
            continue
        body = body.replace('"""The main route."""', f'"""{block.route_type}[{block.name}]."""')
        name = re.sub(r"\W+", "_", block.name or block.route_type).strip("_").lower()
        if name in RESERVED_PYTHON_NAMES | taken or not name.isidentifier():
            name = f"timer_{name}"
        while name in taken:
            name += "_"
        taken.add(name)
        main.constants |= own.constants
        is_called = block.route_type == "route" and f"route[{block.name}]" in main.route_summaries
        rows = [(setting.first_line, setting.last_line) for setting in settings]
        for first, last in rows if is_called else (*rows, (block.first_line, block.last_line)):
            report.override_verdict(first, last, f"routing.py, {name}", VERDICT_CONVERTED)
        if not seconds and ".table(" in body:
            note = ReportEntry(VERDICT_NEEDS_DECISION, ON_START_RERUN_WARNING_TEXT, SEVERITY_MINOR)
            report.forced_verdicts_with_line_ranges.append(
                (block.first_line, block.first_line, note)
            )
        decorator = f"every({seconds})" if seconds else "on_start"
        yield f"\n@sipherd.{decorator}\nasync def {name}(server: sipherd.Server) -> None:\n{body}"


ON_START_RERUN_WARNING_TEXT: Final = (
    "on_start also runs after a reload, and then sets these table entries again"
)
_REQUEST_IDENTIFIER_PATTERN: Final = re.compile(
    r"""(b?"(?:\\.|[^"\\\n])*"|b?'(?:\\.|[^'\\\n])*'|\#.*)|\brequest\b"""
)
_SERVER_METHOD_PATTERN: Final = re.compile(r"\bserver\b(?!,\s*await )(?:\.(\w+))?")
API_CALLS_USABLE_WITHOUT_REQUEST: Final = frozenset(
    split_words(
        "log sql_query sql_execute http_get http_post table ban send_request translate count"
    )
)


def _can_run_without_request(body: str) -> bool:
    """Return True if generated code can run without a SIP request, as a timer function must."""
    code = _REQUEST_IDENTIFIER_PATTERN.sub(lambda match: "" if match[1] else match[0], body)
    return all(
        match[1] in API_CALLS_USABLE_WITHOUT_REQUEST
        for match in _SERVER_METHOD_PATTERN.finditer(code)
    )


def _replace_request_with_server(text: str) -> str:
    """Adapt a generated function body to run without a SIP request, as a timer function does. The
    variable `request` becomes `server`, and `request.drop()` becomes `return`.
    """
    text = re.sub(r"request\.drop\(\)(?:\n *return\b)?", "return", text)
    text = re.sub(r"\n    return\n*$", "\n", text)
    return _REQUEST_IDENTIFIER_PATTERN.sub(lambda match: match[1] or "server", text)
