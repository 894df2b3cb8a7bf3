cimport cython

from proxy.dialog.billing.reservation cimport Hold
from proxy.script_tables.table cimport ScriptTable

cdef int _MAX_RACES

@cython.locals(byte="unsigned char")
cpdef bytes encode_account(bytes account)

@cython.final
cdef class Totals:
    cdef readonly ScriptTable table
    cdef readonly long long period
    cdef object _lifetime_s
    cpdef Py_ssize_t read_period(self, bytes account, long long period) except -1
    @cython.locals(key=bytes)
    cpdef bint take(self, bytes account, long long amount, long long room) except -1
    cpdef add(self, bytes account, long long amount)
    cpdef refund(self, Hold hold, long long amount)

cdef bytes _make_key(bytes account, long long period)
