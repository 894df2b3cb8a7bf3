# cython: boundscheck=True
"""A memory-mapped file with bounds-checked access and robust process-shared locks.

Every store to shared memory passes CRASHPOINT, so that a test can kill the process before its n-th
store. A byte string is stored in two halves with a crash point between them.

Every load has acquire order and every store has release order, byte strings included. So a reader that copies data and
then checks a position or an epoch sees whether a writer has started to overwrite the data, even on ARM64. These fences
need no instruction on x86-64.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport int64_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memcmp, memset, strerror

from proxy.errors import LockTimeout, ShmError, ShmUnavailable

cdef extern from *:
    """
    #include <errno.h>
    #include <fcntl.h>
    #include <pthread.h>
    #include <signal.h>
    #include <stdint.h>
    #include <string.h>
    #include <sys/file.h>
    #include <sys/mman.h>
    #include <sys/stat.h>
    #include <time.h>
    #include <unistd.h>

    static int64_t shm_stores_until_crash = 0;

    static __attribute__((noreturn, noinline, cold)) void shm_crash(void) {
        kill(getpid(), SIGKILL);
        for (;;) pause();
    }

    static inline void CRASHPOINT(void) {
        if (__builtin_expect(shm_stores_until_crash != 0, 0) && --shm_stores_until_crash == 0)
            shm_crash();
    }

    /* Calls `Arena._check_bounds` only to raise its error, so that a valid access saves no registers. */
    static inline int shm_fits(size_t size, size_t at, size_t length, size_t align) {
        if (__builtin_constant_p(length) && length == align)
            return !(at & (align - 1)) && (at | (align - 1)) < size;
        return length <= size && at <= size - length && !(at & (align - 1));
    }
    #define SHM_RAISE(arena, ...) (arena->__pyx_vtab->_check_bounds(arena, __VA_ARGS__), -1)
    #define CHECK_BOUNDS(arena, ...) (likely(shm_fits(arena->size, __VA_ARGS__)) ? 0 : SHM_RAISE(arena, __VA_ARGS__))

    #define SHM_LOAD(p) __atomic_load_n((p), __ATOMIC_ACQUIRE)
    #define SHM_STORE(p, v) (CRASHPOINT(), __atomic_store_n((p), (v), __ATOMIC_RELEASE))
    #define SHM_FETCH_ADD(p, v) (CRASHPOINT(), __atomic_fetch_add((p), (v), __ATOMIC_ACQ_REL))
    #define SHM_FENCE_ACQUIRE() __atomic_thread_fence(__ATOMIC_ACQUIRE)
    #define SHM_FENCE_RELEASE() __atomic_thread_fence(__ATOMIC_RELEASE)
    #define SHM_PREFETCH(p) __builtin_prefetch(p)
    #define SHM_FENCE() __atomic_thread_fence(__ATOMIC_SEQ_CST)

    static inline int shm_compare_swap_u32(uint32_t *p, uint32_t expected, uint32_t value) {
        CRASHPOINT();
        return __atomic_compare_exchange_n(p, &expected, value, 0, __ATOMIC_ACQ_REL,
                                           __ATOMIC_ACQUIRE);
    }

    static inline int shm_compare_swap_u64(uint64_t *p, uint64_t expected, uint64_t value) {
        CRASHPOINT();
        return __atomic_compare_exchange_n(p, &expected, value, 0, __ATOMIC_SEQ_CST,
                                           __ATOMIC_SEQ_CST);
    }

    static inline uint64_t shm_sum_recent(uint64_t *p, size_t words, uint32_t oldest,
                                         uint32_t span) {
        uint64_t sum = 0;
        for (size_t i = 0; i < words; i++) {
            uint64_t word = __atomic_load_n(p + i, __ATOMIC_SEQ_CST);
            sum += (uint32_t)((uint32_t)(word >> 32) - oldest) <= span ? (uint32_t)word : 0;
        }
        return sum;
    }

    static inline void shm_put(unsigned char *to, const void *from, size_t length) {
        CRASHPOINT();
        SHM_FENCE_RELEASE();
        if (__builtin_expect(shm_stores_until_crash != 0, 0)) {
            memcpy(to, from, length / 2);
            CRASHPOINT();
        }
        memcpy(to, from, length);
    }

    static inline uint64_t shm_read64(const unsigned char *p) {
        uint64_t value;
        memcpy(&value, p, 8);
        return value;
    }

    static inline uint64_t shm_read32(const unsigned char *p) {
        uint32_t value;
        memcpy(&value, p, 4);
        return value;
    }

    static inline uint64_t shm_mix(uint64_t a, uint64_t b) {
        __uint128_t product = (__uint128_t)a * b;
        return (uint64_t)product ^ (uint64_t)(product >> 64);
    }

    /* Hash like wyhash: 16 bytes per multiplication, with overlapping reads for the tail. */
    static uint64_t shm_fold(const unsigned char *p, size_t length, uint64_t seed) {
        const uint64_t k0 = 0xa0761d6478bd642fULL, k1 = 0xe7037ed1a0b428dbULL;
        const uint64_t k2 = 0x8ebc6af09c88c6e3ULL;
        uint64_t a = 0, b = 0;
        size_t remaining = length;
        seed ^= k0;
        for (; remaining > 128; remaining -= 128, p += 128) {
            #pragma GCC unroll 8
            for (int i = 0; i < 128; i += 16)
                seed = shm_mix(shm_read64(p + i) ^ k1, shm_read64(p + i + 8) ^ seed);
        }
        for (; remaining > 16; remaining -= 16, p += 16)
            seed = shm_mix(shm_read64(p) ^ k1, shm_read64(p + 8) ^ seed);
        if (remaining >= 8) {
            a = shm_read64(p);
            b = shm_read64(p + remaining - 8);
        } else if (remaining >= 4) {
            a = shm_read32(p);
            b = shm_read32(p + remaining - 4);
        } else if (remaining > 0) {
            a = ((uint64_t)p[0] << 16) | ((uint64_t)p[remaining >> 1] << 8) | p[remaining - 1];
        }
        return shm_mix(k2 ^ length, shm_mix(a ^ k1, b ^ seed));
    }

    static int shm_init_lock(void *at) {
        pthread_mutexattr_t attributes;
        int error = pthread_mutexattr_init(&attributes);
        if (error) return error;
        pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
        pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST);
        error = pthread_mutex_init((pthread_mutex_t *)at, &attributes);
        pthread_mutexattr_destroy(&attributes);
        return error;
    }

    static int shm_lock(void *at, int64_t wait_ns) {
        struct timespec deadline;
        int error = pthread_mutex_trylock((pthread_mutex_t *)at);
        for (int spin = 0; error == EBUSY && spin < 64; spin++) {
            for (int i = 0; i < 16; i++) __asm__ __volatile__("" ::: "memory");
            error = pthread_mutex_trylock((pthread_mutex_t *)at);
        }
        if (error == EBUSY && wait_ns > 0) {
            clock_gettime(CLOCK_MONOTONIC, &deadline);
            deadline.tv_sec += (deadline.tv_nsec + wait_ns) / 1000000000;
            deadline.tv_nsec = (deadline.tv_nsec + wait_ns) % 1000000000;
            error = pthread_mutex_clocklock((pthread_mutex_t *)at, CLOCK_MONOTONIC, &deadline);
        }
        CRASHPOINT();
        return error;
    }

    static int shm_try_lock(void *at) {
        int error = pthread_mutex_trylock((pthread_mutex_t *)at);
        CRASHPOINT();
        return error;
    }

    static int shm_unlock(void *at) {
        int error;
        CRASHPOINT();
        error = pthread_mutex_unlock((pthread_mutex_t *)at);
        CRASHPOINT();
        return error;
    }

    static int shm_mark_consistent(void *at) {
        CRASHPOINT();
        return pthread_mutex_consistent((pthread_mutex_t *)at);
    }

    /* Return the offset of the next data in the file, skipping holes, which contain zeros. */
    static size_t shm_next_data_offset(int fd, size_t at, size_t size) {
        off_t data_offset = lseek(fd, (off_t)at, SEEK_DATA);
        if (data_offset >= 0) return (size_t)data_offset;
        return errno == ENXIO ? size : at;
    }

    /* The kernel reads at most its read-ahead size, by default 128 kB, per call. The limit of
       512 MB bounds the start-up time. MADV_RANDOM would also prevent large folios, but it makes
       the kernel evict pages that are in use. */
    static void shm_cache_pages(int fd, size_t size) {
        size_t at;
        for (at = 0; at < size && at < 512 << 20; at += 128 << 10)
            posix_fadvise(fd, (off_t)at, 128 << 10, POSIX_FADV_WILLNEED);
    }

    enum { SHM_CREATE, SHM_EXCLUSIVE, SHM_SHARED, SHM_PRIVATE, SHM_ANONYMOUS, SHM_INHERIT };

    /* Open the file to map. For an inherited file, duplicate its descriptor. */
    static int shm_open_descriptor(const char *path, int mode, int inherited_fd) {
        int flags = O_RDWR | O_CLOEXEC | (mode == SHM_CREATE ? O_CREAT | O_EXCL : 0);
        if (mode == SHM_ANONYMOUS) return memfd_create("sipherd", MFD_CLOEXEC);
        if (mode == SHM_INHERIT) return fcntl(inherited_fd, F_DUPFD_CLOEXEC, 3);
        return open(path, flags, 0600);
    }

    /* Map a file; return 0 or errno. EWOULDBLOCK means that another process has locked it. */
    static int shm_map(const char *path, int mode, int inherited_fd, size_t *size, int *descriptor,
                       void **base) {
        struct stat status;
        int is_new = mode == SHM_CREATE || mode == SHM_ANONYMOUS;
        int takes_file_lock = mode == SHM_CREATE || mode == SHM_EXCLUSIVE || mode == SHM_PRIVATE;
        int error = 0, fd = shm_open_descriptor(path, mode, inherited_fd);
        *base = MAP_FAILED;
        if (fd < 0) return errno;
        if (takes_file_lock && flock(fd, LOCK_EX | LOCK_NB)) error = errno;
        if (!error && !is_new) {
            if (fstat(fd, &status)) error = errno;
            else if (!S_ISREG(status.st_mode) || status.st_size < 4096) error = EINVAL;
            else *size = (size_t)status.st_size;
        }
        /* Reserve the space now; on a full tmpfs a later store would raise SIGBUS. */
        if (!error && mode < SHM_PRIVATE) error = posix_fallocate(fd, 0, (off_t)*size);
        if (!error && mode == SHM_ANONYMOUS && ftruncate(fd, (off_t)*size)) error = errno;
        if (!error) {
            *base = mmap(NULL, *size, PROT_READ | PROT_WRITE,
                         mode == SHM_PRIVATE ? MAP_PRIVATE : MAP_SHARED, fd, 0);
            if (*base == MAP_FAILED) error = errno;
        }
        if (error) {
            if (mode == SHM_CREATE) unlink(path);
            close(fd);
        } else *descriptor = fd;
        return error;
    }
    """
    int64_t shm_stores_until_crash
    int EBUSY, EOWNERDEAD, ETIMEDOUT, EEXIST, EWOULDBLOCK, EINVAL, ENOSPC
    int SHM_CREATE, SHM_EXCLUSIVE, SHM_SHARED, SHM_PRIVATE, SHM_ANONYMOUS, SHM_INHERIT
    size_t SIZEOF_LOCK "sizeof(pthread_mutex_t)"
    uint16_t load_u16 "SHM_LOAD"(uint16_t *at) noexcept
    uint32_t load_u32 "SHM_LOAD"(uint32_t *at) noexcept
    uint64_t load_u64 "SHM_LOAD"(uint64_t *at) noexcept
    void store_u16 "SHM_STORE"(uint16_t *at, uint16_t value) noexcept
    void store_u32 "SHM_STORE"(uint32_t *at, uint32_t value) noexcept
    void store_u64 "SHM_STORE"(uint64_t *at, uint64_t value) noexcept
    uint64_t SHM_FETCH_ADD(uint64_t *at, uint64_t amount) noexcept
    void SHM_PREFETCH(const unsigned char *at) noexcept
    void shm_cache_pages(int fd, size_t size) noexcept
    void SHM_FENCE() noexcept
    int CHECK_BOUNDS(Arena arena, size_t at, size_t length, size_t align) except -1
    void SHM_FENCE_ACQUIRE() noexcept
    void SHM_FENCE_RELEASE() noexcept
    void CRASHPOINT() noexcept
    int shm_compare_swap_u32(uint32_t *at, uint32_t expected, uint32_t value) noexcept
    int shm_compare_swap_u64(uint64_t *at, uint64_t expected, uint64_t value) noexcept
    uint64_t shm_sum_recent(uint64_t *at, size_t words, uint32_t oldest, uint32_t span) noexcept
    void shm_put(unsigned char *to, const void *source, size_t length) noexcept
    uint64_t shm_fold(const unsigned char *data, size_t length, uint64_t seed) noexcept
    int shm_init_lock(void *at) noexcept
    int shm_lock(void *at, int64_t wait_ns) noexcept
    int shm_try_lock(void *at) noexcept
    int shm_unlock(void *at) noexcept
    int shm_mark_consistent(void *at) noexcept
    int shm_map(const char *path, int mode, int inherited_fd, size_t *size, int *descriptor,
                void **base) noexcept
    size_t shm_next_data_offset(int fd, size_t at, size_t size) noexcept
    int munmap(void *base, size_t size) noexcept
    int close_descriptor "close"(int descriptor) noexcept

LOCK_BYTES = 48  # the rest of the cache line holds data guarded by the lock
LOCKED, OWNER_DIED, BUSY = range(3)
if SIZEOF_LOCK > 48:
    raise ImportError("pthread_mutex_t does not fit the 48 bytes that the files give it")


cpdef uint64_t hash64(bytes data, uint64_t seed):
    return shm_fold(<const unsigned char *>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), seed)


cpdef int64_t arm_crash(int64_t stores) noexcept:
    global shm_stores_until_crash
    cdef int64_t remaining = shm_stores_until_crash
    shm_stores_until_crash = stores
    return remaining


cdef Arena _map(str path, int mode, size_t size, int inherited_fd=-1):
    cdef Arena arena = Arena.__new__(Arena)
    cdef void *base
    cdef bytes name = path.encode("utf-8", "surrogateescape")
    cdef int error = shm_map(name, mode, inherited_fd, &size, &arena.descriptor, &base)
    if error == EEXIST:
        raise ShmError(f"{path} exists already")
    if error == EWOULDBLOCK:
        raise ShmUnavailable(f"{path} is in use by another running server")
    if error == EINVAL:
        raise ShmError(f"{path} is not a shared memory file: shorter than its header")
    if error == ENOSPC:
        raise ShmUnavailable(f"{path} needs {size} bytes and its file system has no room for them")
    if error:
        raise ShmUnavailable(f"{path} cannot be mapped: {strerror(error).decode()}")
    arena.base = <unsigned char *>base
    arena.size = size
    arena.path = path
    return arena


@cython.final
cdef class Arena:

    def __cinit__(self):
        self.base = NULL
        self.size = 0
        self.descriptor = -1
        self.path = ""
        self.lock_wait_ns = 20_000_000

    @staticmethod
    def create(str path, size_t size):
        return _map(path, SHM_CREATE, size)

    @staticmethod
    def open_exclusive(str path):
        return _map(path, SHM_EXCLUSIVE, 0)

    @staticmethod
    def open_shared(str path):
        return _map(path, SHM_SHARED, 0)

    @staticmethod
    def open_private(str path):
        return _map(path, SHM_PRIVATE, 0)

    @staticmethod
    def anonymous(size_t size):
        return _map("anonymous shared memory", SHM_ANONYMOUS, size)

    @staticmethod
    def inherit(int descriptor, str path):
        return _map(path, SHM_INHERIT, 0, descriptor)

    def cache_as_single_pages(self):
        shm_cache_pages(self.descriptor, self.size)

    def close(self):
        if self.base is not NULL:
            munmap(self.base, self.size)
            self.base = NULL
            self.size = 0
        self.close_file()

    def close_file(self):
        if self.descriptor >= 0:
            close_descriptor(self.descriptor)
            self.descriptor = -1

    def __dealloc__(self):
        if self.base is not NULL:
            munmap(self.base, self.size)
        if self.descriptor >= 0:
            close_descriptor(self.descriptor)

    cdef int _check_bounds(self, size_t at, size_t length, size_t align) except -1:
        if length > self.size or at > self.size - length or at & (align - 1):
            raise ShmError(f"{self.path}: {length} bytes at {at} are outside or not aligned")
        return 0

    cpdef uint16_t u16(self, size_t at) except? 65535:
        CHECK_BOUNDS(self, at, 2, 2)
        return load_u16(<uint16_t *>(self.base + at))

    cpdef uint32_t u32(self, size_t at) except? 4294967295:
        CHECK_BOUNDS(self, at, 4, 4)
        return load_u32(<uint32_t *>(self.base + at))

    cpdef uint64_t u64(self, size_t at) except? 18446744073709551615:
        CHECK_BOUNDS(self, at, 8, 8)
        return load_u64(<uint64_t *>(self.base + at))

    cpdef int put_u16(self, size_t at, uint16_t value) except -1:
        CHECK_BOUNDS(self, at, 2, 2)
        store_u16(<uint16_t *>(self.base + at), value)
        return 0

    cpdef int put_u32(self, size_t at, uint32_t value) except -1:
        CHECK_BOUNDS(self, at, 4, 4)
        store_u32(<uint32_t *>(self.base + at), value)
        return 0

    cpdef int put_u64(self, size_t at, uint64_t value) except -1:
        CHECK_BOUNDS(self, at, 8, 8)
        store_u64(<uint64_t *>(self.base + at), value)
        return 0

    cpdef int add_u64(self, size_t at, int64_t amount) except -1:
        CHECK_BOUNDS(self, at, 8, 8)
        SHM_FETCH_ADD(<uint64_t *>(self.base + at), <uint64_t>amount)
        return 0

    cpdef int add_unshared_u64(self, size_t at, int64_t amount) except -1:
        CHECK_BOUNDS(self, at, 8, 8)
        store_u64(<uint64_t *>(self.base + at), load_u64(<uint64_t *>(self.base + at)) + amount)
        return 0

    cpdef bint compare_swap_u32(self, size_t at, uint32_t expected, uint32_t value) except -1:
        CHECK_BOUNDS(self, at, 4, 4)
        return shm_compare_swap_u32(<uint32_t *>(self.base + at), expected, value)

    cpdef uint64_t fetch_add_u64(self, size_t at, uint64_t amount) except? 18446744073709551615:
        CHECK_BOUNDS(self, at, 8, 8)
        return SHM_FETCH_ADD(<uint64_t *>(self.base + at), amount)

    cpdef bint compare_swap_u64(self, size_t at, uint64_t expected, uint64_t value) except -1:
        CHECK_BOUNDS(self, at, 8, 8)
        return shm_compare_swap_u64(<uint64_t *>(self.base + at), expected, value)

    cpdef uint64_t sum_recent_counts(self, size_t at, size_t words, uint32_t oldest,
                             uint32_t span) except? 0:
        CHECK_BOUNDS(self, at, 8 * words, 8)
        return shm_sum_recent(<uint64_t *>(self.base + at), words, oldest, span)

    cpdef bint is_unchanged(self, size_t at, uint32_t value) except -1:
        CHECK_BOUNDS(self, at, 4, 4)
        return load_u32(<uint32_t *>(self.base + at)) == value

    cpdef int fence(self) except -1:
        SHM_FENCE()
        return 0

    cpdef int put(self, size_t at, bytes data) except -1:
        cdef size_t length = PyBytes_GET_SIZE(data)
        CHECK_BOUNDS(self, at, length, 1)
        shm_put(self.base + at, PyBytes_AS_STRING(data), length)
        return 0

    cpdef int zero(self, size_t at, size_t length) except -1:
        CHECK_BOUNDS(self, at, length, 1)
        CRASHPOINT()
        SHM_FENCE_RELEASE()
        memset(self.base + at, 0, length)
        return 0

    cpdef bint is_zero(self, size_t at, size_t length) except -1:
        CHECK_BOUNDS(self, at, length, 1)
        if length == 0:
            return True
        cdef bint is_zero = self.base[at] == 0 and memcmp(self.base + at, self.base + at + 1, length - 1) == 0
        SHM_FENCE_ACQUIRE()
        return is_zero

    def next_data_offset(self, size_t at):
        return shm_next_data_offset(self.descriptor, at, self.size)

    cpdef bytes copy(self, size_t at, size_t length):
        CHECK_BOUNDS(self, at, length, 1)
        cdef bytes data = PyBytes_FromStringAndSize(<char *>self.base + at, length)
        SHM_FENCE_ACQUIRE()
        return data

    cpdef bint equals(self, size_t at, bytes data) except -1:
        cdef size_t length = PyBytes_GET_SIZE(data)
        CHECK_BOUNDS(self, at, length, 1)
        cdef bint is_equal = memcmp(self.base + at, PyBytes_AS_STRING(data), length) == 0
        SHM_FENCE_ACQUIRE()
        return is_equal

    cpdef int prefetch(self, size_t at, size_t length) except -1:
        cdef size_t line
        CHECK_BOUNDS(self, at, length, 1)
        for line in range(0, length, 64):
            SHM_PREFETCH(self.base + at + line)
        return 0

    cpdef uint64_t hash_range(self, size_t at, size_t length, uint64_t seed) except? 0:
        CHECK_BOUNDS(self, at, length, 1)
        cdef uint64_t value = shm_fold(self.base + at, length, seed)
        SHM_FENCE_ACQUIRE()
        return value

    cpdef int init_lock(self, size_t at) except -1:
        CHECK_BOUNDS(self, at, 48, 8)
        memset(self.base + at, 0, SIZEOF_LOCK)
        if shm_init_lock(self.base + at):
            raise ShmError(f"{self.path}: this system has no robust process-shared mutex")
        return 0

    cpdef bint lock(self, size_t at) except -1:
        cdef int error
        CHECK_BOUNDS(self, at, 48, 8)
        error = shm_lock(self.base + at, self.lock_wait_ns)
        if error == 0 or error == EOWNERDEAD:
            return error == EOWNERDEAD
        if error == ETIMEDOUT or error == EBUSY:
            raise LockTimeout(f"{self.path}: the lock at {at} was held for too long")
        raise ShmError(f"{self.path}: the lock at {at} is unusable: {strerror(error).decode()}")

    cpdef int try_lock(self, size_t at) except -1:
        cdef int error
        CHECK_BOUNDS(self, at, 48, 8)
        error = shm_try_lock(self.base + at)
        if error == 0:
            return 0
        if error == EOWNERDEAD:
            return 1
        if error == EBUSY:
            return 2
        raise ShmError(f"{self.path}: the lock at {at} is unusable: {strerror(error).decode()}")

    cpdef int mark_consistent(self, size_t at) except -1:
        CHECK_BOUNDS(self, at, 48, 8)
        if shm_mark_consistent(self.base + at):
            raise ShmError(f"{self.path}: the lock at {at} cannot be adopted")
        return 0

    cpdef int unlock(self, size_t at) except -1:
        CHECK_BOUNDS(self, at, 48, 8)
        if shm_unlock(self.base + at):
            raise ShmError(f"{self.path}: the lock at {at} is not held by this process")
        return 0
