"""Compiles the SIP core, and packs the shipped configuration with it.

Every .pyx is compiled, and every .py with a .pxd beside it. A compiled module carries, as its ELF
build id, a hash of all it was made from. The build compares that with the sources and looks at no
times, so a module may come from anywhere: all clones of a user compile each module once.
"""

import fcntl
import gc
import hashlib
import multiprocessing
import os
import re
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from multiprocessing import connection
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
from workers.system.version import NEXT, version_of

PACKAGES = ("proxy", "workers")
# -O1 with what inlines functions and moves apart what runs seldom takes 60 % of the time of -O2,
# and calls cost no more processor time. What works through each message's bytes has all of -O2.
LIGHT = [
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
FULL = ["-O2"]
BY_BYTES = {"draft", "grammar", "lines", "message", "patching", "scanner", "siphash", "values"}
COMPILE = ["-g0", "-w", "-pthread", "-fno-plt"]
LINK = ["-pthread"]
HEADER = "proxy/cold_paths.h"  # each module begins with it
DIRECTIVES = {
    "language_level": 3,
    "annotation_typing": False,
    "binding": False,
    "emit_code_comments": False,
}
SHARED = "proxy.shared_code"  # what Cython would put into every module
LAST = "proxy.sip.message"  # of all modules; workers/system/pure_python.py says why
IRREPLACEABLE = [
    Path("proxy/shared_code.pyx"),
    Path("proxy/shm/arena.pyx"),
    Path("workers/streams/socket_calls.pyx"),
]
COPIED = ("proxy/sip/", "proxy/registrar/lookup.")  # policies may copy what is made there

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "sipherd")
CACHE_BYTES = 1 << 30

SHIPPED = [
    Path("conf/routing.py"),
    Path("conf/sipherd.toml"),
    *sorted(Path("conf/examples").glob("*.py")),
    *sorted(Path("conf/examples").rglob("*.toml")),
]


def files(ending):
    """The files of the packages with this ending, in order."""
    return sorted(path for package in PACKAGES for path in Path(package).rglob(f"*{ending}"))


def compiled_sources():
    """Every .pyx, and every .py with a .pxd beside it."""
    annotated = [path.with_suffix(".py") for path in files(".pxd") if path.stem != "__init__"]
    return files(".pyx") + [path for path in annotated if path.exists()]


def wanted_sources():
    """All that are compiled; for who is to begin in plain Python, what that cannot do."""
    return IRREPLACEABLE if "SIPHERD_PURE" in os.environ else compiled_sources()


def module_name(source):
    """The name under which Python imports a file."""
    return ".".join(source.with_suffix("").parts)


def is_ours(path):
    """Whether a file is in our packages; Cython brought the others."""
    return path.parts[0] in PACKAGES


def flags_of(source):
    """How a module is compiled."""
    path = Path(source)
    return [*(FULL if path.suffix == ".pyx" or path.stem in BY_BYTES else LIGHT), *COMPILE]


def directives_of(source):
    """How Cython translates a module."""
    return {**DIRECTIVES, "auto_pickle": None if source.startswith(COPIED) else False}


def delete_leftovers():
    """Delete what was compiled from sources that have gone: Python prefers it to a .py."""
    modules = {source.with_suffix("") for source in compiled_sources()}
    for path in files(".so"):
        if path.with_name(path.name.partition(".")[0]) not in modules:
            path.unlink()


def put(source, target):
    """Copy a module in one step: a server may run from `target`, and other builds read it."""
    target.parent.mkdir(parents=True, exist_ok=True)
    part = target.with_name(f"{target.name}.{os.getpid()}")
    shutil.copyfile(source, part)
    part.replace(target)


def usable_cache():
    """The folder of the cache; None where this user can write none."""
    try:
        CACHE.mkdir(parents=True, exist_ok=True)
        (CACHE / "lock").touch()
    except OSError:
        return None
    return CACHE


def trim(cache):
    """Delete the modules that have not been used for longest, down to CACHE_BYTES."""
    size = 0
    for path in sorted(cache.glob("*.so"), key=lambda path: path.stat().st_mtime, reverse=True):
        size += path.stat().st_size
        if size > CACHE_BYTES:
            path.unlink(missing_ok=True)


