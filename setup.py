"""Build script: compile the SIP core with Cython and package the sample configuration.

Every .pyx is compiled, and every .py that has a .pxd beside it. A compiled module carries a hash of
all its inputs as its ELF build ID. The build compares that hash and ignores timestamps, so modules
can be reused: all of a user's clones compile each module only once.

The modules' code is linked into one library, in which the functions of the message path are
adjacent and call each other directly (setup_support/static_binding.py). That saves cache and TLB
misses. The extension module that Python imports is a stub that calls the library.

Measured on the benchmark's `provider-carrier` call, on a busy machine and to within about 4 points:
without the linker script it costs 7 % more CPU time at full load and 6 % more at 500 CPS.
ARCHITECTURE.md has the gain of the C rewriting.
"""

import fcntl
import gc
import hashlib
import multiprocessing
import os
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import groupby
from multiprocessing import connection
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
from setup_support.build_record import hash_inputs, write_build_record
from setup_support.jobs import default_job_count
from setup_support.platforms import unsupported_platform_message
from setup_support.source_analysis import Project
from setup_support.sources import (
    COMMON_HEADER,
    CYTHON_ONLY_SOURCES,
    DIRECTIVES,
    PACKAGES,
    compiled_sources,
    cython_directives,
    module_name,
    package_files,
)
from setup_support.static_binding import bind_statically, find_static_bindings
from setup_support.unused_imports import omit_imports_in_cython, remove_unused_imports
from workers.system.version import RELEASE_VERSION, version_of_git_checkout

# -O1 plus inlining and hot/cold splitting compiles in 60 % of the time of -O2, and calls use no
# more CPU time. Modules that process each byte of a message or record get the full -O2.
LIGHT_OPT_FLAGS = [
    "-O1",
    "-falign-functions",
    "-fcaller-saves",
    "-finline-functions",
    "-finline-small-functions",
    "-fipa-ra",
    "-fipa-sra",
    "-foptimize-sibling-calls",
    "-fpartial-inlining",
    "-fpeephole2",
    "-freorder-blocks-and-partition",
    "-fstrict-aliasing",
    "-fthread-jumps",
]
FULL_OPT_FLAGS = ["-O2"]
FULL_OPT_MODULES = {
    "bencode",
    *("bytes_builder", "grammar", "lines", "message", "patching", "scanner", "siphash", "values"),
    *("flow_token", "inbox", "matching", "process_table", "timers", "view"),
}
# These consist of small accessors and short loops over a record's header, which -O3 inlines and unrolls.
UNROLL_FLAGS = ["-O3"]
UNROLLED_MODULES = {"chains", "changes", "dialog", "fields", "record", "slabs", "table"}
# The analyses for the warnings in Python's own flags take time.
COMPILE_FLAGS = ["-g0", "-Wno-all", "-Wno-sign-compare", "-pthread", "-fno-plt", "-ffunction-sections"]
# GCC 14 rejects these, so older compilers must too. -w would hide them.
COMPILE_FLAGS += [
    f"-Werror={name}"
    for name in ("implicit-function-declaration", "implicit-int", "incompatible-pointer-types", "int-conversion")
]
LINK_FLAGS = ["-pthread"]
# For all modules and the linker, after the flags above. .ci/profile-guided sets them.
EXTRA_FLAGS = os.environ.get("SIPHERD_CFLAGS", "").split()
COMPILE_FLAGS += EXTRA_FLAGS
C_REWRITERS = [Path("setup_support/static_binding.py"), Path("setup_support/unused_imports.py")]
SHARED_UTILITY_MODULE = "proxy.shared_code"  # Cython's shared utility code
LAST_INSTALLED_MODULE = "proxy.sip.message"  # installed last; see workers/system/pure_python.py
LIBRARY = Path("proxy", f"libsipherd.{sysconfig.get_config_var('SOABI')}.so")
HOT_FUNCTIONS = Path("proxy/hot_functions.txt")  # written by loadtests.speed.hot_functions

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "sipherd")
CACHE_BYTES = 1 << 30

SAMPLE_CONFIG_FILES = [
    Path("conf/routing.py"),
    Path("conf/sipherd.toml"),
    *sorted(Path("conf/examples").rglob("*.py")),
    *sorted(Path("conf/examples").rglob("*.toml")),
]


def sources_to_compile():
    """Return the sources to compile; with SIPHERD_PURE, only those that have no Python version."""
    return CYTHON_ONLY_SOURCES if "SIPHERD_PURE" in os.environ else compiled_sources()


