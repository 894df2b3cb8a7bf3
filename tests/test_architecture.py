"""Imports follow the layering, and SIP logic does not use the OS (ARCHITECTURE.md).

The checks read the sources rather than the loaded modules. They cover imports and cimports, at
module level and inside functions, in .py, .pyi, .pyx and .pxd files.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.support.imports import scan_imports

ROOT = Path(__file__).resolve().parent.parent

# A package may import only from itself and from earlier rows, not from its own row.
LAYERS = (
    ("proxy.errors", "proxy.constants", "proxy.releases", "proxy.limits", "proxy.shared_code"),
    ("proxy.versions", "proxy.numbers"),
    ("proxy.sip",),
    ("proxy.shm", "proxy.transaction"),
    ("proxy.registrar", "proxy.dialog", "proxy.streams", "proxy.cluster", "proxy.storage"),
    ("proxy.gateways", "proxy.script_tables", "proxy.subscriptions", "proxy.tracing"),
    ("proxy.core",),
    ("proxy.features",),
    ("proxy.api",),
    ("workers",),
    ("sipherd",),
)
RANK = {package: rank for rank, layer in enumerate(LAYERS) for package in layer}

# A feature may import only the features before it.
FEATURES = (
    "policy_tools",
    "lookups",
    "tasks",
    "stir_shaken",
    "auth",
    "topology_hiding",
    "home_nodes",
    "path",
    "toll_fraud",
    "access",
    "dialog_tracking",
    "stored_requests",
    "push",
    "sql_location",
    "new_bindings",
    "blf",
    "media",
    "spending",
    "gateways",
    "caller_id",
    "pbx_accounts",
    "uac",
    "redirect",
    "pickup",
    "b2bua",
    "media_moves",
    "recording",
)
LARGEST_IMPORT_CYCLE = 8  # modules, counting imports that are only for type annotations

# fmt: off
# Not allowed in proxy/, whose decisions must depend only on their inputs.
OPERATING_SYSTEM = {
    "asyncio", "ctypes", "datetime", "fcntl", "importlib", "logging", "mmap", "multiprocessing",
    "MySQLdb", "os", "pathlib", "random", "secrets", "select", "selectors", "shutil", "signal",
    "socket", "sqlite3", "sqlalchemy", "ssl", "subprocess", "tempfile", "threading", "time", "zmq",
}
# Modules that could block a worker.
NOT_IN_THE_PACKET_PATH = {
    "asyncio", "multiprocessing", "MySQLdb", "sqlalchemy", "sqlite3", "subprocess", "threading",
    "zmq",
}
# fmt: on
PACKET_PATH = (
    "workers.udp.datagrams",
    "workers.policy.policy_script",
    "workers.udp.resolver",
    "workers.udp.counter_publisher",
    "workers.udp.event_loop",
    "workers.udp.process",
)
NOT_IN_THE_SUPERVISOR = (
    "MySQLdb",
    "proxy.registrar",
    "proxy.api",
    "proxy.core",
    "proxy.features",
    "proxy.transaction",
    "sqlalchemy",
    "sqlite3",
    "zmq",
)
SUPERVISOR = (
    "workers.runtime.child",
    "workers.supervisor.resources",
    "workers.runtime.logs",
    "workers.supervisor.signals",
    "workers.supervisor.sockets",
    "workers.start",
    "workers.supervisor.process",
)

# (importing module, imported module) -> reason for the exception.
EXCEPTIONS = {
    ("proxy.features.recording.metadata", "datetime"): "it formats the call's times, and reads no clock",
    ("proxy.api.public.server", "datetime"): "`now()` converts the worker's time, and reads no clock",
    ("proxy.api.public.callee_state", "datetime"): "it names a field's type, and reads no clock",
    ("proxy.features.spending.budget", "datetime"): "it names a time zone, and reads no clock",
    ("proxy.features.spending.admission", "datetime"): "it converts the worker's time, and reads no clock",
    ("proxy.storage.schema", "sqlalchemy"): (
        "tables and statements are data that SQLAlchemy turns into text; what reaches a database, "
        "engines and drivers, is in workers/storage alone"
    ),
    ("proxy.storage.statements", "sqlalchemy"): "as proxy.storage.schema",
    ("proxy.storage.statements", "proxy.dialog.encoding.rows"): "where a row of a dialog has its version",
    ("proxy.storage.statements", "proxy.registrar.rows"): "as proxy.dialog.encoding.rows",
}
# Compiled modules that declare external C functions, with the reason.
EXTERN = {
    "proxy/shm/arena.pyx": "the one place that maps files and takes process-shared locks (R5, R7)",
    "workers/udp/datagram_calls.pyx": "recvmmsg and sendmmsg (R5)",
    "workers/system/heap_slices.pyx": "the lists of the interpreter's garbage collector (R5)",
    "workers/streams/socket_calls.pyx": "sockets without an object for each (R5)",
    "workers/udp/datagram_calls.pxd": "the structures of those calls",
    "proxy/features/auth/nonce.pxd": "a product of 128 bits, one instruction of the machine",
    "proxy/shm/packed.pxd": "a prefetch, one instruction of the machine (R5)",
    "proxy/sip/grammar.pxd": "spans.h beside it: loops over sixteen bytes at once, no system",
    "proxy/transaction/matching.pxd": "where a list of Python has its items, to prefetch one",
    "proxy/transaction/timers.pxd": "a prefetch of the objects whose timers fire next",
    "proxy/api/known.pyx": "an awaitable that completes without raising StopIteration",
    "proxy/core/runner.pxd": "PyIter_Send, which ends without an exception",
}


@cache
def sources() -> list[Path]:
    """Return all source files of the product, sorted."""
    return sorted(
        path
        for package in ("proxy", "sipherd", "workers")
        for path in (ROOT / package).rglob("*")
        if path.suffix in {".py", ".pyi", ".pyx", ".pxd"}
    )


@cache
def module_name(path: Path) -> str:
    """Return the dotted module name of a source file; `__init__` gives the package."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def imports(path: Path) -> list[str]:
    """Return every module that a source file imports or cimports."""
    loaded, for_types = imports_in(path)
    return loaded + for_types


