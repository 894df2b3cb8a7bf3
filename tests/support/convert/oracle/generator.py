"""Generates random scripts from seeds, and compares each with its conversion.

    python -m tests.support.convert.oracle.generator kamailio 0:1000 [NUMBER TO REDUCE]

Each script that differs is reduced, and printed in the format of a case file.
"""

from __future__ import annotations

import re
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import redirect_stderr
from io import StringIO
from itertools import accumulate, count
from pathlib import Path
from random import Random

from tests.support.convert.oracle.cases import parse_cases
from tests.support.convert.oracle.converted import compare_case, convert_case, list_decisions
from tests.support.convert.oracle.original import play_to_original

# In these templates, N is a digit from 1 to 3, M a number that is used once, and V a value.
VALUES = """$rU $rd $fU $oU $rm $du $var(a) $var(s) $avp(x) $(avp(x)[1]) $hdr(X-In) $hdr(X-N)
$(rU{s.len}) $(rU{s.substr,1,2}) $(fU{s.toupper}) $(ru{uri.host}) $sht(t=>k)
$tU $td $(tu{uri.user}) $(rU{re.subst,/0/1/g})""".split()  # noqa: SIM905
NUMBERS = ("N", "$var(a)", "$sp", "$(rU{s.len})", "$(fU{s.len})")
# Kamailio converts strings and null in arithmetic, which are errors in OpenSIPS. The strings in these operands
# consist of digits, because Kamailio 5 and 6 disagree about the value of a word.
OPERANDS = {
    "opensips": NUMBERS,
    "kamailio": (*NUMBERS, "$hdr(X-In)", "$(hdr(X-In){s.int})", "$(hdr(X-N){s.len})", "$avp(x)"),
}
URI_SUFFIXES = ("@192.0.2.50", "@192.0.2.50", ";npdi@192.0.2.50;user=phone")
CONDITIONS = (
    *('is_method("INVITE")', 'method == "MESSAGE"', '$rU == "N00"', '$rU != "N00"', '$rU =~ "^N"'),
    *('uri =~ "^sip:N"', '$rd == "192.0.2.5N"', "$var(a) == N", "$var(a) > N", "$var(a) & 0x1"),
    *("$var(a)", '$var(s) == "sN"', "$avp(x) == $null", '$avp(x) == "N0"', "defined $avp(x)"),
    *("isflagset(N)", 'is_present_hf("X-N")', '$hdr(X-In) == "N"', "$du == $null"),
    *('starts_with("$rU", "N")', "$sht(t=>k) == $null", "$(rU{s.len}) > 3"),
)
ANYWHERE = (
    *("$var(a) = N;", "$var(a) = $var(a) + 1;", '$var(s) = "sN";', '$var(s) = $var(s) + "N";'),
    *('$avp(x) = "N0";', "$avp(x) = $null;", "setflag(N);", "resetflag(N);", "$sht(t=>k) = N;"),
    *('append_hf("X-M: <V>\\r\\n");',) * 4,
    *('append_hf("X-N: M\\r\\n");', 'remove_hf("X-N");'),
)
ON_REQUESTS = (
    *('$rU = "N00";', 'prefix("N");', '$rd = "192.0.2.5N";', '$ru = "sip:N00@192.0.2.5N";'),
    *('$du = "sip:192.0.2.5N";', "$du = $null;", '$rU = $rU + "N";', 'rewritehost("192.0.2.5N");'),
    *('setuser("N00");', "$rd = $hdr(X-None);"),
)
BEFORE_RELAY = (
    *('t_on_failure("F1");', 't_on_failure("F2");', 't_on_branch("B1");', 't_on_branch("B2");'),
    *('t_on_reply("P1");', 'append_branch("sip:M@192.0.2.54");', "revert_uri();"),
)
BRANCH_FLAG = ("setbflag(N);", 'if (isbflagset(N)) append_hf("X-M: flag\\r\\n");')
ONCE = ("record_route();", "msg_apply_changes();", 'insert_hf("X-N: M\\r\\n");', "$var(z) = 0;")
RESET = '$var(a) = 0; $var(s) = "s0";'
SHOW_EXPRESSION = 'append_hf("X-M: $var(e)\\r\\n");'
RELAY = "t_relay(); exit;"
ACTIONS = {
    "request": (
        *ANYWHERE,
        *ON_REQUESTS,
        *BEFORE_RELAY,
        'append_to_reply("X-M: <V>\\r\\n");',
        'append_to_reply("X-M: <" + V + ">\\r\\n");',
    ),
    "failure": ('append_hf("X-M: $T_reply_code\\r\\n");', *ANYWHERE, *ON_REQUESTS, *BEFORE_RELAY[1:]),
    "branch": (*BRANCH_FLAG, *ANYWHERE, *ON_REQUESTS[:2], ON_REQUESTS[4]),
    "reply": ('append_hf("X-M: $rs <$avp(x)>\\r\\n");', 'remove_hf("X-N");', "setflag(N);"),
}
ENDS = {
    "request": (RELAY, RELAY, RELAY, 'send_reply("48N", "M"); exit;', "exit;"),
    "failure": ('$rd = "192.0.2.55"; ' + RELAY,) * 2 + ('t_reply("48N", "M"); exit;', "exit;"),
    "branch": ("exit;", "return;", "drop;"),
    "reply": ("exit;",),
}
OWN_CONDITIONS = {
    "request": CONDITIONS,
    "failure": (*CONDITIONS, *('t_check_status("486")', 't_check_status("5..")') * 4),
    "branch": CONDITIONS,
    "reply": ('status == "180"', "$rs == 200", 'status =~ "18."', "isflagset(N)"),
}
RESPONSES = ("180 200", "486", "503", "180 404", "183 200", "603", "180")
OPENSIPS_SYNTAX = {
    r'" \+ (\S+) \+ ">': r"\1>",
    r"\$null": "NULL",
    r"\bmethod ==": "$rm ==",
    r"\buri =~": "$ru =~",
    r'status == "(\d+)"': r"$rs == \1",
    r"\bstatus =~": "$rs =~",
    r"defined (\$avp\(x\))": r"\1 != NULL",
    r'starts_with\("\$rU", "(\d)"\)': r'$rU =~ "^\1"',
    r"\$sht\(t=>k\)": "$avp(k)",
    r"(flag|flagset)\((\d)\)": r'\1("F\2")',
    r'reply\("(\d+)"': r"reply(\1",
    r"rewritehost": "sethost",
    r"msg_apply_changes\(\)": "$var(z) = 0",
    r"return (-?\d);": r"return(\1);",
    r"\$var\(a\) & 0x1": "$var(a) != 1",
    r"append_branch\(.*?\)": "$var(z) = 0",
}


