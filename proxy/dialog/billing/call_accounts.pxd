cimport cython

from proxy.dialog.billing.account cimport read_caller_account
from proxy.dialog.encoding.fields cimport read_optional_field_value
from proxy.dialog.encoding.header cimport has_flag, read_created_ms, read_state
from proxy.dialog.view cimport DialogView
from proxy.sip.grammar cimport contains_text

cdef unsigned int FLAG_CALLER_ANONYMOUS, FLAG_END_REQUESTED, FLAG_RECORDER_LEG
cdef int _STATE_DELETED
cdef bytes CALLED_USER_FIELD, CALLEES_FIELD, FORWARDED_BY_FIELD, FORWARDS_FIELD, INVOICE_NUMBERS_FIELD
cdef bytes TRANSFEROR_FIELD, WITHHELD_FIELD

@cython.locals(stored=bytes, callees=list)
cpdef bint add_callee(DialogView call, bytes aor) except -1
@cython.locals(stored=bytes, callees=list, forwards=bytes)
cpdef list list_callees(bytes record)
cpdef list list_transferors(bytes record)
@cython.locals(numbers=bytes)
cpdef bint is_caller_withheld(bytes record) except -1
@cython.locals(calls=list, record=bytes, is_live=bint)
cpdef list select_live_calls(list rows, bytes account)
cdef bint _belongs_to(bytes record, bytes account) except -1
cdef bint _is_user_of(bytes user, bytes account) except -1
cdef _append_if_new(list users, bytes user)
