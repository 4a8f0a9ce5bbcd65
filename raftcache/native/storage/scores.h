/* The members of sorted sets. ``cache/types/sorted_sets.py`` describes their parts, and ``collections.h`` the
 * conventions for errors.
 *
 * Every replica runs ``ScoreMap.put`` for a ``Restore``, and ``ScoreMap.is_small`` for a logged ``Get``, so the work
 * that they charge is replicated state. */

#pragma once

#include "members.h"

#define SCORE_BYTES 8

/* Return the score at the start of a key of ``order``, or in a value of ``scores``. */
double unpack_score(Span packed);

/* Return the number of members with a score below ``score``, or also equal to it. */
size_t count_below(const Parts *parts, double score, bool or_equal);

/* Return whether Redis would use the listpack encoding. */
bool is_small_sorted_set(const Parts *parts);

/* Where ``find_score`` found a member or would insert it. It is valid until the sorted set changes. */
typedef struct {
    Span member;
    bool exists;
    double score;
    /* The rank in ``scores``, or in ``order`` if there is no index. ``hash`` is set only if there is one. */
    size_t rank;
    uint64_t hash;
} Scored;

bool find_score(Parts *parts, Span member, Scored *found);

/* Add the member of ``found``, or update its score. */
bool put_score(Parts *parts, Scored *found, double score);

/* Returns the number removed. */
int remove_scored(Parts *parts, Span member);

/* Remove the members with ranks in [start, stop). */
bool remove_ranks(Parts *parts, size_t start, size_t stop);

/* ``pack_score(score)`` and ``unpack_score(packed)``. */
PyObject *pack_score_function(PyObject *module, PyObject *score);
PyObject *unpack_score_function(PyObject *module, PyObject *packed);

extern PyTypeObject ScoreMapType;
