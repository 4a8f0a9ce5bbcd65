#include "arenas.h"

#include <sys/mman.h>

char *map_arena(ArenaSet arenas)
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
