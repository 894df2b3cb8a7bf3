"""Lint errors in a routing script: code that loads but is certain to fail when it runs.

Only definite errors are reported: undefined names, hidden modules, attributes and
arguments that the policy API does not have, missing `await`, and features that the configuration
does not enable.
"""

from __future__ import annotations

import ast
import builtins
import dis
import inspect
from collections.abc import Callable, Iterator
from difflib import get_close_matches
from enum import Enum
from pathlib import Path
from types import CodeType
from typing import TYPE_CHECKING, Final, NamedTuple

from proxy.dialog.profiles import BUILTIN_PROFILES
from proxy.features.lookups.sql_query import SqlParameterValue, encode_sql_query, encode_sql_write
from proxy.features.tasks.task import Task
from workers.policy.first_api import advise_on_former_name
from workers.policy.lint.analysis import API_SERVER_AND_REQUEST_CLASSES, ScriptAnalysis
from workers.policy.lint.api_types import describe_class_members
from workers.policy.lint.blocking_calls import task_warnings
from workers.policy.lint.destinations import unprotected_server_warnings
from workers.policy.lint.hidden_modules import find_hidden_modules
from workers.policy.lint.likely_bugs import find_likely_bugs
from workers.policy.lint.open_relay import find_open_relays
from workers.policy.lint.recording import find_recording_warnings, list_recording_arguments
from workers.policy.local_modules import walk_code_objects
from workers.policy.policy_code import PolicyCode
from workers.policy.policy_script import RoutingScript
from workers.runtime.gateways import DR_GATEWAYS_TABLE, TABLES_WITH_ONE_GATEWAY_SET

if TYPE_CHECKING:
    from workers.settings.sections import Config

# Methods that may be awaited but also do their work if they are not.
_OPTIONAL_AWAIT_METHODS: Final = {"http_post", "relay", "send_request", "sql_execute"}
# used by tests that drive a coroutine manually
_COROUTINE_METHODS: Final = {"__await__", "close", "send", "throw"}
# the method that changes a read-only property
_CHANGE_METHOD_BY_READ_ONLY_PROPERTY: Final = {
    "uri": "change_uri",
    "from_uri": "change_from",
    "from_name": "change_from",
    "to_uri": "change_to",
    "to_name": "change_to",
    "body": "replace_body",
    "status": "change_status",
}


class LintError(NamedTuple):
    """A lint error in a routing script, with its file and line."""

    path: Path
    line: int
    message: str


def lint_script(code: bytes, script: RoutingScript, path: Path, config: Config | None = None) -> list[str]:
    """Lint a routing script and return one "file:line: message" per finding.

    Args:
        code: The script's marshalled bytecode.
        script: The script after it has been loaded.
        config: If given, also report features that the script uses but this configuration lacks.
    """
    analysis = ScriptAnalysis(script, path)
    errors = [*_find_missing_awaits(analysis), *_find_invalid_api_calls(analysis)]
    policy = PolicyCode.decode(code)
    errors += [LintError(file, 1, message) for file, message in find_hidden_modules(policy, script, path)]
    errors += _find_undefined_names(policy.script, script.namespace, path)
    for name, (module_file, module_code) in policy.modules.items():
        if name in script.importer.modules and isinstance(module_code, CodeType):
            errors += _find_undefined_names(module_code, vars(script.importer.modules[name]), Path(module_file))
    errors += [*_find_unknown_attributes(analysis), *_find_read_only_assignments(analysis)]
    if config is not None:
        errors += [*_find_missing_settings(analysis, config), *_find_unknown_sharing_tags(script, config, path)]
    for node, message in find_likely_bugs(analysis):
        errors.append(LintError(analysis.source_file_of_node(node).path, node.lineno, f"{message}."))
    return _format_errors(errors)


def _format_errors(errors: list[LintError]) -> list[str]:
    return [f"{path}:{line}: {message}" for path, line, message in sorted(set(errors))]


def _find_undefined_names(module: CodeType, namespace: dict[str, object], path: Path) -> Iterator[LintError]:
    codes = list(walk_code_objects(module))
    instructions = {code: list(dis.get_instructions(code)) for code in codes}
    defined_names = {*namespace, *dir(builtins)}
    defined_names |= {
        str(instruction.argval)
        for item in instructions.values()
        for instruction in item
        if instruction.opname == "STORE_GLOBAL"
    }
    for code in codes:
        if "NameError" in code.co_names:
            continue  # this code handles a missing name itself
        for instruction in instructions[code]:
            if instruction.opname == "LOAD_GLOBAL" and instruction.argval not in defined_names:
                line = instruction.positions.lineno if instruction.positions else None
                suggestion = _did_you_mean(instruction.argval, {*defined_names, *code.co_varnames})
                message = f"{instruction.argval} is not defined{suggestion}."
                yield LintError(path, line or code.co_firstlineno, message)


