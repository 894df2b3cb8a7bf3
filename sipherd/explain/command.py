"""Runs `sipherd explain`: reads its files, becomes the server's user, simulates, and prints."""

from __future__ import annotations

import codecs
import io
import linecache
import os
import pwd
import re
import sys
from collections.abc import Iterable
from contextlib import ExitStack, redirect_stdout, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import orjson

from proxy.errors import ConfigError, ExitStatus, SipherdError
from sipherd.explain.call_report import build_call_report, format_call_report
from sipherd.explain.calls import build_call
from sipherd.explain.replay import Replay, format_replay_report, without_load_and_outages
from sipherd.explain.sandbox import Sandbox, open_sandbox
from sipherd.explain.simulation import simulate_call
from sipherd.explain.snapshot import NodeSnapshot, take_snapshot
from sipherd.explain.watchdog import watch_calls
from workers.policy.lint.errors import lint_script
from workers.policy.policy_code import PolicyCode, compile_policy
from workers.policy.policy_script import compile_script
from workers.policy.service_access import list_service_files
from workers.runtime.revision import ConfigRevision
from workers.settings.file import load_config
from workers.settings.secret_values import NeededSecrets
from workers.settings.toml_file import runtime_dir
from workers.system.iso_times import find_time_zone_error, parse_iso_time
from workers.system.progress import report_progress
from workers.system.terminal_json import terminal_safe_json
from workers.tables.runtime_dir import CONTROL_SOCKET

_HEADER_PATTERN: Final = re.compile(r"[\w.-]+ *:[^\r\n]*")

_UNTRACED_SERVICE_MODULES = ("base", "handlers", "user_settings")  # they decide nothing about the route


@dataclass(frozen=True)
class ExplainOptions:
    """The command line's arguments."""

    config: Path
    number: str
    caller: str
    gateway: str
    source: str
    headers: list[str]
    when: str
    policy: Path | None
    replay: list[str]
    encoding: str | None
    allow: list[str]
    json: bool

    def find_usage_error(self) -> str:
        """Return what is wrong with this combination of arguments; empty if nothing is."""
        origin = self.caller or self.gateway or self.source
        if self.replay and (self.number or origin or self.headers or self.when):
            return "--replay takes no NUMBER, --from, --gateway, --source, --header or --time"
        if not self.replay and not (self.number and origin):
            return "give a NUMBER with --from, --gateway or --source, or give --replay"
        if not all(map(_HEADER_PATTERN.fullmatch, self.headers)):
            return "--header needs the form 'Name: value'"
        try:
            codecs.lookup(self.encoding or "utf-8")
            if self.when:
                moment = parse_iso_time(self.when)
                moment.timestamp()
                if moment.tzinfo is None:
                    return find_time_zone_error()
        except LookupError:
            return f"unknown encoding {self.encoding}"
        except ValueError:
            return "--time needs the form 2030-12-24T18:00"
        return ""


def run_explain(options: ExplainOptions) -> int:
    """Explain a call or replay CDRs, and return the exit status."""
    with redirect_stdout(sys.stderr):  # a policy may print
        report = _replay(options) if options.replay else _explain_call(options)
    if options.json:
        print(terminal_safe_json(orjson.dumps(report, option=orjson.OPT_INDENT_2)).decode())
    else:
        _print_lines(format_replay_report(report) if options.replay else format_call_report(report))
    has_passed = report["passed"] if options.replay else report["result"] not in ("error", "undetermined")
    return 0 if has_passed else ExitStatus.FAILED


def _print_lines(lines: Iterable[str]) -> None:
    encoding = sys.stdout.encoding or "utf-8"
    for line in lines:  # with text from the network
        text = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in line)
        print(text.encode(encoding, "backslashreplace").decode(encoding))


def _explain_call(options: ExplainOptions) -> dict[str, Any]:
    edited = None if options.policy is None else _load_edited_revision(options)
    snapshot = _take_snapshot_as_server_user(options.config)
    revision = snapshot.memory.revision if edited is None else _with_running_storage(edited, snapshot)
    sources = _read_sources(revision)
    if edited is None and not _is_policy_unchanged(revision):
        print("sipherd: the policy has been edited. This explains the running one; see --policy.", file=sys.stderr)
        sources = {file: [] for file in sources}
    with open_sandbox(snapshot, revision, options.allow) as sandbox:
        _reject_lint_errors(sandbox, revision, snapshot)
        call = build_call(sandbox, options.number, options.caller, options.gateway, options.source)
        unix_time = parse_iso_time(options.when).timestamp() if options.when else None
        call = call._replace(headers=tuple(options.headers), unix_time=unix_time)
        with watch_calls():
            return build_call_report(call, simulate_call(sandbox, call, traced_files=sources), sources)


