"""Behaviour of unset variables in the old servers and in a converted policy: unset.txt.

The file records what Kamailio 5.6 and OpenSIPS 3.6 actually did; `--rewrite` updates it with what
the policy does.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from sipherd.testing import PolicyKit
from tests.support.convert.conversion import convert_text, lint_errors

TABLE = Path(__file__).parent / "unset.txt"
HEADS = {
    "Kamailio": 'loadmodule "kex.so"\nmodparam("htable", "htable", "t=>size=4")\nrequest_route {\n',
    "OpenSIPS": 'loadmodule "proto_udp.so"\n\nroute {\n',
}
ELSEWHERE = 'if ($hdr(X-Use) == "never") '
SOURCES = {  # setup code and variable; N is replaced by a unique number
    "avp": (f'{ELSEWHERE}$avp(aN) = "x";', "$avp(aN)"),
    "avp 5": (f"{ELSEWHERE}$avp(aN) = 5;", "$avp(aN)"),
    "var": (f'{ELSEWHERE}$var(vN) = "x";', "$var(vN)"),
    "var 5": (f"{ELSEWHERE}$var(vN) = 5;", "$var(vN)"),
    "=avp": (f'{ELSEWHERE}$avp(aN) = "x"; $var(vN) = $avp(aN);', "$var(vN)"),
    "=hdr": ("$var(vN) = $hdr(X-U);", "$var(vN)"),
    "hdr": ("", "$hdr(X-U)"),
    "hdr[1]": ("", "$(hdr(X-A)[1])"),
    "s.int": ("", "$(hdr(X-U){s.int})"),
    "dlg": ("", "$dlg_var(u)"),
    "rU": ("", "$rU"),
    "sht": ("", "$sht(t=>uN)"),
}


def script_of(server: str, source: str, uses: list[str]) -> str:
    """Return a script that replies with the result of the use that X-Use selects."""
    before, variable = SOURCES[source]
    text = HEADS[server]
    for number, use in enumerate(uses):
        what, _, value = use.partition(" = ")
        if what == "text":
            lines = f'send_reply(486, "({variable})");'
        elif what == "$r":
            value = value.replace("X", variable, 1)
            lines = f'$var(rN) = "old"; $var(rN) = {value}; send_reply(486, "($var(rN))");'
        else:
            test = use.replace("X", variable, 1)
            lines = f'if ({test}) send_reply(486, "(yes)"); else send_reply(486, "(no)");'
        lines = f"{before} {lines}".replace("N)", f"{number})")
        text += f'if ($hdr(X-Use) == "{number}") {{\n{lines}\nexit;\n}}\n'
    if server == "OpenSIPS":
        text = text.replace("$null", "NULL").replace("$dlg_var", "$dlg_val")
    return text + "}\n"


def done_by(directory: Path, server: str, source: str, uses: list[str]) -> list[tuple[str, bool]]:
    """Return the policy's result for each use, and whether the report flags that use."""
    made = convert_text(directory, script_of(server, source, uses), "old.cfg")
    assert lint_errors(directory) == []
    told = {
        line_report.source_line.number
        for line_report in made.line_reports
        if line_report.report_entry.verdict == "to decide"
    }
    kit = PolicyKit(settings=directory / "sipherd.toml")
    found = []
    for number in range(len(uses)):
        headers = {"X-A": "7", "X-Use": str(number)}
        (answer,) = kit.request("MESSAGE", "sip:127.0.0.1", headers=headers)
        text = answer.line.partition("(")[2].rstrip(")").replace("<null>", "")
        found.append((text or "nil", 4 * number + 5 in told))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("server", HEADS)
def test_unset_values_behave_as_in_the_old_server(tmp_path, server, request):
    lines = TABLE.read_text().split("\n")
    first = next(at for at, line in enumerate(lines) if line.startswith(server)) + 1
    last = next(at for at in range(first, len(lines)) if not lines[at])
    uses = [line[:16].strip() for line in lines[first:last]]
    for column, source in enumerate(SOURCES):
        start = 16 + 7 * column
        theirs = [line[start : start + 7].split(":")[0].split("!")[0] for line in lines[first:last]]
        if not theirs[0].strip():
            continue
        for at, (ours, told) in enumerate(done_by(tmp_path, server, source, uses), first):
            old = theirs[at - first].strip()
            cell = old if ours == old else f"{old}{':' if told else '!'}{ours}"
            lines[at] = f"{lines[at][:start]}{cell:7}{lines[at][start + 7 :]}".rstrip()
    if request.config.getoption("--rewrite"):
        TABLE.write_text("\n".join(lines))
    assert "\n".join(lines) == TABLE.read_text()
