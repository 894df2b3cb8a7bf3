"""Makes Python's garbage collector incremental, by handing it the old objects one slice at a time.

Collecting any subset of the objects is safe: it frees the cycles that lie entirely within the subset. An object that is
untracked and tracked again is young, and the survivors of a collection join the end of the old generation. So that
generation works as a queue. A slice consists of its first objects and of what they refer to, because the parts of a
cycle may have been created at different times.

The collector's lists are only read here. All changes go through Python's public functions.
"""

import gc
import sys
import sysconfig

from cpython.object cimport PyObject, PyTypeObject, visitproc
from libc.string cimport strncmp

cdef extern from "Python.h":
    PyTypeObject *Py_TYPE(PyObject *) noexcept
    Py_ssize_t Py_SIZE(PyObject *) noexcept
    Py_ssize_t PyDict_GET_SIZE(PyObject *) noexcept
    Py_ssize_t PySet_GET_SIZE(PyObject *) noexcept
    bint PyDict_Check(PyObject *) noexcept
    bint PyAnySet_Check(PyObject *) noexcept
    bint PyList_Check(PyObject *) noexcept
    bint PyTuple_Check(PyObject *) noexcept
    bint PyType_Check(PyObject *) noexcept
    bint PyModule_Check(PyObject *) noexcept
    PyObject *PyDict_GetItem(PyObject *, PyObject *) noexcept
    bint PyObject_GC_IsTracked(PyObject *) noexcept
    void PyObject_GC_Track(void *) noexcept
    void PyObject_GC_UnTrack(void *) noexcept

cdef enum:
    OLDEST_OBJECTS = 1000  # per slice
    MAX_OBJECTS = 4000  # with those that they refer to
    MAX_ITEMS = 40000  # in all containers of a slice
    MAX_CONTAINER_ITEMS = 20000  # a larger container is left to full collections
    MAX_FOLLOWED_ITEMS = 1000  # the items of a larger container would crowd out everything else

cdef struct GcHeader:  # CPython's PyGC_Head, which precedes each tracked object
    GcHeader *next
    size_t previous_and_flags

cdef struct Slice:
    Py_ssize_t count
    Py_ssize_t items
    PyObject *objects[MAX_OBJECTS]

cdef GcHeader *old_generation = NULL  # the head of a circular list
cdef str MODULE_ATTRIBUTE = sys.intern("__spec__")


cdef Py_ssize_t count_items(PyObject *value) noexcept:
    if PyDict_Check(value):
        return PyDict_GET_SIZE(value)
    if PyAnySet_Check(value):
        return PySet_GET_SIZE(value)
    return Py_SIZE(value) if PyList_Check(value) or PyTuple_Check(value) else 0


cdef void add_object(Slice *part, PyObject *value) noexcept:
    """Add a tracked object if it fits. It stays untracked until the slice is complete, so it is not added twice."""
    cdef Py_ssize_t items = count_items(value)
    if part.count < MAX_OBJECTS and items <= MAX_CONTAINER_ITEMS and part.items + items <= MAX_ITEMS:
        PyObject_GC_UnTrack(value)
        part.objects[part.count] = value
        part.count += 1
        part.items += items


cdef bint is_namespace(PyObject *value) noexcept:
    """Return True for a class, a module or its globals. They lead to frozen objects, whose pages would be copied."""
    if PyDict_Check(value):
        return PyDict_GetItem(value, <PyObject *>MODULE_ATTRIBUTE) != NULL
    return PyType_Check(value) or PyModule_Check(value)


cdef int add_referent(PyObject *value, void *part) noexcept:
    if PyObject_GC_IsTracked(value) and not is_namespace(value):
        add_object(<Slice *>part, value)
    return 0


cdef bint is_worth_following(PyObject *value) noexcept:
    """Return False for the core's objects, which break their own cycles and lead to the whole heap."""
    return count_items(value) <= MAX_FOLLOWED_ITEMS and strncmp(Py_TYPE(value).tp_name, b"proxy.", 6) != 0


def locate_old_generation():
    """Freeze all existing objects and find the list of old ones. Return False if this Python has another collector."""
    global old_generation
    cdef GcHeader *header
    if sys.version_info >= (3, 14) or sysconfig.get_config_var("Py_GIL_DISABLED"):
        return False
    collect = gc.collect
    gc.freeze()
    marker = []
    collect(1)
    header = <GcHeader *><PyObject *>marker - 1
    old_generation = header.next if header.next.next == header else NULL
    return old_generation != NULL


def rejuvenate_oldest_objects():
    """Move the next slice to the young generation, and return the number of objects in it."""
    cdef Slice part
    cdef GcHeader *header
    cdef PyObject *value
    cdef Py_ssize_t index = 0
    if old_generation == NULL:
        return 0
    part.count = part.items = 0
    header = old_generation.next
    while header != old_generation and part.count < OLDEST_OBJECTS and part.items <= MAX_ITEMS - MAX_CONTAINER_ITEMS:
        value = <PyObject *>(header + 1)
        header = header.next
        add_object(&part, value)
    while index < part.count < MAX_OBJECTS:
        value = part.objects[index]
        if is_worth_following(value):
            Py_TYPE(value).tp_traverse(value, <visitproc>add_referent, &part)
        index += 1
    for index in range(part.count):
        PyObject_GC_Track(part.objects[index])
    return part.count
