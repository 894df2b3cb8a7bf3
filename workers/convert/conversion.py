"""Runs a complete conversion of one script into a policy, settings and a report."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from workers.convert.grammar import Script
from workers.convert.idioms import left_behind
from workers.convert.mappings import COSTS, RECORDS, words
from workers.convert.passes import translated
from workers.convert.policy import Policy
from workers.convert.preprocessor import Preprocessor, left_out
from workers.convert.reading import Line
from workers.convert.report import CARRIED, DECIDE, IDLE, Account, Entry, Told, sum_of, written
from workers.convert.required_settings import complete, with_listeners
from workers.convert.scope import FROM_LIST
from workers.convert.settings import Settings
from workers.convert.timers import functions, timed
from workers.convert.tokens import Source


class Made(NamedTuple):
    """Result of a conversion: the generated files, the per-line verdicts and a summary."""

    files: dict[str, str]
    told: list[Told]
    summary: str
    remarks: list[str]  # general notes that belong to no line
    domain: str
    has_routes: bool
    mode: int  # file mode, so a database password stays as protected as it was


def convert(script: Path, defined: dict[str, str]) -> Made:
    """Convert a script, including the files it includes, and return the result."""
    read = Preprocessor(script, defined)
    source = Source(read.lines, read.defined)
    parsed = Script(source)
    account = Account(read.lines)
    settings = Settings(account, read.lines, read.defined, script.parent)
    settings.read(parsed.settings)
    for first, last in parsed.unread:
        account.mark(first, last, DECIDE, "unrecognised syntax")
    for block in parsed.blocks:
        account.mark(block.first, block.last, IDLE, _why_idle(block.kind, block.name))
        if block.kind in BY_ITSELF:
            for row, text in left_behind(block.body):
                account.mark(row, row, DECIDE, f"{block.kind}[{block.name}]: {text}", RECORDS)
    for table, seconds in settings.tables.items():
        settings.constants[f"seconds of {table}"] = str(seconds) if seconds else ""
    if settings.listed_gateways:
        settings.constants[FROM_LIST] = ""
    translator, more = translated(parsed.blocks, read.lines, read.defined, settings.constants)
    account.marks += more.marks
    account.covered += more.covered
    title = f"Generated from {script.name} by `sipherd convert`. See convert.txt for open items."
    found = timed(parsed.blocks, parsed.settings)
    clock = functions(found, parsed.blocks, read.lines, read.defined, translator, account)
    made = Policy(translator, title, clock)
    policy = made.text()
    remarks = [ROUTE_REFUSED] if made.refuses_route else []
    if "listen" not in settings.found:
        remarks.append(NO_ADDRESS)
    complete(settings, policy, translator.constants)
    policy = with_listeners(policy, settings)
    told, blank = tell(read, account, source)
    if "raise NotImplementedError" in policy:
        remarks.append(REFUSES)
    if settings.waiting:
        kinds = " and ".join(settings.waiting)
        remarks.append(f"Uncomment {kinds} in [listen] once [tls] has a certificate.")
    if "anchor_media(" in policy and not settings.value("media", "rtpengine"):
        remarks.append(NO_ENGINE)
    if read.ran_m4:
        remarks.append(f"{script.name} was preprocessed with m4.")
    if names := left_out(read.remarks):
        remarks.append(
            f"Blocks were skipped because {', '.join(names)}. Define names with -A NAME."
        )
    files = {
        "sipherd.toml": settings.text(title),
        "routing.py": policy,
        "convert.txt": written(told, blank, remarks),
    }
    address = settings.listed("listen", "udp")[0].partition("=")[0]
    domain = (settings.listed("node", "domains") or [address.rpartition(":")[0]])[0]
    has_routes = any(block.kind == "route" and not block.name for block in parsed.blocks)
    return Made(files, told, sum_of(told), remarks, domain, has_routes, read.mode | 0o600)


ROUTE_REFUSED: Final = (
    "Changed: initial requests with a preloaded Route are rejected. The original did not check."
)

REFUSES: Final = (
    "Requests that reach an unconverted statement get a 500 response until you rewrite it."
)

NO_ADDRESS: Final = (
    "Set this server's address in [listen] of sipherd.toml: the script names none, and phones"
    " cannot reach 127.0.0.1."
)

NO_ENGINE: Final = (
    "Set [media] rtpengine in sipherd.toml: without it, media flows directly between endpoints."
)

# Route types that are not triggered by an incoming request.
BY_ITSELF: Final = words("event_route timer_route startup_route local_route error_route")


def _why_idle(kind: str, name: str) -> str:
    return (
        f"{kind}[{name}] is never called"
        if kind == "route"
        else f"{kind}[{name}]: handled by the core"
    )


def tell(read: Preprocessor, account: Account, source: Source) -> tuple[list[Told], int]:
    """Return each significant script line with its verdict, and the number of other lines."""
    said = {row for token in source.tokens for row in range(token.row, token.last + 1)}
    verdicts: dict[str, list[Entry]] = {}  # a line may be included twice or come from an m4 macro
    for row, entries in enumerate(account.entries()):
        if row in said and read.lines[row].text.strip():
            found = entries or [Entry(CARRIED, "part of the enclosing block")]
            verdicts.setdefault(read.lines[row].place, []).extend(found)
    for remark in read.remarks:
        verdict = DECIDE if remark.matters else IDLE
        verdicts.setdefault(remark.line.place, []).append(Entry(verdict, remark.text))
    told, blank = [], 0
    for line in _once(read.total):
        if line.place in verdicts:
            told.append(Told(line, _as_one(verdicts[line.place])))
        else:
            blank += 1
    return told, blank


def _as_one(entries: list[Entry]) -> Entry:
    """Merge a line's verdicts: all open decisions at the highest severity, else the best one."""
    decisions = [each for each in entries if each.verdict == DECIDE]
    if not decisions:
        return min(entries, key=lambda each: each.verdict != CARRIED)
    text = "; ".join(dict.fromkeys(each.text for each in decisions))
    return Entry(DECIDE, text, min((each.cost for each in decisions), key=COSTS.index))


def _once(lines: list[Line]) -> list[Line]:
    """Remove the duplicate lines of files that are included more than once."""
    return list({(line.file, line.number): line for line in lines}.values())
