#include "extents.h"

#include "slabs.h"

#include <pthread.h>
#include <sched.h>
#include <sys/mman.h>

#if HAS_EXTENTS
#include <malloc.h>
#else
#define malloc_usable_size(block) 0
#endif

/* Blocks up to this size are mostly the buffers of a request, for which ``malloc`` is 50 ns faster. */
#define TINY_BYTES 512
/* Must match ``MALLOC_THRESHOLD_BYTES`` in ``cli/serve.py``. */
#define HUGE_BYTES ((size_t)8 << 20)
/* Free pages that stay resident while the slabs grow. Must match ``MIN_WASTE_BYTES`` in ``cli/defragmentation.py``. */
#define MIN_SPARE_BYTES ((size_t)8 << 20)
/* Each power of two is divided into ``1 << BIN_SHIFT`` bins. */
#define BIN_SHIFT 5
#define BINS (ARENA_SHIFT << BIN_SHIFT)
#define BIN_PROBES 4

/* A member or the head of a circular list. */
typedef struct Ring {
    struct Ring *next, *previous;
} Ring;

typedef struct {
    /* Sizes are multiples of 16 and include the header. ``previous_bytes`` is 0 at the start of an arena. */
    uint32_t previous_bytes, bytes : 31, is_free : 1;
    /* The header ends here. The other fields exist only while the extent is free. */
    Ring in_bin, in_dirty;
    /* No whole page beyond this offset is resident. */
    size_t dirty_bytes;
} Extent;

#define EXTENT_HEADER_BYTES offsetof(Extent, in_bin)

static ArenaSet extent_arenas;
static struct {
    bool installed;
    char locked;
    size_t page_bytes;
    /* The free extents that have pages to release, oldest first, and the size of these pages. */
    Ring dirty;
    size_t releasable_bytes;
    /* The ``spare`` of the latest ``release_extents``. */
    size_t spare_bytes;
    /* List of the freed huge blocks, linked through their first word. */
    void **huge;
    /* Bitmap of the bins that are not empty. */
    uint64_t occupied[BINS / 64];
    Ring bins[BINS];
} extents;

/* Almost all callers hold the GIL, so contention is rare. */
static inline void lock_extents(void)
{
    while (__atomic_test_and_set(&extents.locked, __ATOMIC_ACQUIRE))
        sched_yield();
}

static inline void unlock_extents(void)
{
    __atomic_clear(&extents.locked, __ATOMIC_RELEASE);
}

static inline void ring_insert(Ring *previous, Ring *member)
{
    *member = (Ring){previous->next, previous};
    member->next->previous = member;
    previous->next = member;
}

static inline void ring_remove(Ring *member)
{
    member->previous->next = member->next;
    member->next->previous = member->previous;
}

static inline Extent *extent_at(void *address, ptrdiff_t offset)
{
    return (Extent *)((char *)address + offset);
}

static inline Extent *extent_of(void *block)
{
    return extent_at(block, -(ptrdiff_t)EXTENT_HEADER_BYTES);
}

static inline size_t extent_bytes_for(size_t block_bytes)
{
    return (Py_MAX(block_bytes + EXTENT_HEADER_BYTES, sizeof(Extent)) + 15) / 16 * 16;
}

static inline size_t bin_of(size_t bytes)
{
    size_t shift = (size_t)(63 - BIN_SHIFT - __builtin_clzll(bytes));
    return (shift << BIN_SHIFT) + (bytes >> shift);
}

static inline uintptr_t first_free_page(const Extent *extent)
{
    return ((uintptr_t)(extent + 1) + extents.page_bytes - 1) & -extents.page_bytes;
}

static inline size_t releasable_in(const Extent *extent)
{
    uintptr_t start = first_free_page(extent), end = ((uintptr_t)extent + extent->dirty_bytes) & -extents.page_bytes;
    return end > start ? end - start : 0;
}

static inline void set_extent(Extent *extent, size_t bytes, bool is_free)
{
    extent->bytes = (uint32_t)bytes;
    extent->is_free = is_free;
    extent_at(extent, bytes)->previous_bytes = (uint32_t)bytes;
}

/* The page in which ``dirty_bytes`` ends counts as resident, as does that of the extent's own fields. */
static inline void add_free_extent(Extent *extent, size_t bytes, size_t dirty_bytes)
{
    set_extent(extent, bytes, true);
    dirty_bytes = Py_MAX(dirty_bytes, sizeof(Extent));
    dirty_bytes += -((uintptr_t)extent + dirty_bytes) & (extents.page_bytes - 1);
    extent->dirty_bytes = Py_MIN(dirty_bytes, bytes);
    size_t bin = bin_of(bytes), releasable = releasable_in(extent);
    ring_insert(&extents.bins[bin], &extent->in_bin);
    extents.occupied[bin / 64] |= (uint64_t)1 << bin % 64;
    if (releasable > 0) {
        ring_insert(extents.dirty.previous, &extent->in_dirty);
        extents.releasable_bytes += releasable;
    }
}

