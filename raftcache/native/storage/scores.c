#include "scores.h"

#include "../base/bindings.h"
#include "../base/hashing.h"
#include "../base/msgpack.h"
#include "../base/tunables.h"
#include "meter.h"

/* Return a number that sorts like ``score``. -0 is encoded as 0. */
static inline uint64_t score_bits(double score)
{
    uint64_t bits;
    memcpy(&bits, &score, sizeof bits);
    return score < 0 ? ~bits : bits | SIGN_BIT;
}

static inline Span pack_bits(uint64_t bits, uint8_t packed[SCORE_BYTES])
{
    write_big_endian((char *)packed, bits, SCORE_BYTES);
    return (Span){packed, SCORE_BYTES};
}

double unpack_score(Span packed)
{
    uint64_t bits = prefix_of(packed);
    double score;
    bits = bits & SIGN_BIT ? bits ^ SIGN_BIT : ~bits;
    memcpy(&score, &bits, sizeof score);
    return score;
}

size_t count_below(const Parts *parts, double score, bool or_equal)
{
    uint8_t packed[SCORE_BYTES];
    size_t rank;
    search_tree(parts->trees[ORDER_PART], pack_bits(score_bits(score) + or_equal, packed), &rank);
    return rank;
}

bool is_small_sorted_set(const Parts *parts)
{
    const Tree *order = parts->trees[ORDER_PART];
    bool is_small = order->count <= knobs.max_unindexed_members;
    for (size_t rank = 0; is_small && rank < order->count; rank++)
        is_small = element_at(order, rank).key.length <= SCORE_BYTES + knobs.small_bytes;
    return is_small;
}

static inline bool has_index(const Parts *parts)
{
    return parts->trees[SCORES_PART]->count > 0;
}

/* Add all members to ``scores``, which must be empty. */
static bool build_index(Parts *parts)
{
    const Tree *order = parts->trees[ORDER_PART];
    for (size_t rank = 0; rank < order->count; rank++) {
        Span scored = element_at(order, rank).key, score = {scored.data, Py_MIN(scored.length, SCORE_BYTES)}, key;
        if (!charge(1, scored.length) || !hashed_key(parts, without_prefix(scored, SCORE_BYTES), &key)
            || put_key(parts->trees[SCORES_PART], key, score) == FAILED)
            return false;
    }
    return true;
}

static bool find_in_index(Parts *parts, Scored *found)
{
    Span key;
    found->hash = blake_hash(found->member.data, found->member.length);
    if (!prefixed_key(parts, &found->hash, HASH_BYTES, found->member, &key))
        return false;
    Span packed = search_tree(parts->trees[SCORES_PART], key, &found->rank);
    found->exists = packed.data != NULL;
    found->score = found->exists ? unpack_score(packed) : 0;
    return true;
}

/* Like ``find_score``, but the caller must charge for a search of the index. */
static bool locate(Parts *parts, Span member, Scored *found)
{
    const Tree *order = parts->trees[ORDER_PART];
    Py_ssize_t rank;
    *found = (Scored){.member = member};
    if (has_index(parts))
        return find_in_index(parts, found);
    if (!find_key(order, member, SCORE_BYTES, &rank))
        return false;
    if ((found->exists = rank >= 0)) {
        found->rank = (size_t)rank;
        found->score = unpack_score(element_at(order, found->rank).key);
    }
    return true;
}

/* Return the size of the member's element in ``scores``, or of its key if there is none. */
static inline size_t indexed_bytes(const Scored *found)
{
    return HASH_BYTES + found->member.length + (found->exists ? SCORE_BYTES : 0);
}

bool find_score(Parts *parts, Span member, Scored *found)
{
    return locate(parts, member, found) && (!has_index(parts) || charge(1, indexed_bytes(found)));
}

/* Remove an existing member from ``order`` only. */
static bool remove_from_order(Parts *parts, const Scored *found)
{
    Tree *order = parts->trees[ORDER_PART];
    uint8_t packed[SCORE_BYTES];
    Span key;
    if (!has_index(parts))
        return splice_part(order, found->rank, found->rank + 1, NULL);
    pack_bits(score_bits(found->score), packed);
    return prefixed_key(parts, packed, SCORE_BYTES, found->member, &key) && remove_key(order, key) != FAILED;
}

bool put_score(Parts *parts, Scored *found, double score)
{
    Tree *order = parts->trees[ORDER_PART];
    bool is_indexed = has_index(parts);
    if (!is_indexed && !found->exists
        && (order->count >= knobs.max_unindexed_members || found->member.length > knobs.small_bytes)) {
        if (!build_index(parts) || !find_in_index(parts, found))
            return false;
        is_indexed = true;
    }
    if ((is_indexed || found->exists)
        && !charge(1, SCORE_BYTES + (is_indexed ? indexed_bytes(found) : found->member.length)))
        return false;
    if (found->exists && found->score == score)
        return true;
    if (found->exists && !remove_from_order(parts, found))
        return false;
    uint8_t packed[SCORE_BYTES];
    Element indexed = {.value = pack_bits(score_bits(score), packed)};
    if (is_indexed
        && !(prefixed_key(parts, &found->hash, HASH_BYTES, found->member, &indexed.key)
             && splice_part(parts->trees[SCORES_PART], found->rank, found->rank + found->exists, &indexed)))
        return false;
    Span key;
    return prefixed_key(parts, packed, SCORE_BYTES, found->member, &key) && put_key(order, key, NO_BYTES) != FAILED;
}

