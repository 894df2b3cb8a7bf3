cimport cython
from proxy.numbers.plan cimport NumberingPlan

cdef class Home:
    cdef NumberingPlan _plan
    cdef object _area_code, _number
    @cython.locals(plan=NumberingPlan, home=Home)
    cpdef Home of(self, object number)
    cpdef tuple split_caller_id_prefix(self, object dialled)
