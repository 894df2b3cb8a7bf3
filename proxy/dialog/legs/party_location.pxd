cimport cython

from proxy.dialog.encoding.record cimport read_dialog_string, read_leg_field
from proxy.dialog.view cimport Party

cdef int CALLER_NAT_ADDRESS_INDEX, FROM_URI_INDEX, LEG_NAT_ADDRESS_INDEX, TO_URI_INDEX

@cython.locals(account=bytes)
cpdef bytes read_user_uri(Party party)
@cython.locals(leg=Py_ssize_t)
cpdef bytes read_nat_address(Party party)
