/* Arenas: aligned mappings from which the allocators take their memory. They are never unmapped. */

#pragma once

#include "common.h"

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

/* Map an arena, and add it to ``arenas``. Returns NULL if out of memory. */
char *map_arena(ArenaSet arenas);
