cimport cython
from proxy.core.context cimport WorkerContext
from proxy.core.request cimport ServerRequest
from proxy.core.user cimport User
from proxy.features.auth.known_users cimport get_profile
from proxy.numbers.home cimport Home
from proxy.sip.uri cimport Uri, unescape_user

cdef Py_ssize_t _EMERGENCY_DIGITS

@cython.locals(home=Home)
cpdef mark_emergency_call(ServerRequest request, User user)
cdef bint _is_emergency_number(WorkerContext worker, Home home, bytes number) except -1
cdef bytes _skip_outside_line(WorkerContext worker, User user, Home home, bytes dialled)
cdef bytes _find_own_number(WorkerContext worker, User user)
@cython.locals(home=Home)
cdef Home _find_home(WorkerContext worker, User user)
@cython.locals(uri=Uri, text=bytes, dialled=str)
cdef bytes _read_dialled(ServerRequest request, User user, Home home)
