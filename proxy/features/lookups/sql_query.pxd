cimport cython
from proxy.core.async_operations cimport AsyncOperation

cdef class PendingSqlWrite(AsyncOperation):
    cdef PolicySqlClient client
    cpdef finish(self, object result)
    cpdef object outcome(self)

cdef class PendingSqlQuery(AsyncOperation):
    cdef PolicySqlClient client
    cpdef object outcome(self)

@cython.final
cdef class PolicySqlClient:
    cdef public object storage_request_sender, counters, log
    cdef report_failure(self, object reason)

cpdef object to_sql_result(object result)
@cython.locals(fields=list)
cpdef list encode_sql_query(object statement, dict values, object timeout_s, bint is_read_only=*)
cdef bytes _encode_value(object value)
@cython.locals(values=dict, offset=Py_ssize_t)
cpdef tuple decode_sql_query(list fields)
cdef object _decode_value(bytes encoded_value)
