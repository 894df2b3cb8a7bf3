# cython: cdivision=True
"""A faster allocator for the Python objects of a UDP worker.

A call creates several hundred objects that live for microseconds, and a few that live as long as
its transactions. Python's allocator looks up and updates a pool header for each, and passes every
datagram and dialog record on to malloc. Here the most recently freed blocks of each size wait in a
cache, so a new object usually gets memory that is still in the CPU's cache.

Blocks of one size share a page, and 64 pages form a region. Under high load a region is one
transparent huge page, so a growing number of transactions causes few page faults. It counts against
RLIMIT_DATA only while it is in use. Larger objects, and those that existed before
`install_object_allocator`, stay with Python's allocator. The GIL protects all state.

ARCHITECTURE.md says what it saves, and how to measure that.
"""

from libc.stdint cimport uint64_t
from libc.string cimport memcpy, memset
from posix.mman cimport (
    MADV_DONTNEED, MADV_HUGEPAGE, MADV_NOHUGEPAGE, MAP_ANONYMOUS, MAP_FAILED, MAP_FIXED,
    MAP_PRIVATE, PROT_NONE, PROT_READ, PROT_WRITE, madvise, mmap, mprotect,
)
from posix.unistd cimport sysconf

cdef extern from "unistd.h":
    int _SC_PAGESIZE

cdef extern from "Python.h":
    ctypedef struct PyMemAllocatorEx:
        void *ctx
        void *(*malloc)(void *, size_t) noexcept
        void *(*calloc)(void *, size_t, size_t) noexcept
        void *(*realloc)(void *, void *, size_t) noexcept
        void (*free)(void *, void *) noexcept
    ctypedef enum PyMemAllocatorDomain:
        PYMEM_DOMAIN_MEM, PYMEM_DOMAIN_OBJ
    void PyMem_GetAllocator(PyMemAllocatorDomain, PyMemAllocatorEx *) noexcept
    void PyMem_SetAllocator(PyMemAllocatorDomain, PyMemAllocatorEx *) noexcept
    int count_trailing_zeros "__builtin_ctzll"(uint64_t) noexcept
    void prefetch "__builtin_prefetch"(const void *) noexcept

cdef enum:
    UNIT_BYTES = 16  # block sizes are multiples of this, and a size class is a number of units
    MAX_FINE_BYTES = 512  # larger blocks are rounded up to `COARSE_BYTES`, for better reuse
    COARSE_BYTES = 128
    SIZE_CLASSES = 257
    MAX_BLOCK_BYTES = (SIZE_CLASSES - 1) * UNIT_BYTES
    CACHE_BYTES = 65536  # per size class
    PAGE_BYTES = 32768
    REGION_PAGES = 64
    REGION_BYTES = REGION_PAGES * PAGE_BYTES
    MAX_REGIONS = 2048  # 4 GiB of address space; Python's allocator takes over beyond that

cdef struct Block:
    Block *next  # in a cache or in a page's free list

cdef struct Page:
    Block *free_blocks
    Page *previous  # in the list of pages of this size class that have space
    Page *next
    unsigned int used  # blocks that are allocated or in the cache
    unsigned int fresh_offset  # from here on, no block has been handed out yet

cdef struct SizeClass:
    Block *cache
    size_t cache_space  # in blocks

cdef char *heap = NULL
cdef bint uses_huge_pages = False  # for new regions
cdef SizeClass size_classes[SIZE_CLASSES]
cdef Page *pages_with_space[SIZE_CLASSES]
cdef Page pages[MAX_REGIONS * REGION_PAGES]
cdef unsigned short page_size_classes[MAX_REGIONS * REGION_PAGES]
cdef uint64_t used_pages[MAX_REGIONS]  # a bit mask for each region
cdef bint is_mapped[MAX_REGIONS]
cdef size_t first_open_region = 0  # all earlier regions are full
cdef Py_ssize_t spare_region = -1  # an empty one that stays mapped, to avoid remapping in a loop
cdef PyMemAllocatorEx python_object_allocator, python_memory_allocator


# -- regions and pages ----------------------------------------------------------------------------


cdef Page *take_page(size_t size_class) noexcept:
    """Assign the lowest unused page to a size class; return NULL if there is no memory."""
    global first_open_region, spare_region
    cdef size_t region = first_open_region, index
    while region < MAX_REGIONS and ~used_pages[region] == 0:
        region += 1
    first_open_region = region
    if region == MAX_REGIONS:
        return NULL
    if not is_mapped[region]:
        if mprotect(heap + region * REGION_BYTES, REGION_BYTES, PROT_READ | PROT_WRITE):
            return NULL
        if uses_huge_pages:
            madvise(heap + region * REGION_BYTES, REGION_BYTES, MADV_HUGEPAGE)
        elif region:  # the kernel merges the full region in the background, which saves TLB misses
            madvise(heap + (region - 1) * REGION_BYTES, REGION_BYTES, MADV_HUGEPAGE)
        is_mapped[region] = True
    if <Py_ssize_t>region == spare_region:
        spare_region = -1
    index = count_trailing_zeros(~used_pages[region])
    used_pages[region] |= 1ULL << index
    index += region * REGION_PAGES
    page_size_classes[index] = size_class
    memset(&pages[index], 0, sizeof(Page))
    link_page(&pages[index], size_class)
    return &pages[index]


