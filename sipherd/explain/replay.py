"""Routes the calls of CDR files through two policies, and reports the differences."""

from __future__ import annotations

import io
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

from proxy.errors import SipherdError
from sipherd.explain.calls import Call, build_call_from_cdr
from sipherd.explain.differences import CallGroups, find_difference
from sipherd.explain.sandbox import Sandbox
from sipherd.explain.simulation import Outcome, simulate_call
from sipherd.explain.snapshot import NodeSnapshot
from workers.cdrs.reader import PROBLEM_DAMAGED_DATA, CdrReader, UnreadableCdrLine

_MAX_LISTED_PROBLEMS: Final = 20
_MAX_LISTED_NUMBERS: Final = 4
_NOT_REPRODUCED: Final = (
    "A CDR has no Request-URI, further headers or SDP: each call was sent to its To URI with a G.711 offer.",
    "Users, registrations, routes and tables are as they are now; all enabled gateways count as up and idle.",
)


def without_load_and_outages(snapshot: NodeSnapshot) -> NodeSnapshot:
    """Return a snapshot in which nothing is down or full, because that could hide a difference."""
    return replace(snapshot, gateway_states={}, memory=snapshot.memory._replace(calls_by_profile_key={}))


class Replay:
    """One comparison of two policies."""

    def __init__(self, current: Sandbox, new: Sandbox) -> None:
        self._current, self._new = current, new
        self.calls = 0
        self.differences, self._undetermined = CallGroups(), CallGroups()
        self._transfers = self._unlike_cdr = self._unreadable = 0
        self._problems: list[str] = []

    def replay_file(self, name: str, file: io.BufferedReader, encoding: str | None) -> Iterator[None]:
        """Compare the calls of one file, and yield after each."""
        reader = CdrReader(file, encoding, partial(self._on_unreadable_line, name))
        for cdr in reader:
            try:
                if cdr.get("transferred_by"):
                    self._transfers += 1
                else:
                    self._compare(cdr)
            except SipherdError as error:
                self._unreadable += 1
                if len(self._problems) < _MAX_LISTED_PROBLEMS:
                    self._problems.append(f"{name}:{reader.line_number}: {error}")
            yield

    def _on_unreadable_line(self, name: str, problem: UnreadableCdrLine) -> None:
        self._unreadable += problem.kind == PROBLEM_DAMAGED_DATA
        if len(self._problems) < _MAX_LISTED_PROBLEMS:
            self._problems.append(f"{name}:{problem.line}: {problem.text}")

    def _simulate(self, sandbox: Sandbox, call: Call) -> Outcome:
        sandbox.policy_script.importer.activate()  # for imports inside a handler
        return simulate_call(sandbox, call, self.calls + 1)

    def _compare(self, cdr: Mapping[str, Any]) -> None:
        call = build_call_from_cdr(self._current, cdr)
        current, new = self._simulate(self._current, call), self._simulate(self._new, call)
        self.calls += 1
        number = call.request_uri.partition(":")[2].partition("@")[0]
        example = {"call_id": ascii(cdr.get("call_id", ""))[1:-1], "caller": call.from_uri, "callee": call.to_uri}
        if waiting := [each for each in (current, new) if each.is_undetermined]:
            self._undetermined.add(f"undetermined without {waiting[0].withheld[-1]}", number, example)
            return
        self._unlike_cdr += not _agrees_with_cdr(current, cdr)
        if difference := find_difference(current, new):
            self.differences.add(
                difference.change, number, example | {"current": difference.current, "new": difference.new}
            )

    def report(self) -> dict[str, Any]:
        """Return the result of `--json`."""
        same = self.calls - self.differences.calls - self._undetermined.calls
        return {
            "passed": 0 < same == self.calls and not self._unreadable,
            "calls": self.calls,
            "same": same,
            "differences": self.differences.report(),
            "undetermined": self._undetermined.report(),
            "transfers": self._transfers,
            "unlike_cdr": self._unlike_cdr,
            "unreadable": self._unreadable,
            "problems": self._problems,
            "not_reproduced": _NOT_REPRODUCED,
        }


def _agrees_with_cdr(outcome: Outcome, cdr: Mapping[str, Any]) -> bool:
    """Return False if the real call was answered, or went to a gateway, and the simulated call could not."""
    names = {name for attempt in outcome.attempts for name in (attempt.name, *attempt.balanced)}
    may_be_answered = bool(outcome.attempts) or outcome.status == 200
    return names.issuperset(str(cdr.get("gateways") or "").split()) and (may_be_answered or cdr.get("code") != 200)


def _count_calls(count: int) -> str:
    return f"{count:,} call{'s' * (count != 1)}"


def format_replay_report(report: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines of text for the result of `Replay.report`."""
    for group in (*report["differences"], *report["undetermined"]):
        numbers, example = [*group["numbers"]], group["example"]
        listed = ", ".join(numbers[:_MAX_LISTED_NUMBERS]) + " and others" * (len(numbers) > _MAX_LISTED_NUMBERS)
        yield f"{_count_calls(group['calls'])} to {listed}: {group['text']}"
        yield f"    for example {example['caller']} to {example['callee']}"
        if any(example.get(side, "") not in group["text"] for side in ("current", "new")):
            yield f"    {example['current']} → {example['new']}"
    different, undetermined = (sum(each["calls"] for each in report[key]) for key in ("differences", "undetermined"))
    counts = f"{report['same']:,} the same, {different:,} different, {undetermined:,} undetermined"
    yield f"{_count_calls(report['calls'])} replayed: {counts}." if report["calls"] else "No call was found to replay."
    if report["unreadable"]:
        yield f"Unreadable CDRs or parts of a file: {report['unreadable']:,}."
    if report["transfers"]:
        yield f"Not replayed: {_count_calls(report['transfers'])} that the server placed in a transfer."
    if report["unlike_cdr"]:
        yield f"Even the running policy now routes {_count_calls(report['unlike_cdr'])} differently from the CDR."
    yield from report["not_reproduced"]
