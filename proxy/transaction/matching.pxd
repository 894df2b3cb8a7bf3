"""Cython declarations for the transaction hash tables."""

cimport cython

from proxy.sip.grammar cimport slice_equals, word_at
from proxy.sip.message cimport Message
from proxy.transaction.timers cimport TimerOwner

cdef bytes VIA_BRANCH_MAGIC_COOKIE

cdef extern from "Python.h":
    ctypedef struct PyListObject:
        void **ob_item

cdef extern from *:
    void __builtin_prefetch(const void *) noexcept

cdef inline void prefetch_bucket(list buckets, Py_ssize_t offset) noexcept:
    """Prefetch a hash bucket into the CPU cache."""
    __builtin_prefetch(&(<PyListObject *>buckets).ob_item[offset])

cdef int OWN_VIA_BRANCH_LENGTH, _MAGIC_COOKIE_LENGTH
cdef unsigned long long HASH_MULTIPLIER

cdef inline Py_hash_t hash_random_bytes(const unsigned char *key, int offset) noexcept:
    """Return a hash of a Via branch that this server generated, from its random characters.

    The eight characters at `offset` are used.
    """
    return <Py_hash_t>((word_at(key, offset) * HASH_MULTIPLIER) >> 32)

cdef class TransactionEntry(TimerOwner):
    cdef readonly str method
    cdef readonly bytes key
    cdef Py_hash_t key_hash
    cdef TransactionEntry next_in_bucket

@cython.final
cdef class TransactionTable:
    cdef list buckets
    cdef Py_hash_t bucket_mask
    cdef readonly Py_ssize_t transaction_count
    cdef bint is_keyed_by_own_via_branch
    cpdef Py_hash_t hash_key(self, bytes key) except? -1
    cpdef prefetch(self, bytes key)
    @cython.locals(key_hash=Py_hash_t, entry=TransactionEntry)
    cpdef TransactionEntry find(self, str method, bytes key)
    @cython.locals(key_hash=Py_hash_t)
    cpdef add(self, str method, bytes key, TransactionEntry entry)
    @cython.locals(bucket_index=Py_hash_t, previous=TransactionEntry)
    cpdef remove(self, TransactionEntry entry)
    @cython.locals(entry=TransactionEntry, entries=list)
    cpdef list all_entries(self)
    @cython.locals(entry=TransactionEntry)
    cpdef list list_by_method(self, str method)

cpdef bytes server_transaction_key(Message request)
cpdef bint has_magic_cookie(bytes branch) except -1
cdef bytes _build_server_transaction_key(Message request)
