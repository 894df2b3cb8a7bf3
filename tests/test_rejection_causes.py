"""Every rejection that the server makes itself names its cause. Otherwise the log would blame the policy."""

import ast
from pathlib import Path

ROOT = Path(__file__).parents[1]
DIRECTORIES = ("proxy/core", "proxy/features", "workers/udp")
CAUSE_FIELDS = {"rejected_by", "failure_cause"}
# Files and functions that need no cause, with the reason.
EXEMPT = {
    "proxy/core/proxy_core.py::_receive_cancel": "a CANCEL is no call",
    "proxy/core/proxy_request.py::reply": "the policy's own response",
    "proxy/core/request.py::forward": "the policy has given no target",
    "proxy/core/request.py::reject": "its callers are checked",
    "proxy/features/auth/authentication.py::challenge": "a challenge is no rejection",
    "proxy/features/auth/authorization.py::challenge_for_credentials": "diagnosis.py finds the unknown domain",
    "proxy/features/b2bua/refer_handler.py": "in-dialog requests",
    "proxy/features/new_bindings/replication_wait.py": "sends only 200",
    "proxy/features/recording/recorder_set.py::route_invite": "the server's own INVITE to a recorder",
    "proxy/features/recording/recorder_requests.py::respond_to_recorder": "in-dialog requests",
    "proxy/features/sql_location/delayed_responses.py::send_responses_for_stored_bindings": "sends only 200",
    "proxy/features/access/refer.py": "has its own history event",
    "proxy/features/uac/leg.py::invite": "the server's own INVITE, whose feature reports the result",
}


def may_reject(node):
    match node:
        case ast.Call(ast.Attribute(ast.Name("request" | "self"), "reject" | "reply" | "send_response"), [status, *_]):
            return not isinstance(status, ast.Constant) or (status.value >= 300 and status.value != 487)
    return False


def sets_cause(node):
    return isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and node.attr in CAUSE_FIELDS


def find_unexplained_rejections():
    for path in (path for directory in DIRECTORIES for path in (ROOT / directory).rglob("*.py")):
        text = path.read_text()
        if not any(call in text for call in (".reject(", ".reply(", ".send_response(")):
            continue
        for function in ast.walk(ast.parse(text)):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                nodes = list(ast.walk(function))
                if any(map(may_reject, nodes)) and not any(map(sets_cause, nodes)):
                    yield str(path.relative_to(ROOT)), function.name


def test_function_that_rejects_sets_a_cause():
    found = {file if file in EXEMPT else f"{file}::{name}" for file, name in find_unexplained_rejections()}
    assert found == EXEMPT.keys()