cdef void release_page(size_t index) noexcept:
    """Make an empty page available to all size classes, and unmap its region if that is empty."""
    global first_open_region, spare_region
    cdef Py_ssize_t region = index // REGION_PAGES
    used_pages[region] &= ~(1ULL << index % REGION_PAGES)
    first_open_region = min(first_open_region, <size_t>region)
    if used_pages[region]:
        return
    if spare_region < 0 or region < spare_region:
        region, spare_region = spare_region, region
    if region >= 0 and map_inaccessible(heap + region * <size_t>REGION_BYTES, REGION_BYTES) != NULL:
        is_mapped[region] = False


cdef char *map_inaccessible(char *address, size_t size) noexcept:
    """Reserve address space without memory, at `address` unless that is NULL; NULL on failure."""
    cdef int flags = MAP_PRIVATE | MAP_ANONYMOUS | (MAP_FIXED if address != NULL else 0)
    cdef void *mapped = mmap(address, size, PROT_NONE, flags, -1, 0)
    return NULL if mapped == MAP_FAILED else <char *>mapped


cdef void link_page(Page *page, size_t size_class) noexcept:
    page.previous, page.next = NULL, pages_with_space[size_class]
    if page.next != NULL:
        page.next.previous = page
    pages_with_space[size_class] = page


cdef void unlink_page(Page *page, size_t size_class) noexcept:
    if page.previous != NULL:
        page.previous.next = page.next
    else:
        pages_with_space[size_class] = page.next
    if page.next != NULL:
        page.next.previous = page.previous


cdef inline bint is_full(Page *page, size_t size_class) noexcept:
    return page.free_blocks == NULL and page.fresh_offset + size_class * UNIT_BYTES > PAGE_BYTES


# -- blocks ---------------------------------------------------------------------------------------


cdef void *allocate_from_page(PyMemAllocatorEx *fallback, size_t size_class) noexcept:
    """Return a block for a size class whose cache is empty."""
    cdef Page *page = pages_with_space[size_class]
    cdef Block *block
    if page == NULL:
        page = take_page(size_class)
        if page == NULL:
            return fallback.malloc(fallback.ctx, size_class * UNIT_BYTES)
    block = page.free_blocks
    if block != NULL:
        page.free_blocks = block.next
    else:
        block = <Block *>(heap + (page - pages) * PAGE_BYTES + page.fresh_offset)
        page.fresh_offset += size_class * UNIT_BYTES
    page.used += 1
    if is_full(page, size_class):
        unlink_page(page, size_class)
    return block


