cimport cython

from proxy.shm.inbox cimport Inbox
from proxy.streams.header_scan cimport Head, head_of, is_response, pair_of, with_length
from proxy.streams.retransmission cimport Repetition
from workers.streams.connection cimport Connection
from workers.streams.open_connections cimport OpenConnections
from workers.streams.socket_calls cimport events_of, failure, let_in, receive, transmit

cdef int LARGEST_FD, INTERNAL_LISTENER, ACK, CANCEL, PROVISIONAL, CLOSED, CONNECTING, OPEN, OUT
cdef int BATCH, ACCEPTS, STATUS_AT
cdef int GREETING, LOOK, MESSAGE
cdef double IDLE_S, SILENT_S, WATCH_S
cdef bytes PING, PONG


@cython.final
cdef class StreamLoop(OpenConnections):
    cdef readonly Inbox inbox
    cdef readonly int wake_fd
    cdef readonly dict listeners
    cdef public object greeter
    cdef readonly list written
    cdef readonly object early
    cdef readonly bint listens
    @cython.locals(connection=Connection, others=list, callers=list, heard=list, fd=int, mask=int,
                   event="long long", is_busy=bint)
    cpdef list tick(self, list events)
    cpdef list rest(self, double longest)
    @cython.locals(data=bytes)
    cpdef bint readable(self, Connection connection) except *
    @cython.locals(data=bytes)
    cpdef take_in(self, Connection connection)
    @cython.locals(at=Py_ssize_t, size=Py_ssize_t, message=bytes)
    cpdef take_plain(self, Connection connection, bytes data)
    @cython.locals(message=bytes)
    cpdef take_pieces(self, Connection connection, bytes data)
    @cython.locals(head=Head, call="unsigned int")
    cpdef take(self, Connection connection, bytes message)
    @cython.locals(inbox=Inbox, data=bytes, connection=Connection)
    cpdef send(self)
    @cython.locals(head=Head)
    cpdef note_sent(self, Connection connection, bytes data)
    cpdef note_answer(self, Connection connection, Head head, bytes data)
    cpdef queue(self, Connection connection, bytes message)
    @cython.locals(written=list, output=list, at=Py_ssize_t, connection=Connection)
    cpdef flush(self)
    cpdef bytes taken(self, Connection connection)
    cpdef write(self, Connection connection, bytes data)
    @cython.locals(sent=Py_ssize_t)
    cpdef bytes put(self, Connection connection, bytes data)
