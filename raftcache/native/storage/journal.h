/* The journal in which an ``Elements`` container records its changes for replication. Each change is a "splice", which
 * removes elements at a rank and may insert one.
 *
 * A splice is a sequence of LEB128 numbers: a rank, the number of elements to remove there, and 0 if nothing is
 * inserted. Otherwise, the third number is the length of the new key plus 1, followed by the length of the value, the
 * key and the value.
 *
 * Copies of a container share the journal, which is a chain of segments. A copy whose changes end at the end of a
 * segment appends to it in place. Any other copy, such as one that a rollback has restored, starts a new segment. */

#pragma once

#include "../base/buffer.h"
#include "btree.h"

/* Approximate encoded size of a splice, excluding its key and value. */
#define SPLICE_BYTES 6

typedef struct {
    /* The last segment, or NULL if the journal is empty. */
    struct Segment *last;
    /* Total size of the splices. The last segment may contain further ones, which belong to another copy. */
    size_t bytes;
} Journal;

typedef struct Segment {
    size_t references;
    Journal before;
    Buffer data;
} Segment;

typedef struct {
    uint64_t start, removed;
    bool inserts;
    Element new;
} Splice;

static inline Journal share_journal(const Journal *journal)
{
    if (journal->last != NULL)
        journal->last->references++;
    return *journal;
}

/* Release the reference that ``journal`` holds, and make it empty. */
void drop_journal(Journal *journal);

/* Add a splice to a journal. Returns false if it would exceed ``limit`` bytes, or if out of memory. */
bool record_splice(Journal *journal, size_t start, size_t removed, const Element *new, size_t limit);

/* Return the encoded changes in a journal as ``bytes``, or NULL on a Python error. */
PyObject *journal_bytes(const Journal *journal);

/* Encode all elements of ``tree`` as splices that first empty the target container. Returns NULL on a Python error. */
PyObject *tree_as_splices(const Tree *tree);

/* Decode the change (splice) at ``offset``, and advance ``offset`` past it. Returns false if it is malformed. */
bool read_splice(Span data, size_t *offset, Splice *splice);
