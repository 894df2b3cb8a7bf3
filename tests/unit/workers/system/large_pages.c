/* Preloaded to make madvise(2) and sysconf(3) behave as on a kernel with 64 kB pages. */
#include <errno.h>
#include <stdint.h>
#include <sys/syscall.h>
#include <unistd.h>

static const uintptr_t OFFSET_MASK = 0xffff;

extern long __sysconf(int);

long sysconf(int variable) {
    if (variable == _SC_PAGESIZE) return OFFSET_MASK + 1;
    return __sysconf(variable);
}

int madvise(void *address, size_t size, int advice) {
    if (!((uintptr_t)address & OFFSET_MASK))
        return syscall(SYS_madvise, address, (size + OFFSET_MASK) & ~OFFSET_MASK, advice);
    errno = EINVAL;
    return -1;
}
