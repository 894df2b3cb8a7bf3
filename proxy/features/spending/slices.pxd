cimport cython

from proxy.dialog.billing.charge cimport Charge
from proxy.dialog.billing.rate cimport Rate
from proxy.dialog.billing.reservation cimport Hold, Reservation
from proxy.features.spending.totals cimport Totals

cdef long long _MIN_SLICE_S, _USUAL_SLICE_S, _MAX_SLICE_S, _LONG_SLICES_PER_CAP, _SLICES_PER_CAP

@cython.final
cdef class Slice:
    cdef public list holds
    cdef public long long paid_s, total, reached_cap
    cdef public bytes capped_account

@cython.locals(result=Slice, rate=Rate, least="long long", caps=list, target="long long",
               usual="long long", rooms=list, account=bytes, cap="long long", room="long long", left="long long",
               held="long long", paid_s="long long", index=Py_ssize_t, amount="long long")
cpdef Slice reserve_slice(Totals totals, Charge charge, Reservation reservation, long long elapsed_s)
cpdef bytes extract_tenant(bytes account)
cpdef refund_holds(Totals totals, list holds)
cdef bint _take(Totals totals, Slice result, Hold hold, long long room) except -1
cdef Slice _refuse(Totals totals, Slice result, bytes account, long long cap)
