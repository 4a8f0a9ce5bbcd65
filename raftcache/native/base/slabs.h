/* The slab allocator for cache entries and tree nodes. Callers must hold the GIL.
 *
 * A general-purpose allocator cannot reuse the memory of small values for large ones, or the reverse, as long as a few
 * of the old values remain. This one can, because its users move the blocks out of sparse slabs (``storage/defragment.h``).
 *
 * An arena is divided into slabs. Its first slab holds the descriptors of the others. Each slab in use holds blocks of
 * one size class. Blocks are aligned to 8 bytes. Larger blocks come from ``raw_malloc``, as do all blocks under
 * AddressSanitizer. */

#pragma once

#include "extents.h"
#include "tunables.h"

#define SLAB_SHIFT 16
#define SLAB_BYTES ((size_t)1 << SLAB_SHIFT)
#define MAX_SLAB_BLOCK_BYTES 5120
#define MAX_SIZE_CLASSES 160
/* Number of empty slabs whose memory is kept for reuse. */
#define SPARE_SLABS 32
/* Number of occupancy levels by which defragmentation ranks slabs, to find the emptiest ones. */
#define OCCUPANCY_STEPS 8
/* Size of the header in front of a block from ``raw_malloc``, which stores the block's size. */
#define LARGE_HEADER_BYTES 16
/* Typical memory that each entry uses in the indexes, an eviction queue and an expiration heap. */
#define INDEXED_BYTES 60

typedef struct Slab {
    /* ``link`` is the pointer to this slab in its list, or NULL if the slab is in no list. */
    struct Slab *next, **link;
    /* List of freed blocks. If it is empty, the blocks from index ``used`` onward are free. */
    void *free;
    uint16_t used, blocks, block_bytes;
    uint8_t size_class;
    /* Whether the blocks should be moved elsewhere. Nothing is allocated from such a slab. */
    bool draining;
} Slab;

typedef struct {
    /* The slabs that have free blocks. */
    Slab *partial;
    size_t block_bytes, slabs, free_blocks;
} SizeClass;

typedef struct {
    SizeClass classes[MAX_SIZE_CLASSES];
    /* The size class for each size, in units of 8 bytes, rounded up. */
    uint8_t class_of[MAX_SLAB_BLOCK_BYTES / 8 + 1];
    size_t class_count;
    /* Lists of draining slabs, of empty slabs that are resident, and of empty slabs that are not. */
    Slab *draining, *empty, *released;
    /* ``used_slabs`` excludes those of ``small_objects.h``, which has its own size classes. */
    size_t used_slabs, empty_slabs;
    /* Size of the blocks and values outside the slabs, and number of entries. */
    size_t other_bytes, entries;
} SlabHeap;

static SlabHeap heap;

static ArenaSet slab_arenas;

/* Return the block size of the class that starts at ``bytes``: multiples of 8 bytes up to 256, of 16 up to 1 KB, and
 * then the sizes that fill a slab. */
static size_t class_bytes_from(size_t bytes)
{
    if (bytes <= 256)
        return bytes;
    if (bytes <= 1024)
        return bytes + 8;
    return SLAB_BYTES / (SLAB_BYTES / bytes) / 8 * 8;
}

/* Define the size classes. Call this before the first allocation. */
static void init_size_classes(void)
{
    heap.class_count = 0;
    for (size_t bytes = 8, last = 0; bytes <= MAX_SLAB_BLOCK_BYTES; bytes += 8) {
        if (bytes > last) {
            last = class_bytes_from(bytes);
            heap.classes[heap.class_count++].block_bytes = last;
        }
        heap.class_of[bytes / 8] = (uint8_t)(heap.class_count - 1);
    }
}

/* Return the slab that contains a block, or NULL if the block is not in a slab. */
static inline Slab *slab_of(const void *block)
{
    uintptr_t address = (uintptr_t)block, arena = address >> ARENA_SHIFT;
    if (!in_arena(slab_arenas, block))
        return NULL;
    return (Slab *)(arena << ARENA_SHIFT) + (address % ARENA_BYTES >> SLAB_SHIFT);
}

static inline char *slab_memory(const Slab *slab)
{
    uintptr_t offset = (uintptr_t)slab % ARENA_BYTES;
    return (char *)((uintptr_t)slab - offset + (offset / sizeof(Slab) << SLAB_SHIFT));
}

