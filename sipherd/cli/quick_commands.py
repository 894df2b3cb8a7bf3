"""The subcommands that must start quickly because scripts wait for them, such as `sipherd run`,
`stop`, `health`, `pid` and `ctl`.
"""

from __future__ import annotations

import gc
import json
import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NoReturn

from proxy.errors import ConfigError, ExitStatus, SipherdError
from workers.settings.toml_file import parse_config_toml, read_config_text, runtime_dir
from workers.supervisor.upgrade_environment import UPGRADE_STATE_FD_ENV_VAR
from workers.system.priority import raise_priority
from workers.system.terminal_json import terminal_safe_json

DEFAULT_CONFIG_FILES: Final = (Path("conf/sipherd.toml"), Path("/etc/sipherd/sipherd.toml"))
DEFAULT_CONFIG_PATH: Final = next(filter(os.path.exists, DEFAULT_CONFIG_FILES), DEFAULT_CONFIG_FILES[-1])


def run(config: Path) -> NoReturn:
    """Run the server in the foreground. Never return: the process exits when the server stops."""
    if UPGRADE_STATE_FD_ENV_VAR not in os.environ:
        _check_toml_syntax(config.absolute())
        raise_priority()  # also during imports, because phones are waiting
    gc.disable()  # everything allocated before the first fork is permanent
    from workers.start import run as run_server

    os._exit(run_server(config))  # skip interpreter teardown, so that the exit is immediate


def _check_toml_syntax(file: Path) -> None:
    """Raise ConfigError if the configuration file is not valid TOML.

    This runs before the slow imports, so that a start with a broken file fails at once. The delay
    matters because another cluster node may postpone its own restart until this start has succeeded
    or failed.
    """
    try:
        parse_config_toml(file, read_config_text(file))
    except ConfigError as error:
        error.exit_status = ExitStatus.BAD_CONFIGURATION
        raise


def stop(config: Path) -> int:
    """Stop the server and wait until it has exited."""
    from workers.control.stop import stop_server

    stop_server(runtime_dir(config))
    return 0


def reload(config: Path) -> int:
    """Reload the server's configuration and policy, and print the outcome."""
    from workers.control import client
    from workers.control.reload import reload_server

    outcome = reload_server(runtime_dir(config))
    if outcome.refused:
        print(*outcome.refused, "Nothing has changed.", sep="\n", file=sys.stderr)
        return ExitStatus.FAILED
    changed = outcome.changed.replace(",", ", ")
    print(f"reloaded, changed: {changed}")
    with suppress(SipherdError):  # the reload has succeeded, whatever happens to this command
        response = client.send_command(runtime_dir(config), "warnings", {})
        for warning in response.get("result", {}).get("Warnings", ()):
            print(f"warning: {warning}.", file=sys.stderr)
    return 0


def print_health(config: Path, watch: bool = False, tag: str | None = None, priority: bool = False) -> int:
    """Print the server's health as one line, and return its `HealthStatus` as the exit status.

    With `watch`, print a line prefixed with the status code whenever the code changes. With `priority`, the VRRP
    priority follows the code.
    """
    from workers.control.health import HealthStatus, check_health, watch_health

    try:
        directory = runtime_dir(config)
    except ConfigError as error:
        print(*error.errors, sep="\n", file=sys.stderr)
        return HealthStatus.UNKNOWN
    for report in watch_health(directory, tag, priority) if watch else ():
        numbers = f"{report.status} {report.priority}" if priority else f"{report.status}"
        # flush immediately: a script may be waiting
        sys.stdout.write(f"{numbers} {report.reason}\n")
        sys.stdout.flush()
    report = check_health(directory)
    print(report.reason)
    return report.status


def print_supervisor_pid(config: Path) -> int:
    """Print the supervisor's PID, the target for signals."""
    from workers.tables.runtime_dir import supervisor_pid

    directory = runtime_dir(config)
    owner = supervisor_pid(directory)
    if not owner:
        print(f"sipherd: no server is running in {directory}.", file=sys.stderr)
        return ExitStatus.NOT_RUNNING
    print(owner)
    return 0


