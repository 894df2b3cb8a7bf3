"""Repeats the translation of a script's routes until it reaches a fixed point."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace
from typing import Final

from workers.convert.code import INT
from workers.convert.flow_state import FlowState, collect_fact_field_values
from workers.convert.grammar import RouteBlock
from workers.convert.passwords import CALCULATE_HA1, PASSWORD_SPEC
from workers.convert.reading import SourceLine
from workers.convert.report import DECIDE, ReportCollector
from workers.convert.scope import (
    ADDS_PATH,
    CALL_ID_PREFIX,
    CALLED_BY_PATH,
    CHANGES_FROM_OR_TO,
    CODECS,
    DEFAULT_REPLY_ROUTE,
    KAMAILIO,
    KEEPS_REGISTRATIONS,
    REPLY_SUBROUTE,
    TOPOLOGY_HIDING,
    RouteSummary,
    RouteTranslation,
    TranslationScope,
    VariableUsage,
)
from workers.convert.shared_tables import tables_with_used_values
from workers.convert.translator import ROUTE_CONTEXTS, RouteTranslator
from workers.convert.variables import parse_variable, python_variable_name, resolve_name_collisions

MAX_PASSES: Final = 20
WIDEN_AFTER: Final = 4  # passes after which a route's entry facts can only grow
FULL_WIDEN_AFTER: Final = 5  # passes after which they are widened to all facts seen anywhere
FULL_PASSES: Final = 2  # initial passes in which every route is retranslated


def translate_routes(
    blocks: list[RouteBlock],
    lines: list[SourceLine],
    defined: dict[str, str],
    constants: dict[str, str],
) -> tuple[RouteTranslator, ReportCollector]:
    """Translate all routes of a script, repeating until a pass changes nothing.

    Return the translator of the last pass and its conversion report.
    """
    by_name = {(block.route_type, block.name): block for block in reversed(blocks)}
    by_name |= {
        (REPLY_SUBROUTE, name): block for (kind, name), block in by_name.items() if kind == "route"
    }
    places = [line.location for line in lines]
    text = "\n".join(line.text for line in lines)
    last: TranslationPass | None = None
    for _ in range(MAX_PASSES):
        account = ReportCollector(lines)
        now = TranslationPass(by_name, defined, places, account, last)
        if last is None:
            now.constants = constants | {
                f"counts {name}": "" for name in tables_with_used_values(text)
            }
            now.constants |= {note: "" for note, said in _NOTES.items() if said.search(text)}
            now.constants |= {
                f"given {python_variable_name(parse_variable(each))}": ""
                for each in _GIVEN.findall(text)
            }
            if spec := _SPEC.search(text):
                now.constants[PASSWORD_SPEC] = spec[1]
            now.twins = resolve_name_collisions(text, _functions(now))
            now.repeated = _repeatable_routes(blocks, lines)
            if prefix := _PREFIX.search(text):
                now.constants[CALL_ID_PREFIX] = prefix[1]
            if _TOPOLOGY.search(text):
                now.constants[TOPOLOGY_HIDING] = "call_id=True" if _MASKED.search(text) else ""
            now.checks_identity = bool(_CHECKS.search(text))
        now.run(last)
        if (
            last is not None
            and now.route_summaries == last.route_summaries
            and now.variable_usage == last.variable_usage
        ):
            break
        last = now
    return now, account


def _functions(scope: TranslationScope) -> list[str]:
    """Return the function names of all routes except the main one."""
    return [
        name
        for (kind, route), name in scope.names.items()
        if kind in ROUTE_CONTEXTS and (kind, route) != ("route", "")
    ]


def _repeatable_routes(blocks: list[RouteBlock], lines: list[SourceLine]) -> set[str]:
    """Return the routes that may run more than once for a request."""
    calls = []
    for block in blocks:
        text = " ".join(
            each.text.partition("#")[0] for each in lines[block.first_line : block.last_line + 1]
        )
        named = [f"route[{name}]" for name in _ROUTE.findall(text)] * (1 + ("while" in text))
        calls += [(f"{block.route_type}[{block.name}]", each) for each in named]
    found = {key for key, times in Counter(key for _, key in calls).items() if times > 1}
    while more := {key for caller, key in calls if caller in found} - found:
        found |= more
    return found


_ROUTE: Final = re.compile(r"""\broute\s*\(\s*["']?([\w-]+)""")
_MID: Final = r"""(?m)^[^#\n]*["']mid_registrar["']\s*,\s*["']"""
_SPEC: Final = re.compile(
    r"""(?m)^[^#\n]*["']auth["']\s*,\s*["']password_spec["']\s*,\s*["'](\$[^"']+)"""
)
_PREFIX: Final = re.compile(r"(?m)^[^#\n]*[\"']th_callid_prefix[\"']\s*,\s*[\"']([^\"'\n]+)")
_TOPOLOGY: Final = re.compile(r"(?m)^\s*loadmodule\s+[\"']?[^#\n]*\btopo[hs]\b")  # Kamailio's
_MASKED: Final = re.compile(r"(?m)^[^#\n]*[\"']topoh[\"']\s*,\s*[\"']mask_callid[\"']\s*,\s*1")
_NOTES: Final = {
    KEEPS_REGISTRATIONS: re.compile(rf"""{_MID}mode["']\s*,\s*["']?(?![\s"'0])"""),
    ADDS_PATH: re.compile(rf"""{_MID}insertion_mode["']\s*,\s*["']?(?:1|path)\b"""),
    CALCULATE_HA1: re.compile(
        r"""(?m)^[^#\n]*["']auth["']\s*,\s*["']calculate_ha1["']\s*,\s*["']?1"""
    ),
    CODECS: re.compile(r"(?m)^[^#\n]*\$\w+\([^)\n]*\)\s*[+:]?=[^\n]*(?:codec-|transcode)"),
    CALLED_BY_PATH: re.compile(r"(?m)^[^#\n]*\badd_path"),
    CHANGES_FROM_OR_TO: re.compile(
        r"(?m)^[^#\n]*(?:\$[ft][uUdn]\s*=[^=~]|uac_replace_(?:from|to))"
    ),
    KAMAILIO: re.compile(
        r"""(?m)^\s*(?:request_route|reply_route)\b|^[^#\n]*loadmodule\s*["'](?:[^"'\n]*/)?"""
        r"""(?:kex|pv|tmx|siputils|corex|ctl|jsonrpcs|htable|sanity)(?:\.so)?["']"""
    ),
}
_GIVEN: Final = re.compile(r"modparam\([^)]*?[\"'](\$var\(\w+\))")  # variables that a module sets
_CHECKS: Final = re.compile(
    r"\b(?:db_)?check_(?:to|from)\(|db_is_(?:to|from)_authorized"
    r"|\$au *[!=]= *\$[ft]U|\$[ft]U *[!=]= *\$au"
)


class TranslationPass(RouteTranslator):
    """One pass of the converter over all routes that are reachable from the main route.

    A route's translation depends on its callers and on the routes it calls. Each pass therefore
    builds on the results of the previous one, until nothing changes any more.
    """

    seen_values: list[set[str | bool]]  # all values seen in the previous pass, per `FlowFact` field

    def run(self, last: TranslationScope | None) -> None:
        """Translate the main route and every route reachable from it."""
        reached = dict.fromkeys(["route[]", DEFAULT_REPLY_ROUTE])
        self.seen_values = (
            collect_fact_field_values(each.before for each in last.route_summaries.values())
            if last
            else []
        )
        if last:
            order = _callees_first(last.translations)
            # Alternate the order, so that facts flow from callers to callees and back.
            reached = dict.fromkeys(order if self.pass_number % 2 else reversed(order))
        while left := [key for key in reached if key not in self.translations]:
            for key in left:
                kind, _, name = key[:-1].partition("[")
                if (kind, name) in self.blocks:
                    self.translations[key] = self._translate_if_changed(
                        key, self.blocks[kind, name], last
                    )
                    self._publish_result(key, self.translations[key].summary)
                    reached |= self.translations[key].function.reached_routes
                else:
                    del reached[key]
        for key, work in self.translations.items():
            self._merge_result(key, work)
        for key, known in self.route_summaries.items():
            known.before = self._widened(key, self._incoming_facts(key, self.translations))

    def _publish_result(self, key: str, known: RouteSummary) -> None:
        """Make a route's new results visible to the routes translated later in this pass."""
        old = dict.get(self.previous_routes, key)
        if old is not None:
            dict.__setitem__(self.previous_routes, key, replace(known, before=old.before))

    def _widened(self, key: str, before: FlowState | None) -> FlowState | None:
        """Return a generalized version of the routing state with which a route is entered.

        After the first few passes, the state is merged with that of earlier passes and can only
        grow. This makes the repeated translation terminate.
        """
        known = dict.get(self.previous_routes, key)
        if self.pass_number < WIDEN_AFTER or before is None:
            return before
        old = known.before if known and known.before else before
        path = before.merged_with(old).with_all_combinations()
        return (
            path
            if self.pass_number < FULL_WIDEN_AFTER or path == old
            else path.with_all_combinations(self.seen_values)
        )

    def _current_entry_facts(self, key: str, last: TranslationScope) -> FlowState | None:
        """Return the routing state with which a route is entered, or None if it is not known yet.

        The state takes into account the calls of the route found so far in this pass.
        """
        known = dict.get(self.previous_routes, key)
        if known is None:
            return None
        path = self._widened(key, self._incoming_facts(key, last.translations | self.translations))
        if path != known.before:
            dict.__setitem__(self.previous_routes, key, replace(known, before=path))
        return path

    def _translate_if_changed(
        self, key: str, block: RouteBlock, last: TranslationScope | None
    ) -> RouteTranslation:
        """Translate a route, or reuse the previous result if its inputs are unchanged."""
        path = self._current_entry_facts(key, last) if last else None
        old = last.translations.get(key) if last and self.pass_number > FULL_PASSES else None
        if old and last and old.entry_state == path and self._inputs_unchanged(last, old):
            self.report.marks += old.report_verdicts
            return old
        self.previous_routes.dependencies, self.previous_variables.dependencies, marks = (
            {},
            {},
            len(self.report.marks),
        )
        known = self.translate_route(key, block, path)
        said = self.report.marks[marks:]
        return RouteTranslation(
            self.function,
            known,
            path,
            self.previous_routes.dependencies,
            self.previous_variables.dependencies,
            said,
        )

    def _inputs_unchanged(self, last: TranslationScope, work: RouteTranslation) -> bool:
        """Return True if nothing that a route's previous translation depended on has changed."""
        if (self.settled, self.return_kinds, self.escaping) != (
            last.settled,
            last.return_kinds,
            last.escaping,
        ):
            return False
        return not (
            self.previous_routes.have_dependencies_changed(work.route_dependencies)
            or self.previous_variables.have_dependencies_changed(work.variable_dependencies)
        )

    def _merge_result(self, key: str, work: RouteTranslation) -> None:
        """Store a route's translation summary and variable usage for the next translation pass."""
        self.route_summaries[key] = replace(work.summary)
        for name, kept in work.function.variable_usage.items():
            all_kept = self.variable_usage.setdefault(name, VariableUsage())
            all_kept.reading_routes |= kept.reading_routes
            all_kept.writing_routes |= kept.writing_routes
            all_kept.value_types |= kept.value_types
            all_kept.may_be_none |= kept.may_be_none
            all_kept.persists_across_runs |= kept.persists_across_runs
        for route, kind in work.function.return_kinds.items():
            self.next_return_kinds[route] = (
                INT if INT in (kind, self.next_return_kinds.get(route)) else kind
            )
        kind, _, name = key[:-1].partition("[")
        is_open = any(entry.verdict == DECIDE for _, _, entry in work.report_verdicts)
        if kind != "route" and not work.summary.has_effect and not is_open:
            block = self.blocks[kind, name]
            self.report.override_verdict(
                block.first_line, block.last_line, "only writes to the log"
            )

    def _incoming_facts(self, key: str, works: dict[str, RouteTranslation]) -> FlowState | None:
        """Return the routing states that a request can be in when a route is called.

        The result is the union over all places that call the route, or None if it is never called.
        """
        found: FlowState | None = None
        for work in works.values():
            path = work.function.flow_state_by_called_route.get(key)
            if path is not None:
                found = found.merged_with(path) if found else path
        return found


def _callees_first(works: dict[str, RouteTranslation]) -> list[str]:
    """Return the routes in depth-first post-order: callees before callers, except in cycles."""
    found: dict[str, None] = {}
    begun: set[str] = set()
    for first in works:
        way = [(first, iter(works[first].function.reached_routes))] if first not in begun else []
        begun.add(first)
        while way:
            key, rest = way[-1]
            following = next((each for each in rest if each not in begun and each in works), None)
            if following is None:
                found[key] = None
                way.pop()
            else:
                begun.add(following)
                way.append((following, iter(works[following].function.reached_routes)))
    return list(found)
