"""An index of a parsed script: its calls, variables, strings, modules and parameters."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from sipherd.converter.script.grammar import (
    AssignStatement,
    BinaryOperation,
    Expression,
    FunctionCall,
    GlobalSetting,
    Literal,
    ParsedScript,
    RouteBlock,
    Statement,
    UnaryOperation,
    Variable,
    format_expression,
)
from sipherd.converter.script.reading import normalize_bool_or_hex_setting
from sipherd.converter.script.statements import nested_statements
from sipherd.converter.script.tokens import NUMBER_TOKEN, STRING_TOKEN, unquote_string_literal
from sipherd.converter.script.variable_syntax import ParsedVariable, parse_variable, split_format_string
from sipherd.converter.tables.mappings import split_words

LOG_FUNCTIONS: Final = split_words("xlog xdbg xinfo xnotice xwarn xerr xcrit xalert xbug log xlogl xlogm xlogml")
USE_AS_VALUE, USE_AS_CONDITION, USE_IN_LOG = "value", "condition", "log"
# Core settings and variables that exist only before OpenSIPS 3.1 (True), or only since (False).
# `listen` proves nothing, because 3.6 still accepts it.
_OPENSIPS_VERSION_EVIDENCE: Final = (
    (False, "socket stderror_enabled syslog_enabled syslog_facility", "socket_in socket_out"),
    (True, "children tcp_children debug fork disable_tcp disable_tls", "Ri Rp"),
)
_COMPARISON_OPERATORS: Final = ("==", "!=", "<", "<=", ">", ">=")


class ScriptFunctionCall(NamedTuple):
    """A call of a function or route, with each argument as `expression_text` returns it."""

    name: str
    arguments: tuple[str, ...]
    route: RouteBlock
    node: FunctionCall

    def argument_text(self, index: int = 0) -> str:
        """Return an argument's text, which may contain variables; "" if it is omitted."""
        return self.arguments[index] if index < len(self.arguments) else ""

    def constant_argument(self, index: int = 0) -> str | None:
        """Return an argument's text, or None if it is computed at run time."""
        return None if _contains_variable(self.argument_text(index)) else self.argument_text(index)


class ScriptAssignment(NamedTuple):
    """An assignment to a variable, with the right-hand side as `expression_text` returns it."""

    variable: ParsedVariable
    text: str
    route: RouteBlock
    node: AssignStatement


class ScriptSetting(NamedTuple):
    """A core setting NAME, a parameter MODULE.NAME, or the loading of MODULE.so."""

    line: GlobalSetting
    name: str
    value: str


