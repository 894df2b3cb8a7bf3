cimport cython

from proxy.core.forwarding cimport ForwardingState
from proxy.core.proxy_request cimport ProxyRequest
from proxy.features.stir_shaken.certificates cimport SignerCertificateCache
from proxy.features.stir_shaken.diversion cimport PassportChain
from proxy.features.stir_shaken.numbers cimport (
    called_number, destination_in_uri, is_emergency_destination, is_same_number,
)
from proxy.features.stir_shaken.passport cimport Passport, parse_identity_headers
from proxy.sip.message cimport Message

@cython.final
cdef class VerificationService:
    cdef readonly SignerCertificateCache certificate_cache
    cdef object _max_passport_age_s
    @cython.locals(target=str, passport=Passport)
    cdef _check_claims(self, ProxyRequest request, str caller, PassportChain chain, object now)

@cython.locals(message=Message, dialled=str, called=list, target=str)
cdef str _find_target(ForwardingState forwarding_state, PassportChain chain)