@cache
def imports_in(path: Path) -> tuple[list[str], list[str]]:
    """Return a file's runtime imports and its `if TYPE_CHECKING` imports separately."""
    text = path.read_text(encoding="utf-8")
    if path.suffix not in {".py", ".pyi"}:
        return list(scan_imports(text)), []
    found: tuple[list[str], list[str]] = [], []
    for each in ast.parse(text).body:
        for_types = isinstance(each, ast.If) and ast.unparse(each.test) == "TYPE_CHECKING"
        found[for_types].extend(python_imports(each, module_name(path)))
    return found


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield an AST node and all statements nested in it."""
    yield node
    for field in ("body", "orelse", "finalbody", "handlers", "cases"):
        for each in getattr(node, field, ()):
            yield from statements(each)


def python_imports(tree: ast.AST, importer: str) -> Iterator[str]:
    """Yield the imports in an AST. "from a import b" also yields a.b, which may be a module."""
    for node in statements(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield alias.name
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{importer}: relative import"
            assert node.module is not None
            yield node.module
            for alias in node.names:
                yield f"{node.module}.{alias.name}"


def package_of(module: str) -> str | None:
    """Return the entry of `LAYERS` that a module belongs to, or None."""
    return next((p for p in RANK if module == p or module.startswith(p + ".")), None)


def is_excepted(importer: str, imported: str) -> bool:
    """Return True if `EXCEPTIONS` allows an import or its parent module."""
    return any(importer == who and (imported == what or imported.startswith(what + ".")) for who, what in EXCEPTIONS)


def test_imports_follow_the_layers():
    for path in sources():
        importer = module_name(path)
        home = package_of(importer)
        if home is None:
            assert importer == "proxy", f"{importer} has no place in LAYERS"
            assert not imports(path), "the package proxy itself is empty"
            continue
        for imported in imports(path):
            target = package_of(imported)
            if target is None or target == home or is_excepted(importer, imported):
                continue
            assert RANK[target] < RANK[home], f"{importer} must not import {imported}"


def test_the_product_has_three_floors():
    """`sipherd` is what people use, `workers` are the processes, and `proxy` decides."""
    packages = {path.parent.name for path in ROOT.glob("*/__init__.py")}
    assert packages - {"docgen", "loadtests", "setup_support", "tests"} == {"proxy", "sipherd", "workers"}
    assert max(rank for package, rank in RANK.items() if package.startswith("proxy.")) < RANK["workers"]
    assert RANK["workers"] < RANK["sipherd"]
    assert {path.parent.name for path in ROOT.glob("workers/*/__init__.py")} == {*PROCESSES, *SHARED_BY_PROCESSES}


def test_service_uses_only_the_public_policy_api():
    files = [path for path in sources() if module_name(path).startswith("sipherd.service")]
    for path in files:
        ours = [name for name in imports(path) if name.partition(".")[0] in ("proxy", "workers", "sipherd")]
        assert [name for name in ours if name != "sipherd" and not name.startswith("sipherd.service")] == [], path
        attributes = [node for node in ast.walk(ast.parse(path.read_bytes())) if isinstance(node, ast.Attribute)]
        private = {ast.unparse(node) for node in attributes if re.match("_(?!_|replace$)", node.attr)}
        assert {name for name in private if not name.startswith("self._")} == set(), path
    assert files
    assert not (ROOT / "conf" / "provider.py").exists()


def test_load_tests_import_nothing_from_the_tests():
    """The user agents and servers that both need are in loadtests/phones and loadtests/nodes."""
    assert [(path, name) for path, name in imports_from_tests() if path.parts[0] == "loadtests"] == []


def test_proxy_package_imports_no_os_modules():
    barred = OPERATING_SYSTEM | {"tests", "loadtests", "conf", "posix"}
    for path in sources():
        importer = module_name(path)
        for imported in imports(path) if importer.startswith("proxy") else ():
            is_barred = imported.partition(".")[0] in barred
            assert not is_barred or is_excepted(importer, imported), f"{importer}: {imported}"


@pytest.mark.parametrize("module", PACKET_PATH)
def test_packet_path_imports_no_blocking_modules(module):
    for imported in imports_of_module(module):
        assert imported.partition(".")[0] not in NOT_IN_THE_PACKET_PATH, imported


@pytest.mark.parametrize("module", SUPERVISOR)
def test_supervisor_imports_no_routing_or_storage(module):
    for imported in imports_of_module(module):
        for barred in NOT_IN_THE_SUPERVISOR:
            assert imported != barred, imported
            assert not imported.startswith(barred + "."), imported


PROCESSES = (
    "archiver",
    "clusterer",
    "control",
    "lookups",
    "notifier",
    "storage",
    "streams",
    "supervisor",
    "tasks",
    "timekeeper",
    "tracer",
    "udp",
)
SHARED_BY_PROCESSES = ("cdrs", "policy", "provisioning", "runtime", "settings", "system", "tables")
STARTERS = {"workers.process_roles", "workers.start"}
# These run in the command line or in a fork of the control process, and open the databases with
# the code of the storage process.
DATABASE_CLIENTS = ("workers.provisioning.", "workers.control.api.", "workers.control.operations.")


def import_graph(types: bool = False) -> dict[str, set[str]]:
    """Return each product module with the product modules that it imports anywhere.

    With `types`, imports used only for annotations are included.
    """
    graph: dict[str, set[str]] = {module_name(path): set() for path in sources()}
    for path in sources():
        importer = module_name(path)
        found = imports(path) if types else imports_in(path)[0]
        graph[importer] |= {each for each in found if each in graph and each != importer}
    return graph


def import_cycles(graph: dict[str, set[str]]) -> list[set[str]]:
    """Return the groups of modules that form import cycles."""

    def reached(start: str) -> set[str]:
        found, open_ends = set(), [start]
        while open_ends:
            for each in graph[open_ends.pop()] - found:
                found.add(each)
                open_ends.append(each)
        return found

    reaches = {module: reached(module) for module in graph}
    rings = {
        frozenset(each for each in reaches[module] if module in reaches[each])
        for module in graph
        if module in reaches[module]
    }
    return [set(ring) for ring in rings]


def test_there_are_no_import_cycles():
    graph = import_graph()
    for package in [module for module in graph if (ROOT / module.replace(".", "/")).is_dir()]:
        graph[package] = set()  # a package imports its process module only when run
    assert import_cycles(graph) == []
    assert import_cycles({"a": {"b"}, "b": {"c"}, "c": {"b"}}) == [{"b", "c"}]


def test_import_cycles_are_small_even_with_type_imports():
    cycles = import_cycles(import_graph(types=True))
    assert [sorted(cycle) for cycle in cycles if len(cycle) > LARGEST_IMPORT_CYCLE] == []


def test_the_core_imports_no_feature():
    graph = import_graph(types=True)
    core = [module for module in graph if module.startswith("proxy.core.")]
    assert "proxy.core.fork" in core
    above = ("proxy.features", "proxy.api")
    assert [(one, each) for one in core for each in graph[one] if each.startswith(above)] == []


def test_there_is_one_policy_api():
    """Handlers are found by their decorators, and get views of one request class. Nothing is patched."""
    trees = {
        str(path.relative_to(ROOT)): ast.parse(path.read_bytes())
        for package in ("proxy", "workers", "sipherd/testing")
        for path in (ROOT / package).rglob("*.py")
    }
    assert not [name for name in trees if name.startswith(("proxy/routing", "proxy/api/request", "proxy/api/server"))]
    request_classes, files_with_handler_names, patched = set(), set(), []
    for name, tree in trees.items():
        imported = {alias.asname or alias.name for node in tree.body for alias in getattr(node, "names", ())}
        for node in ast.walk(tree):
            match node:
                case ast.ClassDef() if {"ServerRequest", "ProxyRequest"} & {*map(ast.unparse, node.bases)}:
                    request_classes.add(node.name)
                case ast.Constant(value="find_password") if name.startswith(("workers", "sipherd")):
                    files_with_handler_names.add(name)
                case ast.Attribute(value=ast.Name(id=owner), ctx=ast.Store()) if name.startswith("proxy/"):
                    patched += [ast.unparse(node)] if owner in imported and node.col_offset == 0 else []
    assert request_classes == {"ProxyRequest"}
    assert files_with_handler_names == {"workers/policy/first_api.py"}
    assert patched == ["warnings._warn_unawaited_coroutine"]


def test_only_the_dialog_package_uses_record_offsets():
    offsets = set(re.findall(r"(?m)^\w+_OFFSET\b", (ROOT / "proxy/dialog/encoding/layout.py").read_text()))
    for path in sources():
        if not path.is_relative_to(ROOT / "proxy/dialog") and "proxy.dialog.encoding.layout" in imports(path):
            assert not offsets & set(re.findall(r"\w+", path.read_text())), (
                f"{path}: use proxy/dialog/encoding/header.py"
            )


def test_call_logic_learns_of_peers_and_leases_only_from_the_dialog_store():
    """One verdict decides what a node may conclude (rule R13), so no feature derives its own."""
    raw_inputs = re.compile(r"\b(peer_sync_state|read_verdict|lease_deadline_ms|PEERS_(IN|RESYNC|HEARTBEAT)\w+)\b")
    for path in sources():
        name = module_name(path)
        if name.startswith(("proxy.api.", "proxy.core.", "proxy.dialog.", "proxy.features.")):
            assert name == "proxy.dialog.store" or not raw_inputs.search(path.read_text()), name
            assert not [each for each in imports(path) if each.startswith("proxy.cluster.lease")], name


def test_one_function_changes_the_end_of_an_ended_call():
    """Everything else passes its observation to `observe_end` (rule R24)."""
    writer = re.compile(r"\.ended_ms (?:=|-=|\+=) |put_u64\(\w+, (?:layout\.)?ENDED_MS_OFFSET")
    assert {module_name(path) for path in sources() if writer.search(path.read_text())} == {
        "proxy.dialog.billing.call_end",
        "proxy.dialog.encoding.record",  # stores the first end
        "proxy.dialog.transitions",  # removes it when a late 2xx revives the call
    }


def test_only_the_access_package_compares_tenants():
    """Everything else asks its table of permissions (rule R39)."""
    comparison = re.compile(
        r"\b(are_in_same_tenant|has_per_domain_users)\b|\.domain [!=]= \w+\.domain\b"
        r"|(?:local_domain_for_host\([^()]*\)|rpartition\(b.@.\)\[2\]) [!=]= "
    )
    assert comparison.search('aor.rpartition(b"@")[2] == domain')
    deciding = ("proxy.api.", "proxy.core.", "proxy.features.", "proxy.subscriptions.")
    found = {module_name(path) for path in sources() if comparison.search(path.read_text())}
    assert {name for name in found if name.startswith(deciding) and not name.startswith("proxy.features.access.")} == {
        "proxy.features.auth.authentication",  # whether the digest URI is the Request-URI
        "proxy.features.caller_id.screening",  # whether two URIs are spellings of one address
    }


def test_work_on_calls_has_no_pacer_of_its_own():
    """The `JobRunner` paces it, and its delays are cancellable timers (rule R38)."""
    paths = [*ROOT.glob("proxy/features/media_moves/*.py"), ROOT / "workers/udp/due_dialogs.py"]
    names = "recording/recordings", "uac/resumption", "uac/exchange", "dialog_tracking/failover/takeover_scan"
    paths += [ROOT / f"proxy/features/{name}.py" for name in names]
    pacing = re.compile(r"\b(TimerOwner|OneShotCallback|timers\.start|heapq|background_steps|\w*coroutine\.send)\b")
    assert [(path.name, *found) for path in paths if (found := pacing.findall(path.read_text()))] == []
    drivers = {module_name(path) for path in ROOT.glob("proxy/**/*.py") if ".send(None)" in path.read_text()}
    assert drivers == {"proxy.core.call_jobs"}


def test_one_function_judges_a_partys_packet_counts():
    comparison = re.compile(r"\b(?:rtcp_packets|packets|idle_s)\)? [<>]|[<>]=? [\w.]*\bpackets\b")
    paths = [*ROOT.glob("proxy/features/media_moves/*.py"), ROOT / "proxy/features/media/relay_audio.py"]
    # A risk compares the count with the range of the SRTP sequence number, which says nothing about audio.
    assert [path.name for path in paths if comparison.search(path.read_text())] == ["risks.py"]


def test_takeover_scans_the_dialog_table_only_in_slices():
    scan = re.compile(r"\b(?:iter_batches|scan_inactive_records|table\.scan)[(, ]")
    names = (
        "dialog_tracking/failover/takeover_scan",
        "dialog_tracking/failover/takeover",
        "dialog_tracking/failover/failed_calls",
        "uac/resumption",
    )
    paths = [*(ROOT / f"proxy/features/{name}.py" for name in names), ROOT / "workers/udp/request_recovery.py"]
    assert [len(scan.findall(path.read_text())) for path in paths] == [2, 0, 0, 0, 0]


def test_features_import_each_other_in_one_order():
    packages = {path.parent.name for path in ROOT.glob("proxy/features/*/__init__.py")}
    assert packages == set(FEATURES), "add a new feature to FEATURES, after those that it imports"
    for importer, imported in import_graph(types=True).items():
        if not importer.startswith("proxy.features."):
            continue
        allowed = FEATURES[: FEATURES.index(importer.split(".")[2]) + 1]
        for each in imported:
            if each.startswith("proxy.features."):
                assert each.split(".")[2] in allowed, f"{importer} must not import {each}"


def test_no_process_imports_another():
    graph = import_graph(types=True)
    seen = 0
    for importer, imported in graph.items():
        home = importer.split(".")[:2]
        for process in PROCESSES if home[0] == "workers" else ():
            directory = f"workers.{process}"
            of_it = {each for each in imported if each.startswith(f"{directory}.")}
            seen += len(of_it)
            if process == "storage" and importer.startswith(DATABASE_CLIENTS):
                continue
            if of_it and ".".join(home) != directory:
                assert importer in STARTERS, f"{importer} must not import {sorted(of_it)}"
    assert seen > 100


def test_cdr_queries_have_one_index_and_stay_out_of_the_processes_that_serve_calls():
    graph = import_graph()
    users = {name for name in graph if any(each.startswith("workers.cdrs.") for each in graph[name])}
    allowed = ("sipherd.", "workers.archiver.", "workers.cdrs.", "workers.control.operations.cdrs")
    allowed += ("workers.control.console.pages.records",)
    assert [name for name in users if not name.startswith(allowed)] == []
    assert [name for name in users if "sqlite3" in imports_of_module(name) and "cdr" in name] == []


def imports_of_module(module: str) -> list[str]:
    """Return the imports of one product module, from all of its source files."""
    paths = [path for path in sources() if module_name(path) == module]
    assert paths, f"{module} has gone: update this test"
    return [imported for path in paths for imported in imports(path)]


def test_extern_c_declarations_are_only_in_listed_files():
    declaring = {
        str(path.relative_to(ROOT))
        for path in sources()
        if path.suffix in {".pyx", ".pxd"}
        and re.search(r"^\s*cdef extern\b|^\s*from posix\b", path.read_text(), re.MULTILINE)
    }
    assert declaring <= set(EXTERN), f"argue for {sorted(declaring - set(EXTERN))} in EXTERN"


def test_class_directives_are_not_in_pxd_files():
    """In a .pxd next to a .py they have no effect; they belong above `@cython.cclass`."""
    idle = re.compile(r"^\s*@cython\.(?:freelist|no_gc|no_gc_clear|internal|trashcan)\b", re.MULTILINE)
    found = [
        str(path.relative_to(ROOT))
        for path in sources()
        if path.suffix == ".pxd" and idle.search(path.read_text(encoding="utf-8"))
    ]
    assert not found


def test_only_listed_modules_are_written_in_pyx():
    written = {str(path.relative_to(ROOT)) for path in sources() if path.suffix == ".pyx"}
    system = {
        "proxy/shm/arena.pyx",
        "workers/streams/socket_calls.pyx",
        "workers/system/heap_slices.pyx",
        "workers/udp/datagram_calls.pyx",
    }
    empty = {"proxy/shared_code.pyx"}  # generated by Cython from setup.py
    assert written - system - empty == {"proxy/api/known.pyx"}, (
        "R5: one source, in Python; where that has no word for it, no decision either"
    )


def test_the_shipped_policy_uses_only_the_policy_api():
    tree = ast.parse((ROOT / "conf" / "routing.py").read_text())
    assert {name.partition(".")[0] for name in python_imports(tree, "routing")} == {"sipherd"}


def test_every_exception_is_still_needed():
    by_name = {module_name(path): path for path in sources() if path.suffix == ".py"}
    for importer, imported in EXCEPTIONS:
        assert imported in imports(by_name[importer]), f"{importer} no longer imports {imported}"
    for name in EXTERN:
        assert (ROOT / name).exists(), name


def test_import_scanner_finds_cython_imports(tmp_path):
    """A rule that never fires would be indistinguishable from a clean tree."""
    sample = tmp_path / "sample.pyx"
    sample.write_text("cimport cython\nfrom proxy.core.proxy_core cimport (\n    ProxyCore,\n)\n    import os, re\n")
    assert imports(sample) == ["proxy.core.proxy_core", "proxy.core.proxy_core.ProxyCore", "cython", "os", "re"]
    tree = ast.parse("def f():\n    from proxy import api\n    import socket\n")
    assert list(python_imports(tree, "x")) == ["proxy", "proxy.api", "socket"]
    assert package_of("proxy.api") == "proxy.api"
    assert package_of("proxy.apis") is None
    assert RANK["proxy.sip"] < RANK["proxy.registrar"] < RANK["workers"]


EXTENSION = re.compile(r"^cdef class (\w+)(?:\((\w+)\))?:((?:\n(?:[ \t].*)?)*)", re.MULTILINE)
NAMES = re.compile(r"(\w+)(?=\s*(?:,|\(|$|\[|#))", re.MULTILINE)


def fields_of(tree: ast.AST) -> Iterator[str]:
    """Yield the attributes that a class's methods assign on `self`."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield from [node.attr] if ast.unparse(node.value) == "self" else ()