class ScriptIndex:
    """Answers questions about a script as a whole, such as "does it call save() anywhere?".

    All route blocks count, including unreachable ones. Comments and skipped `#!ifdef` blocks do
    not. Names defined with `#!define` are replaced by their values.

    Attributes:
        settings: The core settings, modules and module parameters, in script order.
        custom_parameters: The lines such as `pstn.gw_ip = "10.0.0.1"`.
        is_complete: False if a route has a syntax error, so that its calls are missing.
        has_myself: True if a route has the keyword `myself`.
        strings: The string literals in the routes, except log messages and the regular expressions
            of `=~` and `!~`.
        patterns: Those regular expressions.
    """

    def __init__(self, parsed: ParsedScript) -> None:
        self.defines = parsed.source.defines
        self.settings: list[ScriptSetting] = []
        self.custom_parameters: list[GlobalSetting] = []
        self.is_complete = not any(route.syntax_error for route in parsed.blocks)
        self.has_myself = False
        self.strings: list[str] = []
        self.patterns: list[str] = []
        self._values_by_parameter: dict[str, list[str]] = {}
        self._calls_by_name: dict[str, list[ScriptFunctionCall]] = {}
        self._assignments: list[ScriptAssignment] = []
        self._uses_by_variable: dict[ParsedVariable, set[str]] = {}
        for setting in parsed.settings:
            self._add_setting(setting)
        for route in parsed.blocks:
            for statement in nested_statements(route.body):
                self._add_statement(statement, route)

    def find_function_calls(self, *names: str) -> list[ScriptFunctionCall]:
        """Return all calls of these functions."""
        return [call for name in names for call in self._calls_by_name.get(name, ())]

    def calls_matching(self, name_regex: str) -> list[ScriptFunctionCall]:
        """Return all calls of the functions whose whole name matches a regular expression."""
        return self.find_function_calls(*(name for name in self._calls_by_name if re.fullmatch(name_regex, name)))

    def loads_any_module(self, *modules: str) -> bool:
        """Return True if the script loads any of these modules."""
        return any(f"{module}.so" in self._values_by_parameter for module in modules)

    def parameter_values(self, name: str) -> list[str]:
        """Return all values of a core setting or of the parameter MODULE.NAME, in script order."""
        return self._values_by_parameter.get(name, [])

    def is_before_opensips_3_1(self) -> bool | None:
        """Return True if an OpenSIPS script has something that version 3.1 no longer accepts, False
        if it has something that older versions do not accept, and otherwise None.
        """
        for is_old, settings, variables in _OPENSIPS_VERSION_EVIDENCE:
            if any(map(self.parameter_values, settings.split())) or self.find_variable_reads(*variables.split()):
                return is_old
        return None

    def assumes_opensips_older_than_3_1(self) -> bool:
        """Return True if the policy follows OpenSIPS before 3.1. If the script does not prove its
        version, the older setting name `listen` decides.
        """
        is_old = self.is_before_opensips_3_1()
        return bool(self.parameter_values("listen")) if is_old is None else is_old

    def find_variable_reads(self, *variable_classes: str, include_log_statements: bool = True) -> list[ParsedVariable]:
        """Return the distinct variables of these classes, such as "avp" or "rU", that occur in an
        expression, a string, or another variable's name, index or transformation. Without
        classes, return all variables.

        A variable that a function takes as its output argument counts as well. With
        `include_log_statements=False`, variables that only log messages contain are left out.
        """
        return [
            variable
            for variable, uses in self._uses_by_variable.items()
            if (not variable_classes or variable.variable_class in variable_classes)
            and (include_log_statements or uses != {USE_IN_LOG})
        ]

    def uses_of(self, variable: str) -> set[str]:
        """Return the ways in which the script reads a variable: a comparison such as "< 0",
        `USE_AS_CONDITION`, `USE_IN_LOG` or `USE_AS_VALUE`.
        """
        key = _variable_key(self._parse_variable(variable))
        found = (uses for each, uses in self._uses_by_variable.items() if _variable_key(each) == key)
        return set[str]().union(*found)

    def assignments(self, *variable_classes: str) -> list[ScriptAssignment]:
        """Return all assignments to variables of these classes."""
        return [each for each in self._assignments if each.variable.variable_class in variable_classes]

    def assignments_to(self, variable: str) -> list[ScriptAssignment]:
        """Return all assignments to one variable, such as "$var(flags)", with any index."""
        key = _variable_key(self._parse_variable(variable))
        return [each for each in self._assignments if _variable_key(each.variable) == key]

    def resolve_defines(self, value: str) -> str:
        """Return a value with the script's defined names substituted and quotes removed."""
        value = self.defines.get(value.strip(), value).strip()
        return re.sub(
            r"\b[A-Z][A-Z0-9_]+\b", lambda match: self.defines.get(match[0], match[0]).strip("\"'"), value.strip("\"'")
        )

    def _parse_variable(self, text: str) -> ParsedVariable:
        """Parse a variable and normalize its name, so that `$avp(s:x)` equals `$avp(x)`."""
        variable = parse_variable(text)
        name = variable.argument.strip()
        if variable.variable_class == "avp":
            name = self.defines.get(name, name).strip().strip("\"'").removeprefix("s:")
        return variable._replace(argument=name)

    def _add_setting(self, setting: GlobalSetting) -> None:
        first, second, third, *_ = map(self.resolve_defines, [*setting.values, "", "", ""])
        if setting.name.startswith("modparam"):
            values = {f"{module.strip()}.{second}": third for module in first.split("|")}
        elif setting.name.startswith("loadmodule"):
            values = {f"{first.rpartition('/')[2].removesuffix('.so')}.so": ""}
        elif "." in setting.name:
            self.custom_parameters.append(setting)
            return
        else:
            values = {setting.name: first}
        for name, text in values.items():
            value = normalize_bool_or_hex_setting(text)
            self.settings.append(ScriptSetting(setting, name, value))
            self._values_by_parameter.setdefault(name, []).append(value)

    def _add_statement(self, statement: Statement, route: RouteBlock) -> None:
        if isinstance(statement, AssignStatement):
            target = self._parse_variable(format_expression(statement.target))
            text = expression_text(statement.value, self.defines)
            self._assignments.append(ScriptAssignment(target, text, route, statement))
            self._add_reads(f"{target.argument} {target.subscript}")
        labels = [label for labels, _ in getattr(statement, "cases", ()) for label in labels]
        if test := getattr(statement, "test", None):
            self._add_expression(test, route, USE_AS_CONDITION)
        for value in getattr(statement, "value", None), *labels:
            if value:
                self._add_expression(value, route)

    def _add_expression(self, value: Expression, route: RouteBlock, use: str = USE_AS_VALUE) -> None:
        if isinstance(value, FunctionCall):
            texts = tuple(expression_text(each, self.defines) for each in value.arguments)
            call = ScriptFunctionCall(value.name, texts, route, value)
            self._calls_by_name.setdefault(value.name, []).append(call)
            if value.name in LOG_FUNCTIONS:
                self._add_reads(" ".join(texts), USE_IN_LOG)
                return
            for argument in value.arguments:
                self._add_expression(argument, route)
        elif isinstance(value, UnaryOperation):
            self._add_expression(value.operand, route, use)
        elif isinstance(value, BinaryOperation):
            self._add_operands(value, route)
        else:
            text = expression_text(value, self.defines)
            self._add_reads(text, use)
            self.has_myself |= value.text == "myself"
            if self.defines.get(value.text, value.text).lstrip()[:1] in ("'", '"'):
                self.strings.append(text)

    def _add_operands(self, operation: BinaryOperation, route: RouteBlock) -> None:
        operator, right = operation.operator, operation.right
        use = USE_AS_CONDITION if operator in ("&&", "||") else USE_AS_VALUE
        if operator in _COMPARISON_OPERATORS:
            comparison = f"{operator} {expression_text(right, self.defines)}"
            self._add_expression(operation.left, route, comparison)
        else:
            self._add_expression(operation.left, route, use)
        if operator in ("=~", "!~") and isinstance(right, Literal):
            self.patterns.append(expression_text(right, self.defines))
        else:
            self._add_expression(right, route, use)

    def _add_reads(self, text: str, use: str = USE_AS_VALUE) -> None:
        for part in split_format_string(text):
            if isinstance(part, Variable):
                variable = self._parse_variable(part.text)
                self._uses_by_variable.setdefault(variable, set()).add(use)
                inner = variable.argument, variable.subscript, *variable.transformations
                self._add_reads(" ".join(inner), use if use == USE_IN_LOG else USE_AS_VALUE)


