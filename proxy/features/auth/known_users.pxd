cimport cython
from proxy.core.context cimport WorkerContext
from proxy.features.auth.directory cimport UserDirectory

@cython.locals(directory=UserDirectory, name=str, domain=str)
cpdef object get_profile(WorkerContext worker, bytes aor)
cdef str _decode(bytes text)