def test_compiled_classes_declare_their_fields():
    """Otherwise only the compiled build raises AttributeError."""
    declared: dict[str, tuple[Path, str, set[str]]] = {}
    classes = []  # names are not unique: the policy API has its own `Request` and `Uri`
    for path in [each for each in sources() if each.suffix == ".pxd"]:
        for name, base, body in EXTENSION.findall(path.read_text(encoding="utf-8")):
            declared[name] = path, base, set(NAMES.findall(body))
            classes.append((name, *declared[name]))
    for name, path, base, names in classes:
        source = path.with_suffix(".py")
        while base in declared:
            names, base = names | declared[base][2], declared[base][1]
        for node in ast.parse(source.read_text()).body if source.exists() else ():
            if isinstance(node, ast.ClassDef) and node.name == name:
                properties = {one.name for one in node.body if isinstance(one, ast.FunctionDef)}
                missing = {*fields_of(node)} - names - properties
                assert not missing, f"{path.relative_to(ROOT)} lacks fields of {name}: {missing}"


def test_only_the_dialog_package_touches_the_encoded_dialog_record():
    """See rule R33."""
    sources = [path for package in ("proxy", "workers") for path in (ROOT / package).rglob("*.py")]
    users = [path for path in sources if "encoded_record" in path.read_text()]
    assert users
    assert [path for path in users if not path.is_relative_to(ROOT / "proxy/dialog")] == []


