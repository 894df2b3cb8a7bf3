cimport cython
from proxy.numbers.home cimport Home
from proxy.numbers.plan cimport NumberingPlan

cdef Py_ssize_t _MAX_DIALLED_DIGITS, MAX_SHORT_CODE_DIGITS

@cython.locals(digits=str, has_plus=bint, plan=NumberingPlan)
cdef object _parse(str text, Home home, bint from_carrier)
@cython.locals(character=Py_UCS4)
cdef bint _is_digits(str text) except -1
@cython.locals(national=str)
cdef object _parse_valid_national(str digits, NumberingPlan plan)
@cython.locals(number_type=str)
cdef object _parse_valid(str national, NumberingPlan plan)
cdef object _parse_with_own_country_code(str digits, NumberingPlan plan)
cdef object _parse_unusual(str digits, Home home, NumberingPlan plan, bint from_carrier)
cdef object _parse_international(str digits, NumberingPlan home)
