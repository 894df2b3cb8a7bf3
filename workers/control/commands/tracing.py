"""Trace commands of the OpenSIPS tracer module, for opensips-cli and the control panel."""

from __future__ import annotations

import ipaddress
import time
from collections.abc import Callable
from typing import Any, Final

import orjson

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.limits import bounds
from proxy.tracing.traces import CONFIG_FILE_TRACE_NAME, STATUS_PAGE_AS_TRACE_DESTINATION, Trace, decode_traces
from workers.control.commands.command import INVALID_PARAMS, CommandError, CommandGroup
from workers.control.commands.declaration import Scope, command
from workers.settings.tracing import normalize_hep_collector
from workers.system.wakeups import signal_eventfd

_TRACE_FILTER_NAMES: Final = ("caller", "callee", "ip")
# the tracer polls ten times a second; this allows for a busy machine
_TRACER_TIMEOUT_S: Final = 10.0
_BAD_VALUE_ERROR_CODE: Final = 400  # OpenSIPS error codes
_TRACE_COMMAND_ERROR_CODE: Final = 500
_MAX_PARAMETER_VALUE_LENGTH: Final = 256


class TraceCommands(CommandGroup):
    """Management commands that start, stop and list SIP message traces."""

    @command(
        changes=True,
        scope=Scope.THIS_NODE,
        parameters={
            "id": "A name for the trace.",
            "uri": 'The HEP collector, as hep:IP:PORT with an optional ;transport=tcp, or "page".',
            "filter": "Conditions, each as caller=USER, callee=USER or ip=IP.",
        },
    )
    def trace_start(self, id: str, uri: str, filter: list[str] | None = None) -> str:
        """Start a SIP trace to hep:IP:PORT, or to the console with `page`. `filter` is
        caller=USER, callee=USER or ip=IP.
        """
        new_trace = {
            "name": _check_length("id", id),
            "collector": _parse_collector_uri(uri),
            **_parse_filters(filter or []),
        }
        traces = self._traces()
        if id in {CONFIG_FILE_TRACE_NAME, *(trace.name for trace in traces)}:
            raise CommandError(_TRACE_COMMAND_ERROR_CODE, "Bad parameter value", "This id is in use.")
        if len(traces) >= bounds.MAX_CONCURRENT_SIP_TRACES:
            raise CommandError(
                _TRACE_COMMAND_ERROR_CODE, f"The limit of {len(traces)} traces is reached: stop one with trace_stop"
            )
        ends_at = int(time.time()) + self._process_context.config.trace.longest_seconds
        self._send_to_tracer({"begin": {**new_trace, "ends_at": ends_at}}, lambda: self._find_trace(id) is not None)
        return "OK"

    @command(changes=True, scope=Scope.THIS_NODE, parameters={"id": "The name of the trace."})
    def trace_stop(self, id: str) -> str:
        """Stop a trace that was started with trace_start."""
        trace = self._find_trace(id)
        if trace is None or not trace.ends_at:
            raise CommandError(_BAD_VALUE_ERROR_CODE, "Bad parameter value", "`trace` lists the traces.")
        self._send_to_tracer({"end": id}, lambda: self._find_trace(id) is None)
        return "OK"

    @command(
        changes="mode",
        scope=Scope.THIS_NODE,
        opensips4_name="tracer:trace",
        parameters={"id": "Only this trace.", "mode": "on or off."},
        fields={
            "global": "Whether tracing to [trace] hep is on.",
            "name": "The name of a trace.",
            "type": "Always HEP.",
            "uri": "Its collector.",
            "state": "on or off; dynamic if trace_start has started it.",
            "seconds left": "The time until a dynamic trace stops by itself.",
            "filters": "Its conditions.",
        },
    )
    def trace(self, id: str = "", mode: str = "") -> Any:
        """List all traces or one. `mode=off` pauses tracing to `[trace] hep`, and `mode=on` resumes it."""
        if not mode:
            return self._list_traces(id)
        hep_address = self._process_context.config.trace.hep
        if mode.lower() not in {"on", "off"} or id not in {"", CONFIG_FILE_TRACE_NAME}:
            raise CommandError(_TRACE_COMMAND_ERROR_CODE, "Bad parameter value", "trace mode should be 'on' or 'off'")
        if hep_address is None:
            raise CommandError(_TRACE_COMMAND_ERROR_CODE, "[trace] hep is not set", "`trace_start` starts a trace.")
        is_on = mode.lower() == "on"
        self._send_to_tracer({"on": is_on}, lambda: (self._find_trace(CONFIG_FILE_TRACE_NAME) is not None) == is_on)
        return "OK"

    def _list_traces(self, name: str) -> dict[str, Any]:
        traces = {trace.name: _format_trace(trace) for trace in self._traces()}
        is_on = CONFIG_FILE_TRACE_NAME in traces
        hep_address = self._process_context.config.trace.hep
        if hep_address is not None and not is_on:
            traces[CONFIG_FILE_TRACE_NAME] = _format_trace(Trace(0, CONFIG_FILE_TRACE_NAME, hep_address)) | {
                "state": "off"
            }
        if not name:
            state = "on" if is_on else "off"
            return {"global": state, "trace destinations": [*traces.values()]}
        if name not in traces:
            raise CommandError(_BAD_VALUE_ERROR_CODE, "Bad trace id value", "`trace` lists the traces.")
        return {"trace destinations": [traces[name]]}

    def _traces(self) -> list[Trace]:
        return decode_traces(self._process_context.tables.traces.read())

    def _find_trace(self, name: str) -> Trace | None:
        return next((trace for trace in self._traces() if trace.name == name), None)

    def _send_to_tracer(self, tracer_command: dict[str, Any], is_done: Callable[[], bool]) -> None:
        """Send a command to the tracer process and wait until it has taken effect.

        The tracer passes the change on to the workers. `is_done` is polled to detect completion;
        CommandError is raised on timeout.
        """
        ring = self._process_context.tables.tracer_inbox
        is_queued = ring.push(LISTENER_ID_FOR_IPC_MESSAGES, b"", 0, orjson.dumps(tracer_command))
        signal_eventfd(self._process_context.wakeup_fd)
        if not is_queued or not self._poll_until(lambda: is_done() or None, _TRACER_TIMEOUT_S):
            raise CommandError(_TRACE_COMMAND_ERROR_CODE, "The tracer is busy: try again")