static inline void push_slab(Slab **list, Slab *slab)
{
    if ((slab->next = *list) != NULL)
        slab->next->link = &slab->next;
    *list = slab;
    slab->link = list;
}

static inline void unlink_slab(Slab *slab)
{
    if ((*slab->link = slab->next) != NULL)
        slab->next->link = slab->link;
    slab->link = NULL;
}

/* Map a new arena, and add its slabs to the list of unused slabs. Returns false if out of memory. */
static bool add_arena(void)
{
    Slab *slabs = (Slab *)map_arena(slab_arenas);
    for (size_t i = ARENA_BYTES / SLAB_BYTES - 1; slabs != NULL && i > 0; i--)
        push_slab(&heap.released, slabs + i);
    return slabs != NULL;
}

/* Add an empty slab to a size class. Returns NULL if out of memory. */
static __attribute__((noinline)) Slab *new_slab(SizeClass *classes, size_t size_class)
{
    SizeClass *kind = &classes[size_class];
    if (heap.empty == NULL && heap.released == NULL && !add_arena())
        return NULL;
    if (heap.empty == NULL)
        exchange_for_slab(SLAB_BYTES);
    Slab *slab = heap.empty != NULL ? heap.empty : heap.released;
    heap.empty_slabs -= slab == heap.empty;
    heap.used_slabs += classes == heap.classes;
    unlink_slab(slab);
    *slab = (Slab){
        .blocks = (uint16_t)(SLAB_BYTES / kind->block_bytes),
        .block_bytes = (uint16_t)kind->block_bytes,
        .size_class = (uint8_t)size_class,
    };
    kind->slabs++;
    kind->free_blocks += slab->blocks;
    push_slab(&kind->partial, slab);
    return slab;
}

/* Returns NULL if out of memory. */
static inline void *take_block(SizeClass *classes, size_t size_class)
{
    SizeClass *kind = &classes[size_class];
    Slab *slab = kind->partial;
    if (slab == NULL && (slab = new_slab(classes, size_class)) == NULL)
        return NULL;
    void *block = slab->free;
    if (block != NULL)
        memcpy(&slab->free, block, sizeof slab->free);
    else
        block = slab_memory(slab) + (size_t)slab->used * slab->block_bytes;
    if (++slab->used == slab->blocks)
        unlink_slab(slab);
    kind->free_blocks--;
    return block;
}

static inline void return_block(SizeClass *classes, Slab *slab, void *block)
{
    SizeClass *kind = &classes[slab->size_class];
    memcpy(block, &slab->free, sizeof slab->free);
    slab->free = block;
    kind->free_blocks++;
    if (slab->used-- == slab->blocks)
        push_slab(&kind->partial, slab);
    else if (slab->used == 0) {
        unlink_slab(slab);
        push_slab(&heap.empty, slab);
        kind->slabs--;
        kind->free_blocks -= slab->blocks;
        heap.empty_slabs++;
        heap.used_slabs -= classes == heap.classes;
    }
}

static void *large_malloc(size_t bytes)
{
    size_t *header = raw_malloc(LARGE_HEADER_BYTES + bytes);
    if (header == NULL)
        return NULL;
    heap.other_bytes += *header = bytes;
    return (char *)header + LARGE_HEADER_BYTES;
}

static inline size_t *large_header(void *block)
{
    return (size_t *)((char *)block - LARGE_HEADER_BYTES);
}

/* Allocate a block for stored data. Returns NULL if out of memory. */
static inline void *small_malloc(size_t bytes)
{
#ifdef __SANITIZE_ADDRESS__
    return large_malloc(bytes);
#endif
    if (bytes > MAX_SLAB_BLOCK_BYTES)
        return large_malloc(bytes);
    void *block = take_block(heap.classes, heap.class_of[(bytes + 7) / 8]);
    return track_block(block);
}

/* Free a block from ``small_malloc``, which must not be NULL. */
static inline void small_free(void *block)
{
    assert(block != NULL);
    Slab *slab = slab_of(block);
    if (slab == NULL) {
        heap.other_bytes -= *large_header(block);
        raw_free(large_header(block));
        return;
    }
    return_block(heap.classes, slab, block);
    live_blocks--;
}

