"""Assembles routing.py: the functions in script order, with their helpers and imports."""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Iterable
from functools import cache
from typing import Final

from proxy.sip.uri import escape_user
from sipherd.converter.functions.relays import relay_arguments_from_tm_modparams
from sipherd.converter.language.flow_state import TRACKED_SIP_METHODS
from sipherd.converter.language.scope import (
    DEFAULT_ONREPLY_ROUTE_KEY,
    MAIN_ROUTE,
    ROUTING_PHASE_BY_ROUTE_TYPE,
    ROUTING_PHASE_REPLY,
    SCRIPT_PROPERTY_CHECKS_PRELOADED_ROUTE,
    SCRIPT_PROPERTY_ROUTES_ACKS,
    SCRIPT_PROPERTY_USES_DISPATCHER_FILE,
    TranslatedRouteSummary,
)
from sipherd.converter.language.script_variables import avps_local_to_reply_route
from sipherd.converter.language.translator import RouteTranslator
from sipherd.converter.output.code import BOOL_TYPE, INT_TYPE, STRING_LITERAL_REGEX, PythonExpression
from sipherd.converter.output.layout import (
    MAX_LINE_LENGTH,
    CodeNodes,
    IfNode,
    JumpNode,
    PythonFunctionWriter,
    SimpleStatementNode,
    always_ends_in_jump,
    comments_to_plain_text,
    join_code_nodes_into_text,
)
from sipherd.converter.runtime.source import IMPORT_LINE_BY_NAME, SOURCE_BY_HELPER_FUNCTION
from sipherd.converter.script.grammar import RouteBlock
from sipherd.converter.script.index import ScriptIndex

_STRING_OR_COMMENT_REGEX: Final = f"{STRING_LITERAL_REGEX}|#.*"
_IDENTIFIER_PATTERN: Final = re.compile(rf"{_STRING_OR_COMMENT_REGEX}|(?<![.\w])([A-Za-z_]\w*)(?!\w|=[^=])")
_ON_REPLY_TEMPLATE: Final = '''
@sipherd.on_reply
def on_reply(request: sipherd.Request, reply: sipherd.Reply) -> None:
    """Pass each response to the onreply_route that t_on_reply() has armed."""
    if route := request.values.get("on_reply"):
        route(request, reply)
'''


