"""Warns of settings that are too short for the policy's `record_to()` calls."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from typing import Any, Final

from workers.settings.sections import Config

_TAKEOVER_S: Final = 2  # for the next recorder, after the set's `silence`
_MIN_DELETE_DELAY_S: Final = 2  # for the recorder's response to the BYE


def list_recording_arguments(calls: Iterable[ast.Call]) -> Iterator[dict[str | None, Any]]:
    """Yield the arguments of each `record_to()` by name, with None for those that are not literals."""
    for call in calls:
        if isinstance(call.func, ast.Attribute) and call.func.attr == "record_to":
            nodes: dict[str | None, ast.expr] = {keyword.arg: keyword.value for keyword in call.keywords}
            if call.args:
                nodes["recorders"] = call.args[0]
            yield {name: node.value if isinstance(node, ast.Constant) else None for name, node in nodes.items()}


def find_recording_warnings(calls: Iterable[ast.Call], config: Config) -> Iterator[str]:
    """Yield a warning for each `max_gap` that leaves the next recorder no time, and for a short `delete_delay`."""
    recordings = list(list_recording_arguments(calls))
    if recordings and config.dialog.delete_delay < _MIN_DELETE_DELAY_S:
        yield (
            f"record_to() with [dialog] delete_delay below {_MIN_DELETE_DELAY_S}: "
            "the end of a call can count as unrecorded"
        )
    for arguments in recordings:
        name = arguments.get("recorders")
        max_gap = arguments.get("max_gap", 0)
        if name in config.gateways and isinstance(max_gap, int | float):
            needed_s = config.gateways[name].silence + _TAKEOVER_S
            if 0 < max_gap <= needed_s:
                yield (
                    f"record_to() with max_gap={max_gap:g} can end a call before the next recorder takes over: "
                    f"keep it above {needed_s:g}, which is [gateways.{name}] silence plus {_TAKEOVER_S}"
                )
