"""Assembles routing.py: the functions in script order, with their helpers and imports."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable
from typing import Final

from workers.convert.calls import (
    B2BUA_CALL,
    OUT_OF_DIALOG,
    build_in_dialog_relay,
    build_preloaded_route_check,
)
from workers.convert.code import INT, TRUE
from workers.convert.grammar import RouteBlock
from workers.convert.layout import (
    COLUMNS,
    IfNode,
    JumpNode,
    LineNode,
    LoopNode,
    Nodes,
    PythonFunctionWriter,
    always_ends_in_jump,
    clean_comments,
    flatten_code,
)
from workers.convert.passwords import drop_password_queries
from workers.convert.scope import (
    CHECKS_PRELOADED_ROUTE,
    DEFAULT_REPLY_ROUTE,
    FAILURE,
    REPLY,
    REPLY_SUBROUTE,
    REQUEST,
    RouteSummary,
)
from workers.convert.translator import ROUTE_CONTEXTS, RouteTranslator

# Helper functions that are added to the generated policy if it uses them.
HELPERS: Final = {
    "claimed_user": '''
def claimed_user(request: Request) -> bytes:
    """$au: the transferor, or the username in the credentials, whether verified or not."""
    if request.transferred_by is not None:
        return request.transferred_by.name
    said = header(request, "Authorization") or header(request, "Proxy-Authorization")
    found = re.search(rb'username="([^"]*)"', said)
    return found[1] if found else b""
''',
    "contact": '''
def contact(request: Request) -> bytes:
    """$ct.fields(uri): the URI of the first Contact."""
    found = parse_contacts(request.message.headers(CONTACT))
    return found[0].uri if found else b""
''',
    "number_of": '''
def number_of(value: Any) -> int:
    """Convert a value to an integer; 0 if it is not numeric."""
    if isinstance(value, int):
        return value
    return int(value) if re.fullmatch(rb"\\s*[+-]?\\d+\\s*", value or b"") else 0
''',
    "quotient": '''
def quotient(number: int, by: int) -> int:
    """Divide, rounding towards 0: -7 / 2 is -3. Division by 0 returns 0."""
    found = abs(number) // abs(by) if by else 0
    return found if (number < 0) == (by < 0) else -found
''',
    "remainder": '''
def remainder(number: int, by: int) -> int:
    """Return the remainder with the sign of the dividend: -7 % 3 is -1."""
    return abs(number) % abs(by) * (-1 if number < 0 else 1) if by else 0
''',
    "cell_of": '''
def cell_of(answer: Any, row: int, column: int) -> Any:
    """$dbr(r=>[row,column]); empty if there is no such row."""
    found = [[*each.values()] for each in answer.rows[row : row + 1]]
    return found[0][column] or b"" if found else b""
''',
    "field_of": '''
def field_of(text: bytes, path: str) -> bytes:
    """Return the JSON field at a dotted path; empty if it is missing."""
    try:
        found = json.loads(text)
    except ValueError:
        return b""
    for name in path.split("."):
        found = found.get(name) if isinstance(found, dict) else None
    if isinstance(found, dict | list):
        return json.dumps(found).encode()
    return b"" if found is None else str(found).encode()
''',
    "part_of": '''
def part_of(uri: bytes, name: str) -> Any:
    """Return a part of a URI, such as {uri.user}; empty if the URI is invalid."""
    try:
        return getattr(parse_uri(uri), name)
    except BadMessage:
        return 0 if name == "port" else b""
''',
    "address_in": '''
def address_in(text: bytes, part: str = "uri") -> bytes:
    """Return the URI or display name of `"Bob" <sip:bob@example.com>`; empty if invalid."""
    try:
        return getattr(parse_contacts([text])[0], part)
    except BadMessage:
        return b""
''',
    "header": '''
def header(request: Request, name: str, default: bytes = b"") -> bytes:
    """$hdr(name): the first value of a header, or the default."""
    return next(iter(request.message.named(name)), default)
''',
    "is_within": '''
def is_within(address: bytes, *networks: str) -> bool:
    """Return True if the text is an IP address in one of the networks."""
    try:
        found = ipaddress.ip_address(address.decode().strip("[]"))
    except ValueError:
        return False
    return any(found in ipaddress.ip_network(each, strict=False) for each in networks)
''',
    "param_of": '''
def param_of(text: bytes, name: str, mark: str = ";") -> bytes:
    """{param.value,name}: the value of one parameter in a `name=value` list."""
    pairs = (each.partition(b"=") for each in text.split(mark.encode()))
    return next((value.strip() for key, _, value in pairs if key.strip() == name.encode()), b"")
''',
    "keep": '''
def keep(request: Request, name: str, value: Any) -> Any:
    """Store a value for other functions and return it."""
    request.values[name] = value
    return value
''',
    "missing": '''
def missing(what: str) -> Any:
    """Stand in for an unconverted expression: the caller gets 500 and the reason is logged."""
    raise NotImplementedError(what)
''',
    "note": '''
def note(request: Request, name: str, value: str | bytes) -> None:
    """$dlg_var(name) = value."""
    if request.dialog is None and request.method == "INVITE" and not request.in_dialog:
        request.create_dialog()
    if request.dialog is not None:
        request.dialog.set_variable(name, value)
''',
    "noted": '''
def noted(request: Request, name: str, default: bytes = b"") -> bytes:
    """$dlg_var(name)."""
    return (request.dialog.variable(name) if request.dialog else None) or default
''',
    "way_of": '''
def way_of(
    request: Request, targets: list[Target] | None, next_hop: bytes | None
) -> list[Target] | None:
    """Return the targets: $du if set, else the result of lookup(), else the Request-URI."""
    if next_hop:
        return [target_for(uri_of(request, targets), next_hop=next_hop)]
    return targets or None
''',
    "changed": '''
def changed(
    request: Request,
    targets: list[Target] | None,
    user: bytes | None = None,
    host: bytes | None = None,
    port: int | None = None,
) -> list[Target]:
    """$ru with another user, host or port."""
    uri = parse_uri(uri_of(request, targets))
    return [target_for(uri_with(uri, user, host, uri.port if port is None else port))]
''',
    "text_of": '''
def text_of(value: Any) -> bytes:
    """Convert a value to bytes."""
    return b"%d" % value if isinstance(value, int) else value or b""
''',
    "take_uri": '''
def take_uri(request: Request, uri: bytes) -> None:
    """$ru = uri, for a gateway."""
    new = parse_uri(uri)
    request.change_uri(user=new.user, host=new.host, port=new.port)
''',
    "uri_of": '''
def uri_of(request: Request, targets: list[Target] | None) -> bytes:
    """$ru: the first target's URI, or the current Request-URI."""
    return targets[0].uri if targets else request.uri.raw
