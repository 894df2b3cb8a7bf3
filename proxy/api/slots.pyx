"""Speed-ups for policies: slots for frequently read attributes, and immediate awaitables.

The interpreter reads a slot directly; any other attribute of a compiled class costs a call.
"""

cimport cython

from proxy.core.request cimport ServerRequest
from proxy.sip.uri cimport Uri

cdef extern from *:
    """
    #include <structmember.h>

    static int add_slot(PyObject *owner, const char *name, Py_ssize_t offset)
    {
        PyTypeObject *type = (PyTypeObject *)owner;
        PyMemberDef *slot = PyMem_Calloc(1, sizeof(PyMemberDef)); /* never freed */
        PyObject *member;
        int failed;

        if (!slot) {
            PyErr_NoMemory();
            return -1;
        }
        slot->name = name;
        slot->type = T_OBJECT_EX;
        slot->offset = offset;
        slot->flags = READONLY;
        member = PyDescr_NewMember(type, slot);
        if (!member)
            return -1;
        failed = PyDict_SetItemString(type->tp_dict, name, member);
        Py_DECREF(member);
        PyType_Modified(type);
        return failed;
    }

    static int set_class_attribute(PyObject *owner, PyObject *name, PyObject *method)
    {
        int failed = PyDict_SetItem(((PyTypeObject *)owner)->tp_dict, name, method);

        PyType_Modified((PyTypeObject *)owner);
        return failed;
    }

    static Py_ssize_t value_offset;

    static PySendResult send_value(PyObject *awaitable, PyObject *sent, PyObject **result)
    {
        *result = Py_NewRef(*(PyObject **)((char *)awaitable + value_offset));
        return PYGEN_RETURN;
    }

    /* Make `await` return the value directly, which avoids raising StopIteration. */
    static int complete_without_exception(PyObject *owner, Py_ssize_t offset)
    {
        value_offset = offset;
        ((PyTypeObject *)owner)->tp_as_async->am_send = send_value;
        return 0;
    }

    #define KNOWN struct __pyx_obj_5proxy_3api_5slots_Known
    #define REQUEST struct __pyx_obj_5proxy_4core_7request_ServerRequest
    #define URI struct __pyx_obj_5proxy_3sip_3uri_Uri
    """
    int add_slot(object owner, const char *name, Py_ssize_t offset) except -1
    int set_class_attribute(object owner, object name, object method) except -1
    int complete_without_exception(object owner, Py_ssize_t offset) except -1
    Py_ssize_t VALUE "offsetof(KNOWN, value)"
    Py_ssize_t METHOD "offsetof(REQUEST, method)"
    Py_ssize_t MESSAGE "offsetof(REQUEST, message)"
    Py_ssize_t SOURCE "offsetof(REQUEST, source)"
    Py_ssize_t LAST_HOP "offsetof(REQUEST, last_hop)"
    Py_ssize_t IN_DIALOG "offsetof(REQUEST, in_dialog)"
    Py_ssize_t USER "offsetof(URI, user)"
    Py_ssize_t HOST "offsetof(URI, host)"


add_slot(ServerRequest, b"method", METHOD)
add_slot(ServerRequest, b"message", MESSAGE)
add_slot(ServerRequest, b"source", SOURCE)
add_slot(ServerRequest, b"last_hop", LAST_HOP)
add_slot(ServerRequest, b"in_dialog", IN_DIALOG)
add_slot(Uri, b"user", USER)
add_slot(Uri, b"host", HOST)


def put_method(owner, name, method):
    """Add or replace a method of a compiled class, for calls from Python code."""
    set_class_attribute(owner, name, method)


@cython.no_gc
@cython.freelist(8)
cdef class Known:
    """An awaitable that returns its value immediately."""

    def __await__(self):
        return self

    def __next__(self):
        raise StopIteration(self.value)


complete_without_exception(Known, VALUE)


cdef Known known(object value):
    """Return an awaitable that completes immediately with `value`."""
    cdef Known awaitable = Known.__new__(Known)
    awaitable.value = value
    return awaitable
