"""The build's analysis of the sources, from which it makes direct calls and folds constants."""

from __future__ import annotations

from pathlib import Path
from textwrap import dedent

import pytest

from setup_support.source_analysis import Project
from setup_support.static_binding import StaticBindings, bind_statically, find_static_bindings


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Return a function that writes the files of a package `app`, and analyses them."""
    monkeypatch.chdir(tmp_path)
    Path("app").mkdir()

    def create(**files: str) -> Project:
        for name, text in files.items():
            Path("app", name.replace("_", ".")).write_text(dedent(text))
        return Project({"app." + name.partition("_")[0] for name in files})

    return create


def test_constants_are_followed_through_imports_enums_and_expressions(project):
    analysed = project(
        states_py="""
            from enum import IntEnum
            class State(IntEnum):
                EARLY = 2
            names = []
            def column(name):
                names.append(name)
                return len(names) - 1
            FIRST, SECOND = column("a"), column("b")
        """,
        user_py="""
            import os
            from app import states
            from app.states import SECOND as COLUMN, State
            EARLY = int(State.EARLY)
            LOW, _HIGH = -1, states.SECOND << 40
            COLON: int = ord(":")
        """,
    )
    expected = {"COLUMN": 1, "EARLY": 2, "LOW": -1, "_HIGH": 1 << 40, "COLON": 58}
    assert analysed.find_module("app.user").integer_constants() == expected


def test_names_whose_value_may_differ_at_run_time_are_no_constants(project):
    analysed = project(
        user_py="""
            import os
            from mmap import PAGESIZE
            CORES = os.cpu_count()
            PAGES = 2 * PAGESIZE
            TWICE = 1
            if os.name:
                TWICE = 2
            SUM = 1
            SUM += 1
            NAMES = []
            NAMES.append("a")
            NAME_COUNT = len(NAMES)
            CALLS = 0
            def count():
                global CALLS
                CALLS += 1
            RESULT = count()
        """
    )
    assert analysed.find_module("app.user").integer_constants() == {}


def test_only_methods_without_a_compiled_override_are_called_directly(project):
    analysed = project(
        base_py="""
            class Base:
                def fixed(self): ...
                def overridden(self): ...
                def native(self): ...
        """,
        middle_py="""
            from app.base import Base as Parent
            class Middle(Parent): ...
            class Leaf(Middle):
                def overridden(self): ...
        """,
        fast_pyx="""
            from app.base cimport (
                Base,
            )
            cdef class Fast(Base):
                cdef int count

                cpdef list native(self, int size):
                    return []
        """,
    )
    assert {f"{method.owner.name}.{method.name} is {method.definer.name}'s" for method in analysed.direct_methods} == {
        *(f"{owner}.fixed is Base's" for owner in ("Base", "Middle", "Leaf", "Fast")),
        *("Middle.native is Base's", "Leaf.native is Base's"),
        *("Leaf.overridden is Leaf's", "Fast.overridden is Base's"),
    }


def test_build_stops_if_it_could_overlook_an_override(project):
    analysed = project(leaf_py="Parent = object\nclass Leaf(Parent): ...", leaf_pxd="cdef class Leaf(Base): pass")
    with pytest.raises(SystemExit, match="the base class of Leaf cannot be determined"):
        _ = analysed.direct_methods


def test_module_is_outdated_only_by_the_values_that_it_uses(project):
    def bindings(limits: str) -> StaticBindings:
        user = "from app.limits import USED, INTERPRETED"
        analysed = project(limits_py=limits, user_py=user, user_pxd="cdef int USED")
        return find_static_bindings(analysed, "app.user", Path("app/user.py"), ())

    first = bindings("USED, INTERPRETED = 1, 2")
    assert first == bindings("USED, INTERPRETED = 1, 3") != bindings("USED, INTERPRETED = 2, 2")


def test_reads_of_a_constant_are_folded_and_its_assignment_is_verified():
    name, pointer = "__pyx_v_3app_SIZE", "__pyx_v_3app_TABLE"
    code = f"static int {name};\nstatic Bytes {pointer};\n{name} = t;\nf(&{name}, {name}, {pointer});"
    folded = bind_statically(code, StaticBindings("3app_", (), {name: -1, pointer: 5}, {}))
    assert folded.splitlines() == [
        *code.splitlines()[:2],
        f'{name} = t; if ({name} != ((int)-1LL)) Py_FatalError("misfolded {name}");',
        f"f(&{name}, ((int)-1LL), {pointer});",
    ]