class ScriptGenerator:
    """Writes one random case. Each line is a statement, or opens or closes a block."""

    def __init__(self, seed: int, program: str) -> None:
        self.program = program
        self.random = Random(seed)
        self.marks = count(10)
        self.callable: list[str] = []  # routes that are written already, so there is no recursion

    def fill(self, templates: tuple[str, ...]) -> str:
        """Return one of the templates, with its placeholders replaced."""
        text = re.sub(r"\bV\b", self.random.choice(VALUES), self.random.choice(templates))
        text = re.sub(r"M(?![A-Z])", lambda _: str(next(self.marks)), text)
        return re.sub(r"N(?![A-Z])", lambda _: self.random.choice("123"), text)

    def expression(self, depth: int = 3) -> str:
        """Return nested arithmetic, with and without parentheses."""
        if not depth or self.random.random() < 0.2:
            return self.fill(OPERANDS[self.program])
        operator = self.random.choice("++--*&|/")
        right = self.fill(("N",)) if operator in "*/" else self.expression(depth - 1)
        text = f"{self.expression(depth - 1)} {operator} {right}"
        return self.random.choice((text, f"({text})"))

    def condition(self, kind: str, depth: int = 2) -> str:
        """Return a condition that is valid in a kind of route."""
        form = self.random.choice(("", "", "", "!", "&&", "||")) if depth else ""
        if not form:
            calls = [f"route({each})" for each in self.callable if kind == "request"]
            return self.fill((*OWN_CONDITIONS[kind], *calls * 3))
        one, other = (self.condition(kind, depth - 1) for _ in range(2))
        return f"!({one})" if form == "!" else f"({one}) {form} ({other})"

    def block(self, kind: str, depth: int, ends: tuple[str, ...]) -> Iterator[str]:
        """Yield a few statements; the last may be one of `ends`."""
        for _ in range(self.random.randint(1, 2 + depth)):
            yield from self.statement(kind, depth, ends)
        if depth < 2 and self.random.random() < 0.3:
            yield self.fill(ends)

    def statement(self, kind: str, depth: int, ends: tuple[str, ...]) -> Iterator[str]:
        """Yield the lines of one statement."""
        forms = ("", "", "", "", "if", "if", "else", "switch", "call", "while", "expression")
        form = self.random.choice((*forms, "result"))
        if form == "result":  # a call in a condition, whose block needs no code
            calls = [each[:-1] for each in ACTIONS[kind] if re.match(r"\w+_hf|t_on_branch", each)]
            if kind == "request":
                calls += ["t_relay()", *(f"route({each})" for each in self.callable)] * 2
            guard = self.random.choice(("", f"({self.condition(kind, 0)}) && "))
            yield f'if ({guard}!{self.fill(tuple(calls))}) xdbg("failed");'
        elif form == "expression":
            yield f"$var(e) = {self.expression()}; " + self.fill((SHOW_EXPRESSION,))
        elif form == "call" and self.callable and kind == "request":
            yield f"route({self.random.choice(self.callable)});"
            yield self.fill(('if ($rc == N) append_hf("X-M: rc\\r\\n");', "$var(a) = $rc;", "$var(z) = 0;"))
        elif form == "while" and kind != "reply":
            yield self.fill(('while ($var(a) < N) { $var(a) = $var(a) + 1; $avp(x) = "N0"; }',))
        elif form == "switch" and depth and kind != "reply":
            yield "switch ($rU) {"
            for label in ('case "100":', 'case "200":', "default:"):
                yield f"{label} {self.fill(ACTIONS[kind])} {self.fill(('break;', '', *ends[:1]))}"
            yield "}"
        elif form in ("if", "else") and depth:
            yield f"if ({self.condition(kind)}) {{"
            yield from self.block(kind, depth - 1, ends)
            if form == "else":
                yield "} else {"
                yield from self.block(kind, depth - 1, ends)
            yield "}"
        else:
            yield self.fill(ACTIONS[kind])

    def lines(self) -> list[str]:
        """Return the requests, the main route and the other routes."""
        out, routes = [], []
        for number, method in enumerate(("INVITE", "INVITE", "MESSAGE"), 1):
            uri = f"sip:{number}00{self.random.choice(URI_SUFFIXES)}"
            out += [f"> {method} {uri}", self.fill(("> X-In: N", "> X-N: in"))]
            first, later = self.random.choices(RESPONSES, k=2)
            # Unlike Kamailio, sipherd forwards a provisional response that follows a 6xx.
            out += [f"< {first}", f"< {later if first != '603' else '486'}"]
        returns = (*ENDS["request"], *("return N;", "return -N;") * 4, "return;", "return 0;")
        for name in ("R1", "R2"):
            routes += [f"route[{name}] {{", *self.block("request", 2, returns), "return 1; }"]
            self.callable.append(name)
        out += [RESET, *self.block("request", 2, ENDS["request"])]
        out += [self.fill(each) for each in (ONCE, ANYWHERE, BEFORE_RELAY, BEFORE_RELAY)] + [RELAY]
        for title, kind in (
            *(("failure_route[F1]", "failure"), ("failure_route[F2]", "failure")),
            *(("branch_route[B1]", "branch"), ("branch_route[B2]", "branch")),
            ("onreply_route[P1]", "reply"),
        ):
            # $var belongs to the process, so these routes cannot rely on its earlier value.
            body = [RESET, *self.block(kind, 1, ENDS[kind])]
            body = [
                each.replace('t_on_failure("F2");', "$var(z) = 0;" if "F2" in title else 't_on_failure("F2");')
                for each in body
            ]
            routes += [f"{title} {{", *body, f"{self.fill(ENDS[kind][:3]) if kind == 'failure' else 'exit;'} }}"]
        return out + routes