# -- Unknown attributes and arguments -------------------------------------------------------------


def _find_unknown_attributes(analysis: ScriptAnalysis) -> Iterator[LintError]:
    nodes = [node for text in analysis.sources for node in ast.walk(text.tree)]
    attributes = [item for item in nodes if isinstance(item, ast.Attribute)]
    # Attributes that the script assigns, or names in a string, may exist.
    assigned_names = {item.attr for item in attributes if _is_assigned(item)}
    assigned_names |= {str(item.value) for item in nodes if isinstance(item, ast.Constant)}
    for item in attributes:
        kind = analysis.infer_expression_type(item.value)
        if kind is None or item.attr in assigned_names:
            continue
        known_names = {*dir(kind), *describe_class_members(kind)}
        if item.attr not in known_names and not issubclass(kind, Enum):
            is_api_object = analysis.infer_api_class(item.value) is not None
            owner = f"a {kind.__name__.lower()}" if is_api_object else f"`{ast.unparse(item.value)}`"
            hint = _suggest_api_name(kind.__name__, item.attr, known_names)
            message = f"{owner} has no attribute `{item.attr}`{hint}."
            yield LintError(analysis.source_file_of_node(item).path, item.lineno, message)


def _find_read_only_assignments(analysis: ScriptAnalysis) -> Iterator[LintError]:
    """Yield an error for each assignment to a read-only property of the policy API."""
    for node in (node for text in analysis.sources for node in ast.walk(text.tree)):
        if isinstance(node, ast.Attribute) and _is_assigned(node):
            member = analysis.resolve_api_member(node)
            if member is not None and member.is_read_only:
                hint = (
                    f": use {_CHANGE_METHOD_BY_READ_ONLY_PROPERTY[name]}()"
                    if (name := _property_with_setter(node))
                    else ""
                )
                message = f"`{ast.unparse(node)}` is read-only{hint}."
                yield LintError(analysis.source_file_of_node(node).path, node.lineno, message)


def _property_with_setter(node: ast.Attribute) -> str:
    """Return the name of the read-only property that an assignment to `node` tries to change, such
    as "uri" for `request.uri.user`.

    Only properties that the policy can change with a method, such as `change_uri`, are considered.
    Return "" if `node` contains none of them.
    """
    return next((name for name in ast.unparse(node).split(".") if name in _CHANGE_METHOD_BY_READ_ONLY_PROPERTY), "")


def _is_assigned(node: ast.Attribute) -> bool:
    return isinstance(node.ctx, ast.Store)


def _find_invalid_api_calls(analysis: ScriptAnalysis) -> Iterator[LintError]:
    """Yield errors for policy API calls with wrong arguments or a needless `await`."""
    for call in analysis.call_nodes:
        if not isinstance(call.func, ast.Attribute):
            continue
        owner = analysis.infer_api_class(call.func.value)
        member = None if owner is None else describe_class_members(owner).get(call.func.attr)
        if member is None or member.signature is None:
            continue
        signature = member.signature
        is_done = not member.is_awaitable and call.func.attr not in _OPTIONAL_AWAIT_METHODS
        if is_done and isinstance(analysis.parent_node(call), ast.Await):
            message = f"`{call.func.attr}` is not awaitable: remove `await`."
            yield LintError(analysis.source_file_of_node(call).path, call.lineno, message)
        names = {keyword.arg for keyword in call.keywords}
        if None in names or any(isinstance(argument, ast.Starred) for argument in call.args):
            continue
        try:
            signature.bind(*call.args, **dict.fromkeys(filter(None, names)))
        except TypeError as error:
            parameter_names = {*signature.parameters}
            unknown_name = next((name for name in names if name and name not in parameter_names), "")
            hint = _suggest_api_name(call.func.attr, unknown_name, parameter_names)
            problem = f"has no parameter `{unknown_name}`{hint}" if unknown_name else f"is {error}"
            message = f"`{call.func.attr}` {problem}."
            yield LintError(analysis.source_file_of_node(call).path, call.lineno, message.replace("is too", "gets too"))


