cimport cython
from proxy.core.context cimport WorkerContext
from proxy.core.relay cimport Relay
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.record cimport read_dialog_string, read_leg_string
from proxy.features.toll_fraud.protected cimport ProtectedAddresses, canonical_address_host
from proxy.registrar.lookup cimport Target
from proxy.shm.packed cimport get_u32
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport contains_text
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri

cdef int FLAGS_OFFSET, FLAG_CALLER_TLS_VERIFIED, CALLER_CONTACT_INDEX, LEG_CONTACT_INDEX
cdef int LEG_DESTINATION_INDEX, SOURCE_ADDRESS_INDEX
cdef int PROVENANCE_FLAG_REGISTRATION, PROVENANCE_FLAG_TOLL_FRAUD, PROVENANCE_FLAG_SIGNED_ROUTE
cdef int PROVENANCE_FLAG_3XX_OR_REFER
cdef int PROVENANCE_FLAG_UNSIGNED_ROUTE

cpdef bint is_destination_allowed(Relay relay, Target target, Address address) except -1
@cython.locals(protected=ProtectedAddresses)
cpdef bint is_protected_address(WorkerContext worker, Address address) except -1
@cython.locals(dialog=Dialog, method=str, payload=bytes, leg=Py_ssize_t, seen_at=bytes,
               source=bytes, is_verified=bint, is_party=bint)
cdef bint _is_allowed_for_dialog(Relay relay, Target target, Address address) except -1
cdef bint _reinvite_dials_new_number(Dialog dialog, bytes request_uri) except -1
@cython.locals(message=Message)
cdef bint _has_trusted_party_route_param(Relay relay) except -1
cdef bint _is_allowed_for_party(
    WorkerContext worker, bytes party_address, Address address, str method) except -1
@cython.locals(message=Message, tokens=bytes)
cpdef bytes trusted_party_route_params(Relay relay, bint caller, bint callee)
cdef bytes _trusted_party_route_param(Relay relay, bytes name, bytes caller_tag)
