cimport cython

@cython.final
cdef class NumberingPlan:
    cdef readonly str region, country_code, e164_prefix, trunk_prefix
    cdef readonly tuple lengths, caller_id_prefixes
    cdef readonly bint has_local_numbers, has_optional_prefix, shares_country_code
    cdef readonly dict withholds_by_prefix
    cdef readonly object international_prefix, leading_digits
    cdef object _metadata, _prefix, _match_type, _match_beginning
    cdef str _prefix_replacement
    cdef list _formats, _prefix_rules
    cdef dict _classes
    cpdef str find_type(self, str national)
    cpdef str remove_prefix(self, str digits)
    cpdef bint is_dialled_without_prefix(self, str national) except -1
    @cython.locals(is_free=bint)
    cpdef object build_number(self, str national, str number_type, bint is_domestic, bint is_valid)
