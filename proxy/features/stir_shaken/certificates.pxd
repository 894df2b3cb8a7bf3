cimport cython

@cython.final
cdef class SignerCertificateCache:
    cdef object _http_lookup_function, _load_public_key, _trust_settings_id
    cdef readonly object _certificates_by_url
    cpdef object get_cached_certificate(self, str url, object now)