# -- Missing await --------------------------------------------------------------------------------


def _find_missing_awaits(analysis: ScriptAnalysis) -> Iterator[LintError]:
    """Yield an error for each awaitable that is never awaited."""
    wrappers = _functions_returning_awaitables(analysis)
    for call in analysis.call_nodes:
        awaitable_name = _awaitable_call_name(analysis, call, wrappers)
        is_task = isinstance(analysis.static_value(call.func), Task)
        is_optional = is_task or awaitable_name in _OPTIONAL_AWAIT_METHODS
        if (is_task or awaitable_name) and _is_await_missing(analysis, call, await_optional=is_optional):
            name = ast.unparse(call.func)
            is_in_async = isinstance(analysis.enclosing_function(call), ast.AsyncFunctionDef)
            suffix = "" if is_in_async else " in an `async def`"
            message = f"{name}() is never awaited: write `await {name}(...)`{suffix}."
            yield LintError(analysis.source_file_of_node(call).path, call.lineno, message)


def _functions_returning_awaitables(analysis: ScriptAnalysis) -> set[ast.AST]:
    """Return the non-async functions that return an awaitable."""
    wrappers: set[ast.AST] = set()
    returner_by_call = {
        call: returner
        for call in analysis.call_nodes
        if (returner := _find_sync_function_returning_call(analysis, call))
    }
    pending = [
        returner for call, returner in returner_by_call.items() if _awaitable_call_name(analysis, call, wrappers)
    ]
    callers: dict[ast.AST | None, list[ast.AST]] = {}
    for call, returner in returner_by_call.items():
        callers.setdefault(analysis.resolve_called_function(call), []).append(returner)
    while pending:
        function = pending.pop()
        if function not in wrappers:
            wrappers.add(function)
            pending += callers.get(function, ())
    return wrappers


def _is_server_or_request_object(analysis: ScriptAnalysis, node: ast.expr) -> bool:
    """Return True if an expression is certainly a `Server` or a `Request`."""
    return analysis.infer_api_class(node) in API_SERVER_AND_REQUEST_CLASSES


def _awaitable_call_name(analysis: ScriptAnalysis, call: ast.Call, wrappers: set[ast.AST]) -> str:
    """Return the name of the function that `call` calls if its result is awaitable, otherwise "".

    `wrappers` are the script's non-async functions that are known to return an awaitable.
    """
    function = call.func
    if isinstance(function, ast.Attribute) and _is_server_or_request_object(analysis, function.value):
        member = analysis.resolve_api_member(function)
        is_awaitable = function.attr in _OPTIONAL_AWAIT_METHODS or (member is not None and member.is_awaitable)
        return function.attr if is_awaitable else ""
    callee = analysis.resolve_called_function(call)
    is_async = isinstance(callee, ast.AsyncFunctionDef)
    if callee in analysis.generator_functions:
        return ""  # a generator is iterated with `async for`, not awaited
    if is_async or callee in wrappers or inspect.iscoroutinefunction(analysis.static_value(function)):
        return ast.unparse(function)
    return ""


def _find_sync_function_returning_call(analysis: ScriptAnalysis, call: ast.Call) -> ast.AST | None:
    """Return the non-async function whose `return` statement returns the result of the call `call`,
    or None if there is none.
    """
    node: ast.AST = call
    for ancestor in analysis.ancestor_nodes(call):
        if isinstance(ancestor, ast.Return):
            function = analysis.enclosing_function(ancestor)
            return function if isinstance(function, ast.FunctionDef) else None
        if not _parent_may_evaluate_to_child(ancestor, node):
            return None
        node = ancestor
    return None


def _parent_may_evaluate_to_child(node: ast.AST, child: ast.AST) -> bool:
    """Return True if the expression `node` can evaluate to its subexpression `child`.

    This is so for the branches of `a if c else b`, the last operand of `and` or `or`, and the value
    of `:=`.
    """
    if isinstance(node, ast.IfExp):
        return child is not node.test
    return isinstance(node, ast.NamedExpr) or (isinstance(node, ast.BoolOp) and child is node.values[-1])


