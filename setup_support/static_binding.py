"""Rewrites the C code from Cython, so that calls are direct and integer constants are literals.

Cython expects each module to be a library of its own. It therefore calls other modules through
function pointers, and methods through virtual tables; and a constant is a variable that the module
sets on import. A SIP message runs so much code that these pointers and variables are seldom in the
CPU's cache, and the indirect branches are seldom predicted.

Code that none of the patterns here matches stays as it is, and works as before.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from setup_support.source_analysis import ClassName, Project

HIDDEN = '__attribute__((visibility("hidden")))'  # visible within the library only
DECLARATIONS_MARKER = "/* #### Code section: module_declarations ### */\n"
INTEGER_TYPE = r"(?:unsigned )?(?:int|long|PY_LONG_LONG|short|char)|u?int\d+_t|size_t|Py_ssize_t"
IMPORTED_FUNCTION = re.compile(r"(?m)^static ([^(\n]*)\(\*(__pyx_f_\w+)\)(\(.*\)); /\*proto\*/")
# ((struct VTABLE *)OBJECT->__pyx_vtab)->__pyx_base.METHOD(
VIRTUAL_CALL = re.compile(
    r"\(\(struct (?P<vtable>__pyx_vtabstruct_\w+) \*\)(?:[\w>.-]|\(\(struct \w+ \*\)\w+\))+"
    r"__pyx_vtab\)->(?P<slot>(?:__pyx_base\.)*(?P<method>\w+))(?=\()"
)


ARENA_LOAD = re.compile(
    r"\(\(struct __pyx_vtabstruct_5proxy_3shm_5arena_Arena \*\)[\w>.-]+__pyx_vtab\)->u(?P<bits>16|32|64)\("
)
# Python subclasses cannot override the `cpdef` methods of these modules, most of which are shorter than that check.
MODULES_WITHOUT_OVERRIDES = ("proxy.dialog.view", "proxy.shm.chains")


class StaticBindings(NamedTuple):
    """The inputs for rewriting one module, which are therefore part of the module's hash."""

    prefix: str  # prefix of the module's C names
    library_prefixes: tuple[str, ...]  # prefixes of the linked modules that it calls
    constants: dict[str, int]  # by C name
    methods: dict[tuple[str, str], str]  # C function by virtual table and method name


def mangle(dotted_name: str) -> str:
    """Return the prefix that Cython gives the C names in a module or class."""
    return "".join(f"{len(part)}{part}_" for part in dotted_name.split("."))


def find_static_bindings(project: Project, name: str, source: Path, library_modules: Iterable[str]) -> StaticBindings:
    """Return the bindings of a module; `library_modules` are those whose .pxd it depends on.

    Only what the module mentions is included, so that other changes do not make it outdated.
    """
    module, prefix, reachable = project.find_module(name), mangle(name), {name, *library_modules}
    assert module is not None
    declarations = source.with_suffix(".pxd") if source.suffix == ".py" else source
    declared_names = set(re.findall(r"\w+", declarations.read_text(encoding="utf-8")))
    called_names = set(re.findall(r"\.(\w+)\(", source.read_text(encoding="utf-8")))
    constants = {
        f"__pyx_v_{prefix}{constant}": value
        for constant, value in module.integer_constants().items()
        if constant in declared_names
    }
    methods = {
        (_vtable_name(owner), method): f"__pyx_f_{mangle('.'.join(definer))}{method}"
        for owner, method, definer in project.direct_methods
        if method in called_names and owner.module in reachable
    }
    return StaticBindings(prefix, tuple(sorted(map(mangle, reachable))), constants, methods)


def _vtable_name(owner: ClassName) -> str:
    return f"__pyx_vtabstruct_{mangle(owner.module)}{owner.name}"


def bind_statically(code: str, bindings: StaticBindings) -> str:
    """Return the C code of a member of the library with its bindings applied."""
    own_function = rf"(?m)^static (?!CYTHON_INLINE)(?=[^(\n]*\b__pyx_f_{bindings.prefix}\w+\()"
    code = re.sub(own_function, f"{HIDDEN} ", code)
    if bindings.prefix in map(mangle, MODULES_WITHOUT_OVERRIDES):
        code = code.replace("if (unlikely(__pyx_skip_dispatch)) ;", "if (1) ;")
    code = ARENA_LOAD.sub(r"ARENA_LOAD(\g<bits>, ", code)
    code = _bind_functions(code, bindings)
    code = _bind_methods(code, bindings)
    return _fold_constants(code, bindings.constants)


def _bind_functions(code: str, bindings: StaticBindings) -> str:
    """Call the functions of other modules directly."""

    def declare(match: re.Match[str]) -> str:
        result, function, parameters = match.groups()
        if not function.removeprefix("__pyx_f_").startswith(bindings.library_prefixes):
            return match[0]
        return f"{HIDDEN} {result}{function}{parameters};"

    return IMPORTED_FUNCTION.sub(declare, code)


def _bind_methods(code: str, bindings: StaticBindings) -> str:
    """Call the methods that have only one implementation directly."""
    declarations = {}

    def call_directly(match: re.Match[str]) -> str:
        function = bindings.methods.get((match["vtable"], match["method"]))
        if function is None:
            return match[0]
        slot = f"((struct {match['vtable']} *)0)->{match['slot']}"
        if not function.startswith(f"__pyx_f_{bindings.prefix}"):
            declarations[function] = f"extern {HIDDEN} __typeof__(*{slot}) {function};\n"
        # The slot's `self` has the type of the class that first declared the method. GCC would warn about a cast.
        return f"((__typeof__({slot})){{(void *){function}}})"

    code = VIRTUAL_CALL.sub(call_directly, code)
    return code.replace(DECLARATIONS_MARKER, DECLARATIONS_MARKER + "".join(declarations.values()))


def _fold_constants(code: str, constants: dict[str, int]) -> str:
    """Replace each read of an integer constant with its value.

    The module still computes the value on import, and aborts if the build has assumed another.
    """
    literals = {
        name: f"(({c_type}){constants[name]}{'LL' if constants[name] < 0 else 'ULL'})"
        for c_type, name in re.findall(rf"(?m)^static ({INTEGER_TYPE}) (__pyx_v_\w+);$", code)
        if name in constants
    }

    def fold(match: re.Match[str]) -> str:
        name, assignment = match["name"], match["assignment"]
        if name not in literals or code.startswith("static ", code.rfind("\n", 0, match.start()) + 1):
            return match[0]
        if not assignment:
            return literals[name]
        value = re.sub(r"\w+", lambda word: literals.get(word[0], word[0]), assignment)
        return f'{name}{value} if ({name} != {literals[name]}) Py_FatalError("misfolded {name}");'

    # A pattern that starts with a literal is searched many times faster.
    return re.sub(r"(?P<name>__pyx_v_(?<![&\w]__pyx_v_)\d\w+_[A-Z0-9_]+)\b(?P<assignment> = [^;\n]*;)?", fold, code)