def init_function(name):
    """Return the name of the C function with which Python initialises a module."""
    return f"PyInit_{name.rpartition('.')[2]}"


def library_init_function(name):
    """Return the unique name that a module's init function has in the library."""
    return f"PyInit_{name.replace('.', '__')}"


def is_project_file(path):
    """Return True if a file belongs to sipherd's packages rather than to Cython."""
    return path.parts[0] in PACKAGES


def compiler_flags(source):
    """Return the C compiler flags for a module."""
    path = Path(source)
    if path.stem in UNROLLED_MODULES:
        return [*UNROLL_FLAGS, *COMPILE_FLAGS]
    return [
        *(FULL_OPT_FLAGS if path.suffix == ".pyx" or path.stem in FULL_OPT_MODULES else LIGHT_OPT_FLAGS),
        *COMPILE_FLAGS,
    ]


def delete_stale_modules():
    """Delete compiled modules whose source is gone, because Python prefers them to a .py."""
    modules = {source.with_suffix("") for source in compiled_sources()}
    modules.add(LIBRARY.with_name(LIBRARY.name.partition(".")[0]))
    for path in package_files(".so"):
        if path.with_name(path.name.partition(".")[0]) not in modules:
            path.unlink()


def has_build_id(path, digest):
    """Return True if a shared object exists and was built from inputs with this hash."""
    return path.exists() and bytes.fromhex(digest) in path.read_bytes()


def linker_script():
    """Return a linker script that puts the functions of `HOT_FUNCTIONS` first, in their order.

    A function that no longer exists is ignored.
    """
    rows = [line.split() for line in HOT_FUNCTIONS.read_text().splitlines() if line[0] != "#"]
    statements = [
        f"*/{module}-*.o({' '.join(f'.text.{symbol}' for _, symbol in group)})\n"
        for module, group in groupby(rows, key=lambda row: row[0])
    ]
    return f"SECTIONS {{ .text.hot : {{\n{''.join(statements)}}} }} INSERT BEFORE .text;\n"


def copy_atomically(source, target):
    """Copy a module atomically, because a server or another build may be reading `target`."""
    target.parent.mkdir(parents=True, exist_ok=True)
    part = target.with_name(f"{target.name}.{os.getpid()}")
    shutil.copyfile(source, part)
    part.replace(target)


def usable_cache():
    """Return the build cache directory, or None if it is not writable."""
    try:
        CACHE.mkdir(parents=True, exist_ok=True)
        (CACHE / "lock").touch()
    except OSError:
        return None
    return CACHE


def trim_cache(cache):
    """Delete the least recently used cached modules until the cache fits in CACHE_BYTES."""
    size = 0
    for path in sorted(cache.glob("*.*o"), key=lambda path: path.stat().st_mtime, reverse=True):
        size += path.stat().st_size
        if size > CACHE_BYTES:
            path.unlink(missing_ok=True)


class SourceHasher:
    """A calculator of the hash of all inputs from which a module is compiled."""

    def __init__(self, compiler):
        from Cython import __version__ as cython
        from Cython.Build.Dependencies import create_dependency_tree

        version = subprocess.check_output([compiler.compiler_so[0], "--version"])
        tools = [cython, sys.version, version, compiler.compiler_so, compiler.linker_so]
        headers = [header.read_bytes() for header in [*package_files(".h"), *C_REWRITERS]]
        self._shared = repr([tools, LINK_FLAGS, DIRECTIVES, SHARED_UTILITY_MODULE, headers]).encode()
        self._tree = create_dependency_tree(quiet=True)
        self.members = {module_name(path) for path in compiled_sources() if path not in CYTHON_ONLY_SOURCES}
        gc.disable()  # parsing and translation create many objects, but little garbage
        self._project = Project(self.members)

    def pxd_dependencies(self, source):
        """Return the modules whose .pxd files this source depends on, including its own."""
        paths = map(Path, self._tree.all_dependencies(source))
        return {module_name(path) for path in paths if path.suffix == ".pxd" and is_project_file(path)}

    def static_bindings(self, name, source):
        """Return a module's direct calls and constants; None if it is not in the library."""
        if name not in self.members:
            return None
        called = self.pxd_dependencies(source) & self.members
        return find_static_bindings(self._project, name, Path(source), called)

    def hash_of(self, name, source):
        """Return the hash of a module's source, its dependencies and the build settings."""
        settings = [compiler_flags(source), cython_directives(source)]
        found = hashlib.sha256(self._shared + repr([name, *settings, self.static_bindings(name, source)]).encode())
        for path in sorted(map(Path, self._tree.all_dependencies(source))):
            if is_project_file(path):
                found.update(b"%s %s " % (bytes(path), hashlib.sha256(path.read_bytes()).digest()))
        return found.hexdigest()


