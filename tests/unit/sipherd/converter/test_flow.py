"""Random scripts of conditions, variables and routes: the policy must behave like the script.

Each script fragment is paired with equivalent Python, in which `r` is the request.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import count, product
from random import Random
from textwrap import indent
from types import CodeType, SimpleNamespace

import pytest

from sipherd.testing import PolicyKit
from sipherd.testing.fake_worker import Sent
from tests.support.convert.conversion import convert_text
from tests.support.sizes import sized

METHODS = ("INVITE", "MESSAGE", "FOO")
HOSTS = [f"192.0.2.{n}" for n in (9, 11, 12, 13)]
CONDITIONS = (
    ('is_method("{method}")', 'r.method == "{method}"'),
    ('is_method("{method}|{other}")', 'r.method in ("{method}", "{other}")'),
    ('$rm != "{method}"', 'r.method != "{method}"'),
    ("has_totag()", "r.in_dialog"),
    ('$rU == "{n}"', "r.user == {n}"),
    ('$rU != "{n}"', "r.user != {n}"),
    ("$var({x}) {sign} {n}", "r.{x} {sign} {n}"),
    ('$avp(t) == "t{n}"', "r.text == {n}"),
    ("$avp(t) != $null", "r.text"),
    ('$rd == "192.0.2.1{n}"', "r.host == 1{n}"),
    ('lookup("location")', "lookup(r)"),
    ("isflagset({n})", "{n} in r.flags"),
    ('remove_hf("X-{x}")', 'r.headers.discard("{x}") or "{x}" in r.received'),
)
ACTIONS = (
    *[('append_hf("X-T: {mark}\\r\\n");', "r.added.append({mark})")] * 2,
    ('append_hf("X-T: $var({x})\\r\\n");', "r.added.append(r.{x})"),
    ('append_hf("X-T: $rU\\r\\n");', "r.added.append(r.user)"),
    ("$var({x}) = {n};", "r.{x} = {n}"),
    ("$var({x}) = $var(a) + 1;", "r.{x} = r.a + 1"),
    ("while ($var({x}) < {n}) $var({x}) = $var({x}) + 2;", "while r.{x} < {n}: r.{x} += 2"),
    ('$avp(t) = "t{n}";', "r.text = {n}"),
    ('lookup("location");', "lookup(r)"),
    ('prefix("{n}");', "r.user = int(f'{n}{{r.user}}')"),
    ('$rd = "192.0.2.1{n}";', "r.host = 1{n}"),
    ('append_to_reply("X-T: {mark}\\r\\n");', "r.told.append({mark})"),
    ('t_on_reply("R{n}");', "r.answered = [{n}]"),
    ("setflag({n});", "r.flags.add({n})"),
    ("resetflag({n});", "r.flags.discard({n})"),
    ('$rU = "{n}";', "r.user = {n}"),
    ('$ru = "sip:{n}@192.0.2.1{n}";', "r.user, r.host = {n}, 1{n}"),
    ('$du = "sip:192.0.2.2{n}";', "r.hop = 2{n}"),
    ("$du = $null;", "r.hop = None"),
    ('t_on_failure("F{n}");', "r.status = 48{n}"),
)
EXITS = (
    *[("t_relay(); exit;", "r.end = 'relay'; raise SystemExit")] * 3,
    ('send_reply(404, "No"); exit;', "r.end = 404; raise SystemExit"),
    ("exit;", "raise SystemExit"),
)
RETURNS = tuple((f"return({n});", f"return {n}") for n in (1, -1, 2, -2))
ARMED = "".join(
    f'failure_route[F{n}] {{ t_reply(48{n}, "No"); }}\nonreply_route[R{n}] {{ append_hf("X-T: {n}\\r\\n"); }}\n'
    for n in (1, 2, 3)
)
START = '$var(a) = 0; $var(b) = 0; if ($sp == 1) $avp(t) = "t0";'
Piece = tuple[str, str]


def below(head: str, body: str) -> str:
    return f"{head}:\n{indent(body or 'pass', ' ')}\n"


class Author:
    """A random script generator; a route calls only routes generated before it."""

    def __init__(self, seed: int) -> None:
        self.pick = Random(seed).choice
        self.marks = count(10)
        self.questions, self.actions = [*CONDITIONS], [*ACTIONS]
        self.asked: list[Piece] = []  # conditions to reuse, as real scripts do

    def one_of(self, pieces: list[Piece]) -> Piece:
        choices = {"method": METHODS, "other": METHODS, "x": "ab", "n": "123"}
        given = {name: self.pick(each) for name, each in choices.items()}
        given |= {"sign": self.pick(("==", "!=", "<", ">", "<=", ">=")), "mark": next(self.marks)}
        theirs, ours = self.pick(pieces)
        return theirs.format(**given), ours.format(**given)

    def condition(self, depth: int) -> Piece:
        kind = self.pick(("", "not", "and", "and", "or", "or")) if depth else ""
        if not kind:
            return self.one_of([*self.questions, *self.asked[-4:]])
        (one, first), (other, second) = self.condition(depth - 1), self.condition(depth - 1)
        found = f"(!({one}))", f"not ({first})"
        if kind != "not":
            sign = "&&" if kind == "and" else "||"
            found = f"({one} {sign} {other})", f"({first}) {kind} ({second})"
        self.asked += [found] * (len(found[0]) < 70)
        return found

    def statement(self, depth: int, ends: list[Piece]) -> Piece:
        kind = self.pick(("", "", "", "if", "if", "else", "else", "switch")) if depth else ""
        if not kind:
            return self.one_of(self.actions)
        if kind == "switch":
            cases = [self.block(depth - 1, [*ends, *[("break;", "break")] * 4]) for _ in range(3)]
            theirs = 'switch ($rU) {{ case "1": {} case "2": {} default: {} }}'
            user = f"user{depth}"
            ours = "".join(below(f"if {user} <= {n}", each[1]) for n, each in enumerate(cases, 1))
            ours = below(f"for {user} in [min(r.user, 3)]", ours)
            return theirs.format(*(each[0] for each in cases)), ours
        test, then = self.condition(self.pick((0, 1, 2, 3))), self.block(depth - 1, ends)
        theirs, ours = f"if ({test[0]}) {{ {then[0]} }}", below(f"if {test[1]}", then[1])
        if kind == "if":
            return theirs, ours
        other = self.block(depth - 1, ends)
        return f"{theirs} else {{ {other[0]} }}", ours + below("else", other[1])

    def block(self, depth: int, ends: list[Piece], size: int = 0) -> Piece:
        pieces = [self.statement(depth, ends) for _ in range(size or self.pick((0, 1, 1, 2)))]
        if size or self.pick((True, False, False, False)):
            pieces.append(self.pick(ends))
        return "\n".join(piece[0] for piece in pieces), "\n".join(piece[1] for piece in pieces)

    def script(self) -> Piece:
        theirs, ours = ARMED, ""
        for name in "PQ":
            body = self.block(self.pick((0, 1, 2)), [*EXITS[2:], *RETURNS * 2], self.pick((1, 2)))
            theirs += f"route[{name}] {{\n{body[0]}\n}}\n"
            ours += below(f"def {name}()", body[1])
            self.questions.append((f"route({name})", f"{name}() > 0"))
            self.actions += [(f"route({name});", f"{name}()")] * 3
            asks = f"route({name}); if ($rc {{sign}} 1) setflag({{n}});"
            self.actions.append((asks, f"if {name}() {{sign}} 1: r.flags.add({{n}})"))
        body = self.block(2, [EXITS[0], *EXITS], 4)
        return f"{theirs}route {{\n{START}\n{body[0]}\n}}\n", ours + body[1]


def lookup(r: SimpleNamespace) -> bool:
    """Model `lookup("location")`, where only user 1 is registered."""
    if r.user != 1:
        return False
    r.user, r.host, r.hop = 2, 12, None if r.is_kamailio else r.hop
    return True


def expected_actions(code: CodeType, **given: object) -> tuple[object, ...]:
    """Run the Python model of the script on a request and return the outcome."""
    r = SimpleNamespace(a=0, b=0, text=None, flags=set(), host=9, hop=None, end=None, **given)
    r.received = set(r.headers)
    r.added, r.told, r.answered, r.status = [], [], [], 486
    with suppress(SystemExit):
        exec(code, {"r": r, "lookup": lookup})
    if r.end != "relay":
        return (r.end, r.told) if r.end else ()
    line = f"192.0.2.{r.hop or r.host}:5060 {r.method} sip:{r.user}@192.0.2.{r.host}"
    return line, r.added, r.headers, r.answered * (r.method == "INVITE"), r.status


def marks(sent: Sent) -> list[int]:
    return [int(each) for each in sent.message.named(b"X-T")]


def done(kit: PolicyKit, method: str, in_dialog: bool, user: int, names: str) -> tuple[object, ...]:
    """Run the policy on a request and on 180 and 486 responses; return the outcome."""
    uri = f"sip:{user}@192.0.2.9"
    to = uri + ">;tag=1\r\nX-Rest: <" * in_dialog
    found = kit.request(method, uri, to=to, headers={f"X-{name}": "1" for name in names})
    found = [datagram for datagram in found if datagram.line != "100 Trying"]
    if not found:
        return ()
    (sent,) = found
    if not sent.message.is_request:
        return sent.message.status, marks(sent)
    left = {name for name in names if sent.message.named(f"X-{name}".encode())}
    answered = marks(kit.answer(sent, 180)[0]) if method == "INVITE" else []
    status = kit.answer(sent, 486)[-1].message.status
    return str(sent).removesuffix(":5060"), marks(sent), left, answered, status


@pytest.mark.parametrize("seed", range(sized(15, full=40)))
def test_policy_behaves_like_its_script(tmp_path, seed):
    text, meaning = Author(seed).script()
    convert_text(tmp_path, 'loadmodule "kex.so"\n' * (seed % 2) + text)
    code = compile(meaning, "script", "exec")
    kit = PolicyKit(settings=tmp_path / "sipherd.toml", domains=HOSTS)
    for host in HOSTS:
        kit.register(f"sip:1@{host}", "sip:2@192.0.2.12:5060")
    for method, is_up, user, names in product(METHODS, (False, True), (1, 2, 3), ("ab", "")):
        expected = expected_actions(
            code, method=method, in_dialog=is_up, user=user, headers=set(names), is_kamailio=seed % 2
        )
        found = done(kit, method, is_up, user, names)
        assert found == expected, (method, is_up, user, names)


def test_else_if_chain_of_any_length_compiles(tmp_path):
    branches = (f'if ($rU == "{at}") $var(a) = "n{at}";' for at in range(450))
    main = f'{" else ".join(branches)} else $var(a) = "none"; sl_send_reply(404, "$var(a)");'
    policy = convert_text(tmp_path, f"request_route {{ {main} }}").output_text_by_file_name["routing.py"]
    assert max(part.count("    elif ") for part in policy.split("    else:")) <= 200
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    for user in ("0", "199", "200", "449", "450"):
        reason = b"none" if user == "450" else b"n" + user.encode()
        assert kit.request("MESSAGE", f"sip:{user}@a")[-1].data.startswith(b"SIP/2.0 404 " + reason)