def run_control_command(config: Path, method: str, params: list[str]) -> int:
    """Send a control command and print the result: tables on a terminal, otherwise JSON."""
    if method == "help":
        return _print_ctl_help(" ".join(params).removeprefix("mi_cmd="))
    from workers.control.client import send_command

    try:
        directory = runtime_dir(config)
    except ConfigError as error:
        error.exit_status = ExitStatus.BAD_CONFIGURATION
        raise
    response = send_command(directory, method, parse_params(params))
    if "error" in response:
        _print_error(response["error"])
        return ExitStatus.FAILED
    if os.isatty(1):
        from sipherd.cli.readable_values import humanize_command_result, label_phone_states, wrap_list_item

        result = humanize_command_result(response["result"])
        columns = os.get_terminal_size(1).columns or DEFAULT_TERMINAL_WIDTH
        if method in _UL_DUMP_COMMANDS:
            result = fit_rows_to_width(flatten_ul_dump(result), columns)
        elif method == "phone_list":
            result = label_phone_states(result)
            result["Phones"] = fit_rows_to_width(result["Phones"], columns - len(_INDENT))
        elif method == "warnings":
            # Nested lists are printed line by line.
            width = columns - len(_INDENT)
            result["Warnings"] = [wrap_list_item(text, width) for text in result["Warnings"]]
        print(*format_result_lines(result), sep="\n")
    else:
        print(_format_indented_json(response["result"]))
    warn_of_pending_nodes(response)
    return 0


def warn_of_pending_nodes(response: dict[str, Any]) -> None:
    """Print on which nodes of the cluster a command's change is not known to be in effect."""
    for reason in response.get("pending", ()):
        print(f"sipherd: warning: not in effect on every node: {_format_table_cell(reason)}.", file=sys.stderr)


def _print_ctl_help(subject: str) -> int:
    """Print help on control commands and statistics; works without a running server."""
    from workers.control.commands import command_help
    from workers.control.commands.command import CommandError

    try:
        texts = command_help(subject)
    except CommandError as error:
        _print_error({"code": error.code, "message": str(error), "data": error.advice})
        return ExitStatus.FAILED
    if os.isatty(1):
        format_lines = format_help_lines if subject else format_help_by_topic
        print(*format_lines(texts, os.get_terminal_size(1).columns or DEFAULT_TERMINAL_WIDTH), sep="\n")
    else:
        print(_format_indented_json(texts))
    return 0


def format_help_by_topic(help_text_by_command: dict[str, str], width: int) -> Iterator[str]:
    """Yield lines that list the commands under their topics, wrapped to `width`."""
    from workers.control.commands import commands_by_topic

    for number, (topic, names) in enumerate(commands_by_topic().items()):
        if number:
            yield ""
        yield f"{topic}:"
        yield from format_help_lines({_COLUMN_GAP + name: help_text_by_command[name] for name in names}, width)


