/* The members of hashes and sets. ``cache/types/member_map.py`` and ``sets.py`` describe their parts, and
 * ``collections.h`` the conventions for errors.
 *
 * Every replica runs ``put_member`` for a ``Restore``, so the work that it charges is replicated state. */

#pragma once

#include "collections.h"

#define HASH_BYTES 6
#define SIGN_BIT ((uint64_t)1 << 63)

/* Set ``key`` to the member's ``scan_key``, like ``prefixed_key``. */
bool hashed_key(Parts *parts, Span member, Span *key);

/* Set ``value`` to that of a hash field, to ``NO_BYTES`` for a member of a set, or to ``ABSENT``. */
bool find_member(Parts *parts, Span member, Span *value);

/* Add a member or update its value, which a set ignores. Returns the number added. */
int put_member(Parts *parts, Span member, Span value);

/* Returns the number removed. */
int remove_member(Parts *parts, Span member);

extern PyTypeObject MemberMapType;
