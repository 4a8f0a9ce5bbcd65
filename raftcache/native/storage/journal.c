#include "journal.h"

#include "meter.h"

/* The removal count that makes a splice empty the container. */
#define ALL_ELEMENTS ((uint64_t)1 << 32)

/* Maximum size of a splice's header, which consists of up to four LEB128 numbers. */
#define MAX_SPLICE_HEADER 40
#define COPY_STEP_BYTES ((size_t)256 * 1024)

void drop_journal(Journal *journal)
{
    Segment *segment = journal->last;
    while (segment != NULL && --segment->references == 0) {
        Segment *before = segment->before.last;
        free_buffer(&segment->data);
        raw_free(segment);
        segment = before;
    }
    *journal = (Journal){0};
}

/* -- encoding */

static inline size_t write_leb128(uint8_t *out, uint64_t number)
{
    size_t length = 0;
    for (; number > 127; number >>= 7)
        out[length++] = (uint8_t)(number | 128);
    out[length++] = (uint8_t)number;
    return length;
}

/* Write the header of a splice to ``out``, and return its size. */
static size_t write_splice_header(uint8_t *out, uint64_t start, uint64_t removed, const Element *new)
{
    size_t length = write_leb128(out, start);
    length += write_leb128(out + length, removed);
    length += write_leb128(out + length, new == NULL ? 0 : new->key.length + 1);
    return new == NULL ? length : length + write_leb128(out + length, new->value.length);
}

/* Append an encoded change (a splice) to ``out``. Returns false, and appends nothing, if out of memory. */
static bool put_splice(Buffer *out, uint64_t start, uint64_t removed, const Element *new)
{
    uint8_t *end = (uint8_t *)buffer_reserve(out, MAX_SPLICE_HEADER + element_bytes(new));
    if (end == NULL)
        return false;
    out->used += write_splice_header(end, start, removed, new);
    return new == NULL
        || (put_bytes(out, new->key.data, new->key.length) && put_bytes(out, new->value.data, new->value.length));
}

bool record_splice(Journal *journal, size_t start, size_t removed, const Element *new, size_t limit)
{
    uint8_t header[MAX_SPLICE_HEADER];
    size_t bytes = write_splice_header(header, start, removed, new) + element_bytes(new);
    if (journal->bytes + bytes > limit)
        return false;
    Segment *last = journal->last;
    if (last == NULL || last->before.bytes + last->data.used != journal->bytes) {
        if ((last = raw_malloc(sizeof *last)) == NULL)
            return false;
        *last = (Segment){.references = 1, .before = *journal};
        journal->last = last;
    }
    if (!put_splice(&last->data, start, removed, new))
        return false;
    journal->bytes += bytes;
    return true;
}

PyObject *journal_bytes(const Journal *journal)
{
    PyObject *all = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)journal->bytes);
    for (; all != NULL && journal->last != NULL; journal = &journal->last->before) {
        size_t start = journal->last->before.bytes, step;
        for (size_t offset = start; all != NULL && offset < journal->bytes; offset += step) {
            step = Py_MIN(journal->bytes - offset, COPY_STEP_BYTES);
            memcpy(PyBytes_AS_STRING(all) + offset, journal->last->data.bytes + (offset - start), step);
            if (!charge(0, step))
                Py_CLEAR(all);
        }
    }
    return all;
}

PyObject *tree_as_splices(const Tree *tree)
{
    /* Write into the result directly, because copying 50 MB takes 30 ms. Unused pages are never touched. */
    PyObject *all = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(tree->bytes + (tree->count + 1) * MAX_SPLICE_HEADER));
    if (all == NULL)
        return NULL;
    uint8_t *begin = (uint8_t *)PyBytes_AS_STRING(all), *out = begin;
    out += write_splice_header(out, 0, ALL_ELEMENTS, NULL);
    for (size_t rank = 0; rank < tree->count;) {
        size_t i = rank;
        const Leaf *leaf = leaf_containing(tree, &i);
        const uint8_t *start = out;
        for (; i < leaf->node.count; i++, rank++) {
            Element element = element_in(leaf, i);
            out += write_splice_header(out, rank, 0, &element);
            out = (uint8_t *)memcpy(out, element.key.data, element.key.length) + element.key.length;
            out = (uint8_t *)memcpy(out, element.value.data, element.value.length) + element.value.length;
        }
        if (!charge(0, (uint64_t)(out - start))) {
            Py_DECREF(all);
            return NULL;
        }
    }
    return _PyBytes_Resize(&all, out - begin) < 0 ? NULL : all;
}

/* -- decoding (false indicates malformed input) */

static bool read_leb128(Span data, size_t *offset, uint64_t *number)
{
    *number = 0;
    for (unsigned shift = 0; shift < 35 && *offset < data.length; shift += 7) {
        uint8_t byte = data.data[(*offset)++];
        *number |= (uint64_t)(byte & 127) << shift;
        if (byte < 128)
            return true;
    }
    return false;
}

bool read_splice(Span data, size_t *offset, Splice *splice)
{
    uint64_t key_bytes, value_bytes;
    if (!read_leb128(data, offset, &splice->start) || !read_leb128(data, offset, &splice->removed)
        || !read_leb128(data, offset, &key_bytes))
        return false;
    if (!(splice->inserts = key_bytes-- > 0))
        return true;
    if (!read_leb128(data, offset, &value_bytes) || splice->removed > 1
        || key_bytes + value_bytes > data.length - *offset)
        return false;
    splice->new.key = (Span){data.data + *offset, (size_t)key_bytes};
    splice->new.value = (Span){data.data + *offset + key_bytes, (size_t)value_bytes};
    *offset += (size_t)(key_bytes + value_bytes);
    return true;
}
