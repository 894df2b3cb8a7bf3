cimport cython

cdef dict _parse_kv_store(object kv_store)
@cython.locals(texts=dict)
cpdef object extract_opensips_data(object row)


cdef class OpensipsColumnCache:
    cdef dict _data_by_aor
