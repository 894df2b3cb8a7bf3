"""Types of the short way of a refresh."""

cimport cython

from proxy.registrar.domains cimport Domains
from proxy.registrar.rules cimport RegistrarRules
from proxy.shm.table cimport Table
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport Bytes
from proxy.sip.message cimport Message
from proxy.versions.hlc cimport HybridClock


@cython.final
cdef class UsualRefresh:
    cdef readonly bytes aor  # of the last refresh
    cdef public int conflicts  # commits that another process made in vain, not counted yet
    cdef Domains domains  # that knew `home`
    cdef dict homes
    cdef bytes home
    cdef bytes allow  # of the last phone; what it stands for
    cdef unsigned int methods

    cdef bytes refreshed(
        self, Table table, Message message, Address source, bytes listener, long long now,
        long long now_ms, RegistrarRules rules, HybridClock clock)
    cdef bint is_plain(self, Message message, Address source) noexcept
    cdef bytes key_of(self, Message message, Domains domains)
    cdef unsigned int methods_of(self, Message message, RegistrarRules rules) except? 0
    cdef bint is_same(
        self, Message message, Bytes stored, int *contact, Address source, bytes listener,
        bytes tag) except -1