def format_help_lines(texts: dict[str, str], width: int) -> Iterator[str]:
    """Yield lines that show each text next to its name, wrapped to `width`."""
    from textwrap import wrap

    margin = max(map(len, texts)) + len(_COLUMN_GAP)
    for name, text in texts.items():
        for line in wrap(text, max(width - margin, DEFAULT_TERMINAL_WIDTH // 4), break_long_words=False):
            yield f"{name:{margin}}{line}"
            name = ""


def _print_error(error: dict[str, Any]) -> None:
    if os.isatty(2):
        hint = error.get("data", "")
        print(f"sipherd: {str(error['message']).removesuffix('.')}. {hint}", file=sys.stderr)
    else:
        text = json.dumps({"error": error}, ensure_ascii=not _is_stdout_utf8())
        print(terminal_safe_json(text.encode()).decode(), file=sys.stderr)


def _format_indented_json(value: Any) -> str:
    """Format a value as indented JSON, escaping non-ASCII unless stdout is UTF-8."""
    if not _is_stdout_utf8():
        return json.dumps(value, indent=2)
    import orjson  # 20 times faster for thousands of gateways

    return terminal_safe_json(orjson.dumps(value, option=orjson.OPT_INDENT_2)).decode()


def _is_stdout_utf8() -> bool:
    return sys.stdout.encoding == "utf-8"


_KEY_VALUE_PARAM_PATTERN = re.compile(r"([A-Za-z_][A-Za-z0-9_]*)=(.*)", re.DOTALL)


def parse_params(arguments: list[str]) -> list[Any] | dict[str, Any]:
    """Parse command parameters: `key=value` words into a dict, positional values into a list."""
    matches = [_KEY_VALUE_PARAM_PATTERN.fullmatch(word) for word in arguments]
    if not all(matches):
        return [_parse_param_value(word) for word in arguments]
    params: dict[str, Any] = {}
    for match in matches:
        assert match is not None
        key, value = match[1], _parse_param_value(match[2])
        if key in params:
            previous = params[key]
            params[key] = [*previous, value] if isinstance(previous, list) else [previous, value]
        else:
            params[key] = value
    return params


def _parse_param_value(text: str) -> Any:
    """Parse a word as a JSON list or object if it is one; otherwise return it unchanged."""
    if text[:1] in {"[", "{"}:
        try:
            return json.loads(text)
        except ValueError:
            return text
    return text


_UL_DUMP_COMMANDS: Final = ("ul_dump", "usrloc:dump")
DEFAULT_TERMINAL_WIDTH: Final = 80  # fallback if the terminal reports no width
_ELLIPSIS: Final = ".."
TableRows = list[dict[str, Any]]


def flatten_ul_dump(dump: dict[str, Any]) -> TableRows:
    """Flatten a `ul_dump` result into one row per contact; `ul_show_contact` has the details."""
    return [
        {
            "AOR": phone["AOR"],
            "Contact": str(item.get("Received") or item["Contact"])
            .rpartition("@")[2]
            .removeprefix("sip:")
            .partition(";")[0],
            "Expires": item["Expires"],
            "User-agent": item["User-agent"],
        }
        if item
        else {"AOR": phone["AOR"]}
        for domain in dump["Domains"]
        for phone in domain["AORs"]
        for item in phone.get("Contacts", [{}])
    ]


def fit_rows_to_width(rows: TableRows, width: int) -> TableRows:
    """Truncate the widest columns of `rows` until a line fits into `width`."""
    names = list(rows[0]) if rows else []
    sizes = {name: max(len(_format_table_cell(item[name])) for item in (*rows, {name: name})) for name in names}
    while sum(sizes.values()) + len(_COLUMN_GAP) * (len(names) - 1) > width > len(_ELLIPSIS) * len(names):
        sizes[max(names, key=lambda name: sizes[name])] -= 1
    return [{name: _truncate(item[name], sizes[name]) for name in names} for item in rows]


def _truncate(value: Any, size: int) -> Any:
    text = _format_table_cell(value)
    return value if len(text) <= size else text[: size - len(_ELLIPSIS)] + _ELLIPSIS


_NUMERIC_TYPES: Final = (int, float, type(None))
_COLUMN_GAP: Final = "  "
_INDENT: Final = "    "
_EMPTY_CELL: Final = "-"


def format_result_lines(value: Any, indent: str = "") -> Iterator[str]:
    """Yield the terminal output lines for a JSON command result."""
    if value in ({}, []):
        yield f"{indent}none"
    elif isinstance(value, dict):
        yield from _format_field_lines(value, indent)
    elif not isinstance(value, list):
        yield indent + _format_table_cell(value)
    elif not all(isinstance(item, dict) for item in value):
        for item in value:
            yield from format_result_lines(item, indent)
    elif all(_is_single_line(cell) for item in value for cell in item.values()):
        names = list(dict.fromkeys(name for item in value for name in item))
        rows = [[item.get(name) for name in names] for item in value]
        yield from _format_table_lines([names, *rows], indent)
    else:
        for number, item in enumerate(value):
            if number:
                yield ""
            yield from _format_field_lines(item, indent)


def _format_field_lines(fields: dict[str, Any], indent: str) -> Iterator[str]:
    """Yield the lines for a dict: single-line values as two columns, then each nested value below its name."""
    single_line_fields = [(name, value) for name, value in fields.items() if _is_single_line(value)]
    width = max((len(_format_table_cell(name)) for name, _ in single_line_fields), default=0)
    for name, value in single_line_fields:
        label = _format_table_cell(name).ljust(width)
        yield f"{indent}{label}{_COLUMN_GAP}{_format_table_cell(value)}"
    for name, value in fields.items():
        if len(fields) == 1 and not single_line_fields:
            yield from format_result_lines(value, indent)
        elif not _is_single_line(value):
            yield f"{indent}{_format_table_cell(name)}:"
            yield from format_result_lines(value, indent + _INDENT)


def _is_single_line(value: Any) -> bool:
    """Return True if a value can be printed on a single line."""
    if isinstance(value, list):
        return not any(isinstance(item, dict | list) for item in value)
    return not isinstance(value, dict) or not value


def _format_table_lines(rows: list[list[Any]], indent: str) -> Iterator[str]:
    """Yield aligned table lines; below the header, numbers are right-aligned and text left."""
    columns = []
    for cells in zip(*rows, strict=True):
        texts = [_format_table_cell(item) for item in cells]
        width = max(map(len, texts))
        is_number = all(type(item) in _NUMERIC_TYPES for item in cells[1:])
        columns.append([item.rjust(width) if is_number else item.ljust(width) for item in texts])
    for line in zip(*columns, strict=True):
        yield (indent + _COLUMN_GAP.join(line)).rstrip()


def _format_table_cell(value: Any) -> str:
    """Format a value as one line, with terminal control characters escaped."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list | dict):
        return ", ".join(map(_format_table_cell, value)) or _EMPTY_CELL
    text = _EMPTY_CELL if value is None or value == "" else str(value)
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