static inline void remove_free_extent(Extent *extent)
{
    size_t bin = bin_of(extent->bytes), releasable = releasable_in(extent);
    if (extent->in_bin.next == extent->in_bin.previous)
        extents.occupied[bin / 64] &= ~((uint64_t)1 << bin % 64);
    ring_remove(&extent->in_bin);
    if (releasable > 0) {
        ring_remove(&extent->in_dirty);
        extents.releasable_bytes -= releasable;
    }
}

/* Return one of the smallest free extents that have at least ``bytes``, or NULL if out of memory. */
static inline Extent *find_extent(size_t bytes)
{
    size_t bin = bin_of(bytes);
    Ring *member = extents.bins[bin].next;
    for (int i = 0; i < BIN_PROBES && member != &extents.bins[bin]; i++, member = member->next)
        if (extent_of(member)->bytes >= bytes)
            return extent_of(member);
    for (bin++; bin < BINS; bin = (bin | 63) + 1) {
        uint64_t occupied = extents.occupied[bin / 64] >> bin % 64;
        if (occupied != 0)
            return extent_of(extents.bins[bin + __builtin_ctzll(occupied)].next);
    }
    char *arena = map_arena(extent_arenas);
    if (arena == NULL)
        return NULL;
    /* The zeros at the end of the arena act as an extent in use. */
    add_free_extent(extent_of(arena + 16), ARENA_BYTES - 64, 0);
    return extent_of(arena + 16);
}

/* Use ``bytes`` of the ``available`` ones at ``extent``, and free the rest. */
static inline void split_extent(Extent *extent, size_t bytes, size_t available, size_t dirty_bytes)
{
    if (available - bytes < sizeof(Extent))
        bytes = available;
    set_extent(extent, bytes, false);
    if (bytes < available)
        add_free_extent(extent_at(extent, bytes), available - bytes, Py_MAX(dirty_bytes, bytes) - bytes);
}

/* Add the next extent to one in use if it is free, and return the ``dirty_bytes`` of the result. */
static inline size_t absorb_next(Extent *extent)
{
    size_t bytes = extent->bytes;
    Extent *next = extent_at(extent, bytes);
    if (!next->is_free)
        return bytes;
    remove_free_extent(next);
    extent->bytes += next->bytes;
    return bytes + next->dirty_bytes;
}

/* Release ``bytes`` of the freed huge blocks. */
static void shrink_huge(size_t bytes)
{
    if (__atomic_load_n(&extents.huge, __ATOMIC_RELAXED) == NULL)
        return;
    bytes += 2 * extents.page_bytes; /* ``realloc`` adds a header, and rounds up to whole pages */
    lock_extents();
    for (void **block, **rest; bytes > 0 && (block = extents.huge) != NULL;) {
        size_t size = malloc_usable_size(block);
        if (size > bytes && size - bytes > RELEASE_STEP_BYTES && (rest = realloc(block, size - bytes)) != NULL)
            extents.huge = rest;
        else {
            extents.huge = *block;
            free(block);
        }
        bytes -= Py_MIN(bytes, size);
    }
    unlock_extents();
}

/* Release up to ``left`` bytes of free pages, unless only ``spare`` bytes are resident. */
static void release_free_pages(size_t left, size_t spare)
{
    lock_extents();
    while (left > 0 && extents.releasable_bytes > spare) {
        Extent *extent = extent_at(extents.dirty.next, -(ptrdiff_t)offsetof(Extent, in_dirty));
        size_t releasable = releasable_in(extent), bytes = Py_MIN(releasable, left);
        uintptr_t start = first_free_page(extent) + releasable - bytes;
        madvise((void *)start, bytes, MADV_DONTNEED);
        extent->dirty_bytes = start - (uintptr_t)extent;
        extents.releasable_bytes -= bytes;
        left -= bytes;
        if (bytes == releasable)
            ring_remove(&extent->in_dirty);
    }
    unlock_extents();
}

/* Release as much freed memory of each kind as an allocation adds, so that it hardly adds to a peak. */
static void exchange_for_block(size_t bytes)
{
    shrink_huge(bytes);
    release_free_pages((bytes + extents.page_bytes - 1) & -extents.page_bytes, extents.spare_bytes);
    exchange_empty_slabs(bytes);
}

