"""Condenses the converter's output for golden files."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from textwrap import wrap

from sipherd.converter.runtime.source import SOURCE_BY_HELPER_FUNCTION
from tests.support.convert.conversion import METHOD_CHECK, REFUSAL, convert_text

BOILERPLATE = (  # boilerplate present in every conversion
    "protected_mode = false                 # the script decides which senders are served\n",
    "[node]\n\n",
    '[listen]\ntcp = ["127.0.0.1:5060"]\nudp = ["127.0.0.1:5060"]\n\n',
    *('[listen]\nudp = ["127.0.0.1:5060"]\n\n', '[routing]\nscript = "routing.py"\n\n'),
    '[registrar]\nshort_expires = "raise"                # same as the original server\n'
    "expires_jitter = 0.0                   # same as the original server\n\n",
)
WIDTH = 140
QUOTED = re.compile(r"""(['"])(?:[^\\]|\\.)*?\1""")
HEAD = re.compile(r" *(?:if|elif|else|for|while)\b.*:$")
NO_PART = re.compile(r"^ *(?:if|for|while|async|try|with)\b|:$|  # ")
SETTING = re.compile(r"(?:#!|;|modparam|loadmodule|[a-z][\w.]* *=[^=])")


def script_of(title: str, lines: str) -> str:
    """Return a complete script; lines outside a route block go into the main route."""
    head = 'loadmodule "kex.so"\n' if title.startswith("Kamailio") else ""
    if re.search(r"^\w*route\b[^(]*\{", lines, re.MULTILINE):
        return head + lines + "\n"
    rows = lines.split("\n")
    first = next((at for at, row in enumerate(rows) if not SETTING.match(row)), len(rows))
    return head + "\n".join([*rows[:first], "route {", *rows[first:], "}"]) + "\n"


def condensed_output(directory: Path, title: str, lines: str, width: int = WIDTH) -> str:
    """Return the manual decisions, settings and functions, without boilerplate."""
    script = script_of(title, lines)
    made = convert_text(directory, script, "x.cfg")
    rows = script.split("\n")
    out = [
        f"! {each.report_entry.severity}: {each.report_entry.explanation}"
        f"   <- {rows[each.source_line.number - 1].strip()}"
        for each in made.line_reports
        if each.report_entry.verdict == "to decide"
    ]
    settings = made.output_text_by_file_name["sipherd.toml"].partition("\n\n")[2] + "\n"
    policy = made.output_text_by_file_name["routing.py"]
    compile(policy, "routing.py", "exec")
    policy = policy[policy.index("import sipherd\n") + 15 :]
    policy = re.sub(r"(?m)^(?:(?:IS|HAS)_\w+ = \w+|RELAY_OPTIONS = \{\}|@sipherd.on_every_request.*)\n", "", policy)
    for text in (*BOILERPLATE, METHOD_CHECK, REFUSAL, *SOURCE_BY_HELPER_FUNCTION.values()):
        settings, policy = settings.replace(text, ""), policy.replace(text.strip("\n"), "")
    policy = re.sub(r'async def on_request.*\n    """The main route."""\n', "", policy)
    policy = re.sub(r": sipherd\.Re\w+|(?<=\)) -> None", "", policy)
    sections = (section_of(each, width) for each in settings.split("\n\n") if each.strip())
    rows = [*sections, *folded(statements(policy), width)]
    return "\n".join([*out, *rows])


def section_of(text: str, width: int) -> str:
    """Return a settings section, on one line if it fits."""
    head, *rows = (re.sub("  +#", "  #", row) for row in text.strip("\n").split("\n"))
    whole = f"{head} {'; '.join(rows)}"
    return whole if len(whole) <= width and "  #" not in whole[: -len(rows[-1])] else text.strip("\n")


def statements(policy: str) -> list[str]:
    """Return the policy's statements, each joined into one line."""
    found, depth = list[str](), 0
    for row in filter(str.strip, policy.split("\n")):
        if not depth:
            found.append(row)
        elif row.strip()[0] in ")]}":
            found[-1] = found[-1].removesuffix(",") + row.strip()
        else:
            found[-1] += " " * (found[-1][-1] not in "([{") + row.strip()
        plain = QUOTED.sub("", row)
        depth += sum(map(plain.count, "([{")) - sum(map(plain.count, ")]}"))
    return found


def folded(rows: list[str], width: int = WIDTH) -> Iterator[str]:
    """Yield the rows, joining a block to its condition's line if it fits."""
    while rows:
        row, indent = rows.pop(0), " " * 4
        indent += row[: len(row) - len(row.lstrip())]
        below = [*takewhile(lambda each: each.startswith(indent), rows)]  # noqa: B023
        whole = f"{row} {'; '.join(each.strip() for each in below)}"
        if HEAD.match(row) and not any(map(NO_PART.search, below)) and len(whole) <= width:
            del rows[: len(below)]
            row = whole
        yield from wrap(row, width, subsequent_indent=indent, break_on_hyphens=False)
