"""Cython declarations for the fast path of registration refreshes."""

cimport cython

from proxy.registrar.domains cimport Domains
from proxy.registrar.rules cimport RegistrarRules
from proxy.shm.table cimport SharedHashTable
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport Bytes
from proxy.sip.message cimport Message
from proxy.versions.hlc cimport HybridClock


@cython.final
cdef class RegisterRefreshFastPath:
    cdef readonly bytes aor  # AoR of the last refresh
    cdef public int commit_conflict_count  # commits lost to another process, not yet counted
    cdef Domains domains  # the object from which `domain` was cached
    cdef dict domain_by_host
    cdef bytes domain
    cdef bytes allow  # cached Allow value of the last request, and its bit mask
    cdef unsigned int methods

    cdef bytes try_refresh(
        self, SharedHashTable table, Message message, Address source, bytes listener, long long now,
        long long now_ms, RegistrarRules rules, HybridClock clock)
    cdef bint is_simple_register(self, Message message, Address source) noexcept
    cdef bytes simple_aor(self, Message message, Domains domains)
    cdef unsigned int allow_header_to_method_mask(
        self, Message message, RegistrarRules rules
    ) except? 0
    cdef bint matches_binding(
        self, Message message, Bytes stored, int *contact, Address source, bytes listener,
        bytes tag) except -1
