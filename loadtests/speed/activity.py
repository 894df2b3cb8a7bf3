"""Measure the CPU time of the queries for an account's activity, with a full history and full tables.

    python -m loadtests.speed.activity [--events 4320000] [--phones 100000] [--calls 20000]

The default history is that of a day with 50 calls per second, and takes 1.7 GB of disk. A tenth of the users are in one
tenant. The files are in the page cache. The exit status is 1 if a query that a page needs takes over 100 ms.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report
from proxy.dialog.encoding.decoded import DialogRecord, encode_dialog_record
from proxy.registrar.binding import Binding, encode_bindings
from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.history_codec import add_answered_call_to_history
from workers.control.activity.events import list_account_events, list_call_events
from workers.control.activity.live_calls import find_live_call, list_live_calls
from workers.control.commands.dialog import DialogCommands
from workers.control.commands.history import HistoryCommands
from workers.runtime.history_erasure import erase_account
from workers.runtime.log_levels import SharedLogLevels
from workers.runtime.logs import Log, LoggerSettings
from workers.settings.file import load_config
from workers.tables.history_files import HistoryFiles, open_history
from workers.tables.runtime_dir import prepare_runtime_dir
from workers.tables.shared_files import open_shared_tables

_MAX_PAGE_QUERY_MS: Final = 100
_MEDIA: Final = (
    b'{"caller":{"packets":9000,"lost_percent":0.0,"jitter_ms":1,"mos":4.3},"callee":{"packets":9000,"mos":4.3}}'
)


def _name_user(index: int) -> bytes:
    return b"+49305%06d@%b" % (index, b"example.com" if index % 10 else b"acme.example")


def _name_call(index: int) -> bytes:
    return b"%032x@198.51.100.7" % (index * 0x9E3779B97F4A7C15)


def _create_context(args: argparse.Namespace, directory: Path) -> Any:
    (path := directory / "sipherd.toml").write_text(
        '[node]\ndomains = ["example.com", "acme.example"]\nruntime_dir = "var"\n[listen]\nudp = ["127.0.0.1:5060"]\n'
        f"[location]\ncapacity = {args.phones}\n[dialog]\nenabled = true\ncapacity = {args.calls}\n"
    )
    config, log = load_config(path), Log(LoggerSettings("activity", 0, False), SharedLogLevels("error"), bool)
    prepare_runtime_dir(config.node.runtime_dir)
    tables = open_shared_tables(config, log)
    unused = dict.fromkeys(("stream_tables", "clusterer_mailbox"))
    return SimpleNamespace(
        config=config, tables=tables, log=log, heartbeat=bool, process_table_row=2, secret=bytes(32), **unused
    )


def _fill_tables(context: Any, args: argparse.Namespace, now_ms: int) -> None:
    for index in range(args.phones):
        binding = Binding(b"sip:phone@192.168.1.2", _name_call(index))
        binding.expires_at, binding.received = now_ms // 1_000 + 3_600, b"198.51.100.7:%d" % (index % 50_000 + 1)
        context.tables.location.commit(_name_user(index), 0, encode_bindings([binding]), binding.expires_at, 1)
    for index in range(args.calls):
        record = DialogRecord(_name_call(index) + b"\0tag", created_ms=now_ms - index, state=4)
        record.caller_account, record.from_uri = _name_user(index), b"sip:" + _name_user(index)
        record.to_uri, record.caller.sdp = b"sip:+4989%07d@example.com" % index, bytes(700)
        context.tables.dialogs.commit(record.key, 0, encode_dialog_record(record), now_ms // 1_000 + 3_600, 1)


def _fill_history(context: Any, args: argparse.Namespace, now_ms: int) -> None:
    history = HistoryFiles(context.config, print, bool).open_for_writing(0.0)
    for index in range(args.events):
        user, number = _name_user(index * 7 % args.phones), b"+4989%07d" % (index * 13 % 10**7)
        texts = (user, number + b"@example.com", b"198.51.100.7:5060", _name_call(index), b"", b"", b"north", number)
        event = HistoryEvent(EventKind.CALL, now_ms - 10 * (args.events - index), *texts, 200, 180_000, node=1)
        event = event._replace(
            reason=b"Downstream BYE", media=_MEDIA, caller_account=user, billed_to=user, cost=b"0.03"
        )
        add_answered_call_to_history(history.log, event.encode())
    history.close()


def _measure_ms(query: Callable[[], object]) -> float:
    times = []
    for _ in range(5):
        started_at = time.process_time()
        if not query():
            raise SystemExit("a query has found nothing")
        times.append(time.process_time() - started_at)
    return round(1_000 * statistics.median(times), 1)


def run(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Fill the files, run the queries, and return the report and whether it passed."""
    context, now_ms = _create_context(args, directory), time.time_ns() // 1_000_000
    _fill_tables(context, args, now_ms)
    _fill_history(context, args, now_ms)
    user, call_id, commands = _name_user(70).decode(), _name_call(7).decode(), HistoryCommands(context)
    page_queries: dict[str, Callable[[], object]] = {
        "events_of_user": lambda: list_account_events(context, user, 0, "", 50)[0],
        "events_of_tenant": lambda: list_account_events(context, "acme.example", 0, "", 50)[0],
        "events_of_call": lambda: list_call_events(context, call_id),
        "live_calls": lambda: list_live_calls(context)[0],
        "live_calls_of_user": lambda: list_live_calls(context, user)[0],
        "live_calls_of_tenant": lambda: list_live_calls(context, "example.com")[0],
        "live_call": lambda: find_live_call(context, call_id),
    }
    other_queries: dict[str, Callable[[], object]] = {
        "history": lambda: commands.history(user)["events"],
        "resolve_unknown_number": lambda: commands.resolve_search_term("089 0000091"),
        "phone_list": lambda: commands.phone_list()["Phones"],
        "dlg_find": lambda: DialogCommands(context).dlg_find(user)["Dialogs"],
        "erase_user": lambda: erase_account(context, _name_user(next(erased)), now_ms),
    }
    erased, history = iter(range(0, 35, 7)), open_history(context.config)
    report = {f"{name}_ms": _measure_ms(query) for name, query in (page_queries | other_queries).items()}
    report["history_mb"] = sum(segment.arena.size for segment in history.log.segments) >> 20
    return report, not history.is_full and all(report[f"{name}_ms"] <= _MAX_PAGE_QUERY_MS for name in page_queries)


if __name__ == "__main__":
    parser = build_option_parser(__doc__, events=4_320_000, phones=100_000, calls=20_000)
    sys.exit(run_load_test_and_print_report(run, parser.parse_args()))
