cimport cython

from proxy.features.stir_shaken.numbers cimport canonical_number

@cython.final
cdef class Passport:
    cdef readonly str ppt, certificate_url, orig
    cdef public str diverted_number, attest, origid
    cdef readonly object iat
    cdef readonly tuple dest
    cdef readonly bytes signed_data, signature

@cython.final
cdef class PassportEncoder:
    cdef object _sign
    cdef dict _header_and_params_by_ppt
    @cython.locals(header=bytes, parameters=bytes, signed_data=bytes)
    cpdef bytes encode(self, str ppt, dict claims)

@cython.locals(passports=list, errors=list, values=list, line=bytes, value=bytes)
cpdef tuple parse_identity_headers(object lines)
@cython.locals(token=bytes, parts=list, header=bytes, payload=bytes, signature=bytes, is_cacheable=bint)
cdef Passport _parse_identity(bytes value)
@cython.locals(passport=Passport)
cdef Passport _passport_from_claims(str ppt, str url, dict claims, bytes signed_data, bytes signature)
@cython.locals(members=dict, destinations=list)
cdef tuple _parse_dest_claim(object claim)
cdef list _as_list(object value)
cdef object _telephone_number_of_claim(dict claims, str name)
cdef str _canonical_claim_number(object value, str claim)
cdef bytes _encode_json(object value)
cdef dict _decode_json(bytes text)
cdef bytes _encode_base64url(bytes data)
cdef bytes _decode_base64url(bytes text)
