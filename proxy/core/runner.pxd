cimport cython
from proxy.core.fork cimport ForkUser
from proxy.core.pending cimport Pending
from proxy.core.context cimport WorkerContext

cdef extern from "Python.h":
    ctypedef struct PyObject:
        pass
    # 0: returned, 1: awaiting; avoids StopIteration, which costs more than a typical policy
    int PyIter_Send(object, object, PyObject **) except -1
    void Py_XDECREF(PyObject *)

cdef inline object _advance(object coroutine, object ended):
    """Run a coroutine to its next await; return the awaited object, or `ended` if it returns."""
    cdef PyObject *given = NULL
    cdef int awaits = PyIter_Send(coroutine, None, &given)
    cdef object result = <object>given if awaits else ended
    Py_XDECREF(given)
    return result

cdef int POLICY_ERRORS, MAX_POLICY_STEPS

@cython.final
cdef class Sleep(Pending):
    pass

cdef Pending POLICY_FINISHED

cdef class PolicyRunner(ForkUser):
    cdef readonly WorkerContext worker
    cdef public object coroutine
    cdef public Pending awaited
    cdef public int operation_count
    cdef bint auth_unawaited
    cdef init_server(self, WorkerContext worker)
    cpdef bytes run_id(self)
    cpdef ensure_owner(self)
    cpdef start(self, object policy)
    cpdef step(self)
    cdef _advance_policy(self)
    cpdef bint may_await(self, Pending pending) except *
    cdef bint can_wait(self) except *
    cpdef resume(self, Pending pending)
    cpdef count_operation(self)
    cpdef Pending wait_for(self, Pending pending, double seconds)
    cpdef on_policy_returned(self)
    cdef on_bad_message(self, object error)
    cpdef on_policy_error(self, object error)
    cdef missing_await_error(self)
    cpdef log_policy_error(self, object error)
    cpdef dict log_context(self)