def _is_await_missing(analysis: ScriptAnalysis, node: ast.AST, await_optional: bool) -> bool:
    """Return True if the awaitable that the expression `node` produces lacks an `await`.

    That is the case if it is discarded, or used as if it were its result. With `await_optional`,
    discarding it is allowed, as for `relay()`.
    """
    parent = analysis.parent_node(node)
    while parent is not None and _parent_may_evaluate_to_child(parent, node):
        node, parent = parent, analysis.parent_node(parent)
    if isinstance(parent, ast.Expr):
        return not await_optional
    # the caller of an async function would get the awaitable, not its result
    if isinstance(parent, ast.Return):
        is_in_async = isinstance(analysis.enclosing_function(parent), ast.AsyncFunctionDef)
        return is_in_async and not await_optional
    if isinstance(parent, ast.Assign | ast.AnnAssign):
        target = parent.target if isinstance(parent, ast.AnnAssign) else parent.targets[0]
        return isinstance(target, ast.Name) and _is_never_awaited(analysis, target, await_optional)
    return _parent_operates_on_child_value(parent, node)


def _is_never_awaited(analysis: ScriptAnalysis, target: ast.Name, await_optional: bool) -> bool:
    """Return True if the awaitable assigned to the variable `target` lacks an `await`.

    That is the case if the variable is never read, or is used as if it held the result. With
    `await_optional`, as for `relay()`, the variable may stay unread, and it may be read if the
    function awaits something else after the assignment.
    """
    function = analysis.enclosing_function(target)
    uses = analysis.variable_reads.get((analysis.defining_scope(target), target.id), [])
    if any(isinstance(ancestor, ast.Await) for use in uses for ancestor in analysis.ancestor_nodes(use)):
        return False
    if any(_parent_operates_on_child_value(analysis.parent_node(use), use) for use in uses):
        # The result of `relay` may be read after the script has awaited something else.
        return not await_optional or analysis.last_await_line_by_function.get(function, 0) <= target.lineno
    return not uses and not await_optional


def _parent_operates_on_child_value(node: ast.AST | None, child: ast.AST) -> bool:
    """Return True if the AST node `node` operates on the value of its child expression `child`, as
    a comparison or an `if` does, rather than just passing it on.
    """
    if isinstance(node, ast.Attribute):
        return node.attr not in _COROUTINE_METHODS
    if isinstance(node, ast.Subscript | ast.For | ast.comprehension):
        return child is not getattr(node, "slice", None)
    consuming_nodes = ast.Compare | ast.UnaryOp | ast.BinOp | ast.BoolOp | ast.FormattedValue
    return isinstance(node, consuming_nodes | ast.If | ast.IfExp | ast.While | ast.Assert | ast.Match)


# -- Missing configuration ------------------------------------------------------------------------


def _find_missing_settings(analysis: ScriptAnalysis, config: Config) -> Iterator[LintError]:
    """Yield an error for each API call that needs something the configuration lacks."""
    nodes = (node for text in analysis.sources for node in ast.walk(text.tree))
    attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    for call in analysis.call_nodes:
        if not isinstance(call.func, ast.Attribute) or not _is_server_or_request_object(analysis, call.func.value):
            continue
        name = call.func.attr
        if name not in _CONFIG_CHECK_BY_API_METHOD or any(item.arg is None for item in call.keywords):
            continue
        if name == "authorize" and "must_authenticate" in attributes:
            continue  # the script checks whether [auth] is enabled
        member = analysis.resolve_api_member(call.func)
        if member is None or member.signature is None:  # reported as an unknown attribute
            continue
        parameters = member.signature.parameters
        argument_nodes = dict(zip(parameters, call.args, strict=False))
        argument_nodes |= {str(item.arg): item.value for item in call.keywords}
        if message := _CONFIG_CHECK_BY_API_METHOD[name](
            {key: analysis.static_value(item) for key, item in argument_nodes.items()}, config
        ):
            yield LintError(analysis.source_file_of_node(call).path, call.lineno, f"{name}(): {message}.")


