"""What is known of a request at one place of the script: by method, and whether a call is up.

So `is_method("INVITE")` behind `if (!is_method("INVITE")) return;` is no question any more.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import product
from typing import Final, NamedTuple

from workers.convert.grammar import Binary, Call, Expression, Literal, Unary, Variable
from workers.convert.mappings import words

METHODS: Final = words(
    "INVITE REGISTER OPTIONS MESSAGE SUBSCRIBE NOTIFY PUBLISH BYE UPDATE INFO REFER PRACK other"
)
Key = tuple[str, bool]  # a method, and whether it belongs to a call that is up


class Fact(NamedTuple):
    """What has been done on one way to a place."""

    where: str = ""  # where relay() goes: a variable, or nothing for the Request-URI
    uri: str = ""  # what holds the Request-URI: a variable, or nothing for the one that came
    failure: str = ""  # the failure_route that is armed
    branch: str = ""
    acted: bool = False  # answered or sent on
    extended: bool = False  # append_to_reply() has prepared headers of its answer
    failed: bool = False  # a failure_route has it, and may answer anew


Facts = frozenset[Fact]


class Path:
    """The ways by which requests can come here, by their kind; without any, nothing can."""

    __slots__ = ("facts",)

    def __init__(self, facts: Mapping[Key, Facts]) -> None:
        self.facts = dict(facts)

    def __bool__(self) -> bool:
        return bool(self.facts)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Path) and self.facts == other.facts

    __hash__ = None  # type: ignore[assignment]

    def copy(self) -> Path:
        """The same, to go on from."""
        return Path(self.facts)

    def joined(self, other: Path) -> Path:
        """Where two ways meet."""
        made = dict(self.facts)
        known: dict[tuple[Facts, Facts], Facts] = {}  # most kinds of requests have gone alike
        for key, facts in other.facts.items():
            mine = made.get(key, facts)
            if mine is not facts:
                both = known.get((mine, facts))
                if both is None:
                    both = known[mine, facts] = mine | facts
                made[key] = both
            else:
                made[key] = facts
        return Path(made)

    def widened(self, ever: Iterable[set[str | bool]] = ()) -> Path:
        """The same as if all that may have been done, or `ever` was, could be done together."""
        known: dict[Facts, Facts] = {}
        more = list(ever) or [set()] * len(Fact._fields)
        for facts in self.facts.values():
            if facts not in known:
                found = zip(zip(*facts, strict=True), more, strict=True)
                values = ({*each, *others} for each, others in found)
                known[facts] = frozenset(map(Fact._make, product(*values)))
        return Path({key: known[facts] for key, facts in self.facts.items()})

    def only(self, holds: Callable[[Key], bool]) -> Path:
        """Of the requests those for which something holds."""
        return Path({key: facts for key, facts in self.facts.items() if holds(key)})

    def going(self, where: Iterable[str]) -> Path:
        """Those that go to one of these."""
        named = set(where)
        found = {
            key: frozenset(fact for fact in facts if fact.where in named)
            for key, facts in self.facts.items()
        }
        return Path({key: facts for key, facts in found.items() if facts})

    def turn(self, change: Callable[[Fact], Iterable[Fact]]) -> None:
        """Something is done to all that come here."""
        known: dict[Facts, Facts] = {}
        for key, facts in self.facts.items():
            if facts not in known:
                known[facts] = frozenset(new for fact in facts for new in change(fact))
            self.facts[key] = known[facts]

    def change(self, **fields: str | bool) -> None:
        """The same, with what is so from now on."""
        self.turn(lambda fact: [fact._replace(**fields)])  # type: ignore[arg-type]

    @property
    def methods(self) -> set[str]:
        """Those that can come here."""
        return {method for method, _ in self.facts}

    @property
    def in_dialog(self) -> bool | None:
        """Whether a call is up; None: either."""
        found = {up for _, up in self.facts}
        return found.pop() if len(found) == 1 else None

    @property
    def where(self) -> set[str]:
        """Where they may go."""
        return {fact.where for facts in set(self.facts.values()) for fact in facts}

    @property
    def uris(self) -> set[str]:
        """What may hold the Request-URI."""
        return {fact.uri for facts in set(self.facts.values()) for fact in facts}

    @property
    def failures(self) -> set[str]:
        """The failure_routes that may be armed; "" if there may be none."""
        return {fact.failure for facts in set(self.facts.values()) for fact in facts}

    @property
    def branches(self) -> set[str]:
        """The same of branch_routes."""
        return {fact.branch for facts in set(self.facts.values()) for fact in facts}

    @property
    def acted(self) -> set[bool]:
        """Whether they may have been answered or sent on."""
        return {fact.acted for facts in set(self.facts.values()) for fact in facts}

    @property
    def may_have_failed(self) -> bool:
        """Whether some come from a failure_route."""
        return any(fact.failed for facts in set(self.facts.values()) for fact in facts)

    @property
    def extended(self) -> set[bool]:
        """Whether append_to_reply() may have prepared headers of their answers."""
        return {fact.extended for facts in set(self.facts.values()) for fact in facts}


def done_in(paths: Iterable[Path | None]) -> list[set[str | bool]]:
    """All that has been done on some paths, by the field of a Fact."""
    sets = {facts for path in paths if path for facts in path.facts.values()}
    facts = {fact for each in sets for fact in each}
    return [set(each) for each in zip(*facts, strict=True)]


def beginning(acted: bool = False) -> Path:
    """All requests that a policy can get."""
    facts = frozenset({Fact(acted=acted)})
    return Path({(method, up): facts for method in METHODS for up in (False, True)})


def methods_asked(value: Expression, defined: Mapping[str, str]) -> set[str] | None:
    """The methods that a condition asks for, if it asks for nothing else."""
    if isinstance(value, Call) and value.name == "is_method" and value.arguments:
        return _methods_in(value.arguments[0], defined)
    if isinstance(value, Binary) and value.sign in ("==", "=~"):
        left = value.left.text if isinstance(value.left, Literal | Variable) else ""
        if left in ("method", "$rm"):
            named = _methods_in(value.right, defined)
            return named if value.sign == "==" or named is None else _meant_by(named)
    return None


def _methods_in(value: Expression, defined: Mapping[str, str]) -> set[str] | None:
    if not isinstance(value, Literal):
        return None
    text = defined.get(value.text, value.text).strip("\"'^$()")
    words = {each.strip("^$() ").upper() for each in text.split("|")}
    return words if all(word.isalpha() for word in words) else None


def _meant_by(words: set[str]) -> set[str]:
    """The methods with one of these texts in their name; what is in none stands for itself."""
    found = {word: {each for each in METHODS if word in each} or {word} for word in words}
    return {each for methods in found.values() for each in methods}


def assumed(path: Path, test: Expression, holds: bool, defined: Mapping[str, str]) -> Path:
    """Those requests for which a condition holds, as far as it says anything of them."""
    asked = methods_asked(test, defined)
    if asked is not None:
        named = asked & set(METHODS)
        if asked == named or holds:
            return path.only(lambda key: (key[0] in named or _is_odd(asked, key)) == holds)
        return path.only(lambda key: key[0] not in named)
    if isinstance(test, Call) and test.name == "has_totag":
        return path.only(lambda key: key[1] == holds)
    if isinstance(test, Unary) and test.sign == "!":
        return assumed(path, test.value, not holds, defined)
    if isinstance(test, Binary) and test.sign == "!=":
        return assumed(path, Binary("==", test.left, test.right), not holds, defined)
    if isinstance(test, Binary) and test.sign in ("&&", "||"):
        if holds == (test.sign == "&&"):
            return assumed(assumed(path, test.left, holds, defined), test.right, holds, defined)
        one = assumed(path, test.left, holds, defined)
        left = assumed(path, test.left, not holds, defined)
        return one.joined(assumed(left, test.right, holds, defined))
    return path.copy()


def _is_odd(asked: set[str], key: Key) -> bool:
    """Whether a method without a name here may be one of those asked for."""
    return key[0] == "other" and bool(asked - set(METHODS) - {"ACK", "CANCEL"})
