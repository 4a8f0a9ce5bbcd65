/* The slab allocator for cache entries and tree nodes. Callers must hold the GIL.
 *
 * A general-purpose allocator cannot reuse the memory of small values for large ones, or the reverse, as long as a few
 * of the old values remain. This one can, because its users move the blocks out of sparse slabs (``storage/defragment.c``).
 *
 * An arena is divided into slabs. Its first slab holds the descriptors of the others. Each slab in use holds blocks of
 * one size class. Blocks are aligned to 8 bytes. Larger blocks come from ``raw_malloc``, as do all blocks under
 * AddressSanitizer. */

#pragma once

#include "alloc.h"
#include "arenas.h"
#include "tunables.h"

#define SLAB_SHIFT 16
#define MAX_SLAB_BLOCK_BYTES 5120
#define MAX_SIZE_CLASSES 160
/* Size of the header in front of a block from ``raw_malloc``, which stores the block's size. */
#define LARGE_HEADER_BYTES 16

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
    /* ``used_slabs`` excludes those of ``small_objects.c``, which has its own size classes. */
    size_t used_slabs, empty_slabs;
    /* Size of the blocks and values outside the slabs, and number of entries. */
    size_t other_bytes, entries;
} SlabHeap;

extern SlabHeap heap;

extern ArenaSet slab_arenas;

/* Define the size classes. Call this before the first allocation. */
void init_size_classes(void);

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

/* Add an empty slab to a size class. Returns NULL if out of memory. */
Slab *new_slab(SizeClass *classes, size_t size_class);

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

/* Allocate a block outside the slabs, for ``small_malloc``. Returns NULL if out of memory. */
void *large_malloc(size_t bytes);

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

static inline bool should_move(const void *block)
{
    const Slab *slab = slab_of(block);
    return (slab != NULL && slab->draining) || !knobs.move_only_sparse;
}

/* Copy a block out of a draining slab. Returns NULL if out of memory. */
void *copy_block(void *block);

/* ``drain_slabs(enabled)``: end the current defragmentation pass and, if ``enabled``, begin a new one. */
PyObject *drain_slabs(PyObject *module, PyObject *enabled);

/* Release at least ``bytes`` of the empty slabs. Does nothing if the caller lacks the GIL. */
void exchange_empty_slabs(size_t bytes);

/* ``release_slabs(limit)``: give up to ``limit`` empty slabs to the operating system. Returns whether more remain. */
PyObject *release_slabs(PyObject *module, PyObject *argument);

/* ``allocated_bytes()``: estimate the memory of all stored data, including the free blocks in its slabs. */
PyObject *allocated_bytes(PyObject *module, PyObject *unused);

/* ``slab_block_bytes()``: return the size of the allocated blocks in slabs, which ``tracemalloc`` does not see. */
PyObject *slab_block_bytes(PyObject *module, PyObject *unused);

/* ``fragmented_bytes()``: return the size of the slabs that defragmentation could empty. */
PyObject *fragmented_bytes(PyObject *module, PyObject *unused);