class CythonTranslator:
    """A Cython-to-C translator that parses the shared .pxd declarations only once.

    Cython normally parses them again for each module, which takes most of its time. Translation
    modifies the parsed declarations, and a module would get code for everything that any of them
    uses. So each module is translated in a forked process that sees only what its own declarations
    use.
    """

    def __init__(self, sources, origins):
        from Cython.Compiler.Errors import get_errors_count, open_listing_file
        from Cython.Compiler.Main import CompilationOptions, Context, default_options

        self._options = CompilationOptions(
            default_options,
            include_path=["."],
            compiler_directives=DIRECTIVES,
            shared_utility_qualified_name=SHARED_UTILITY_MODULE,
        )
        self._context = Context.from_options(self._options)
        self._cimported = {source: origins.pxd_dependencies(source) for source in sources}
        self._members, self._used = origins.members, {}
        open_listing_file(None)  # errors go to stderr
        needed = set().union(*self._cimported.values())
        declarations = [path for path in package_files(".pxd") if module_name(path) in needed]
        # Parse each .pxd after its dependencies, so that new "used" marks belong to it alone.
        for path in sorted(declarations, key=lambda path: len(origins.pxd_dependencies(str(path)))):
            self._context.find_module(module_name(path))
            self._used[module_name(path)] = self._take_used_entries()
        if get_errors_count():
            raise SystemExit(1)
        gc.freeze()

    def _take_used_entries(self):
        """Return the declarations marked as used, and clear their marks."""
        read = self._context.pxds.items()
        scopes = [scope for name, (_, scope) in read if name.partition(".")[0] in PACKAGES]
        marked = [entry for scope in scopes for entry in scope.entries.values() if entry.used]
        for entry in marked:
            entry.used = False
        return marked

    def translate(self, name, source, target):
        """Translate a module to a C file in a forked process."""
        translate = self._translate_shared if name == SHARED_UTILITY_MODULE else self._translate
        process = multiprocessing.get_context("fork").Process(target=translate, args=[name, source, target])
        process.start()
        process.join()
        if process.exitcode:
            raise SystemExit(1)  # the child has printed the error

    def _translate_shared(self, name, source, target):
        from Cython.Build.SharedModule import generate_shared_module
        from Cython.Compiler.Main import CompilationOptions, default_options

        options = CompilationOptions(
            default_options,
            module_name=name,
            compiler_directives=dict(DIRECTIVES),
            shared_c_file_path=target,
            shared_utility_features_disabled=["MemoryView"],
        )
        mistake, _ = generate_shared_module(options)
        if mistake:
            raise SystemExit(1)

    def _translate(self, name, source, target):
        from Cython.Compiler.Main import CompilationOptions, compile_single

        others = self._used.keys() - self._cimported[source]
        for other in others:
            del self._context.pxds[other]
        for module in self._cimported[source]:
            for entry in self._used[module]:
                entry.used = True
        if name in self._members:
            omit_imports_in_cython(self._members)
        self._context.compiler_directives = cython_directives(source)
        options = CompilationOptions(self._options, output_file=target)
        if compile_single(source, options, name, context=self._context).num_errors:
            raise SystemExit(1)


