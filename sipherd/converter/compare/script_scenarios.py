"""Derives scenarios from a script's conditions, so that a comparison reaches the code behind them.

Fixed scenarios prove little for a script that accepts only certain addresses, numbers or headers:
both servers reject them all in the same line.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from sipherd.converter.compare.scenarios import Scenario
from sipherd.converter.language.comparisons import PSEUDO_VARIABLE_BY_CORE_KEYWORD
from sipherd.converter.language.flow_state import methods_tested_by_condition
from sipherd.converter.language.switches import switch_to_if_chain
from sipherd.converter.runtime.values import parse_network, python_regex
from sipherd.converter.script.grammar import (
    BinaryOperation,
    Expression,
    FunctionCall,
    IfStatement,
    JumpStatement,
    Literal,
    ParsedScript,
    Statement,
    SwitchStatement,
    UnaryOperation,
)
from sipherd.converter.script.index import expression_text

# The values that a request needs to reach a statement, by script variable, such as {"$rU": "112"}.
_RequestValues = Mapping[str, str]

_IN_DIALOG, _STATUS = "has_totag()", "$rs"
_VARIABLE_ALIASES: Final = {
    **PSEUDO_VARIABLE_BY_CORE_KEYWORD,
    **dict.fromkeys(("$tU", "$oU"), "$rU"),
    **dict.fromkeys(("$td", "$od"), "$rd"),
    "$ua": "$hdr(User-Agent)",
    "$T_reply_code": _STATUS,
}
# The variables that a scenario can set, with their valid values. The simulated phones need the
# excluded headers for their transactions and dialogs.
_SETTABLE_VALUE_PATTERN: Final = re.compile(
    r"\$[rf]U=[\w+*.-]+|\$[rf]d=(?:[A-Za-z\d][A-Za-z\d-]*\.?)+|\$si=[\d.]+|\$rs=[3-6]\d\d"
    r"|\$hdr\((?!(?i:Via|From|To|Call-ID|CSeq|Cont[\w-]+|[\w-]*Route|[\w-]*Authorization|\w)\))"
    r"[\w-]+\)=[!-~][ -~]*"
)
_ROUTE_TYPE_BY_FUNCTION: Final = {"route": "route", "t_on_failure": "failure_route", "t_on_branch": "branch_route"}
_MAX_VISITS_PER_ROUTE: Final = 4
_MAX_DEPTH: Final = 100


def derive_scenarios(script: ParsedScript, domain: str, gateway_ip: str) -> list[Scenario]:
    """Return one scenario for each distinct set of values that the script's conditions ask for.

    `gateway_ip` is the source of a request that must come from a gateway; "" if there is none.
    """
    accepted: dict[str, str] = {}  # what a request needs to get past the script's checks
    paths = list(_ConditionWalker(script, gateway_ip).walk_route("route", "", accepted, 0))
    accepted.pop("$rm", None)
    # An in-dialog request needs a call first, which the script usually checks further down.
    paths = [{**accepted, **values} if _IN_DIALOG in values else values for values in paths]
    scenarios = (_build_scenario(values, domain) for values in paths)
    return list({scenario.name: scenario for scenario in scenarios}.values())


def generate_string_matching_regex(posix_pattern: str) -> str:
    """Return a text that matches a regular expression; "" if the pattern is too complex."""
    text = pattern = python_regex(posix_pattern)
    for _ in range(text.count("(")):
        text = re.sub(r"(?<!\\)\(([^()|]*)[^()]*\)(?:[*+?]|\{[\d,]+\})?", r"\1", text)
    atoms = re.findall(r"(\[[^\]]+\]|\\.|[^^$])(?:\{(\d+)[^}]*\}|[*+?])?", text.partition("|")[0])
    try:
        example = "".join(_example_character(atom) * int(count or 1) for atom, count in atoms)
        return example if re.search(pattern, example) else ""
    except re.error:  # such as `^+49`
        return ""


def _example_character(atom: str) -> str:
    return next((each for each in f"12a{atom}" if re.fullmatch(atom, each)), "")


class _ConditionWalker:
    """Follows a script's routes, and collects the request values that lead into each branch.

    Conditions that no request value decides, such as flags and query results, are assumed to allow
    both branches. So a scenario may miss its branch, and is then merely redundant.
    """

    def __init__(self, script: ParsedScript, gateway_ip: str) -> None:
        self._bodies = {(block.route_type, block.name): block.body for block in script.blocks}
        self._defines = script.source.defines
        self._gateway_ip = gateway_ip
        self._entry_values: dict[tuple[str, str], list[_RequestValues]] = {}

    def walk_route(
        self, route_type: str, route_name: str, required_request_values: dict[str, str], depth: int
    ) -> Iterator[_RequestValues]:
        """Yield the values for each branch of a route. Add to `required_request_values` what a
        request needs to get past the route's `exit` statements.
        """
        earlier = self._entry_values.setdefault((route_type, route_name), [])
        if required_request_values not in earlier and len(earlier) < _MAX_VISITS_PER_ROUTE:
            earlier.append(dict(required_request_values))
            yield from self._walk_block(self._bodies.get((route_type, route_name), []), required_request_values, depth)

    def _walk_block(self, statements: list[Statement], values: dict[str, str], depth: int) -> Iterator[_RequestValues]:
        if depth > _MAX_DEPTH:
            return
        for statement in statements:
            call = getattr(statement, "value", None)
            if isinstance(statement, SwitchStatement):
                chain = switch_to_if_chain(statement, statement.value)
                yield from self._walk_block(chain, values, depth + 1)
            elif isinstance(statement, IfStatement):
                for result, body in (True, statement.then_body), (False, statement.else_body):
                    first, *alternatives = self._values_for(statement.test, result)
                    yield from self._walk_block(body, values | first, depth + 1)
                    yield from (values | each for each in alternatives)
                    if body and isinstance(jump := body[-1], JumpStatement):
                        # After a `return`, the calling route continues without these values.
                        values = dict(values) if jump.kind == "return" else values
                        values |= self._values_for(statement.test, not result)[0]
            elif isinstance(call, FunctionCall) and call.name in _ROUTE_TYPE_BY_FUNCTION and call.arguments:
                route = _ROUTE_TYPE_BY_FUNCTION[call.name], expression_text(call.arguments[0], {})
                inner = values | {_STATUS: "503"} if call.name == "t_on_failure" else values
                yield from self.walk_route(*route, inner, depth + 1)
        yield dict(values)

    def _values_for(self, test: Expression, result: bool) -> list[dict[str, str]]:
        """Return the alternative sets of values that give a condition this result. The result is
        `[{}]` if none is known, or if the default request probably does.
        """
        if isinstance(test, UnaryOperation):
            return self._values_for(test.operand, result != (test.operator == "!"))
        if isinstance(test, BinaryOperation) and test.operator in ("&&", "||"):
            left, right = (self._values_for(each, result) for each in (test.left, test.right))
            if result != (test.operator == "&&"):  # one operand suffices
                return [*filter(None, left + right)] or [{}]
            return [each | right[0] for each in left] + [left[0] | each for each in right[1:]]
        if isinstance(test, BinaryOperation) and test.operator in ("!=", "!~"):
            positive = BinaryOperation("=" + test.operator[1], test.left, test.right)
            return self._values_for(positive, not result)
        if not result:
            return [{}]
        if methods := methods_tested_by_condition(test, self._defines):
            return [{"$rm": each} for each in sorted(methods, key=lambda m: (m != "INVITE", m))]
        if isinstance(test, FunctionCall) and test.name == "has_totag":
            return [{_IN_DIALOG: ""}]
        name, value = self._value_that_satisfies(test)
        return [{name: value} if _SETTABLE_VALUE_PATTERN.fullmatch(f"{name}={value}") else {}]

    def _value_that_satisfies(self, test: Expression) -> tuple[str, str]:
        """Return a variable and its value that make a simple test true; ("", "") if unknown."""
        if isinstance(test, FunctionCall):
            argument = expression_text(test.arguments[0], self._defines) if test.arguments else ""
            if test.name == "t_check_status":
                return _STATUS, generate_string_matching_regex(argument).ljust(3, "0")
            if test.name == "ds_is_from_list":
                return "$si", self._gateway_ip
            return (f"$hdr({argument})", "1") if test.name == "is_present_hf" else ("", "")
        if not isinstance(test, BinaryOperation) or not isinstance(test.right, Literal):
            return "", ""
        name, value = (expression_text(each, self._defines) for each in (test.left, test.right))
        name = _VARIABLE_ALIASES.get(name, name)
        value = generate_string_matching_regex(value) if test.operator == "=~" else value
        if name == "$si":
            network = parse_network(value)
            return name, str(network[network.num_addresses > 1]) if network else ""
        if name in ("$ru", "$tu", "$fu") and (user := re.match("sip:([^@]+)", value)):
            return "$fU" if name == "$fu" else "$rU", user[1]
        return name, value


def _build_scenario(values: _RequestValues, domain: str) -> Scenario:
    """Return a scenario whose request has these values, named after them."""
    method = values.get("$rm", "INVITE")
    is_in_call = method in ("ACK", "CANCEL", "BYE")  # the phones send these in any call
    is_in_dialog = _IN_DIALOG in values and not is_in_call
    initial_method = "INVITE" if is_in_call or is_in_dialog else method
    user = values.get("$rU", "" if initial_method == "REGISTER" else "bob")
    headers = [f"{name[5:-1]}: {value}" for name, value in values.items() if "$hdr" in name]
    if initial_method in ("SUBSCRIBE", "NOTIFY", "PUBLISH") and "$hdr(Event)" not in values:
        headers.append("Event: presence")
    if values.keys() & {"$fU", "$fd"}:
        caller = f"{values.get('$fU', 'alice')}@{values.get('$fd', domain)}"
        headers.append(f"From: <sip:{caller}>;tag=caller")
    details = (f"{name}={value}" for name, value in sorted(values.items()) if name[0] == "$")
    title = f"in-dialog {method}" if is_in_dialog else initial_method
    return Scenario(
        " ".join([title, *(each for each in details if not each.startswith("$rm="))]),
        initial_method,
        f"sip:{user and f'{user}@'}{values.get('$rd', domain)}",
        headers=headers,
        responses=(values.get(_STATUS, "180 200"), "180 200"),
        in_dialog_requests=(method, "BYE") if is_in_dialog else ("BYE",),
        source_ip=values.get("$si", ""),
    )