class Origins:
    """Tells by a hash what a module is made from."""

    def __init__(self, compiler):
        from Cython import __version__ as cython
        from Cython.Build.Dependencies import create_dependency_tree

        version = subprocess.check_output([compiler.compiler_so[0], "--version"])
        tools = [cython, sys.version, version, compiler.compiler_so, compiler.linker_so]
        headers = [header.read_bytes() for header in files(".h")]
        self._shared = repr([tools, LINK, DIRECTIVES, SHARED, headers]).encode()
        self._tree = create_dependency_tree(quiet=True)

    def cimported_by(self, source):
        """The modules whose declarations this file needs, its own among them."""
        paths = map(Path, self._tree.all_dependencies(source))
        return {module_name(path) for path in paths if path.suffix == ".pxd" and is_ours(path)}

    def hash_of(self, name, source):
        """The hash of the module's source, its declarations and all that they cimport."""
        found = hashlib.sha256(
            self._shared + repr([name, flags_of(source), directives_of(source)]).encode()
        )
        for path in sorted(map(Path, self._tree.all_dependencies(source))):
            if is_ours(path):
                found.update(b"%s %s " % (bytes(path), hashlib.sha256(path.read_bytes()).digest()))
        return found.hexdigest()


class Translator:
    """Translates modules to C, and reads the declarations that they share only once.

    Cython reads them anew for each module, which takes most of its time: translating adds to them,
    and a module gets whatever any declaration has used. So each module is translated by a process
    of its own, which sees what the module's own declarations use.
    """

    def __init__(self, sources, origins):
        from Cython.Compiler.Errors import get_errors_count, open_listing_file
        from Cython.Compiler.Main import CompilationOptions, Context, default_options

        gc.disable()  # hardly anything that Cython makes is garbage soon
        self._options = CompilationOptions(
            default_options,
            include_path=["."],
            compiler_directives=DIRECTIVES,
            shared_utility_qualified_name=SHARED,
        )
        self._context = Context.from_options(self._options)
        self._cimported = {source: origins.cimported_by(source) for source in sources}
        self._used = {}
        open_listing_file(None)  # mistakes go to stderr
        needed = set().union(*self._cimported.values())
        declarations = [path for path in files(".pxd") if module_name(path) in needed]
        # each after those that it cimports: then it alone has used what is marked
        for path in sorted(declarations, key=lambda path: len(origins.cimported_by(str(path)))):
            self._context.find_module(module_name(path))
            self._used[module_name(path)] = self._take_marks()
        if get_errors_count():
            raise SystemExit(1)
        gc.freeze()

    def _take_marks(self):
        """What is marked as used, without its marks from now on."""
        read = self._context.pxds.items()
        scopes = [scope for name, (_, scope) in read if name.partition(".")[0] in PACKAGES]
        marked = [entry for scope in scopes for entry in scope.entries.values() if entry.used]
        for entry in marked:
            entry.used = False
        return marked

    def translate(self, name, source, target):
        """Make a C file from a module."""
        translate = self._translate_shared if name == SHARED else self._translate
        process = multiprocessing.get_context("fork").Process(
            target=translate, args=[name, source, target]
        )
        process.start()
        process.join()
        if process.exitcode:
            raise SystemExit(1)  # it has said why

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
        self._context.compiler_directives = directives_of(source)
        options = CompilationOptions(self._options, output_file=target)
        if compile_single(source, options, name, context=self._context).num_errors:
            raise SystemExit(1)


