"""Speed-ups for policies: slots for frequently read attributes, and immediate awaitables.

The interpreter reads a slot directly; any other attribute of a compiled class costs a call.
"""

cimport cython

from proxy.core.request cimport ServerRequest
from proxy.sip.uri cimport Uri

cdef extern from *:
    """
    #include <structmember.h>

    static int put_slot(PyObject *owner, const char *name, Py_ssize_t offset)
    {
        PyTypeObject *type = (PyTypeObject *)owner;
        PyMemberDef *slot = PyMem_Calloc(1, sizeof(PyMemberDef)); /* as long as its class */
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

    static int put_in_class(PyObject *owner, PyObject *name, PyObject *method)
    {
        int failed = PyDict_SetItem(((PyTypeObject *)owner)->tp_dict, name, method);

        PyType_Modified((PyTypeObject *)owner);
        return failed;
    }

    static Py_ssize_t value_at;

    static PySendResult give_value(PyObject *known, PyObject *sent, PyObject **result)
    {
        *result = Py_NewRef(*(PyObject **)((char *)known + value_at));
        return PYGEN_RETURN;
    }

    /* An `await` of such an object ends at once, without an exception that has the value. */
    static int give_at_once(PyObject *owner, Py_ssize_t offset)
    {
        value_at = offset;
        ((PyTypeObject *)owner)->tp_as_async->am_send = give_value;
        return 0;
    }

    #define KNOWN struct __pyx_obj_5proxy_3api_5slots_Known
    #define REQUEST struct __pyx_obj_5proxy_4core_7request_ServerRequest
    #define URI struct __pyx_obj_5proxy_3sip_3uri_Uri
    """
    int put_slot(object owner, const char *name, Py_ssize_t offset) except -1
    int put_in_class(object owner, object name, object method) except -1
    int give_at_once(object owner, Py_ssize_t offset) except -1
    Py_ssize_t VALUE "offsetof(KNOWN, value)"
    Py_ssize_t METHOD "offsetof(REQUEST, method)"
    Py_ssize_t MESSAGE "offsetof(REQUEST, message)"
    Py_ssize_t SOURCE "offsetof(REQUEST, source)"
    Py_ssize_t LAST_HOP "offsetof(REQUEST, last_hop)"
    Py_ssize_t IN_DIALOG "offsetof(REQUEST, in_dialog)"
    Py_ssize_t USER "offsetof(URI, user)"
    Py_ssize_t HOST "offsetof(URI, host)"


put_slot(ServerRequest, b"method", METHOD)
put_slot(ServerRequest, b"message", MESSAGE)
put_slot(ServerRequest, b"source", SOURCE)
put_slot(ServerRequest, b"last_hop", LAST_HOP)
put_slot(ServerRequest, b"in_dialog", IN_DIALOG)
put_slot(Uri, b"user", USER)
put_slot(Uri, b"host", HOST)


def put_method(owner, name, method):
    """Add or replace a method of a compiled class, for calls from Python code."""
    put_in_class(owner, name, method)


@cython.no_gc
@cython.freelist(8)
cdef class Known:
    """An awaitable that returns its value immediately."""

    def __await__(self):
        return self

    def __next__(self):
        raise StopIteration(self.value)


give_at_once(Known, VALUE)


cdef Known known(object value):
    cdef Known made = Known.__new__(Known)
    made.value = value
    return made
