"""Measure `sipherd cdr export` on a month of CDRs: one customer, one number, one tenant, and everything.

The benchmark writes a single node's CDR copies, indexes them as the server does, and runs the command with the server
stopped. Every CDR is another call, except that the last ones of each segment are stored twice, as after a crash.
It fails if a query returns a wrong number of calls or a wrong cost, or takes more than 500 MB of memory.
A million CDRs take about 250 MB in /var/tmp.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import random
import re
import resource
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

from proxy.dialog.billing.rate import format_amount
from workers.cdrs.catalog import DAY_MS, Segment
from workers.cdrs.index_files import IndexFiles
from workers.cdrs.members import compress_member
from workers.cdrs.store import CopyStore

GOAL = {"customer_s": 1, "export_cpu_s_per_million": 5, "memory_mb": 500}
USERS, TENANTS, CUSTOMER = 100_000, 1_000, 12_345
CDRS_PER_SEGMENT = 110_000
COST = 12_500  # of each outgoing call
SETTINGS = """
node = { domains = ["example.com"], runtime_dir = "var" }
dialog = { enabled = true, cdr_file = "var/cdr.jsonl" }
"""
TEMPLATE = (
    '{"did":"1.6b3e1a40.%x","node":1,"call_id":"%x%08x@198.51.100.7","caller_tag":"%x","callee_tag":"%x",'
    '"caller":"sip:%s@%s","callee":"sip:%s@%s","account":"%s","forwarded_by":"","transferred_by":"","billed_to":"%s",'
    '"joined":"","source":"198.51.100.7:5060","destination":"203.0.113.1:5060","start":%de-3,"answer":%de-3,'
    '"end":%de-3,"setup_time":7.25,"duration":%de-3,"code":200,"reason":"Downstream BYE","hung_up":"caller",'
    '"refused_by":"","phrase":"","profiles":[["caller","%s"]],"variables":{},"dialled":"%s","caller_id":"%s",'
    '"media":{"caller":{"packets":%d,"lost":0,"jitter_ms":3,"mos":4.3},'
    '"callee":{"packets":%d,"lost":1,"jitter_ms":5,"mos":4.3}},'
)
OUTGOING = TEMPLATE + f'"gateways":"north","cost":"{format_amount(COST)}","number":"%s"}}\n'
INCOMING = TEMPLATE + '"gateways":"","number":"","called_user":"%s"}\n'


def name_user(number: int) -> str:
    return f"+4930555{number:05}@tenant{number % TENANTS}.example"


def make_cdr(generator: random.Random, serial: int, end_ms: int, counts: Counter[str]) -> str:
    """Return a CDR, and count it for each query that should find it. Every other call is outgoing."""
    bits, duration_ms = generator.getrandbits(64), int(generator.expovariate(1 / 180_000))
    user, is_outgoing = name_user(bits % USERS), serial % 2
    own, _, domain = user.partition("@")
    other = f"+4915{bits >> 34:010}"
    for query in ("everything", "tenant", "customer"):
        counts[query] += 1
        counts[f"{query} priced"] += is_outgoing
        if (bits - CUSTOMER) % (TENANTS if query == "everything" else USERS):
            break
    caller, callee, payer = (own, other, user) if is_outgoing else (other, own, "203.0.113.1")
    answer_ms, packets = end_ms - duration_ms, duration_ms // 20
    return (OUTGOING if is_outgoing else INCOMING) % (
        *(bits, bits, serial, bits >> 32, serial, caller, domain, callee, domain, user if is_outgoing else "", payer),
        *(answer_ms - 7_250, answer_ms, end_ms, duration_ms, payer, callee, caller, packets, packets),
        callee if is_outgoing else user,
    )


def write_segment(path: Path, ends_ms: dict[int, int], per_member: int) -> Counter[str]:
    """Write the CDRs with these serial numbers and ends, and return what `make_cdr` has counted."""
    generator, counts = random.Random(path.name), Counter[str]()
    lines = [make_cdr(generator, serial, end_ms, counts) for serial, end_ms in ends_ms.items()]
    texts = ["".join(lines[n : n + per_member]).encode() for n in range(0, len(lines), per_member)]
    path.write_bytes(b"".join(compress_member(text, 1) for text in (*texts, texts[-1])))
    return counts


def write_copies(directory: Path, count: int, per_member: int, from_ms: int) -> tuple[dict[str, int], Counter[str]]:
    """Write 30 days of CDRs and their catalog. Return the segments' sizes, and the expected results."""
    store, counts = CopyStore(directory, 1, from_ms), Counter[str]()
    directory.mkdir(parents=True)
    for first in range(0, count, CDRS_PER_SEGMENT):
        ends_ms = {n: from_ms + n * 30 * DAY_MS // count for n in range(first, min(first + CDRS_PER_SEGMENT, count))}
        path = directory / f"1-20260101T000000Z-{first:08x}.copy"
        counts += write_segment(path, ends_ms, per_member)
        size = store.catalog.stored_bytes[path.name] = path.stat().st_size
        store.catalog.segments[path.name] = Segment(size=size, first_ms=ends_ms[first], last_ms=max(ends_ms.values()))
    store.catalog.own_source.complete_until_ms = from_ms + 30 * DAY_MS
    store.save()
    return store.catalog.stored_bytes, counts


def build_index(directory: Path, sizes: dict[str, int]) -> float:
    """Index all segments, and return the CPU time."""
    started = time.process_time()
    list(IndexFiles(directory).update(sizes, float("inf")))
    return time.process_time() - started


def measure_temporary_bytes(pid: int, directory: Path) -> int:
    """Return the size of the files in a directory, and of the deleted ones there that a process has open."""
    size = 0
    with suppress(OSError):
        opened = [fd for fd in Path(f"/proc/{pid}/fd").iterdir() if re.match(f"{directory}/.*deleted", os.readlink(fd))]
        size = sum(path.stat().st_size for path in (*opened, *directory.rglob("*")))
    return size


def run_export(directory: Path, options: list[str]) -> tuple[dict[str, float], str]:
    """Run the command, and return its measurements and its messages."""
    command = [str(Path(sys.executable).with_name("sipherd")), "cdr", "export", "-c", "sipherd.toml", *options]
    environment, temporary_bytes, started = os.environ | {"TMPDIR": str(directory / "tmp")}, 0, time.monotonic()
    with (directory / "messages").open("w") as log:
        process = subprocess.Popen(command, cwd=directory, env=environment, stdout=subprocess.DEVNULL, stderr=log)
    while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:
        temporary_bytes = max(temporary_bytes, measure_temporary_bytes(process.pid, directory / "tmp"))
        time.sleep(0.02)
    process.returncode, usage = os.waitstatus_to_exitcode(ended[1]), ended[2]
    figures = {"wall_s": round(time.monotonic() - started, 2), "cpu_s": round(usage.ru_utime + usage.ru_stime, 2)}
    figures |= {"memory_mb": usage.ru_maxrss // 1_024, "temporary_mb": temporary_bytes >> 20}
    return figures, (directory / "messages").read_text()


def evict_from_page_cache(directory: Path) -> None:
    for path in filter(Path.is_file, directory.rglob("*")):
        with path.open("rb") as file:
            os.fdatasync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def run_queries(directory: Path, from_s: int, counts: Counter[str]) -> bool:
    """Print the measurements of each query, and return True if all results are right."""
    month, user = ["--from", str(from_s), "--to", str(from_s + 30 * 86_400)], name_user(CUSTOMER)
    day, day_count = ["--from", str(from_s), "--to", str(from_s + 86_400)], math.ceil(counts["everything"] / 30)
    counts.update({"day": day_count, "day priced": day_count // 2})
    queries = {
        "start-up": ("", ["--from", str(from_s - 9 * 86_400), "--to", str(from_s - 8 * 86_400)]),
        "customer, from the disk": ("customer", [*month, "--user", user, "--internal"]),
        "customer": ("customer", [*month, "--user", user, "--internal"]),
        "number": ("customer", [*month, "--number", user.partition("@")[0]]),
        "tenant": ("tenant", [*month, "--tenant", user.partition("@")[2], "--internal"]),
        "tenant as CSV": ("tenant", [*month, "--tenant", user.partition("@")[2], "--internal", "--format", "csv"]),
        "tenant as XLSX": ("tenant", [*month, "--tenant", user.partition("@")[2], "--internal", "--format", "xlsx"]),
        "day as CSV": ("day", [*day, "--format", "csv"]),
        "everything": ("everything", month),
    }
    evict_from_page_cache(directory)
    is_passed = True
    for name, (key, options) in queries.items():
        figures, messages = run_export(directory, options)
        calls, priced = counts[key], counts[f"{key} priced"]
        cost = f"{priced} with a price cost {format_amount(priced * COST)}" if priced else " s"
        is_right = bool(re.search(rf"(?m)^{calls} calls .*\n.*{cost}\. The list is complete", messages))
        is_passed &= is_right and figures["memory_mb"] <= GOAL["memory_mb"]
        print(json.dumps({"query": name, "calls": calls, "is_right": is_right, **figures}), flush=True)
    return is_passed


def prepare(directory: Path, count: int, per_member: int) -> dict[str, Any]:
    """Write and index the copies. Return the figures of that, and what the queries need to know."""
    copies, from_s = directory / "var/copies-of-cdr", int(time.time()) - 31 * 86_400
    (directory / "tmp").mkdir(parents=True)
    (directory / "sipherd.toml").write_text(SETTINGS)
    sizes, counts = write_copies(copies, count, per_member, from_s * 1_000)
    index_cpu_s = build_index(copies, sizes)
    figures = {
        "cdrs": count,
        "copy_bytes_per_cdr": sum(sizes.values()) // count,
        "index_bytes_per_cdr": sum(path.stat().st_size for path in copies.glob("index/*")) // count,
        "index_cpu_s_per_million": round(index_cpu_s * 1e6 / count, 1),
        "preparation_memory_mb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1_024,
    }
    return {"figures": figures, "from_s": from_s, "counts": dict(counts)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cdrs", type=int, default=300_000, help="the goals are for 30000000 (default: %(default)s)")
    parser.add_argument("--per-member", type=int, default=25, help="CDRs that were copied at once (default: 25)")
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="keep the data there, and reuse it next time")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        directory = (options.keep or Path(name)).absolute()
        if not (summary := directory / "summary.json").exists():
            with ProcessPoolExecutor(1) as pool:  # a command would inherit this process's peak memory
                summary.write_text(
                    json.dumps(pool.submit(prepare, directory, options.cdrs, options.per_member).result())
                )
        prepared = json.loads(summary.read_text())
        print(json.dumps(prepared["figures"] | {"goal": GOAL}), flush=True)
        return 0 if run_queries(directory, prepared["from_s"], Counter(prepared["counts"])) else 1


if __name__ == "__main__":
    sys.exit(main())
