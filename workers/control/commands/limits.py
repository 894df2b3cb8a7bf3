"""Rate limit and flood protection commands: the OpenSIPS `rl_*` and `pike_*` commands."""

from __future__ import annotations

import fnmatch
from typing import Any

from proxy.limits import algorithms
from proxy.limits.pid_controller import PidGains
from proxy.limits.source_keys import format_source_key, parse_source_key
from proxy.shm import rate_limit_admin
from workers.control.commands.command import (
    INVALID_PARAMS,
    NOT_FOUND,
    CommandError,
    CommandGroup,
    bytes_to_json_safe_str,
)
from workers.control.commands.declaration import Scope, command
from workers.runtime.bans import create_ban_manager
from workers.runtime.child import ChildProcessContext
from workers.system.clocks import monotonic_ms

_MAX_PID_CONTROLLER_GAIN = 1e6


class LimitCommands(CommandGroup):
    """Management commands for named rate limits, which OpenSIPS calls pipes, and for banned source addresses."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        super().__init__(process_context)
        self._pipes = process_context.tables.rate_limits
        self._source_bans = process_context.tables.flood_sources

    @command(
        changes=False,
        parameters={
            "filter": "List only the pipes whose names match this shell pattern.",
            "filter_out": "Leave out the pipes whose names match this shell pattern.",
        },
        fields={
            "id": "The name of the rate limit.",
            "algorithm": "Its algorithm.",
            "limit": "Its limit.",
            "counter": "The requests that it has admitted in the present interval.",
            "drop_rate": "The highest drop rate that any pipe has at present.",
        },
    )
    def rl_list(self, pipe: str = "", filter: str = "", filter_out: str = "") -> dict[str, Any]:
        """List the rate limit pipes: all, one, or those that match `filter` or do not match
        `filter_out` (patterns such as trunk*).
        """
        pipes = rate_limit_admin.list_pipes(self._pipes, monotonic_ms())
        drop_rate = max((item.drop_rate for item in pipes), default=0) / 100
        if pipe:
            dump = rate_limit_admin.dump_rate_limiter(self._pipes, _encode_pipe_name(pipe), monotonic_ms())
            if dump is None:
                raise CommandError(NOT_FOUND, "Pipe Not Found")
            return {"Pipe": _format_pipe(dump.snapshot), "drop_rate": drop_rate}
        selected = [
            item
            for item in pipes
            if (not filter or fnmatch.fnmatchcase(bytes_to_json_safe_str(item.name), filter))
            and (not filter_out or not fnmatch.fnmatchcase(bytes_to_json_safe_str(item.name), filter_out))
        ]
        return {"Pipes": [_format_pipe(item) for item in selected], "drop_rate": drop_rate}

    @command(
        changes=False,
        fields={
            "Pipe": "The name of the rate limit.",
            "Algorithm": "Its algorithm.",
            "Counter": "The requests that this node has admitted in the present interval.",
            "MachineID": "The ID of another node.",
            "NodeCounter": "The requests that that node has admitted.",
            "Total": "The sum over all nodes.",
            "Index": "For the SBT algorithm: the position of a bucket in the sliding window.",
            "Count": "The requests in that bucket.",
            "Window Size": "The number of buckets.",
            "Bucket Total": "The requests in all buckets.",
            "Status": "Always OK.",
        },
    )
    def rl_dump_pipe(self, pipe: str) -> dict[str, Any]:
        """Show a pipe with its sliding window and the counters of the other nodes."""
        dump = rate_limit_admin.dump_rate_limiter(self._pipes, _encode_pipe_name(pipe), monotonic_ms())
        if dump is None:
            raise CommandError(NOT_FOUND, "Pipe Not Found")
        result: dict[str, Any] = {}
        if dump.snapshot.algorithm == algorithms.ALGORITHM_SLOT_BASED_TAILDROP:
            result["Window"] = {
                "Buckets": [{"Index": index, "Count": n} for index, n in enumerate(dump.request_counts_by_time_slot)],
                "Status": "OK",
                "Window Size": len(dump.request_counts_by_time_slot),
                "Bucket Total": sum(dump.request_counts_by_time_slot),
            }
        nodes = [{"MachineID": node, "NodeCounter": n} for node, n in sorted(dump.counts_by_peer.items())]
        return {
            **result,
            "Pipe": bytes_to_json_safe_str(dump.snapshot.name),
            "Algorithm": algorithms.ALGORITHM_NAMES[dump.snapshot.algorithm],
            "Counter": dump.snapshot.admitted_count,
            "Replication Nodes": nodes,
            "Total": dump.snapshot.admitted_count + sum(dump.counts_by_peer.values()),
        }

    @command(changes=True, scope=Scope.EVERY_NODE, is_removal=True)
    def rl_reset_pipe(self, pipe: str) -> str:
        """Reset a pipe's counter to zero."""
        if not rate_limit_admin.reset_rate_limiter(self._pipes, _encode_pipe_name(pipe)):
            raise CommandError(NOT_FOUND, "Pipe Not Found")
        return "OK"

    @command(
        changes=True,
        scope=Scope.EVERY_NODE,
        lasts_per=(),
        is_fast=True,
        parameters={
            "ki": "The integral gain.",
            "kp": "The proportional gain.",
            "kd": "The derivative gain.",
        },
    )
    def rl_set_pid(self, ki: str, kp: str, kd: str) -> str:
        """Set the PID controller gains of FEEDBACK pipes until the next restart."""
        try:
            gains = PidGains(float(ki), float(kp), float(kd))
        except ValueError:
            raise CommandError(INVALID_PARAMS, "Invalid params: gains must be numbers") from None
        if not all(-_MAX_PID_CONTROLLER_GAIN <= gain <= _MAX_PID_CONTROLLER_GAIN for gain in gains):
            raise CommandError(INVALID_PARAMS, "Invalid params: gains are too large")
        rate_limit_admin.set_pid_controller_gains(self._pipes, gains)
        return "OK"

    @command(
        changes=False,
        is_fast=True,
        fields={
            "ki": "The integral gain.",
            "kp": "The proportional gain.",
            "kd": "The derivative gain.",
        },
    )
    def rl_get_pid(self) -> dict[str, float]:
        """Show the PID controller gains of FEEDBACK pipes."""
        return rate_limit_admin.get_pid_controller_gains(self._pipes)._asdict()

    @command(changes=False, fields={"IPs": "The banned addresses."})
    def pike_list(self) -> dict[str, list[str]]:
        """List the banned source addresses."""
        banned = [] if self._source_bans is None else self._source_bans.list_bans(monotonic_ms())
        return {"IPs": [format_source_key(source) for source, _ in sorted(banned)]}

    @command(
        changes=True,
        scope=Scope.EVERY_NODE,
        is_removal=True,
        is_fast=True,
        parameters={"ip": "The address, as pike_list shows it."},
    )
    def pike_rm(self, ip: str) -> str:
        """Unban a source address. A ban by the policy or for wrong passwords is lifted on all nodes."""
        try:
            source = parse_source_key(ip)
        except ValueError:
            raise CommandError(INVALID_PARAMS, "Bad IP") from None
        bans = create_ban_manager(self._process_context)
        if bans is None or not bans.unban(source):
            raise CommandError(NOT_FOUND, "Match not found")
        return "OK"


def _encode_pipe_name(pipe: str) -> bytes:
    """Encode a pipe name as policies store it, preserving bytes that are not UTF-8."""
    return pipe.encode("utf-8", "surrogateescape")


def _format_pipe(pipe: rate_limit_admin.RateLimiterSummary) -> dict[str, Any]:
    return {
        "id": bytes_to_json_safe_str(pipe.name),
        "algorithm": algorithms.ALGORITHM_NAMES[pipe.algorithm],
        "limit": pipe.limit,
        "counter": pipe.admitted_count,
    }