class BuildModules(build_ext):
    """A build_ext command that reuses cached modules and compiles the rest in parallel.

    All modules are installed at the end, so a running server is not disturbed during the build.
    """

    def run(self):
        self.directory = Path() if self.inplace else Path(self.build_lib)
        inputs = hash_inputs(is_pure="SIPHERD_PURE" in os.environ)
        super().run()
        if self.inplace:
            write_build_record(inputs)

    def copy_extensions_to_source(self):
        """Do nothing, because with --inplace the modules are built beside their sources."""

    def build_extensions(self):
        delete_stale_modules()
        self.cache = usable_cache() or Path(self.build_temp).absolute()
        self.hasher = SourceHasher(self.compiler)
        self.source_hashes = {ext.name: self.hasher.hash_of(ext.name, *ext.sources) for ext in self.extensions}
        self.members = [ext.name for ext in self.extensions if Path(*ext.sources) not in CYTHON_ONLY_SOURCES]
        inputs = [linker_script(), *map(self.source_hashes.get, self.members)]
        self.library_hash = hashlib.sha256(repr(inputs).encode()).hexdigest()
        self.must_link = self.members and (self.force or not has_build_id(self.directory / LIBRARY, self.library_hash))
        if self.force:
            for ext in self.extensions:
                self.installed_path(ext.name).unlink(missing_ok=True)
                self.cached_path(ext.name).unlink(missing_ok=True)
        missing = [ext for ext in self.extensions if not self.is_built(ext.name)]
        os.makedirs(self.build_temp, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self.build_temp) as self.scratch:
            Path(self.scratch, "hot.ld").write_text(linker_script())
            if missing:
                self.compile_missing(missing)
            if self.must_link:
                self.install_library()
        for ext in sorted(self.extensions, key=lambda ext: ext.name == LAST_INSTALLED_MODULE):
            if not self.is_installed(ext.name):
                copy_atomically(self.cached_path(ext.name), self.installed_path(ext.name))
                self.cached_path(ext.name).touch()
        if missing:
            trim_cache(self.cache)

    def compile_missing(self, missing):
        """Compile these modules into the cache."""
        missing.sort(key=lambda ext: os.path.getsize(ext.sources[0]), reverse=True)
        needed = {compiler_flags(*ext.sources)[0] for ext in missing}
        with ThreadPoolExecutor() as pool:  # runs while the declarations are parsed
            headers = {
                flags[0]: pool.submit(self.precompiled_header, f"{self.scratch}/{flags[0]}", flags)
                for flags in (UNROLL_FLAGS, FULL_OPT_FLAGS, LIGHT_OPT_FLAGS)
                if flags[0] in needed
            }
            self.translator = CythonTranslator([ext.sources[0] for ext in missing], self.hasher)
        self.headers = {flag: header.result() for flag, header in headers.items()}
        # The stubs are linked against an empty library, from which they take only its name.
        self.link("empty.so", [], f"-Wl,-soname,{LIBRARY.name}", "-xc", os.devnull)
        self.compile_all(missing)

    def link(self, name, inputs, *flags):
        """Link a shared object in the scratch directory, and return its path."""
        target = f"{self.scratch}/{name}"
        self.spawn([*self.compiler.linker_so, *LINK_FLAGS, *map(str, inputs), *flags, "-o", target])
        return target

    def link_code(self, name, modules, build_id, *flags):
        """Link the cached object files of these modules, and return the result's path."""
        objects = [self.cached_object(module) for module in modules]
        for path in objects:
            os.utime(path)  # for `trim_cache`
        script = f"-Wl,-T,{self.scratch}/hot.ld"
        return self.link(name, objects, script, f"-Wl,--build-id=0x{build_id}", *flags, *EXTRA_FLAGS)

    def link_stub(self, name):
        """Link the extension module of a member of the library, and return its path."""
        source, inner = Path(self.scratch, f"{name}.c"), library_init_function(name)
        source.write_text(f"void *{inner}(void);\nvoid *{init_function(name)}(void) {{ return {inner}(); }}\n")
        place = os.path.relpath(LIBRARY.parent, Path(*name.split(".")).parent)
        return self.link(
            f"{name}.so",
            [source, "-Wl,--no-as-needed", f"{self.scratch}/empty.so"],
            *("-fPIC", "-g0", "-nostdlib", f"-Wl,-rpath,$ORIGIN/{place}"),
            "-Wl,-z,noseparate-code,-z,now",  # two mappings instead of five, and each fork copies them all
            f"-Wl,--build-id=0x{self.source_hashes[name]}",
        )

    def install_library(self):
        """Link and install the library."""
        soname = f"-Wl,-soname,{LIBRARY.name}"
        built = self.link_code(LIBRARY.name, self.members, self.library_hash, soname)
        copy_atomically(built, self.directory / LIBRARY)

    def is_built(self, name):
        """Return True if an up-to-date module is installed or in the cache."""
        if self.must_link and name in self.members and not self.cached_object(name).exists():
            return False
        return self.cached_path(name).exists() or self.is_installed(name)

    def is_installed(self, name):
        """Return True if the installed module was built from the current sources."""
        return has_build_id(self.installed_path(name), self.source_hashes[name])

    def installed_path(self, name):
        """Return the path at which a compiled module is installed."""
        return self.directory / self.get_ext_filename(name)

    def cached_path(self, name):
        """Return the path of a compiled module in the cache."""
        return self.cache / f"{name}-{self.source_hashes[name]}.so"

    def cached_object(self, name):
        """Return the path of a module's object file in the cache."""
        return self.cached_path(name).with_suffix(".o")

    def precompiled_header(self, directory, optimise):
        """Copy `COMMON_HEADER` to `directory`, precompile it there, and return the copy's path.

        A precompiled header fixes the flags too: with one built for other flags, -O2 would have no
        effect.
        """
        os.mkdir(directory)
        header = shutil.copy(COMMON_HEADER, directory)
        includes = [f"-I{path}" for path in (".", *self.compiler.include_dirs)]
        made = ["-x", "c-header", header, "-o", f"{header}.gch"]
        self.spawn([*self.compiler.compiler_so, *includes, *optimise, *COMPILE_FLAGS, *made])
        return header

    def compile_all(self, extensions):
        """Compile in parallel processes, sharing the work with concurrent builds."""
        fork = multiprocessing.get_context("fork")
        jobs = int(self.parallel or default_job_count())
        workers = [fork.Process(target=self.compile_unclaimed, args=[extensions]) for _ in range(jobs)]
        for worker in workers:
            worker.start()
        try:
            while running := [worker for worker in workers if worker.exitcode is None]:
                connection.wait([worker.sentinel for worker in running])
                if any(worker.exitcode for worker in workers):
                    raise SystemExit(1)  # the child has printed the error
        finally:
            for worker in workers:
                worker.terminate()

    def compile_unclaimed(self, extensions):
        """Compile each module that no other process has locked, then wait for the locked ones."""
        with (self.cache / "lock").open("a") as file:
            for flags in (fcntl.LOCK_EX | fcntl.LOCK_NB, fcntl.LOCK_EX):
                for ext in extensions:
                    byte = int(self.source_hashes[ext.name][:15], 16)
                    with suppress(BlockingIOError):
                        fcntl.lockf(file, flags, 1, byte)
                        if not self.is_built(ext.name):
                            self.compile_one(ext)
                        fcntl.lockf(file, fcntl.LOCK_UN, 1, byte)

    def compile_one(self, ext):
        """Translate a module to C, compile it, and store the result in the cache."""
        (source,) = ext.sources
        translated = Path(self.build_temp, source).with_suffix(".c")
        translated.parent.mkdir(parents=True, exist_ok=True)
        self.translator.translate(ext.name, source, str(translated))
        if self.hasher.hash_of(ext.name, source) != self.source_hashes[ext.name]:
            raise SystemExit(f"{source}, or what it needs, has just changed: compile again")
        flags = compiler_flags(source)
        name, is_member = ext.name, ext.name in self.members
        if is_member:
            bindings = self.hasher.static_bindings(name, source)
            translated.write_text(bind_statically(remove_unused_imports(translated.read_text()), bindings))
        (compiled,) = self.compiler.compile(
            [str(translated)],
            self.build_temp,
            macros=[(init_function(name), library_init_function(name))] if is_member else [],
            include_dirs=["."],
            extra_postargs=[*flags, "-include", self.headers[flags[0]]],
        )
        copy_atomically(compiled, self.cached_object(name))
        built = self.link_stub(name) if is_member else self.link_code(f"{name}.so", [name], self.source_hashes[name])
        copy_atomically(built, self.cached_path(ext.name))


