#include "members.h"

#include "../base/bindings.h"
#include "../base/decimal.h"
#include "../base/hashing.h"
#include "../base/msgpack.h"
#include "../base/tunables.h"
#include "meter.h"

#define NUMBER_BYTES 8

bool hashed_key(Parts *parts, Span member, Span *key)
{
    uint64_t hash = blake_hash(member.data, member.length);
    return prefixed_key(parts, &hash, HASH_BYTES, member, key);
}

/* -- ``small`` and ``large`` */

/* Set ``value`` and ``rank`` to those of a member in the small part, or to ``ABSENT`` and the end. */
static bool search_small(const Parts *parts, Span member, Span *value, size_t *rank)
{
    const Tree *small = parts->trees[SMALL_PART];
    Py_ssize_t found;
    if (!find_key(small, member, 0, &found))
        return false;
    *rank = found < 0 ? small->count : (size_t)found;
    *value = found < 0 ? ABSENT : element_at(small, *rank).value;
    return true;
}

static int put_large(Parts *parts, Span member, Span value)
{
    Span key;
    return hashed_key(parts, member, &key) ? put_key(parts->trees[LARGE_PART], key, value) : FAILED;
}

static int put_string(Parts *parts, Span member, Span value)
{
    Tree *small = parts->trees[SMALL_PART];
    if (parts->trees[LARGE_PART]->count == 0 && member.length <= knobs.small_bytes
        && value.length <= knobs.small_bytes) {
        size_t rank, max_small = parts->type == SET_TYPE ? knobs.max_small_members : knobs.max_small_fields;
        Span old;
        if (!search_small(parts, member, &old, &rank))
            return FAILED;
        if (rank < max_small || old.data != NULL)
            return put_at(small, rank, old, (Element){member, value});
    }
    if (!charge(small->count, small->bytes))
        return FAILED;
    for (size_t rank = 0; rank < small->count; rank++) {
        Element moved = element_at(small, rank);
        if (put_large(parts, moved.key, moved.value) == FAILED)
            return FAILED;
    }
    return splice_part(small, 0, small->count, NULL) ? put_large(parts, member, value) : FAILED;
}

/* -- ``numbers`` */

static inline bool has_numbers(const Parts *parts)
{
    return parts->type == SET_TYPE && parts->trees[NUMBERS_PART]->count > 0;
}

/* Encode a member as a key of ``Set.numbers``. Returns false if it is not an integer. */
static bool number_key(Span member, uint8_t key[NUMBER_BYTES])
{
    int64_t number;
    if (!parse_int64(member, &number))
        return false;
    write_big_endian((char *)key, (uint64_t)number ^ SIGN_BIT, NUMBER_BYTES);
    return true;
}

/* Return the integer at ``rank`` as a decimal. */
static Span decimal_at(const Tree *numbers, size_t rank, char text[24])
{
    long long number = (long long)(prefix_of(element_at(numbers, rank).key) ^ SIGN_BIT);
    return (Span){(uint8_t *)text, (size_t)sprintf(text, "%lld", number)};
}

/* Move the integers to the small or the large part, which are both empty. */
static bool convert_numbers(Parts *parts)
{
    Tree *numbers = parts->trees[NUMBERS_PART], *small = parts->trees[SMALL_PART];
    char text[24];
    bool is_small = numbers->count <= knobs.max_small_members, ok = charge(numbers->count, numbers->bytes);
    for (size_t rank = 0; is_small && rank < numbers->count; rank++)
        is_small = decimal_at(numbers, rank, text).length <= knobs.small_bytes;
    for (size_t rank = 0; ok && rank < numbers->count; rank++) {
        Element moved = {decimal_at(numbers, rank, text), NO_BYTES};
        ok = (is_small ? put_at(small, rank, ABSENT, moved) : put_large(parts, moved.key, NO_BYTES)) != FAILED;
    }
    return ok && splice_part(numbers, 0, numbers->count, NULL);
}