def _replay(options: ExplainOptions) -> dict[str, Any]:
    edited = _load_edited_revision(options)
    with ExitStack() as stack:
        files = {name: stack.enter_context(open(os.dup(0) if name == "-" else name, "rb")) for name in options.replay}
        snapshot = without_load_and_outages(_take_snapshot_as_server_user(options.config))
        revisions = snapshot.memory.revision, _with_running_storage(edited, snapshot)
        current, new = (stack.enter_context(open_sandbox(snapshot, each, options.allow)) for each in revisions)
        _reject_lint_errors(new, revisions[1], snapshot)
        replay = Replay(current, new)
        restart_watchdog = stack.enter_context(watch_calls())
        for name, file in files.items():
            for _ in replay.replay_file(name, file, options.encoding):
                restart_watchdog()
                _report_replay(replay, file)
    report = replay.report()
    for problem in report["problems"]:
        print(f"{problem}.", file=sys.stderr)
    return report


def _report_replay(replay: Replay, file: io.BufferedReader) -> None:
    position, size = (file.tell(), os.fstat(file.fileno()).st_size) if file.seekable() else (0, 0)
    counts = f"{replay.calls:,} calls, {replay.differences.calls:,} different"
    if position < size:
        report_progress(f"{counts}, byte", position, size)
    else:
        report_progress(counts)


def _load_edited_revision(options: ExplainOptions) -> ConfigRevision:
    """Return the settings in the configuration file, with the policy of `--policy` or else their own."""
    config = load_config(options.config, NeededSecrets.NONE)
    script = (options.policy or config.routing.script).absolute()
    if not script.is_file():
        raise SipherdError(f"the policy {script} is not a file")
    routing = config.routing.model_copy(update={"script": script})
    revision = ConfigRevision(config.model_copy(update={"routing": routing}), compile_script(script))
    _read_sources(revision)  # caches them, because the server's user may be unable to read them
    return revision


def _with_running_storage(edited: ConfigRevision, snapshot: NodeSnapshot) -> ConfigRevision:
    """Return a revision with the server's databases, whose URLs may be in variables that only the service has."""
    config = edited.config.model_copy(update={"storage": snapshot.memory.revision.config.storage})
    return ConfigRevision(config, edited.policy_bytecode)


def _reject_lint_errors(sandbox: Sandbox, revision: ConfigRevision, snapshot: NodeSnapshot) -> None:
    """Raise the ConfigError with which a reload would reject a changed policy."""
    code, config = revision.policy_bytecode, revision.config
    is_running = PolicyCode.decode(code) == PolicyCode.decode(snapshot.memory.revision.policy_bytecode)
    if is_running or not _is_policy_unchanged(revision):  # the lint reads the files again
        return
    if errors := lint_script(code, sandbox.policy_script, config.routing.script, config):
        raise ConfigError(errors)


def _read_sources(revision: ConfigRevision) -> dict[str, list[str]]:
    code = PolicyCode.decode(revision.policy_bytecode)
    files = [code.script.co_filename, *(file for file, _ in code.modules.values())]
    if code.uses_service:
        files += [str(file) for file in list_service_files() if file.stem not in _UNTRACED_SERVICE_MODULES]
    return {file: linecache.getlines(file) for file in files}


def _is_policy_unchanged(revision: ConfigRevision) -> bool:
    try:
        return compile_policy(revision.config.routing.script) == PolicyCode.decode(revision.policy_bytecode)
    except ConfigError:
        return False


def _take_snapshot_as_server_user(config: Path) -> NodeSnapshot:
    """Give up root's privileges, because the snapshot contains code from the server, and take it."""
    directory = runtime_dir(config)
    paths = (directory, directory / CONTROL_SOCKET) if os.geteuid() == 0 else ()
    if owner := next((path.stat() for path in paths if path.exists() and path.stat().st_uid), None):
        os.setgroups([])
        with suppress(KeyError):  # a container's user may have no name
            os.initgroups(pwd.getpwuid(owner.st_uid).pw_name, owner.st_gid)
        os.setgid(owner.st_gid)
        os.setuid(owner.st_uid)
    return take_snapshot(directory)
