"""The debug build: stock `cythonize` with symbols, `nonecheck`, AddressSanitizer and UBSan.

It uses no cache, shared library, linker script or C rewriting. The modules are built beside their sources in the
working directory, so `./test --debug` runs this in a copy of the checkout.
"""

import gc
from pathlib import Path
from typing import Final

from Cython.Build import cythonize
from setuptools import Distribution, Extension

from setup_support.build_record import hash_inputs, write_build_record
from setup_support.jobs import default_job_count
from setup_support.sources import COMMON_HEADER, compiled_sources, cython_directives, module_name

_SANITIZERS: Final = ["-fsanitize=address,undefined", "-pthread"]
_COMPILE_FLAGS: Final = [
    *("-O0", "-g", "-w", "-UNDEBUG", "-include", COMMON_HEADER),
    "-DCYTHON_USE_FREELISTS=0",  # a reused object would hide a use after free
    "--param=asan-instrumentation-with-call-threshold=0",  # calls compile faster than inline checks
]
_EXCLUDED: Final = {Path("proxy/shared_code.pyx")}  # each module has its own utility code


def _extension(source: Path) -> Extension:
    """Return the extension module for a source file."""
    return Extension(
        module_name(source),
        [str(source)],
        include_dirs=["."],
        extra_compile_args=_COMPILE_FLAGS + _SANITIZERS,
        extra_link_args=_SANITIZERS,
    )


def build() -> None:
    """Compile every module that is older than its sources."""
    gc.set_threshold(1_000_000)  # translation creates many objects, but little garbage
    jobs, inputs = default_job_count(), hash_inputs(is_pure=False)
    by_directives: dict[frozenset[tuple[str, object]], list[Extension]] = {}
    for source in compiled_sources():
        if source not in _EXCLUDED:
            directives = cython_directives(str(source)) | {"nonecheck": True, "emit_code_comments": True}
            by_directives.setdefault(frozenset(directives.items()), []).append(_extension(source))
    modules = [
        module
        for directives, group in by_directives.items()
        for module in cythonize(group, nthreads=jobs, quiet=True, compiler_directives=dict(directives))
    ]
    options = {"build_ext": {"inplace": True, "parallel": jobs}}
    Distribution({"ext_modules": modules, "options": options, "script_name": __file__}).run_command("build_ext")
    write_build_record(inputs)


if __name__ == "__main__":
    build()
