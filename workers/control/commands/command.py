"""The basis of management commands: their base class, parameter conversion and errors.

Values arrive as JSON, or as text from `sipherd ctl`, and are converted to the annotated type.
"""

from __future__ import annotations

import inspect
import json
import math
import select
import time
from collections.abc import Callable, Iterator
from types import UnionType
from typing import Any, Final, TypeVar, get_args

from proxy.shm.batch_scan import iter_batches
from proxy.shm.table import SharedHashTable
from workers.control.commands.declaration import is_command
from workers.runtime.child import ChildProcessContext

INVALID_PARAMS: Final = -32_602
METHOD_NOT_FOUND: Final = -32_601
FORBIDDEN: Final = 403
NOT_FOUND: Final = 404
SERVER_ERROR: Final = 500
SERVICE_UNAVAILABLE: Final = 503
_POLL_INTERVAL_MS: Final = 5
RECORDS_PER_TABLE_SCAN_BATCH: Final = 200
HELP_COMMAND_HINT: Final = "`help` lists the commands, `help NAME` explains one."

# OpenSIPS uses 2 for gateways
_STRINGS_PARSED_AS_TRUE: Final = {"1", "2", "yes", "y", "on", "true", "brief", "full"}
_STRINGS_PARSED_AS_FALSE: Final = {"0", "no", "n", "off", "false", ""}

ResultT = TypeVar("ResultT")


class CommandError(Exception):
    """The failure of a management command, which the client receives as a JSON-RPC error.

    `advice` is an optional hint for the operator. It is sent in the error's `data` member.
    """

    def __init__(self, code: int, text: str, advice: str = "") -> None:
        super().__init__(text)
        self.code = code
        self.advice = advice


class CommandGroup:
    """Base class for a group of related management commands."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context

    def commands(self) -> dict[str, Callable[..., Any]]:
        """Return this group's commands by name."""
        return {name: method for name, method in inspect.getmembers(self, inspect.ismethod) if is_command(method)}

    def _scan_records(self, table: SharedHashTable) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) for every record of a shared-memory table.

        The process's heartbeat is updated between batches, so that a long scan is not mistaken for
        a hung process.
        """
        for records in iter_batches(table.scan, RECORDS_PER_TABLE_SCAN_BATCH):
            yield from records
            self._process_context.heartbeat()

    def _poll_until(
        self, check: Callable[[], ResultT | None], seconds: float, interval_ms: int = _POLL_INTERVAL_MS
    ) -> ResultT | None:
        """Poll `check` until it returns a value, updating the heartbeat meanwhile.

        Return None on timeout, or at once if the server is shutting down.
        """
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not self._process_context.tables.worker_table.is_stopping:
            result = check()
            if result is not None:
                return result
            self._process_context.heartbeat()
            select.poll().poll(interval_ms)
        return None


def invoke_command(method: Callable[..., Any], params: list[Any] | dict[str, Any]) -> Any:
    """Convert raw parameters and call a command. Raise CommandError if they are invalid."""
    return method(**bind_arguments(method, params))


def bind_arguments(method: Callable[..., Any], params: list[Any] | dict[str, Any]) -> dict[str, Any]:
    """Convert raw parameters to a command's arguments, by name. Raise CommandError if they are invalid."""
    signature = inspect.signature(method, eval_str=True)
    try:
        if isinstance(params, list):
            positional, keyword_params = _split_named_params(params, [*signature.parameters])
            bound = signature.bind(*_merge_surplus_params(positional, signature), **keyword_params)
        else:
            bound = signature.bind(**params)
    except TypeError as error:
        accepted = ", ".join(signature.parameters) or "nothing"
        hint = f"{method.__name__} takes {accepted}. {HELP_COMMAND_HINT}"
        raise CommandError(INVALID_PARAMS, f"Invalid params: {error}", hint) from None
    for key, value in bound.arguments.items():
        bound.arguments[key] = convert_parameter(key, value, signature.parameters[key].annotation)
    return bound.arguments


