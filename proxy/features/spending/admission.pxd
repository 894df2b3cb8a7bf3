cimport cython

from proxy.core.context cimport WorkerContext
from proxy.core.proxy_request cimport ProxyRequest
from proxy.dialog.billing.charge cimport Charge, add_charge
from proxy.dialog.billing.rate cimport Rate
from proxy.dialog.billing.reservation cimport Hold, Reservation, put_reservation, read_reservation
from proxy.dialog.dialog cimport Dialog
from proxy.features.dialog_tracking.call_setup.invoice_numbers cimport encode_invoice_numbers
from proxy.features.spending.habits cimport check_habits
from proxy.features.spending.slices cimport Slice, refund_holds, reserve_slice
from proxy.features.spending.totals cimport Totals, encode_account
from proxy.sip.grammar cimport as_bytes

@cython.locals(dialog=Dialog, charge=Charge)
cpdef object admit_attempt(ProxyRequest request, bytes gateway, Rate deck_rate, object budget)
cpdef Totals open_totals(WorkerContext worker, long long utc_offset_s)
@cython.locals(dialog=Dialog, charge=Charge)
cdef _store_price(ProxyRequest request, bytes gateway, Rate rate)
@cython.locals(charge=Charge)
cdef Charge _make_charge(ProxyRequest request, bytes gateway, Rate deck_rate, object budget)
@cython.locals(totals=Totals, taken=Slice, is_stored=bint)
cdef object _reserve(WorkerContext worker, Dialog dialog, Charge charge)
@cython.locals(reservation=Reservation, hold=Hold, renew_after_s="long long")
cpdef bint _put_attempt(Dialog call, bytes line, Slice taken) except -1
cdef bytes _read_number(ProxyRequest request)
cdef object _convert_cap(object cents)
