#include "buffer.h"

bool grow_array(void *array, uint32_t *capacity, size_t item_bytes)
{
    void *items;
    uint32_t new_capacity = *capacity ? *capacity * 2 : 4;
    memcpy(&items, array, sizeof items);
    if ((items = raw_realloc(items, new_capacity * item_bytes)) == NULL)
        return false;
    memcpy(array, &items, sizeof items);
    *capacity = new_capacity;
    return true;
}