int remove_scored(Parts *parts, Span member)
{
    Scored found;
    if (!find_score(parts, member, &found))
        return FAILED;
    if (!found.exists)
        return 0;
    bool ok = remove_from_order(parts, &found)
        && (!has_index(parts) || splice_part(parts->trees[SCORES_PART], found.rank, found.rank + 1, NULL));
    return ok ? 1 : FAILED;
}

bool remove_ranks(Parts *parts, size_t start, size_t stop)
{
    Tree *order = parts->trees[ORDER_PART], *scores = parts->trees[SCORES_PART];
    if (has_index(parts) && 2 * (stop - start) > order->count) /* rebuilding the index is cheaper */
        return splice_part(order, start, stop, NULL) && splice_part(scores, 0, scores->count, NULL)
            && build_index(parts);
    for (size_t rank = start; rank < stop && has_index(parts); rank++) {
        Span key, member = without_prefix(element_at(order, rank).key, SCORE_BYTES);
        if (!hashed_key(parts, member, &key) || remove_key(scores, key) == FAILED)
            return false;
    }
    return splice_part(order, start, stop, NULL);
}

/* -- the type ``ScoreMap`` */

static inline bool as_score(PyObject *object, double *score)
{
    *score = PyFloat_AsDouble(object);
    return !PyErr_Occurred();
}

PyObject *pack_score_function(PyObject *module, PyObject *object)
{
    uint8_t packed[SCORE_BYTES];
    double score;
    return as_score(object, &score) ? as_bytes(pack_bits(score_bits(score), packed)) : NULL;
}

PyObject *unpack_score_function(PyObject *module, PyObject *object)
{
    Span packed;
    return as_key(object, &packed) ? PyFloat_FromDouble(unpack_score(packed)) : NULL;
}

static PyObject *score_map_score(PyObject *self, PyObject *object)
{
    Parts parts;
    Scored found;
    Span member;
    open_parts(&parts, self);
    bool ok = as_key(object, &member) && find_score(&parts, member, &found);
    free_buffer(&parts.scratch);
    if (!ok)
        return NULL;
    return found.exists ? PyFloat_FromDouble(found.score) : Py_NewRef(Py_None);
}

static PyObject *score_map_put(PyObject *self, PyObject *const *args, Py_ssize_t count)
{
    Parts parts;
    Scored found;
    Span member;
    double score;
    open_parts(&parts, self);
    bool ok = check_arg_count(2, count) && as_key(args[0], &member) && as_score(args[1], &score)
        && locate(&parts, member, &found) && put_score(&parts, &found, score);
    free_buffer(&parts.scratch);
    return ok ? Py_NewRef(Py_None) : NULL;
}

static PyObject *score_map_delete(PyObject *self, PyObject *args)
{
    Parts parts;
    Py_ssize_t start, stop;
    if (!PyArg_ParseTuple(args, "nn", &start, &stop))
        return NULL;
    open_parts(&parts, self);
    if (start < 0 || start > stop || (size_t)stop > count_members(&parts))
        return PyErr_Format(PyExc_IndexError, "rank out of range");
    bool ok = remove_ranks(&parts, (size_t)start, (size_t)stop);
    free_buffer(&parts.scratch);
    return ok ? Py_NewRef(Py_None) : NULL;
}

static PyObject *score_map_count_below(PyObject *self, PyObject *object)
{
    Parts parts;
    double score;
    open_parts(&parts, self);
    if (!as_score(object, &score) || !charge(1, SCORE_BYTES))
        return NULL;
    return PyLong_FromSize_t(count_below(&parts, score, false));
}

static PyObject *score_map_is_small(PyObject *self, void *unused)
{
    Parts parts;
    open_parts(&parts, self);
    const Tree *order = parts.trees[ORDER_PART];
    if (order->count > knobs.max_unindexed_members || order->bytes > (SCORE_BYTES + knobs.small_bytes) * order->count)
        Py_RETURN_FALSE;
    return charge(order->count, order->bytes) ? PyBool_FromLong(is_small_sorted_set(&parts)) : NULL;
}

static PyMethodDef score_map_methods[] = {
    {"score", score_map_score, METH_O, NULL},
    {"put", FAST(score_map_put), NULL},
    {"delete", score_map_delete, METH_VARARGS, NULL},
    {"count_below", score_map_count_below, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

static PyGetSetDef score_map_properties[] = {
    {"is_small", score_map_is_small, NULL, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

PyTypeObject ScoreMapType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.ScoreMap",
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE,
    .tp_doc = "The members of a sorted set.",
    .tp_base = &CollectionBaseType,
    .tp_methods = score_map_methods,
    .tp_getset = score_map_properties,
};