''',
}
IMPORTS: Final = {
    "Any": "from typing import Any",
    "BadMessage": "from proxy.errors import BadMessage",
    "CONTACT": "from proxy.sip.header_ids import CONTACT",
    "VIA": "from proxy.sip.header_ids import VIA",
    "Reply": "from proxy.routing.reply import Reply",
    "Request": "from proxy.routing.request import Request",
    "Target": "from proxy.registrar.lookup import Target",
    "Validity": "from proxy.dialog.validation import Validity",
    "base64": "import base64",
    "hashlib": "import hashlib",
    "ipaddress": "import ipaddress",
    "json": "import json",
    "os": "import os",
    "parse_contacts": "from proxy.sip.headers import parse_contacts",
    "parse_uri": "from proxy.sip.uri import parse_uri",
    "quote": "from urllib.parse import quote",
    "re": "import re",
    "unquote": "from urllib.parse import unquote",
    "target_for": "from proxy.registrar.lookup import target_for",
    "time": "import time",
    "uri_with": "from proxy.sip.uri import uri_with",
}


class PolicyBuilder:
    """Assembles the translated routes into the source text of the policy module."""

    def __init__(self, translator: RouteTranslator, title: str, timers: Iterable[str] = ()) -> None:
        self.translator = translator
        self.timers = timers  # source of the periodic task functions
        self.title = title
        self.async_functions: set[str] = set()
        self.refuses_route = False

    def build_source_text(self) -> str:
        """Return the complete source text of routing.py."""
        functions = []
        self._add_route_checks()
        called = self._function_routes()
        self.async_functions = self._find_async_functions(called)
        for key in called:
            kind, _, name = key[:-1].partition("[")
            block = self.translator.blocks[kind, name]
            functions.append(self._function(key, block, self.translator.route_summaries[key]))
        if any(each.startswith("onreply_route") for each in called):
            first = "    every_reply(request, reply)\n" if DEFAULT_REPLY_ROUTE in called else ""
            functions.append(_ON_REPLY.replace("    route =", f"{first}    route =", 1))
        passwords = dict.fromkeys(self.translator.passwords.values())
        body = "\n\n".join([*functions, *passwords, *self.timers])
        while True:
            said = set(re.findall(r"(?<![.\w])\w+(?=\()", body))
            added = [
                text
                for name, text in HELPERS.items()
                if name in said and f"def {name}(" not in body
            ]
            if not added:
                break
            body += "\n\n" + "\n\n".join(added)
        constants = self._constants(body)
        body = re.sub(r"\n{4,}", "\n\n\n", body.strip())
        return f'"""{self.title}\n"""\n\n{_imports(constants + body)}{constants}\n\n{body}\n'

    def _add_route_checks(self) -> None:
        """Add code that the original script did not need to the start of the generated main route.

        It rejects initial requests with a preloaded Route, which the original t_relay() ignores but
        sipherd would follow. For B2BUA calls, it also relays in-dialog requests.
        """
        known = self.translator.route_summaries.get("route[]")
        text = "".join(
            flatten_code(each.nodes) for each in self.translator.route_summaries.values()
        )
        self.refuses_route = (
            CHECKS_PRELOADED_ROUTE not in self.translator.constants and "relay" in text
        )
        if known and self.refuses_route:
            known.nodes = [build_preloaded_route_check(OUT_OF_DIALOG), *known.nodes]
        if known and B2BUA_CALL in text:
            known.nodes = [build_in_dialog_relay(), *known.nodes]
        refusal = build_preloaded_route_check(TRUE)
        if known and refusal in known.nodes:  # the main route checks it, so other routes need not
            for key, each in self.translator.route_summaries.items():
                if key != "route[]":
                    each.nodes = remove_if_node(each.nodes, refusal)

    def main_function_body(self) -> str | None:
        """Return the body of the main route's function, or None if it calls other routes."""
        called = self._function_routes()
        if called != ["route[]"]:
            return None
        self.async_functions = self._find_async_functions(called)
        block, known = (
            self.translator.blocks["route", ""],
            self.translator.route_summaries["route[]"],
        )
        return self._function("route[]", block, known).partition(":\n")[2]

    def _function_routes(self) -> list[str]:
        """Return the routes that become functions: the main route first, then in script order."""
        text = "".join(
            flatten_code(known.nodes) for known in self.translator.route_summaries.values()
        )
        said = set(re.findall(r"(?<![.\w])\w+(?=\(|\)|$)|(?<=on_failure=)\w+", text, re.MULTILINE))
        names = []
        for (kind, name), block in self.translator.blocks.items():
            key = f"{kind}[{name}]"
            known = self.translator.route_summaries.get(key)
            if known is None or kind not in ROUTE_CONTEXTS:
                continue
            is_first = key == "route[]" or (key == DEFAULT_REPLY_ROUTE and known.has_effect)
            if is_first or self.translator.names[kind, name] in said:
                names.append((key != "route[]", block.first_line, key))
        return [key for _, _, key in sorted(names)]

    def _function(self, key: str, block: RouteBlock, known: RouteSummary) -> str:
        context = ROUTE_CONTEXTS[key.partition("[")[0]]
        name = "on_request" if key == "route[]" else self._name(key)
        exits, returns = "exit" in known.jump_kinds, "return" in known.jump_kinds
        both = (
            exits
            and returns
            and key.partition("[")[0] in ("route", REPLY_SUBROUTE)
            and key != "route[]"
        )
        words = {"exit": "True" if both else "", "return": "False" if both else ""}
        gives = "bool" if both else "None"
        if known.return_kind:
            gives = "int" if known.return_kind == INT else "bool"
            words = {"exit": "None", "return": "1" if known.return_kind == INT else "True"}
            gives += " | None" if exits else ""
        shortened = _extract_repeated_uris(known.nodes)
        writer = PythonFunctionWriter({**words, "break": "", "continue": ""})
        nodes = drop_password_queries(list(known.nodes), self.translator.passwords.values())
        while gives == "None" and nodes and isinstance(nodes[-1], JumpNode):
            nodes.pop()  # the function ends here anyway
        writer.write_body(nodes, 1, is_tail=gives == "None")
        if gives != "None" and not always_ends_in_jump(nodes):
            writer.out.append(f"    return {words['return']}")
        body = self._insert_awaits("\n".join(writer.out or ["    return"])).split("\n")
        given = {REQUEST: "", REPLY: ", reply: Reply", FAILURE: ", outcome: Any"}[context]
        given += "".join(f", {_PARAMETERS[each]}" for each in known.parameters)
        kind = "async def" if name in self.async_functions or key == "route[]" else "def"
        head = f"{kind} {name}(request: Request{given}) -> {gives}:"
        if len(head) > COLUMNS:
            given = "".join(f"    {each},\n" for each in f"request: Request{given}".split(", "))
            head = f"{kind} {name}(\n{given}) -> {gives}:"
        body = _FINAL_BOOLEAN_IF.sub(r"\1return \2", "\n".join(body)).split("\n")
        text = re.sub(r'"(?:\\.|[^"\\\n])*"', "", "\n".join(body))
        initial = [
            f"    {each} = {value}"
            for each, value in known.initial_values.items()
            if re.search(rf"\b{each}\b", text)
        ]
        lines = [head, f'    """{_route_docstring(block, key)}"""', *initial, *shortened, *body]
        return "\n" + "\n".join(lines) + "\n"

    def _name(self, key: str) -> str:
        kind, _, name = key[:-1].partition("[")
        return self.translator.names[kind, name]

    def _find_async_functions(self, called: list[str]) -> set[str]:
        """Return the names of the functions that must be async, directly or through a call."""
        texts = {
            self._name(key): _code_without_strings(self.translator.route_summaries[key].nodes)
            for key in called
        }
        found = {name for name, text in texts.items() if "await " in text}
        # any failure route may be the armed one
        if any(_ARMED.search(text) for text in texts.values()):
            found |= {
                "on_failure",
                *(self._name(key) for key in called if key[0] == "f"),
            }
        before = -1
        while before < len(found):
            before = len(found)
            calls = (
                re.compile(rf"(?<![.\w])(?:{'|'.join(map(re.escape, found))})\(") if found else None
            )
            found |= {name for name, text in texts.items() if calls and calls.search(text)}
        return found

    def _insert_awaits(self, text: str) -> str:
        """Insert `await` before each call of an async function."""
        if not self.async_functions:
            return text
        names = "|".join(map(re.escape, sorted(self.async_functions, key=len, reverse=True)))
        return _sub_in_code(rf"(?<![.\w])(?:{names})(?=\(\s*request)", r"await \g<0>", text)

    def _constants(self, body: str) -> str:
        found = [
            f"{name} = {value}"
            for name, value in self.translator.constants.items()
            if value and name.isidentifier() and re.search(rf"\b{name}\b", body)
        ]
        return "\n" + "\n".join(found) + "\n" if found else ""


def _code_without_strings(nodes: Nodes) -> str:
    """Return the code in a node tree without string literals and comments."""
    return re.sub(_NO_CODE, "", flatten_code(nodes))


def _sub_in_code(pattern: str, new: str, text: str) -> str:
    """Substitute like `re.sub()`, but not inside string literals and comments."""
    return re.sub(f"({_NO_CODE})|{pattern}", lambda found: found[1] or found.expand(new), text)


_NO_CODE: Final = r""""(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*'|#.*"""
_ARMED: Final = re.compile(r"\bon_failure\(")
_FINAL_BOOLEAN_IF: Final = re.compile(  # a final condition that can be returned directly
    r"^(    )if ((?:await )?\w+\([^()]*\)):\n        return True\n    return False$", re.MULTILINE
)
_PARAMETERS: Final = {
    "targets": "targets: list[Target] | None = None",
    "next_hop": 'next_hop: bytes = b""',
    "gateways": "gateways: Any = None",
    "on_failure": "on_failure: Any = None",
}
_ON_REPLY: Final = '''
def on_reply(request: Request, reply: Reply) -> None:
    """Pass each response to the onreply_route set by t_on_reply()."""
    route = request.values.get("on_reply")
    if route:
        route(request, reply)