def script_config_warnings(script: RoutingScript, path: Path, config: Config) -> Iterator[str]:
    """Yield warnings about a script: possible open relays, and event handlers or media functions
    that need settings which the configuration lacks.
    """
    analysis = ScriptAnalysis(script, path)
    risk = (
        "forwards a request with a forged To tag to any host. Relay in-dialog requests only "
        "if `request.came_by_our_route` is true"
    )
    yield from task_warnings(analysis)
    for call in find_open_relays(analysis):
        location = f"{analysis.source_file_of_node(call).path}:{call.lineno}"
        yield f"warning: possible open relay at {location}: relay() {risk}"
    yield from unprotected_server_warnings(analysis.sources[0].tree, config)
    yield from _find_missed_events(script, config)
    called_names = {
        ast.unparse(call.func).rpartition(".")[2]
        for call in analysis.call_nodes
        # with `music`, a media server plays it
        if all(keyword.arg != "music" for keyword in call.keywords)
    }
    media = config.media
    media_settings = {"rtpengine": media.rtpengine or media.table, "music": media.music}
    if "park" in called_names and not all(media_settings.values()):
        missing = " and ".join(name for name, value in media_settings.items() if not value)
        yield f"park() without [media] {missing}: parked callers hear silence"
    if "anchor_media" in called_names and not media_settings["rtpengine"]:
        yield "anchor_media() without [media] rtpengine: media flows directly between endpoints"
    if "record_to" in called_names and not (media_settings["rtpengine"] and "anchor_media" in called_names):
        missing = "anchor_media()" if media_settings["rtpengine"] else "[media] rtpengine and anchor_media()"
        is_required = any(arguments.get("required") for arguments in list_recording_arguments(analysis.call_nodes))
        result = "calls with required=True are rejected" if is_required else "no call is recorded"
        yield f"record_to() without {missing}: {result}"
    yield from find_recording_warnings(analysis.call_nodes, config)


def _find_unknown_sharing_tags(script: RoutingScript, config: Config, path: Path) -> Iterator[LintError]:
    """Yield an error for each `@every` task whose sharing tag is not configured."""
    names = {*config.cluster.sharing_tag_names}
    for job in script.periodic_tasks:
        tag = job.sharing_tag
        if tag and tag not in names and config.cluster.is_clustering_enabled:
            message = f"every(): [cluster] tags does not list {tag}{_did_you_mean(tag, names)}."
            yield LintError(path, inspect.unwrap(job.run).__code__.co_firstlineno, message)


_CallArguments = dict[str, object]  # a call's arguments by name; None if not statically known


def _argument_to_str_or_empty(value: object) -> str:
    """Return a str argument, or "" for any other value."""
    return value if isinstance(value, str) else ""


def _check_gateway_set(arguments: _CallArguments, config: Config) -> str:
    name = _argument_to_str_or_empty(arguments.get("gateways") or arguments.get("recorders"))
    tables = {
        set_name for set_name, item in config.gateways.items() if item.table not in {"", *TABLES_WITH_ONE_GATEWAY_SET}
    }
    names = set(config.gateways) - tables
    if not name or name in names or name.rpartition(":")[0] in tables:
        return ""
    return f"there is no [gateways.{name}]{_did_you_mean(name, names)}"


def _check_routing_table(arguments: _CallArguments, config: Config) -> str:
    tables = {gateway.table for gateway in config.gateways.values()}
    return "" if DR_GATEWAYS_TABLE in tables else f'no [gateways.NAME] section has table = "{DR_GATEWAYS_TABLE}"'


def _check_auth_enabled(arguments: _CallArguments, config: Config) -> str:
    return "" if config.auth.enabled else "[auth] is not enabled"


def _check_dialogs_enabled(arguments: _CallArguments, config: Config) -> str:
    return "" if config.dialog.enabled else "[dialog] is not enabled"


def _find_missed_events(script: RoutingScript, config: Config) -> Iterator[str]:
    """Yield a warning for each reason why an `on_event` handler would not run with this configuration."""
    needs_queue = set(script.on_event) - {"call_started", "call_ended"}
    if needs_queue and not config.control.history_hours and not config.webhook.url:
        names = ", ".join(sorted(needs_queue))
        yield f"on_event() with [control] history_hours = 0 and no webhook misses {names}"
    if {"call_started", "call_ended"} & set(script.on_event) and not config.dialog.enabled:
        yield "on_event() without [dialog] enabled = true misses call_started and call_ended"
    for profile in sorted({handler.profile for handlers in script.on_event.values() for handler in handlers}):
        if problem := _describe_undeclared_profile(profile, config):
            yield f"on_event() would never run, because {problem}"


def _describe_undeclared_profile(name: str, config: Config) -> str:
    dialog = config.dialog
    names = {*dialog.profiles, *dialog.profiles_no_value}
    if not dialog.enabled or not name or name in names or name.encode() in BUILTIN_PROFILES:
        return ""
    return f"[dialog] does not declare the profile {name}{_did_you_mean(name, names)}"


def _check_dialog_profile(arguments: _CallArguments, config: Config) -> str:
    name = _argument_to_str_or_empty(arguments.get("name"))
    return _describe_undeclared_profile(name, config) or _check_dialogs_enabled(arguments, config)