def _format_trace(trace: Trace) -> dict[str, Any]:
    """Format a trace as OpenSIPS lists it."""
    fields = {"name": trace.name, "type": "HEP", "uri": trace.collector}
    if not trace.ends_at:
        return {**fields, "state": "on"}
    filters = [{name: value} for name in _TRACE_FILTER_NAMES if (value := getattr(trace, name))]
    remaining_s = max(0, trace.ends_at - int(time.time()))
    return {**fields, "state": "dynamic", "seconds left": remaining_s, "filters": filters}


def _check_length(name: str, value: str) -> str:
    if not 0 < len(value) <= _MAX_PARAMETER_VALUE_LENGTH:
        raise CommandError(INVALID_PARAMS, f"Invalid params: {name} is empty or too long")
    return value


def _parse_collector_uri(uri: str) -> str:
    """Parse a trace destination such as hep:192.0.2.70:9060;transport=tcp;version=3."""
    if uri == STATUS_PAGE_AS_TRACE_DESTINATION:
        return STATUS_PAGE_AS_TRACE_DESTINATION
    scheme, _, rest = uri.partition(":")
    address, *params = rest.split(";")
    options = dict(param.strip().lower().partition("=")[::2] for param in params)
    try:
        if scheme.lower() != "hep" or options.get("version", "3") != "3":
            raise ValueError("must have the form hep:192.0.2.70:9060;transport=tcp and use HEP version 3")
        return normalize_hep_collector(f"{options.get('transport', 'udp')}:{address}")
    except ValueError as error:
        raise CommandError(INVALID_PARAMS, f"Invalid params: uri {error}") from None


def _parse_filters(filters: list[str]) -> dict[str, str]:
    """Parse name=value trace filters, skipping the empty ones that the control panel sends."""
    values: dict[str, str] = {}
    for item in filters:
        name, _, value = item.partition("=")
        name = name.strip().lower()
        if name not in _TRACE_FILTER_NAMES:
            raise CommandError(INVALID_PARAMS, f"Invalid params: filter takes {', '.join(_TRACE_FILTER_NAMES)}")
        if value:
            values[name] = _parse_ip_filter(value) if name == "ip" else _parse_party_filter(name, value)
    return values


def _parse_ip_filter(value: str) -> str:
    """Normalize an IP address for a filter, dropping a zone (%eth0), which workers reject."""
    try:
        return str(ipaddress.ip_address(value.strip("[]"))).partition("%")[0]
    except ValueError:
        raise CommandError(INVALID_PARAMS, "Invalid params: filter ip is not an IP address") from None


def _parse_party_filter(name: str, value: str) -> str:
    """Parse a caller or callee filter: a number, a user, user@domain or a URI."""
    scheme, colon, rest = value.partition(":")
    user = rest if colon and scheme.lower() in {"sip", "sips", "tel"} else value
    user_part = user.partition(";")[0]
    _check_length(name, user_part.partition("@")[0].removeprefix("+"))
    return _check_length(name, user_part)
