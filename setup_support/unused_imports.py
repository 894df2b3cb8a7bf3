"""Keeps a module from importing the C names that it does not use.

Cython imports every type and variable, and most functions, of all .pxd files that a module reaches, also through other
.pxd files. That code would be twice the size of our compiled functions, and would run at each start.

The declarations of types and variables are removed with their imports, so a mistake here is a compile error.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

from setup_support.static_binding import mangle

# Each pattern includes the line break before its lines, because a search for `^` is many times slower.
_MODULE_IMPORT = re.compile(r'\n *+IMPORT_MODULE\("([\w.]+)"\)')
_TYPE_IMPORT = re.compile(
    r"\n *+__pyx_mstate->__pyx_ptype_(\d+(?:proxy|workers)_\w+) = __Pyx_ImportType[^;]*;.*(?:\n.*__Pyx_GetVtable.*)?"
)
_TYPE_DECLARATION = re.compile(
    r"\n *+(?:PyTypeObject \*__pyx_ptype_|Py_(?:CLEAR|VISIT)\(\w+->__pyx_ptype_|static struct \w+ \*__pyx_vtabptr_)"
    r"(\w+)\)?;(?=\n)"
)
_EMPTY_IMPORT = re.compile(r"\n *+(\w++) = PyImport_ImportModule\(.*\n *__Pyx_GOTREF\(\1\);\n *__Pyx_DECREF\(\1\);.*")
_CODE_MARKER = "/* #### Code section: module_code ### */"


def omit_imports_in_cython(linked_modules: Collection[str]) -> None:
    """Make this process's Cython omit unused variables, and the function pointers of directly called modules."""
    from Cython.Compiler.ModuleNode import ModuleNode

    node_class: Any = ModuleNode
    generate_init = node_class.generate_module_init_func
    import_functions = node_class.generate_c_function_import_code_for_module

    def generate_without_unused_variables(node: Any, modules: Any, exporter: Any, scope: Any, code: Any) -> None:
        used = {entry.cname for entry in scope.entries.values()}
        used.update(re.findall(r"__pyx_v_\d\w+", code.globalstate["module_code"].getvalue()))
        for module in modules:
            module.var_entries = [each for each in module.var_entries if each.cname in used or not each.defined_in_pxd]
        generate_init(node, modules, exporter, scope, code)

    def import_functions_or_module(node: Any, module: Any, scope: Any, code: Any) -> None:
        if module.qualified_name in linked_modules:
            code.putln(f'IMPORT_MODULE("{module.qualified_name}")')
        else:
            import_functions(node, module, scope, code)

    node_class.generate_module_init_func = generate_without_unused_variables
    node_class.generate_c_function_import_code_for_module = import_functions_or_module


def remove_unused_imports(code: str) -> str:
    """Return a module's C code without the imports of types that it never names, and of modules that it never calls."""
    other_code = _TYPE_DECLARATION.sub("", _TYPE_IMPORT.sub("", code))
    unused_types = {*_TYPE_IMPORT.findall(code)} - {*re.findall(r"__pyx_(?:ptype|vtabptr)_(\w+)", other_code)}
    for pattern in (_TYPE_IMPORT, _TYPE_DECLARATION):
        code = pattern.sub(lambda match: "" if match[1] in unused_types else match[0], code)
    called = " ".join({*re.findall(r"__pyx_f_\w+", code[code.index(_CODE_MARKER) :])})
    code = _MODULE_IMPORT.sub(lambda match: match[0] if f"__pyx_f_{mangle(match[1])}" in called else "", code)
    return _EMPTY_IMPORT.sub("", code)
