/* Encoding of the database number in a key prefix. See ``cache.databases``. */

#pragma once

#include "../base/common.h"

#define DATABASES 16
/* Length of the key prefix for databases 1 to 15. */
#define DATABASE_PREFIX 5

static inline int database_of(const uint8_t *key, size_t length)
{
    if (length < DATABASE_PREFIX || key[0] != 0 || key[1] != 'd' || key[2] != 'b' || key[4] != ':')
        return 0;
    if (key[3] >= '1' && key[3] <= '9')
        return key[3] - '0';
    return key[3] >= 'a' && key[3] <= 'f' ? key[3] - 'a' + 10 : 0;
}

static inline void put_database(uint8_t *out, int database)
{
    assert(database > 0 && database < DATABASES);
    const uint8_t prefix[DATABASE_PREFIX] = {0, 'd', 'b', (uint8_t)"0123456789abcdef"[database], ':'};
    memcpy(out, prefix, DATABASE_PREFIX);
}