def bytes_to_json_safe_str(value: bytes) -> str:
    """Decode message bytes for JSON output, escaping invalid UTF-8."""
    return value.decode("utf-8", "backslashreplace")


def _split_named_params(params: list[Any], names: list[str]) -> tuple[list[Any], dict[str, Any]]:
    """Split a command's arguments into positional values and trailing name=value pairs.

    For example, ["alice", "count=5"] becomes ["alice"] and {"count": "5"}.
    """
    for index in range(min(len(params), len(names))):
        pairs = [str(word).partition("=")[::2] for word in params[index:]]
        if all(name in names[index:] and value for name, value in pairs):
            lists = {name: [value for key, value in pairs if key == name] for name, _ in pairs}
            return params[:index], {n: item if item[1:] else item[0] for n, item in lists.items()}
    return params, {}


def _merge_surplus_params(params: list[Any], signature: inspect.Signature) -> list[Any]:
    """Merge surplus positional values into the last parameter if that parameter is a list."""
    annotations = [parameter.annotation for parameter in signature.parameters.values()]
    last_index = len(annotations) - 1
    if (
        last_index < 0
        or len(params) <= len(annotations)
        or annotations[last_index] not in {list[str], list[str] | None}
    ):
        return params
    words = [str(word) for word in params[last_index:]]
    return [*params[:last_index], ",".join(words)]


def convert_parameter(key: str, value: Any, annotation: Any) -> Any:
    """Convert the value of a command parameter to the type `annotation`.

    This is needed because the command line sends only text. If the value is invalid, raise a
    CommandError that names the parameter `key`.
    """
    if isinstance(annotation, UnionType) and annotation not in _PARAMETER_PARSERS:
        if value is None:
            return None
        annotation = get_args(annotation)[0]
    parse, description = _PARAMETER_PARSERS[annotation]
    try:
        return parse(value)
    except ValueError:
        raise CommandError(INVALID_PARAMS, f"Invalid params: {key} must be {description}") from None
    except OverflowError:
        raise CommandError(INVALID_PARAMS, f"Invalid params: {key} is out of range") from None


def _parse_int(value: Any) -> int:
    number: int = int(str(value), 0) if not isinstance(value, bool) else value
    if not -(1 << 63) <= number < 1 << 64:  # the integer range of the JSON sent between processes
        raise OverflowError
    return number


def _parse_float(value: Any) -> float:
    number = float(str(value))
    if not math.isfinite(number):
        raise ValueError
    return number


def _parse_bool(value: Any) -> bool:
    word = str(value).strip().lower()
    if word not in _STRINGS_PARSED_AS_TRUE | _STRINGS_PARSED_AS_FALSE:
        raise ValueError
    return word in _STRINGS_PARSED_AS_TRUE


def _parse_text(value: Any) -> str:
    if isinstance(value, list | dict):  # `sipherd ctl` has parsed text that looks like JSON
        return json.dumps(value, ensure_ascii=False)
    return "" if value is None else str(value)


def _parse_list(value: Any) -> list[str]:
    if value is None:
        return []
    if isinstance(value, str):
        return value.replace(",", " ").split()
    if isinstance(value, dict):  # PHP encodes an associative array as an object
        return [f"{name}={item}" for name, item in value.items()]
    return [str(item) for item in value] if isinstance(value, list) else [str(value)]


def _parse_text_or_int(value: Any) -> str | int:
    return value if type(value) is int else _parse_text(value)


_PARAMETER_PARSERS: Final[dict[Any, tuple[Callable[[Any], Any], str]]] = {
    int: (_parse_int, "an integer"),
    float: (_parse_float, "a number"),
    bool: (_parse_bool, "1 or 0, yes or no, on or off"),
    str: (_parse_text, "text"),
    str | int: (_parse_text_or_int, "a string or an integer"),
    list[str]: (_parse_list, "a list"),
}