'''


def _route_docstring(block: RouteBlock, key: str) -> str:
    """Return a route function's docstring: the script's comment on the route, or its name."""
    text = ""
    for comment in block.comments[-3:]:
        lines = [line for line in clean_comments([comment]) if line[0] not in "-["]
        text = " ".join([text, *lines]) if comment[:1] == "#" else " ".join(lines[:1])
    text = textwrap.shorten(text.replace("\\", "/").replace('"', "'"), COLUMNS - 12, placeholder="")
    text = text[:1].upper() + text[1:].rstrip(" ,-")
    if len(text) < 5:
        return (
            "The main route." if key == "route[]" else f"{key.replace(REPLY_SUBROUTE, 'route', 1)}."
        )
    return text if text[-1] in ".!?" else f"{text}."


def _extract_repeated_uris(nodes: Nodes) -> list[str]:
    """Shorten generated code that parses the From or To URI more than once.

    Each repeated `parse_uri(...)` is replaced with the variable `caller` or `called`. Return the
    lines that assign these variables.
    """
    text = flatten_code(nodes)
    made = []
    for name, long in (
        ("caller", "parse_uri(request.message.from_uri)"),
        ("called", "parse_uri(request.message.to_uri)"),
    ):
        if text.count(long) > 1 and not re.search(
            rf"(?<!\w){name}(?![\w=])", text.replace(long, "")
        ):
            _replace_in_nodes(nodes, long, name)
            made.append(f"    {name} = {long}")
    return made


def remove_if_node(nodes: Nodes, left_out: IfNode) -> Nodes:
    """Return the node tree with every occurrence of the `if` node `left_out` removed."""
    for each in nodes:
        if isinstance(each, IfNode):
            each.then, each.other = (
                remove_if_node(way, left_out) for way in (each.then, each.other)
            )
    return [each for each in nodes if each != left_out]


def _replace_in_nodes(nodes: Nodes, old: str, new: str) -> None:
    """Replace `old` with `new` in the code of a node tree, but not in string literals."""
    for node in nodes:
        if isinstance(node, LineNode):
            node.text = _sub_in_code(re.escape(old), new, node.text)
        elif isinstance(node, IfNode):
            node.test = node.test._replace(text=_sub_in_code(re.escape(old), new, node.test.text))
            _replace_in_nodes([*node.then, *node.other], old, new)
        elif isinstance(node, LoopNode):
            node.test = node.test._replace(text=_sub_in_code(re.escape(old), new, node.test.text))
            _replace_in_nodes(node.body, old, new)


def _imports(body: str) -> str:
    """Return the import statements that the generated code needs, sorted as linters expect."""
    said = set(re.findall(r"(?<![.\w\"])\w+\b(?! =)|(?<=: )\w+(?= = )", body))
    used = [line for name, line in IMPORTS.items() if name in said]
    if "(server: Server" in body:
        used.append("from proxy.routing.server import Server")
    if "@every(" in body:
        used.append("from proxy.routing.server import every")
    modules: dict[str, list[str]] = {}
    plain = sorted(line for line in used if line.startswith("import"))
    for line in used:
        if line.startswith("from"):
            _, module, _, name = line.split(" ")
            modules.setdefault(module, []).append(name)
    made = [
        f"from {module} import {', '.join(sorted(names))}"
        for module, names in sorted(modules.items())
    ]
    ours = [line for line in made if "proxy." in line]
    standard = [*plain, *(line for line in made if "proxy." not in line)]
    return "\n".join([*standard, *([""] if standard else []), *ours, ""])
