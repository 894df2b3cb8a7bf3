"""An awaitable that completes at once, without the cost of raising StopIteration."""

cimport cython

cdef extern from *:
    """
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

    #define KNOWN struct __pyx_obj_5proxy_3api_5known_Known
    """
    int complete_without_exception(object owner, Py_ssize_t offset) except -1
    Py_ssize_t VALUE "offsetof(KNOWN, value)"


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