def generate_script(seed: int, program: str) -> list[str]:
    """Return the lines of the case for a seed, in the syntax of "kamailio" or "opensips"."""
    text = "\n".join(ScriptGenerator(seed, program).lines())
    # A reply route together with a failure route is always reported, so keep one of them.
    text = re.sub(rf't_on_{"failure" if seed % 4 == 0 else "reply"}\("\w+"\)', "$var(z) = 0", text)
    for pattern, replacement in OPENSIPS_SYNTAX.items() if program == "opensips" else ():
        text = re.sub(pattern, replacement, text)
    return text.split("\n")


def compare_scripts(scripts: list[list[str]], program: str, directory: Path) -> list[tuple[str, list[str]]]:
    """Return "same", "reported", "differs" or "invalid" for each script, with the details."""
    text = "".join("\n".join([f"== {program}{n}", *each, ""]) for n, each in enumerate(scripts))
    cases = parse_cases(re.sub(r"{\n(?=})", "{ $var(z) = 0;\n", text))  # Kamailio rejects an empty block
    expected, results = play_to_original(cases, directory), []
    for case in cases:
        if isinstance(steps := expected[case.name], str):
            results.append(("invalid", [steps]))
            continue
        try:
            with redirect_stderr(StringIO()):
                decisions = list_decisions(convert_case(case, directory))
                differences = [] if decisions else compare_case(case, directory, steps)
        except Exception as error:  # noqa: BLE001 - a crash of the converter is a finding
            decisions, differences = [], [repr(error)]
        verdict = "reported" if decisions else "differs" if differences else "same"
        results.append((verdict, decisions or differences))
    return results


