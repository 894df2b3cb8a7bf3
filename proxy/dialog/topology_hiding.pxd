cimport cython

from proxy.dialog.record cimport leg_string, string
from proxy.shm.named_values cimport listed, pairs, value_of
from proxy.shm.packed cimport get_u32
from proxy.sip.grammar cimport PARAM, cut, find_text, holds, span_param
from proxy.sip.headers cimport split_commas
from proxy.sip.uri cimport parse_uri

cdef int LATER, LEG_CALLER_GENERATED, LEG_ROUTES, LEG_TAG, ROUTES


@cython.final
cdef class Hidden:
    cdef readonly bytes flags, prefix, ours, to_caller, to_callee
    cdef readonly bint is_tracked, stands_between, has_timers
    cpdef list texts(self)
    cpdef bytes did(self)
    cpdef bint is_uncounted(self) except -1
    cpdef int shift(self, bint to_callee) except? -1


@cython.locals(notes=bytes)
cpdef Hidden hidden_in(bytes payload, Py_ssize_t leg)
cpdef bytes notes_in(bytes payload)
@cython.locals(ours=bytes, flags=bytes, prefix=bytes, used=bytes)
cdef Hidden _hidden(bytes notes, bytes tag, bytes to_caller, bytes to_callee)
@cython.locals(notes=bytes, known=dict)
cpdef dict noted(bytes payload, bytes tag, Hidden hidden, bytes call_id)
@cython.locals(route=bytes, place=bytes, user=bytes, named=bytes)
cpdef bytes contact_here(Hidden hidden, bytes side, bytes contact, bytes info=*)
@cython.locals(start=int)
cpdef bytes parameter_in(bytes text, bytes name)
cpdef bytes with_parameters(bytes uri)