static int add_to_set(Parts *parts, Span member)
{
    Tree *numbers = parts->trees[NUMBERS_PART];
    uint8_t packed[NUMBER_BYTES];
    Span key = {packed, NUMBER_BYTES};
    size_t rank;
    if (count_members(parts) == numbers->count && number_key(member, packed)) {
        bool is_full = numbers->count >= knobs.max_intset_members;
        if (is_full && !charge(1, NUMBER_BYTES))
            return FAILED;
        if (!is_full || search_tree(numbers, key, &rank).data != NULL)
            return put_key(numbers, key, NO_BYTES);
    }
    return numbers->count == 0 || convert_numbers(parts) ? put_string(parts, member, NO_BYTES) : FAILED;
}

/* -- any encoding */

bool find_member(Parts *parts, Span member, Span *value)
{
    uint8_t packed[NUMBER_BYTES];
    Span key = {packed, NUMBER_BYTES};
    size_t rank;
    if (has_numbers(parts)) {
        *value = number_key(member, packed) ? search_tree(parts->trees[NUMBERS_PART], key, &rank) : ABSENT;
        return charge(1, NUMBER_BYTES);
    }
    if (parts->trees[LARGE_PART]->count == 0)
        return search_small(parts, member, value, &rank);
    if (!charge(1, member.length) || !hashed_key(parts, member, &key))
        return false;
    *value = search_tree(parts->trees[LARGE_PART], key, &rank);
    return true;
}

int put_member(Parts *parts, Span member, Span value)
{
    return parts->type == SET_TYPE ? add_to_set(parts, member) : put_string(parts, member, value);
}

int remove_member(Parts *parts, Span member)
{
    uint8_t packed[NUMBER_BYTES];
    Span key = {packed, NUMBER_BYTES}, value;
    size_t rank;
    if (has_numbers(parts)) {
        if (number_key(member, packed))
            return remove_key(parts->trees[NUMBERS_PART], key);
        return charge(1, 0) ? 0 : FAILED;
    }
    if (parts->trees[LARGE_PART]->count > 0)
        return hashed_key(parts, member, &key) ? remove_key(parts->trees[LARGE_PART], key) : FAILED;
    if (!search_small(parts, member, &value, &rank))
        return FAILED;
    if (value.data == NULL)
        return 0;
    return splice_part(parts->trees[SMALL_PART], rank, rank + 1, NULL) ? 1 : FAILED;
}

/* -- the type ``MemberMap`` */

static bool look_up(PyObject *self, PyObject *object, Span *value)
{
    Parts parts;
    Span member;
    open_parts(&parts, self);
    bool ok = as_key(object, &member) && find_member(&parts, member, value);
    free_buffer(&parts.scratch);
    return ok;
}

static PyObject *member_map_get(PyObject *self, PyObject *member)
{
    Span value;
    if (!look_up(self, member, &value) || !charge(0, value.length))
        return NULL;
    return value.data == NULL ? Py_NewRef(Py_None) : as_bytes(value);
}

static PyObject *member_map_has(PyObject *self, PyObject *member)
{
    Span value;
    return look_up(self, member, &value) ? PyBool_FromLong(value.data != NULL) : NULL;
}

static PyObject *member_map_put(PyObject *self, PyObject *const *args, Py_ssize_t count)
{
    Parts parts;
    Span member, value = NO_BYTES;
    if (!check_arg_range(1, 2, count) || !as_key(args[0], &member) || (count > 1 && !as_key(args[1], &value)))
        return NULL;
    open_parts(&parts, self);
    int added = put_member(&parts, member, value);
    free_buffer(&parts.scratch);
    return added == FAILED ? NULL : PyBool_FromLong(added);
}

static PyObject *member_map_discard(PyObject *self, PyObject *object)
{
    Parts parts;
    Span member;
    open_parts(&parts, self);
    int removed = as_key(object, &member) ? remove_member(&parts, member) : FAILED;
    free_buffer(&parts.scratch);
    return removed == FAILED ? NULL : PyBool_FromLong(removed);
}

static PyMethodDef member_map_methods[] = {
    {"get", member_map_get, METH_O, NULL},
    {"has", member_map_has, METH_O, NULL},
    {"put", FAST(member_map_put), NULL},
    {"discard", member_map_discard, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

PyTypeObject MemberMapType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.MemberMap",
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE,
    .tp_doc = "The members of a hash or set.",
    .tp_base = &CollectionBaseType,
    .tp_methods = member_map_methods,
};
