/* Arenas: aligned mappings from which the allocators take their memory. They are never unmapped. */

#pragma once

#include "alloc.h"
#include <sys/mman.h>

#define ARENA_SHIFT 26
#define ARENA_BYTES ((size_t)1 << ARENA_SHIFT)
#define ADDRESS_BITS 48

/* Bitmap of the addresses at which arenas are mapped. Only the few pages of it that are written become resident. */
typedef uint8_t ArenaSet[(size_t)1 << (ADDRESS_BITS - ARENA_SHIFT - 3)];

static inline bool in_arena(const ArenaSet arenas, const void *address)
{
    uintptr_t arena = (uintptr_t)address >> ARENA_SHIFT;
    return arena >> 3 < sizeof(ArenaSet) && arenas[arena >> 3] >> (arena & 7) & 1;
}

/* Returns NULL if out of memory. */
static char *map_arena(ArenaSet arenas)
{
    char *mapped = mmap(NULL, 2 * ARENA_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (mapped == MAP_FAILED)
        return NULL;
    /* Mappings are placed from the top down, so the upper choice lets consecutive arenas be adjacent. */
    size_t before = ARENA_BYTES - (uintptr_t)mapped % ARENA_BYTES;
    uintptr_t arena = (uintptr_t)(mapped + before) >> ARENA_SHIFT;
    if (arena >> 3 >= sizeof(ArenaSet)) {
        munmap(mapped, 2 * ARENA_BYTES);
        return NULL;
    }
    munmap(mapped, before);
    if (before < ARENA_BYTES)
        munmap(mapped + before + ARENA_BYTES, ARENA_BYTES - before);
    arenas[arena >> 3] |= (uint8_t)(1 << (arena & 7));
    return mapped + before;
}
