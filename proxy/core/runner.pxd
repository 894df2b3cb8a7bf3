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

cdef inline object advance(object coroutine, object ended):
    """Run a coroutine to its next await; return the awaited object, or `ended` if it returns."""
    cdef PyObject *given = NULL
    cdef int awaits = PyIter_Send(coroutine, None, &given)
    cdef object result = <object>given if awaits else ended
    Py_XDECREF(given)
    return result

cdef int POLICY_ERRORS, POLICY_TURNS

@cython.final
cdef class Sleep(Pending):
    pass

cdef Pending ENDED

cdef class PolicyRunner(ForkUser):
    cdef readonly WorkerContext worker
    cdef public object coroutine
    cdef public Pending awaited
    cdef public int turns
    cdef bint unconfirmed
    cdef serve(self, WorkerContext worker)
    cpdef bytes cause(self)
    cpdef stay(self)
    cpdef start(self, object policy)
    cpdef step(self)
    cdef run_on(self)
    cpdef bint may_await(self, Pending pending) except *
    cdef bint can_wait(self) except *
    cpdef resume(self, Pending pending)
    cpdef take_turn(self)
    cpdef Pending wait_for(self, Pending pending, double seconds)
    cpdef ended(self)
    cdef refused(self, object error)
    cpdef mistaken(self, object error)
    cdef forgotten(self)
    cpdef report_mistake(self, object error)
    cpdef dict concerned(self)