cdef void *allocate_large(PyMemAllocatorEx *fallback, size_t size) noexcept:
    """Return a block from Python's allocator, on huge pages if it holds a very long list.

    The buckets of the transaction tables are such lists, and each lookup would miss the TLB.
    """
    cdef char *block = <char *>fallback.malloc(fallback.ctx, size)
    cdef size_t skipped = -<size_t>block % REGION_BYTES
    if block != NULL and fallback == &python_memory_allocator and size >= skipped + REGION_BYTES:
        madvise(block + skipped, (size - skipped) // REGION_BYTES * REGION_BYTES, MADV_HUGEPAGE)
    return block


cdef void return_to_page(Block *block) noexcept:
    """Free a block for which the cache has no space."""
    cdef size_t index = heap_offset(block) // PAGE_BYTES
    cdef size_t size_class = page_size_classes[index]
    cdef Page *page = &pages[index]
    if is_full(page, size_class):
        link_page(page, size_class)
    block.next, page.free_blocks = page.free_blocks, block
    page.used -= 1
    if page.used == 0:
        unlink_page(page, size_class)
        release_page(index)


cdef inline size_t heap_offset(void *block) noexcept:
    return <size_t>block - <size_t>heap


cdef inline bint is_in_heap(void *block) noexcept:
    return heap_offset(block) // REGION_BYTES < MAX_REGIONS


# -- the functions that Python calls; their context is the allocator that they replace -------------


cdef void *allocate(void *context, size_t size) noexcept:
    cdef PyMemAllocatorEx *fallback = <PyMemAllocatorEx *>context
    cdef size_t size_class
    cdef Block *block
    if size == 0 or size > MAX_BLOCK_BYTES:
        return allocate_large(fallback, size)
    if size > MAX_FINE_BYTES:
        size = (size + COARSE_BYTES - 1) // COARSE_BYTES * COARSE_BYTES
    size_class = (size + UNIT_BYTES - 1) // UNIT_BYTES
    block = size_classes[size_class].cache
    if block == NULL:
        return allocate_from_page(fallback, size_class)
    size_classes[size_class].cache = block.next
    size_classes[size_class].cache_space += 1
    prefetch(block.next)  # other processes have used the CPU's cache since the last batch
    return block


cdef void *allocate_zeroed(void *context, size_t count, size_t size) noexcept:
    cdef PyMemAllocatorEx *fallback = <PyMemAllocatorEx *>context
    cdef void *block
    if count * size > MAX_BLOCK_BYTES:  # Python has checked the product for overflow
        return fallback.calloc(fallback.ctx, count, size)
    block = allocate(context, count * size)
    return NULL if block == NULL else memset(block, 0, count * size)


cdef void *reallocate(void *context, void *block, size_t size) noexcept:
    cdef PyMemAllocatorEx *fallback = <PyMemAllocatorEx *>context
    cdef size_t old_size
    cdef void *moved
    if block == NULL:
        return allocate(context, size)
    if not is_in_heap(block):
        return fallback.realloc(fallback.ctx, block, size)
    old_size = page_size_classes[heap_offset(block) // PAGE_BYTES] * UNIT_BYTES
    if old_size // 2 <= size <= old_size:
        return block
    moved = allocate(context, size)
    if moved != NULL:
        memcpy(moved, block, min(size, old_size))
        deallocate(context, block)
    return moved


cdef void deallocate(void *context, void *block) noexcept:
    cdef PyMemAllocatorEx *fallback = <PyMemAllocatorEx *>context
    cdef SizeClass *size_class
    if not is_in_heap(block):
        fallback.free(fallback.ctx, block)
        return
    size_class = &size_classes[page_size_classes[heap_offset(block) // PAGE_BYTES]]
    if size_class.cache_space == 0:
        return_to_page(<Block *>block)
    else:
        (<Block *>block).next = size_class.cache
        size_class.cache = <Block *>block
        size_class.cache_space -= 1


cdef void replace_allocator(PyMemAllocatorDomain domain, PyMemAllocatorEx *replaced) noexcept:
    cdef PyMemAllocatorEx allocator
    PyMem_GetAllocator(domain, replaced)
    allocator.ctx, allocator.malloc, allocator.calloc = replaced, allocate, allocate_zeroed
    allocator.realloc, allocator.free = reallocate, deallocate
    PyMem_SetAllocator(domain, &allocator)


cdef void flush_caches() noexcept:
    """Return all cached blocks to their pages."""
    cdef size_t size_class
    cdef Block *block
    for size_class in range(1, SIZE_CLASSES):
        while size_classes[size_class].cache != NULL:
            block = size_classes[size_class].cache
            size_classes[size_class].cache = block.next
            return_to_page(block)
        size_classes[size_class].cache_space = CACHE_BYTES // (size_class * UNIT_BYTES)


def install_object_allocator():
    """Allocate this process's objects here from now on, unless the address space is limited."""
    global heap
    cdef char *reserved
    if heap != NULL:
        return
    reserved = map_inaccessible(NULL, (MAX_REGIONS + 1) * <size_t>REGION_BYTES)
    if reserved == NULL:
        return
    heap = reserved + REGION_BYTES - <size_t>reserved % REGION_BYTES
    flush_caches()
    replace_allocator(PYMEM_DOMAIN_OBJ, &python_object_allocator)
    replace_allocator(PYMEM_DOMAIN_MEM, &python_memory_allocator)


def set_huge_pages(bint is_enabled):
    """Choose whether new regions are huge pages.

    One large page fault costs less than many small ones, but in a virtual machine it can stop the
    process for several milliseconds.
    """
    global uses_huge_pages
    uses_huge_pages = is_enabled


def release_unused_pages():
    """Return the memory of the unused pages in partly used regions to the system."""
    cdef size_t region, index
    cdef char *start
    # The kernel releases only whole pages of its own, which have 64 kB on some ARM64 systems.
    cdef size_t group_pages = max(1, sysconf(_SC_PAGESIZE) // PAGE_BYTES)
    cdef uint64_t group_mask = (1ULL << group_pages) - 1
    flush_caches()
    for region in range(MAX_REGIONS):
        if is_mapped[region] and ~used_pages[region]:
            start = heap + region * REGION_BYTES
            madvise(start, REGION_BYTES, MADV_NOHUGEPAGE)  # or the kernel would fill it again
            for index in range(REGION_PAGES):
                if index % group_pages == 0 and not used_pages[region] >> index & group_mask:
                    madvise(start + index * PAGE_BYTES, group_pages * PAGE_BYTES, MADV_DONTNEED)