def _variable_key(variable: ParsedVariable) -> tuple[str, str]:
    """Return a key that all spellings of a variable share; Kamailio may ignore an AVP's case."""
    is_avp = variable.variable_class == "avp"
    return variable.variable_class, variable.argument.lower() if is_avp else variable.argument


def _contains_variable(text: str) -> bool:
    """Return True if a string contains a script variable."""
    return any(isinstance(part, Variable) for part in split_format_string(text))


def expression_text(value: Expression, defines: Mapping[str, str]) -> str:
    """Return an expression as text: a string without its quotes, a defined name as its value, and
    a concatenation such as `"a" + $rU` as `a$(rU)`. Anything else keeps the script's syntax.
    """
    if isinstance(value, Literal):
        text = value.text if value.kind == STRING_TOKEN else defines.get(value.text, value.text)
        return unquote_string_literal(text.strip())
    if isinstance(value, Variable):
        return value.text
    joined = _flatten_concatenation(value, defines)
    return format_expression(value) if joined is None else joined


def _flatten_concatenation(value: Expression, defines: Mapping[str, str]) -> str | None:
    """Rewrite a concatenation as one string with embedded variables. Return None if the expression
    contains anything but strings, variables and `+`.
    """
    if isinstance(value, Variable):
        return re.sub(r"^\$([\w.]+)$", r"$(\1)", value.text)
    if isinstance(value, Literal):
        return None if value.kind == NUMBER_TOKEN else expression_text(value, defines)
    if not isinstance(value, BinaryOperation) or value.operator != "+":
        return None
    left = _flatten_concatenation(value.left, defines)
    right = _flatten_concatenation(value.right, defines)
    if isinstance(value.right, Literal) and not isinstance(value.left, Variable):
        right = expression_text(value.right, defines)  # a number is appended to a string
    return None if left is None or right is None else left + right