def _check_dialog_profile_value(arguments: _CallArguments, config: Config) -> str:
    needs_value = (
        _argument_to_str_or_empty(arguments.get("name")) in config.dialog.profiles and "value" not in arguments
    )
    return "the profile needs a value" if needs_value else _check_dialog_profile(arguments, config)


def _check_rate_limit_pipe(arguments: _CallArguments, config: Config) -> str:
    name, names = (_argument_to_str_or_empty(arguments.get("name")), {pipe.name for pipe in config.ratelimit.pipes})
    if not name or name in names or "limit" in arguments:
        return ""
    return f"{name} is not declared in [ratelimit] pipes and has no limit{_did_you_mean(name, names)}"


def _check_script_table_declared(arguments: _CallArguments, config: Config) -> str:
    name, names = _argument_to_str_or_empty(arguments.get("name")), set(config.tables)
    return f"there is no [tables.{name}]{_did_you_mean(name, names)}" if name and name not in names else ""


def _check_flood_protection_enabled(arguments: _CallArguments, config: Config) -> str:
    return "" if config.flood.can_ban else "[flood] is not enabled"


def _check_counter_declared(arguments: _CallArguments, config: Config) -> str:
    name, names = _argument_to_str_or_empty(arguments.get("name")), set(config.metrics.counters)
    if not name or name in names:
        return ""
    return f"[metrics] counters does not list {name}{_did_you_mean(name, names)}"


def _check_stir_key(arguments: _CallArguments, config: Config) -> str:
    name, names = _argument_to_str_or_empty(arguments.get("key")), {item.name for item in config.stir.keys}
    if name and name not in names:
        return f"[stir] keys has no key {name}{_did_you_mean(name, names)}"
    return "" if config.stir.key or (names and "key" in arguments) else "[stir] key is not set"


def _check_stir_authorities(arguments: _CallArguments, config: Config) -> str:
    return "" if config.stir.authorities else "[stir] authorities is not set"


def _check_http_lookups_enabled(arguments: _CallArguments, config: Config) -> str:
    return "" if config.needs_lookup_process else "[lookups] is not enabled"


def _check_sql_query(arguments: _CallArguments, config: Config) -> str:
    return _check_sql_statement(arguments, encode_sql_query)


def _check_sql_execute(arguments: _CallArguments, config: Config) -> str:
    return _check_sql_statement(arguments, encode_sql_write)


def _check_sql_statement(
    arguments: _CallArguments, encode: Callable[[str, dict[str, SqlParameterValue], float], object]
) -> str:
    statement = _argument_to_str_or_empty(arguments.get("statement"))
    values: dict[str, SqlParameterValue] = dict.fromkeys(set(arguments) - {"statement", "timeout"})
    try:
        if statement:
            encode(statement, values, 1.0)
    except ValueError as error:
        return str(error)
    return ""


_CONFIG_CHECK_BY_API_METHOD: Final[dict[str, Callable[[_CallArguments, Config], str]]] = {
    "authorize": _check_auth_enabled,
    "ban": _check_flood_protection_enabled,
    "challenge": _check_auth_enabled,
    "count": _check_counter_declared,
    "create_dialog": _check_dialogs_enabled,
    "http_get": _check_http_lookups_enabled,
    "http_post": _check_http_lookups_enabled,
    "attest": _check_stir_key,
    "verify_caller": _check_stir_authorities,
    "has_free_gateway": _check_gateway_set,
    "join_profile": _check_dialog_profile_value,
    "leave_profile": _check_dialog_profile_value,
    "park": _check_dialogs_enabled,
    "profile_size": _check_dialog_profile,
    "rate_limit": _check_rate_limit_pipe,
    "record_to": _check_gateway_set,
    "redirect_on_hang_up": _check_dialogs_enabled,
    "relay_to": _check_gateway_set,
    "routes": _check_routing_table,
    "sql_execute": _check_sql_execute,
    "sql_query": _check_sql_query,
    "table": _check_script_table_declared,
    "unpark": _check_dialogs_enabled,
}


def _suggest_api_name(owner: str, name: str, valid_names: set[str]) -> str:
    return advise_on_former_name(owner, name) or _did_you_mean(name, valid_names)


def _did_you_mean(name: str, valid_names: set[str]) -> str:
    suggestions = get_close_matches(name, sorted(item for item in valid_names if not item.startswith("_")), 1)
    return f": perhaps you mean {suggestions[0]}" if suggestions else ""