/* -- defragmentation */

static inline bool should_move(const void *block)
{
    const Slab *slab = slab_of(block);
    return (slab != NULL && slab->draining) || !knobs.move_only_sparse;
}

/* Copy a block out of a draining slab. Returns NULL if out of memory. */
static void *copy_block(void *block)
{
    const Slab *slab = slab_of(block);
    size_t bytes = slab != NULL ? slab->block_bytes : *large_header(block);
    void *copy = small_malloc(bytes);
    return copy == NULL ? NULL : memcpy(copy, block, bytes);
}

/* Start draining the emptiest slabs of a size class, as many as its free space can absorb. */
static void drain_sparsest(SizeClass *kind)
{
    size_t count = kind->free_blocks / (SLAB_BYTES / kind->block_bytes);
    for (size_t step = 1; count > 0 && step <= OCCUPANCY_STEPS; step++)
        for (Slab *slab = kind->partial, *next; count > 0 && slab != NULL; slab = next) {
            next = slab->next;
            if (slab->used * (size_t)OCCUPANCY_STEPS <= slab->blocks * step) {
                unlink_slab(slab);
                push_slab(&heap.draining, slab);
                slab->draining = true;
                count--;
            }
        }
}

/* ``drain_slabs(enabled)``: end the current defragmentation pass and, if ``enabled``, begin a new one. */
static PyObject *drain_slabs(PyObject *module, PyObject *enabled)
{
    for (Slab *slab; (slab = heap.draining) != NULL;) {
        unlink_slab(slab);
        push_slab(&heap.classes[slab->size_class].partial, slab);
        slab->draining = false;
    }
    for (size_t i = 0; enabled == Py_True && i < heap.class_count; i++)
        drain_sparsest(&heap.classes[i]);
    Py_RETURN_NONE;
}

static void release_empty_slabs(Py_ssize_t limit)
{
    for (; limit > 0 && heap.empty_slabs > SPARE_SLABS; limit--, heap.empty_slabs--) {
        Slab *slab = heap.empty;
        unlink_slab(slab);
        push_slab(&heap.released, slab);
        madvise(slab_memory(slab), SLAB_BYTES, MADV_DONTNEED);
    }
}

/* Release at least ``bytes`` of the empty slabs. Does nothing if the caller lacks the GIL. */
static void exchange_empty_slabs(size_t bytes)
{
    if (PyGILState_Check())
        release_empty_slabs((Py_ssize_t)(bytes / SLAB_BYTES + 1));
}

/* ``release_slabs(limit)``: give up to ``limit`` empty slabs to the operating system. Returns whether more remain. */
static PyObject *release_slabs(PyObject *module, PyObject *argument)
{
    release_empty_slabs(PyLong_AsSsize_t(argument));
    return PyErr_Occurred() ? NULL : PyBool_FromLong(heap.empty_slabs > SPARE_SLABS);
}

/* ``allocated_bytes()``: estimate the memory of all stored data, including the free blocks in its slabs. */
static PyObject *allocated_bytes(PyObject *module, PyObject *unused)
{
    return PyLong_FromSize_t(heap.used_slabs * SLAB_BYTES + heap.other_bytes + heap.entries * INDEXED_BYTES);
}

/* ``slab_block_bytes()``: return the size of the allocated blocks in slabs, which ``tracemalloc`` does not see. */
static PyObject *slab_block_bytes(PyObject *module, PyObject *unused)
{
    size_t bytes = 0;
    for (const SizeClass *kind = heap.classes; kind < heap.classes + heap.class_count; kind++)
        bytes += (kind->slabs * (SLAB_BYTES / kind->block_bytes) - kind->free_blocks) * kind->block_bytes;
    return PyLong_FromSize_t(bytes);
}

/* ``fragmented_bytes()``: return the size of the slabs that defragmentation could empty. */
static PyObject *fragmented_bytes(PyObject *module, PyObject *unused)
{
    size_t bytes = 0;
    for (const SizeClass *kind = heap.classes; kind < heap.classes + heap.class_count; kind++)
        bytes += kind->free_blocks / (SLAB_BYTES / kind->block_bytes) * SLAB_BYTES;
    return PyLong_FromSize_t(bytes);
}
