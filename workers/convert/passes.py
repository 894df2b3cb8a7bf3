"""Repeats the translation of a script's routes until it reaches a fixed point."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace
from typing import Final

from workers.convert.code import INT
from workers.convert.flow_state import Path, done_in
from workers.convert.grammar import Block
from workers.convert.passwords import PLAIN, SPEC
from workers.convert.reading import Line
from workers.convert.report import DECIDE, Account
from workers.convert.scope import (
    ADDS_PATH,
    ANSWERED,
    CALL_ID_PREFIX,
    CALLED_BY_PATH,
    CHANGES_SIDES,
    CODECS,
    EVERY_REPLY,
    HIDES,
    KAMAILIO,
    KEEPS_REGISTRATIONS,
    Kept,
    Known,
    Scope,
    Work,
)
from workers.convert.shared_tables import counting
from workers.convert.translator import HANDLED, Translator
from workers.convert.variables import own_name, parts, twins_in

PASSES: Final = 20
WIDENED: Final = 4  # passes after which a route's entry facts can only grow
HURRIED: Final = 5  # passes after which they are widened to all facts seen anywhere
FIRST: Final = 2  # initial passes in which every route is retranslated


def translated(
    blocks: list[Block],
    lines: list[Line],
    defined: dict[str, str],
    constants: dict[str, str],
) -> tuple[Translator, Account]:
    """Translate all routes repeatedly until a pass changes nothing; return it and its report."""
    by_name = {(block.kind, block.name): block for block in reversed(blocks)}
    by_name |= {
        (ANSWERED, name): block for (kind, name), block in by_name.items() if kind == "route"
    }
    places = [line.place for line in lines]
    text = "\n".join(line.text for line in lines)
    last: Pass | None = None
    for _ in range(PASSES):
        account = Account(lines)
        now = Pass(by_name, defined, places, account, last)
        if last is None:
            now.constants = constants | {f"counts {name}": "" for name in counting(text)}
            now.constants |= {note: "" for note, said in _NOTES.items() if said.search(text)}
            now.constants |= {f"given {own_name(parts(each))}": "" for each in _GIVEN.findall(text)}
            if spec := _SPEC.search(text):
                now.constants[SPEC] = spec[1]
            now.twins = twins_in(text, _functions(now))
            now.repeated = _repeated(blocks, lines)
            if prefix := _PREFIX.search(text):
                now.constants[CALL_ID_PREFIX] = prefix[1]
            if _TOPOLOGY.search(text):
                now.constants[HIDES] = "call_id=True" if _MASKED.search(text) else ""
            now.checks_identity = bool(_CHECKS.search(text))
        now.run(last)
        if last is not None and now.found == last.found and now.keeping == last.keeping:
            break
        last = now
    return now, account


def _functions(scope: Scope) -> list[str]:
    """Return the function names of all routes except the main one."""
    return [
        name
        for (kind, route), name in scope.names.items()
        if kind in HANDLED and (kind, route) != ("route", "")
    ]


def _repeated(blocks: list[Block], lines: list[Line]) -> set[str]:
    """Return the routes that may run more than once for a request."""
    calls = []
    for block in blocks:
        text = " ".join(each.text.partition("#")[0] for each in lines[block.first : block.last + 1])
        named = [f"route[{name}]" for name in _ROUTE.findall(text)] * (1 + ("while" in text))
        calls += [(f"{block.kind}[{block.name}]", each) for each in named]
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
    PLAIN: re.compile(r"""(?m)^[^#\n]*["']auth["']\s*,\s*["']calculate_ha1["']\s*,\s*["']?1"""),
    CODECS: re.compile(r"(?m)^[^#\n]*\$\w+\([^)\n]*\)\s*[+:]?=[^\n]*(?:codec-|transcode)"),
    CALLED_BY_PATH: re.compile(r"(?m)^[^#\n]*\badd_path"),
    CHANGES_SIDES: re.compile(r"(?m)^[^#\n]*(?:\$[ft][uUdn]\s*=[^=~]|uac_replace_(?:from|to))"),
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


class Pass(Translator):
    """One translation pass over all reachable routes; its results feed the next pass."""

    ever: list[set[str | bool]]  # all values seen in the previous pass, per `Fact` field

    def run(self, last: Scope | None) -> None:
        """Translate the main route and every route reachable from it."""
        reached = dict.fromkeys(["route[]", EVERY_REPLY])
        self.ever = done_in(each.before for each in last.found.values()) if last else []
        if last:
            order = _callees_first(last.works)
            # Alternate the order, so that facts flow from callers to callees and back.
            reached = dict.fromkeys(order if self.number % 2 else reversed(order))
        while left := [key for key in reached if key not in self.works]:
            for key in left:
                kind, _, name = key[:-1].partition("[")
                if (kind, name) in self.blocks:
                    self.works[key] = self._work(key, self.blocks[kind, name], last)
                    self._tell(key, self.works[key].known)
                    reached |= self.works[key].function.reaches
                else:
                    del reached[key]
        for key, work in self.works.items():
            self._learn(key, work)
        for key, known in self.found.items():
            known.before = self._widened(key, self._coming(key, self.works))

    def _tell(self, key: str, known: Known) -> None:
        """Make a route's new results visible to the routes translated later in this pass."""
        old = dict.get(self.known, key)
        if old is not None:
            dict.__setitem__(self.known, key, replace(known, before=old.before))

    def _widened(self, key: str, before: Path | None) -> Path | None:
        """Widen a route's entry facts in later passes, so that the iteration terminates."""
        known = dict.get(self.known, key)
        if self.number < WIDENED or before is None:
            return before
        old = known.before if known and known.before else before
        path = before.joined(old).widened()
        return path if self.number < HURRIED or path == old else path.widened(self.ever)

    def _entering_now(self, key: str, last: Scope) -> Path | None:
        """Return a route's entry facts, using the calls found so far in this pass."""
        known = dict.get(self.known, key)
        if known is None:
            return None
        path = self._widened(key, self._coming(key, last.works | self.works))
        if path != known.before:
            dict.__setitem__(self.known, key, replace(known, before=path))
        return path

    def _work(self, key: str, block: Block, last: Scope | None) -> Work:
        """Translate a route, or reuse the previous result if its inputs are unchanged."""
        path = self._entering_now(key, last) if last else None
        old = last.works.get(key) if last and self.number > FIRST else None
        if old and last and old.before == path and self._is_as_before(last, old):
            self.account.marks += old.marks
            return old
        self.known.asked, self.kept.asked, marks = {}, {}, len(self.account.marks)
        known = self.route(key, block, path)
        said = self.account.marks[marks:]
        return Work(self.function, known, path, self.known.asked, self.kept.asked, said)

    def _is_as_before(self, last: Scope, work: Work) -> bool:
        """Return True if nothing that a route's previous translation depended on has changed."""
        if (self.settled, self.asked, self.leaking) != (last.settled, last.asked, last.leaking):
            return False
        return not (self.known.has_changed(work.routes) or self.kept.has_changed(work.variables))

    def _learn(self, key: str, work: Work) -> None:
        """Merge one route's results into the state for the next pass."""
        self.found[key] = replace(work.known)
        for name, kept in work.function.keeps.items():
            all_kept = self.keeping.setdefault(name, Kept())
            all_kept.readers |= kept.readers
            all_kept.writers |= kept.writers
            all_kept.kinds |= kept.kinds
            all_kept.may_be_none |= kept.may_be_none
            all_kept.lasts |= kept.lasts
        for route, kind in work.function.asks.items():
            self.asked_next[route] = INT if INT in (kind, self.asked_next.get(route)) else kind
        kind, _, name = key[:-1].partition("[")
        is_open = any(entry.verdict == DECIDE for _, _, entry in work.marks)
        if kind != "route" and not work.known.is_of_use and not is_open:
            block = self.blocks[kind, name]
            self.account.cover(block.first, block.last, "only writes to the log")

    def _coming(self, key: str, works: dict[str, Work]) -> Path | None:
        """Return the union of the facts at all calls of a route, or None if it is never called."""
        found: Path | None = None
        for work in works.values():
            path = work.function.calls.get(key)
            if path is not None:
                found = found.joined(path) if found else path
        return found


def _callees_first(works: dict[str, Work]) -> list[str]:
    """Return the routes in depth-first post-order: callees before callers, except in cycles."""
    found: dict[str, None] = {}
    begun: set[str] = set()
    for first in works:
        way = [(first, iter(works[first].function.reaches))] if first not in begun else []
        begun.add(first)
        while way:
            key, rest = way[-1]
            following = next((each for each in rest if each not in begun and each in works), None)
            if following is None:
                found[key] = None
                way.pop()
            else:
                begun.add(following)
                way.append((following, iter(works[following].function.reaches)))
    return list(found)
