cimport cython

from proxy.dialog.view cimport DialogView

@cython.final
cdef class Hold:
    cdef public bytes account
    cdef public long long period, amount

@cython.final
cdef class Reservation:
    cdef public long long change_count, renew_after_s, renew_at
    cdef public list holds
    @cython.locals(total="long long", hold=Hold)
    cpdef Py_ssize_t sum_holds(self, bytes account) except? -1
    @cython.locals(hold=Hold)
    cpdef add_hold(self, Hold added)

@cython.locals(reservation=Reservation, stored=bytes, lines=list, words=list, index=Py_ssize_t)
cpdef Reservation read_reservation(DialogView call)
@cython.locals(encoded=bytes, hold=Hold)
cpdef bint put_reservation(DialogView call, Reservation reservation) except -1
