cimport cython

from proxy.dialog.encoding.fields cimport read_optional_field_value
from proxy.dialog.encoding.header cimport read_answered_ms

@cython.locals(stored=bytes, p="const unsigned char *", after_s="unsigned long long", renew_at="unsigned long long",
               spaces=int, index=Py_ssize_t)
cpdef Py_ssize_t read_renewal_time(bytes record) except -1