def version():
    """Return the version from git or, in a source distribution, from PKG-INFO."""
    about = Path("PKG-INFO")
    packed = re.findall(r"(?m)^Version: (.*)", about.read_text()) if about.exists() else []
    return version_of_git_checkout(Path()) or next(iter(packed), RELEASE_VERSION)


class BuildPy(build_py):
    """A build_py command that also copies the sample configuration to workers/conf."""

    def run(self):
        if self.editable_mode:
            super().run()
            return
        for package in PACKAGES:  # remove stale modules left by an earlier build
            shutil.rmtree(Path(self.build_lib, package), ignore_errors=True)
        super().run()
        for source, target in self._shipped():
            self.mkpath(str(target.parent))
            self.copy_file(str(source), str(target))

    def get_outputs(self, include_bytecode=1):
        return super().get_outputs(include_bytecode) + [str(to) for _, to in self._shipped()]

    def _shipped(self):
        return [(path, Path(self.build_lib, "workers", path)) for path in SAMPLE_CONFIG_FILES]


if message := unsupported_platform_message(
    sys.platform, platform.libc_ver(), sys.maxsize, sys.byteorder, bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
):
    raise SystemExit(message)

setup(
    version=version(),
    cmdclass={"build_ext": BuildModules, "build_py": BuildPy},
    ext_modules=[Extension(module_name(source), [str(source)]) for source in sources_to_compile()],
)