class PolicyBuilder:
    """Assembles the translated routes into the source text of the policy module."""

    def __init__(self, translator: RouteTranslator, title: str, periodic_function_sources: Iterable[str] = ()) -> None:
        self.translator = translator
        # source of the periodic task functions
        self.periodic_function_sources = periodic_function_sources
        self.title = title
        self.translated_routes = translator.route_summaries
        self._function_name_for_route = translator.python_name_of_route
        self.async_function_names: set[str] = set()
        self.rejects_preloaded_route = False

    def build_source_text(self) -> str:
        """Return the complete source text of routing.py."""
        self._add_entry_checks()
        functions = self._build_functions()
        if any(key.startswith("onreply_route") for key in functions):
            first = "".join(
                f'    request.values.pop("{name}", None)  # this AVP lasts for one response\n'
                for name in avps_local_to_reply_route(self.translator)
                if any(f'"{name}"' in text for text in functions.values())
            )
            first += "    every_reply(request, reply)\n" * (DEFAULT_ONREPLY_ROUTE_KEY in functions)
            functions["on_reply"] = _ON_REPLY_TEMPLATE.replace("    if route", f"{first}    if route", 1)
        body = "\n\n".join([*functions.values(), *self.periodic_function_sources])
        used = identifiers_used_transitively(body)
        body += "".join(f"\n\n{text}" for name, text in SOURCE_BY_HELPER_FUNCTION.items() if name in used)
        constants = self._build_constants(any(key.startswith("failure_") for key in functions))
        head = [
            "\n".join(
                sorted(
                    {IMPORT_LINE_BY_NAME[name] for name in used if name in IMPORT_LINE_BY_NAME}, key=_import_sort_key
                )
            ),
            "import sipherd",
            "\n".join(f"{name} = {value}" for name, value in constants.items() if value and name in used),
        ]
        body = re.sub(r"\n{4,}", "\n\n\n", body.strip())
        return "\n\n".join([f'"""{self.title}\n"""', *filter(None, head)]) + f"\n\n\n{body}\n"

    def _build_constants(self, has_failure_routes: bool) -> dict[str, str]:
        """Return the source of each constant that the policy and its helpers may use, by name."""
        scope, script = self.translator, self.translator.script
        # Without these features, a gateway from dispatcher.list is only a next hop that is pinged.
        needs_gateway_state = script.find_function_calls("ds_mark_dst", "uac_auth") or script.loads_any_module(
            "load_balancer", "drouting", "lcr"
        )
        switches = {
            "IS_KAMAILIO": scope.is_kamailio,
            "IS_OLD_OPENSIPS": not scope.is_kamailio and script.assumes_opensips_older_than_3_1(),
            "HAS_ESCAPES": _has_needless_escapes(script),
            "IS_DOMAIN_IN_AOR": scope.is_modparam_enabled("usrloc.use_domain"),
            "STORES_RECEIVED": script.find_function_calls("fix_nated_register"),
            "HAS_FAILURE_ROUTES": has_failure_routes,
            "USES_RELAY_TO": needs_gateway_state or SCRIPT_PROPERTY_USES_DISPATCHER_FILE not in scope.constants,
        }
        return {
            **scope.constants,
            **{name: str(bool(value)) for name, value in switches.items()},
            "RELAY_OPTIONS": repr(relay_arguments_from_tm_modparams(scope)).replace("'", '"'),
        }

    def _add_entry_checks(self) -> None:
        """Insert the checks that only sipherd needs at the start of the generated main route.

        It rejects initial requests with a preloaded Route, which the original t_relay() ignores but
        sipherd would follow, and methods in lower case. For B2BUA calls, it also relays in-dialog
        requests.
        """
        text = "".join(join_code_nodes_into_text(route.code_nodes) for route in self.translated_routes.values())
        main = self.translated_routes.get(MAIN_ROUTE) or TranslatedRouteSummary()
        if SCRIPT_PROPERTY_CHECKS_PRELOADED_ROUTE not in self.translator.constants and re.search(r"relay\w*\(", text):
            self.rejects_preloaded_route = True
            test = "not request.in_dialog and request.has_route"
            main.code_nodes.insert(0, _build_conditional_exit(test, 'request.reply(403, "Preload Route denied")'))
        if "request.method" in text and re.search(r"relay\w*\(", text):
            # The old servers take "invite" for INVITE, so it must not bypass a test of the method.
            test = f"not request.method.isupper() and {self._build_known_method_test(text)}"
            main.code_nodes.insert(0, _build_conditional_exit(test, "request.reply(501)"))
        # A script that never record-routes does not expect the in-dialog requests of tracked calls.
        expects_dialogs = self.translator.script.calls_matching(
            "loose_route.*|record_route.*|topology_hiding.*|match_dialog"
        )
        tracks_calls = re.search("anchor_media|create_dialog|set_dialog_|join_profile", text)
        if "request.b2bua()" in text or (tracks_calls and not expects_dialogs):
            main.code_nodes.insert(0, _build_conditional_exit("request.came_by_our_route", "request.relay()"))
        if self.translator.is_modparam_enabled("force_rport"):
            main.code_nodes.insert(0, SimpleStatementNode("request.force_rport()"))

    def _build_known_method_test(self, code: str) -> str:
        """Return code that is true for any spelling of a standard method, or of an extension method
        that the script names and the generated `code` has in upper case.
        """
        script = self.translator.script
        texts = [*script.strings, *(call.argument_text() for call in script.find_function_calls("is_method"))]
        names = {name for text in texts for name in re.findall(r"[\w.!%*+`'~-]+", text.upper())}
        tests = " ".join(re.findall(r"request\.method.*", code))
        tested = sorted(n for n in names.difference(TRACKED_SIP_METHODS) if f'"{n}"' in tests)
        extensions = "".join(f', "{name}"' for name in tested if name.isupper())
        return f"is_known_method(request.method{extensions})"

    def build_main_function_body(self) -> str:
        """Return the body of the main route's function, with the routes that it calls defined
        inside it, and without a docstring.
        """
        functions = self._build_functions()
        body = functions.pop(MAIN_ROUTE).partition('"""\n')[2]
        return "".join(textwrap.indent(f"{text}\n", "    ") for text in functions.values()) + body

    def _build_functions(self) -> dict[str, str]:
        """Return the source of each route that is used: the main route, then in script order."""
        keys = {self._function_name_for_route(key): key for key in self.translated_routes}
        has_default = (
            DEFAULT_ONREPLY_ROUTE_KEY in self.translated_routes
            and self.translated_routes[DEFAULT_ONREPLY_ROUTE_KEY].has_side_effect
        )
        used = [
            key for key in (MAIN_ROUTE, *[DEFAULT_ONREPLY_ROUTE_KEY] * has_default) if key in self.translated_routes
        ]
        callers: dict[str, set[str]] = {key: set() for key in used}
        waiting = []
        for key in used:
            text = join_code_nodes_into_text(self.translated_routes[key].code_nodes)
            names = _identifiers_in_code(text)
            if "await" in names or key == MAIN_ROUTE or key.startswith(("failure_", "branch_")):
                waiting.append(key)
            for called in (keys[name] for name in names & keys.keys()):
                used += [] if called in callers else [called]
                callers.setdefault(called, set()).update([key] * called.startswith("route"))
        for key in waiting:
            if self._function_name_for_route(key) not in self.async_function_names:
                self.async_function_names.add(self._function_name_for_route(key))
                waiting += callers[key]
        used.sort(key=lambda key: (key != MAIN_ROUTE, self._route_block_for_key(key).first_line, key))
        return {key: self._build_function_source(key, self.translated_routes[key]) for key in used}

    def _build_function_source(self, key: str, summary: TranslatedRouteSummary) -> str:
        kind, name = key.partition("[")[0], self._function_name_for_route(key)
        exits = "exit" in summary.ways_to_leave_route
        is_called = kind.startswith("route") and key != MAIN_ROUTE
        return_type, words = "None", {"exit": "", "return": ""}
        if summary.return_type:
            return_type = f"{summary.return_type}{' | None' * exits}"
            words = {"exit": "None", "return": "1" if summary.return_type == INT_TYPE else "True"}
        elif exits and "return" in summary.ways_to_leave_route and is_called:
            return_type, words = "bool", {"exit": "True", "return": "False"}
        nodes, writer = list(summary.code_nodes), PythonFunctionWriter({**words, "break": ""})
        while return_type == "None" and nodes and isinstance(nodes[-1], JumpNode):
            nodes.pop()  # the function ends here anyway
        writer.write_body(nodes, 1, is_end_of_function=return_type == "None")
        if return_type != "None" and not always_ends_in_jump(nodes):
            writer.lines.append(f"    return {words['return']}")
        body = _ROUTE_CALL_PATTERN.sub(self._add_await_if_async, "\n".join(writer.lines or ["    return"]))
        parameters = "request: sipherd.Request" + ", reply: sipherd.Reply" * (
            ROUTING_PHASE_BY_ROUTE_TYPE[kind] == ROUTING_PHASE_REPLY
        )
        head = f"{'async ' * (name in self.async_function_names)}def {name}({parameters}) -> {return_type}:"
        if len(head) > MAX_LINE_LENGTH:
            head = head.replace(parameters, f"\n    {parameters}\n")
        names = _identifiers_in_code(body)
        initial = [
            f"    {item} = {value}" for item, value in summary.initial_value_by_variable.items() if item in names
        ]
        options = "acks=True, " if SCRIPT_PROPERTY_ROUTES_ACKS in self.translator.constants else ""
        decorator = [f"@sipherd.on_every_request({options}default_checks=False)"] * (key == MAIN_ROUTE)
        lines = [*decorator, head, f'    """{_route_docstring(self._route_block_for_key(key), key)}"""', *initial, body]
        return "\n" + "\n".join(lines) + "\n"

    def _add_await_if_async(self, call: re.Match[str]) -> str:
        return f"await {call[0]}" if call[1] in self.async_function_names else call[0]

    def _route_block_for_key(self, key: str) -> RouteBlock:
        kind, _, name = key[:-1].partition("[")
        return self.translator.route_blocks[kind, name]


