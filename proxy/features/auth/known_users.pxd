cimport cython
from proxy.core.context cimport WorkerContext
from proxy.features.auth.directory cimport UserDirectory
from proxy.features.auth.directory_records cimport Profile

@cython.locals(directory=UserDirectory, name=str, domain=str)
cpdef Profile get_profile(WorkerContext worker, bytes aor)
cdef str _decode(bytes text)