class BuildModules(build_ext):
    """Takes each module from where it was built before, and compiles the others on all cores.

    All go into their places at the end, so a server that runs meanwhile notices nothing.
    """

    def run(self):
        self.folder = Path() if self.inplace else Path(self.build_lib)
        super().run()

    def copy_extensions_to_source(self):
        """Do nothing: with --inplace they are built beside their sources."""

    def build_extensions(self):
        delete_leftovers()
        self.cache = usable_cache() or Path(self.build_temp).absolute()
        self.made_from = Origins(self.compiler)
        self.origins = {
            ext.name: self.made_from.hash_of(ext.name, *ext.sources) for ext in self.extensions
        }
        if self.force:
            for ext in self.extensions:
                self.module(ext.name).unlink(missing_ok=True)
                self.cached(ext.name).unlink(missing_ok=True)
        missing = [ext for ext in self.extensions if not self.is_built(ext.name)]
        if missing:
            missing.sort(key=lambda ext: os.path.getsize(ext.sources[0]), reverse=True)
            os.makedirs(self.build_temp, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=self.build_temp) as folder:
                needed = {flags_of(*ext.sources)[0] for ext in missing}
                with ThreadPoolExecutor() as pool:  # while the declarations are read
                    headers = {
                        flags[0]: pool.submit(
                            self.precompiled_header, f"{folder}/{flags[0]}", flags
                        )
                        for flags in (FULL, LIGHT)
                        if flags[0] in needed
                    }
                    sources = [ext.sources[0] for ext in missing]
                    self.translator = Translator(sources, self.made_from)
                self.headers = {flag: header.result() for flag, header in headers.items()}
                self.compile_all(missing)
        for ext in sorted(self.extensions, key=lambda ext: ext.name == LAST):
            if not self.is_in_place(ext.name):
                put(self.cached(ext.name), self.module(ext.name))
                self.cached(ext.name).touch()
        if missing:
            trim(self.cache)

    def is_built(self, name):
        """Whether the module is in its place or in the cache."""
        return self.cached(name).exists() or self.is_in_place(name)

    def is_in_place(self, name):
        """Whether the module lies where it belongs, made from what the sources are now."""
        module = self.module(name)
        return module.exists() and bytes.fromhex(self.origins[name]) in module.read_bytes()

    def module(self, name):
        """Where the module belongs."""
        return self.folder / self.get_ext_filename(name)

    def cached(self, name):
        """Where the cache keeps it."""
        return self.cache / f"{name}-{self.origins[name]}.so"

    def precompiled_header(self, folder, optimise):
        """A copy of HEADER beside which lies what the compiler has read in it.

        That carries the flags as well: with those of another header -O2 would do nothing.
        """
        os.mkdir(folder)
        header = shutil.copy(HEADER, folder)
        includes = [f"-I{path}" for path in (".", *self.compiler.include_dirs)]
        made = ["-x", "c-header", header, "-o", f"{header}.gch"]
        self.spawn([*self.compiler.compiler_so, *includes, *optimise, *COMPILE, *made])
        return header

    def compile_all(self, extensions):
        """Share the work among a process per core, and with every other build that is under way."""
        fork = multiprocessing.get_context("fork")
        cores = int(self.parallel or len(os.sched_getaffinity(0)))
        workers = [fork.Process(target=self.compile_some, args=[extensions]) for _ in range(cores)]
        for worker in workers:
            worker.start()
        try:
            while running := [worker for worker in workers if worker.exitcode is None]:
                connection.wait([worker.sentinel for worker in running])
                if any(worker.exitcode for worker in workers):
                    raise SystemExit(1)  # it has said why
        finally:
            for worker in workers:
                worker.terminate()

    def compile_some(self, extensions):
        """Compile each module that no other process is at; then wait for those that one was at."""
        with (self.cache / "lock").open("a") as file:
            for flags in (fcntl.LOCK_EX | fcntl.LOCK_NB, fcntl.LOCK_EX):
                for ext in extensions:
                    byte = int(self.origins[ext.name][:15], 16)
                    with suppress(BlockingIOError):
                        fcntl.lockf(file, flags, 1, byte)
                        if not self.is_built(ext.name):
                            self.compile_one(ext)
                        fcntl.lockf(file, fcntl.LOCK_UN, 1, byte)

    def compile_one(self, ext):
        """Translate a module to C, compile that, and keep it in the cache."""
        (source,) = ext.sources
        translated = Path(self.build_temp, source).with_suffix(".c")
        translated.parent.mkdir(parents=True, exist_ok=True)
        self.translator.translate(ext.name, source, str(translated))
        if self.made_from.hash_of(ext.name, source) != self.origins[ext.name]:
            raise SystemExit(f"{source}, or what it needs, has just changed: compile again")
        flags = flags_of(source)
        objects = self.compiler.compile(
            [str(translated)],
            self.build_temp,
            include_dirs=["."],
            extra_postargs=[*flags, "-include", self.headers[flags[0]]],
        )
        built = f"{self.build_temp}/{ext.name}.so"
        origin = f"-Wl,--build-id=0x{self.origins[ext.name]}"
        self.compiler.link_shared_object(objects, built, extra_postargs=[*LINK, origin])
        put(built, self.cached(ext.name))


def version():
    """That of the commit; of what was packed without its history, what the package says."""
    about = Path("PKG-INFO")
    packed = re.findall(r"(?m)^Version: (.*)", about.read_text()) if about.exists() else []
    return version_of(Path()) or next(iter(packed), f"{NEXT}.dev0")


class BuildPy(build_py):
    """Builds packages with what `workers/settings/sections.py` looks for in workers/conf."""

    def run(self):
        if self.editable_mode:
            super().run()
            return
        for package in PACKAGES:  # an earlier build left modules that have moved since
            shutil.rmtree(Path(self.build_lib, package), ignore_errors=True)
        super().run()
        for source, target in self._shipped():
            self.mkpath(str(target.parent))
            self.copy_file(str(source), str(target))

    def get_outputs(self, include_bytecode=1):
        return super().get_outputs(include_bytecode) + [str(to) for _, to in self._shipped()]

    def _shipped(self):
        return [(path, Path(self.build_lib, "workers", path)) for path in SHIPPED]


setup(
    version=version(),
    cmdclass={"build_ext": BuildModules, "build_py": BuildPy},
    ext_modules=[Extension(module_name(source), [str(source)]) for source in wanted_sources()],
)
