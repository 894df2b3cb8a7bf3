cimport cython
from proxy.core.fork cimport ForkResultHandler
from proxy.core.async_operations cimport AsyncOperation
from proxy.core.context cimport WorkerContext

cdef extern from "Python.h":
    ctypedef struct PyObject:
        pass
    # 0: returned, 1: awaiting; avoids StopIteration, which costs more than a typical policy
    int PyIter_Send(object, object, PyObject **) except -1
    void Py_XDECREF(PyObject *)

cdef inline object _advance(object coroutine, object sentinel):
    """Run a coroutine to its next await; return the awaited object, or `sentinel` if it returns."""
    cdef PyObject *yielded = NULL
    cdef int is_suspended = PyIter_Send(coroutine, None, &yielded)
    cdef object result = <object>yielded if is_suspended else sentinel
    Py_XDECREF(yielded)
    return result

cdef int POLICY_ERRORS, MAX_ASYNC_OPERATIONS_PER_REQUEST

@cython.final
cdef class SleepAwaitable(AsyncOperation):
    pass

cdef AsyncOperation _POLICY_FINISHED_SENTINEL

cdef class PolicyRunner(ForkResultHandler):
    cdef readonly WorkerContext worker
    cdef public object coroutine
    cdef public AsyncOperation awaited_operation
    cdef public int operation_count
    cdef bint has_unawaited_authorize
    cdef init_runner(self, WorkerContext worker)
    cpdef bytes policy_run_id(self)
    cpdef ensure_worker_owns_request(self)
    cpdef start(self, object policy)
    cpdef resume_policy(self)
    cdef _advance_policy(self)
    cpdef bint can_await_without_hanging(self, AsyncOperation operation) except *
    cdef bint prepare_for_policy_await(self) except *
    cpdef resume(self, AsyncOperation operation)
    cpdef enforce_async_operation_limit(self)
    cpdef AsyncOperation start_operation_timeout(self, AsyncOperation operation, double seconds)
    cpdef on_policy_returned(self)
    cdef on_bad_message(self, object error)
    cpdef on_policy_error(self, object error)
    cdef make_missing_await_error(self)
    cpdef log_policy_error(self, object error)
    cpdef dict extra_log_fields(self)
