cimport cython

from proxy.sip.address cimport Address, address_by
from workers.streams.connection cimport Connection
from workers.streams.tls cimport TlsLayer

cdef int ENCRYPTING, INTRODUCED, OPEN, UPGRADING


@cython.final
cdef class Greeter:
    cdef readonly object balancers
    cdef readonly object origins
    cdef readonly object certificates
    cpdef int begin(self, Connection connection, object listener) except -1
    cpdef int answered(self, Connection connection) except -1
    cdef int _after_introduction(self, Connection connection) except -1
    cdef int _after_encryption(self, Connection connection) except -1
    @cython.locals(tls=TlsLayer)
    cpdef bytes go_on(self, Connection connection, bytes data)
    cdef bytes _introduce(self, Connection connection, bytes data)
    @cython.locals(source=Address, names=tuple, name=bytes)
    cdef _identify(self, Connection connection, TlsLayer tls)
    cdef bytes _upgrade(self, Connection connection, bytes data)
    cpdef ping(self, Connection connection)