def test_only_the_encoding_uses_offsets_in_the_dialog_record():
    """The view turns them into attributes. The transitions run several times per call, and change many fields."""
    allowed = ("proxy/dialog/encoding/", "proxy/dialog/view.", "proxy/dialog/transitions.")
    layout = (ROOT / "proxy/dialog/encoding/layout.py").read_text()
    offsets = {*re.findall(r"(?m)^(\w*OFFSET\w*|LEG_HEADER_BYTES):", layout)}
    sources = [path for top in ("proxy", "workers", "sipherd") for path in (ROOT / top).rglob("*.py")]
    texts = {path.relative_to(ROOT).as_posix(): path.read_text() for path in sources}
    users = {
        name: text for name, text in texts.items() if "proxy.dialog.encoding" in text and not name.startswith(allowed)
    }
    assert {(name, word) for name, text in users.items() for word in offsets & {*re.findall(r"\w+", text)}} == set()


def test_accounts_have_one_copy_and_one_function_that_changes_them():
    """The query cache gets only what a worker has asked for, or the denial of a user whom a peer has removed."""
    sources = [path for top in ("proxy", "workers", "sipherd") for path in (ROOT / top).rglob("*.py")]
    texts = {path.relative_to(ROOT).as_posix(): path.read_text() for path in sources}

    def list_users(pattern: str) -> set[str]:
        return {Path(name).stem for name, text in texts.items() if re.search(pattern, text)}

    assert list_users(r"\.store_result\(") == {"user_lookup", "user_cache"}
    assert list_users(r"\btry_write_record\(") == {"directory_writes", "directory_loader", "trunk_loader"}
    assert list_users(r"\breleased_trunks\b") == {"users", "shared_files", "user_directory"}
    assert list_users(r"\b(write_users|delete_user)\(") == {"subscribers", "user_stores"}
    assert list_users(r"\bstore\.(put|delete)\(\*?(write|item)") == {"changes"}


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        ("TransactionLayer|ProxyCore|create_worker_context|PolicyEventHandlers", {"workers/runtime/assembly.py"}),
        ("install_policy|install_(dialog|fixed|reloadable)_features", {"workers/runtime/assembly.py"}),
        ("WorkerContext", {"proxy/api/worker.py"}),
        ("MediaAnchor|RequestStore|PushNotifier", {"workers/runtime/features.py"}),
        ("WorkerAssembly", {"workers/udp/process.py", "sipherd/testing/fake_worker.py"}),
    ],
)
def test_workers_and_the_test_kit_have_one_assembly(call, expected):
    pattern = re.compile(rf"(?<!def )(?<!class )\b({call})\(")
    callers = {path for path in sources() if path.suffix == ".py" and pattern.search(path.read_text())}
    assert {path.relative_to(ROOT).as_posix() for path in callers} == expected


def test_no_module_imports_from_a_test_module():
    """Definitions that several test modules need belong in tests/support."""
    for path, imported in imports_from_tests():
        assert ".test_" not in imported, f"{path} imports {imported}"


def test_helper_modules_of_a_test_package_are_not_imported_elsewhere():
    """Modules that several test packages need belong in tests/support."""
    for path, imported in imports_from_tests():
        source = Path(*imported.split(".")).with_suffix(".py")
        if (ROOT / source).exists() and not imported.startswith("tests.support."):
            assert source.parent == path.parent, f"{path} imports {imported}"


@cache
def imports_from_tests() -> list[tuple[Path, str]]:
    """Return (relative path of the importer, imported name) for each import from `tests`."""
    return [
        (path.relative_to(ROOT), imported)
        for package in ("tests", "loadtests")
        for path in sorted((ROOT / package).rglob("*.py"))
        for imported in imports(path)
        if imported.startswith("tests.")
    ]