def _removable(lines: list[str]) -> Iterator[range | tuple[int, ...]]:
    """Yield the indexes of each request, route body, block or statement that can be left out."""
    for at, line in enumerate(lines):
        if line.startswith(("> INVITE", "> MESSAGE")):
            yield range(at, at + 4)
        elif line.endswith("{") and not line.startswith("}"):
            depths = accumulate(each.count("{") - each.count("}") for each in lines[at:])
            end = at + next(n for n, depth in enumerate(depths) if not depth)
            if "route[" in line:
                yield range(at + 1 + (lines[at + 1] == RESET), end)
                continue
            yield range(at, end + 1)
            if line.startswith("if") and "} else {" not in lines[at:end]:
                yield at, end
        elif line != RESET and not line.startswith((*"<>}", "case", "default")):
            yield (at,) if line.count("{") == line.count("}") else ()


def reduce_script(lines: list[str], program: str, directory: Path) -> tuple[list[str], list[str]]:
    """Return a shorter script that still differs, and its differences. Large parts go first."""
    parts = sorted(map(set, _removable(lines)), key=len, reverse=True)
    gone: set[int] = set()

    def run(*removals: set[int]) -> list[tuple[str, list[str]]]:
        scripts = [[x for at, x in enumerate(lines) if at not in each] for each in removals]
        return compare_scripts(scripts, program, directory)

    while parts := [each for each in parts if each - gone]:
        batch, parts = parts[:8], parts[8:]
        results = zip(batch, run(*(gone | each for each in batch)), strict=True)
        harmless = [each for each, (verdict, _) in results if verdict == "differs"]
        if harmless[1:] and run(gone.union(*harmless))[0][0] != "differs":
            harmless, parts = harmless[:1], harmless[1:] + parts
        gone = gone.union(*harmless)
    return [each for at, each in enumerate(lines) if at not in gone], run(gone)[0][1]


def main() -> None:
    """Compare the scripts of a range of seeds, and reduce the first few that differ."""
    program, seeds = sys.argv[1], range(*map(int, sys.argv[2].split(":")))
    limit = int(sys.argv[3]) if len(sys.argv) > 3 else 3
    scripts = [generate_script(seed, program) for seed in seeds]
    with tempfile.TemporaryDirectory() as name:
        results = compare_scripts(scripts, program, Path(name))
        print(dict(Counter(verdict for verdict, _ in results)))
        reasons = Counter(found[0].rpartition("<-")[2] for v, found in results if v in ("reported", "invalid"))
        print(*(f"# {number} x {reason}" for reason, number in reasons.most_common(10)), sep="\n")
        differing = [n for n, (verdict, _) in enumerate(results) if verdict == "differs"]
        print("# seeds that differ:", *(seeds[n] for n in differing), flush=True)
        for n in differing[:limit]:
            lines, details = reduce_script(scripts[n], program, Path(name))
            print(f"\n== seed {seeds[n]}", *lines, *(f"# {detail}" for detail in details), sep="\n", flush=True)
    sys.exit(bool(differing))


if __name__ == "__main__":
    main()