static void *extent_malloc(void *context, size_t bytes)
{
    if (bytes <= TINY_BYTES)
        return malloc(Py_MAX(bytes, 1));
    if (bytes >= HUGE_BYTES) {
        exchange_for_block(bytes);
        return malloc(bytes);
    }
    bytes = extent_bytes_for(bytes);
    size_t added_bytes = 0;
    lock_extents();
    Extent *extent = find_extent(bytes);
    if (extent != NULL) {
        added_bytes = bytes - Py_MIN(bytes, extent->dirty_bytes);
        remove_free_extent(extent);
        split_extent(extent, bytes, extent->bytes, extent->dirty_bytes);
    }
    unlock_extents();
    if (added_bytes > 0)
        exchange_for_block(added_bytes);
    return extent != NULL ? (char *)extent + EXTENT_HEADER_BYTES : malloc(bytes);
}

/* Python has checked the product for overflow. */
static void *extent_calloc(void *context, size_t count, size_t bytes)
{
    bytes *= count;
    if (bytes >= HUGE_BYTES) {
        exchange_for_block(bytes);
        return calloc(1, bytes);
    }
    void *block = extent_malloc(context, bytes);
    return block == NULL ? NULL : memset(block, 0, bytes);
}

static void extent_free(void *context, void *block)
{
    bool is_extent = in_arena(extent_arenas, block);
    if (!is_extent && malloc_usable_size(block) < HUGE_BYTES) {
        free(block);
        return;
    }
    lock_extents();
    if (is_extent) {
        Extent *extent = extent_of(block), *previous = extent_at(extent, -(ptrdiff_t)extent->previous_bytes);
        size_t dirty_bytes = absorb_next(extent), before = previous->is_free ? previous->bytes : 0;
        if (before > 0)
            remove_free_extent(previous);
        add_free_extent(before > 0 ? previous : extent, before + extent->bytes, before + dirty_bytes);
    } else {
        *(void **)block = extents.huge;
        extents.huge = block;
    }
    unlock_extents();
}

/* Returns false if the extent would have to move. */
static bool resize_extent(Extent *extent, size_t bytes)
{
    lock_extents();
    Extent *next = extent_at(extent, extent->bytes);
    size_t available = extent->bytes + (next->is_free ? next->bytes : 0);
    if (bytes <= available)
        split_extent(extent, bytes, available, absorb_next(extent));
    unlock_extents();
    return bytes <= available;
}

static void *extent_realloc(void *context, void *block, size_t bytes)
{
    bool is_extent = in_arena(extent_arenas, block);
    if (is_extent && bytes < HUGE_BYTES && resize_extent(extent_of(block), extent_bytes_for(bytes)))
        return block;
    size_t kept = Py_MIN(bytes, is_extent ? extent_of(block)->bytes - EXTENT_HEADER_BYTES : malloc_usable_size(block));
    if (!is_extent && bytes >= HUGE_BYTES) {
        exchange_for_block(bytes - kept);
        return realloc(block, bytes);
    }
    void *moved = extent_malloc(context, bytes);
    if (moved != NULL && block != NULL) {
        memcpy(moved, block, kept);
        extent_free(context, block);
    }
    return moved;
}

bool extents_installed(void)
{
    return extents.installed;
}

void install_extents(void)
{
    assert(HAS_EXTENTS && !extents.installed);
    extents.installed = true;
    extents.page_bytes = (size_t)sysconf(_SC_PAGESIZE);
    extents.spare_bytes = SIZE_MAX;
    extents.dirty = (Ring){&extents.dirty, &extents.dirty};
    for (Ring *bin = extents.bins; bin < extents.bins + BINS; bin++)
        *bin = (Ring){bin, bin};
    pthread_atfork(lock_extents, unlock_extents, unlock_extents);
    PyMemAllocatorEx allocator = {NULL, extent_malloc, extent_calloc, extent_realloc, extent_free};
    PyMem_SetAllocator(PYMEM_DOMAIN_RAW, &allocator);
}

PyObject *release_huge(PyObject *module, PyObject *unused)
{
    shrink_huge(RELEASE_STEP_BYTES);
    return PyBool_FromLong(extents.huge != NULL);
}

void exchange_for_slab(size_t bytes)
{
    shrink_huge(bytes);
    release_free_pages(bytes, MIN_SPARE_BYTES);
}

PyObject *release_extents(PyObject *module, PyObject *argument)
{
    size_t spare = extents.spare_bytes = PyLong_AsSize_t(argument);
    release_free_pages(RELEASE_STEP_BYTES, spare);
    return PyErr_Occurred() ? NULL : PyBool_FromLong(extents.releasable_bytes > spare);
}
