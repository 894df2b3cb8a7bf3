cimport cython

from proxy.dialog.billing.account cimport read_caller_account
from proxy.dialog.billing.rate cimport Rate
from proxy.dialog.encoding.fields cimport read_optional_field_value
from proxy.dialog.encoding.header cimport read_answered_ms, read_steady_answer_ms, read_steady_end_ms
from proxy.dialog.view cimport DialogView
from proxy.sip.grammar cimport find_byte

@cython.final
cdef class Charge:
    cdef public bytes gateway, number, account, destination
    cdef public Rate rate
    cdef public int price_source, utc_offset_s
    cdef public long long cap, tenant_cap
    cpdef bytes encode(self)

@cython.locals(stored=bytes)
cpdef bint add_charge(DialogView call, bytes line) except -1
@cython.locals(stored=bytes, gateway=bytes, number=bytes, number_end=int, charge=Charge, found=Charge, guess=Charge)
cpdef Charge find_answered_charge(bytes record, bint may_guess)
@cython.locals(charge=Charge)
cpdef Charge find_priced_charge(bytes record)
@cython.locals(answer="long long", end="long long")
cpdef Py_ssize_t read_duration_ms(bytes record) except -1
@cython.locals(charge=Charge)
cpdef Charge find_capped_charge(DialogView call)
cpdef Py_ssize_t compute_cost(DialogView call, Charge charge) except -1
cdef bint _is_for_payer(Charge charge, bytes record) except -1
@cython.locals(charge=Charge)
cpdef Py_ssize_t read_cost(bytes record) except -2
@cython.locals(charge=Charge)
cdef Charge _decode_charge(bytes line)