_ROUTE_CALL_PATTERN: Final = re.compile(rf"{_STRING_OR_COMMENT_REGEX}|(?<![.\w])(\w+)(?=\(\s*request)")


def _has_needless_escapes(script: ScriptIndex) -> bool:
    """Return True if a script contains a percent-escape that `Uri.user` would write differently,
    such as `%61` for "a".
    """
    arguments = (
        text for each in script.find_variable_reads(include_log_statements=False) for text in each.transformations
    )
    texts = " ".join([*script.strings, *script.patterns, *arguments])
    escapes = re.findall(r"%[2-7][0-9a-fA-F]", texts)
    return any(escape_user(bytes.fromhex(escape[1:])) != escape.encode() for escape in escapes)


def _identifiers_in_code(code: str) -> set[str]:
    """Return the identifiers in Python code. Attribute names, keyword argument names and words in
    strings or comments are left out.
    """
    return set(_IDENTIFIER_PATTERN.findall(code))


def identifiers_used_transitively(code: str) -> list[str]:
    """Return the identifiers in generated code and in all the helpers that it calls."""
    used = [*_identifiers_in_code(code)]
    for name in used:  # the list grows by the names that the helpers use
        if name in SOURCE_BY_HELPER_FUNCTION:
            used += _identifiers_in_helper(name).difference(used)
    return used


@cache
def _identifiers_in_helper(name: str) -> frozenset[str]:
    nodes = ast.walk(ast.parse(SOURCE_BY_HELPER_FUNCTION[name]))
    return frozenset(node.id for node in nodes if isinstance(node, ast.Name))


def _import_sort_key(line: str) -> tuple[bool, str]:
    return line.startswith("from"), line


def _build_conditional_exit(test: str, line: str) -> IfNode:
    then: CodeNodes = [SimpleStatementNode(line), JumpNode("exit")]
    return IfNode(PythonExpression(test, BOOL_TYPE), then, [])


def _route_docstring(block: RouteBlock, key: str) -> str:
    """Return a route function's docstring: the script's comment on the route, or its name."""
    text = ""
    for comment in block.comments[-3:]:
        lines = [line for line in comments_to_plain_text([comment]) if line[0] not in "-["]
        text = " ".join([text, *lines]) if comment[:1] == "#" else " ".join(lines[:1])
    text = textwrap.shorten(text.replace("\\", "/").replace('"', "'"), MAX_LINE_LENGTH - 12, placeholder="")
    text = text[:1].upper() + text[1:].rstrip(" ,-")
    if len(text) < 5:
        return "The main route." if key == MAIN_ROUTE else f"{key}."
    return text if text[-1] in ".!?" else f"{text}."
