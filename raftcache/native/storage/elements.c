#include "elements.h"

#include "../base/bindings.h"
#include "meter.h"

/* -- argument and result conversion (false or NULL indicates a Python error) */

/* Convert the arguments ``(key[, value])``. The value defaults to empty. */
static bool as_element(PyObject *const *args, Py_ssize_t count, Element *element)
{
    element->value = (Span){(const uint8_t *)"", 0};
    return as_key(args[0], &element->key) && (count < 2 || as_key(args[1], &element->value));
}

/* Raises IndexError unless the rank is in [0, end). */
static bool as_rank(PyObject *object, size_t end, size_t *rank)
{
    Py_ssize_t number = PyNumber_AsSsize_t(object, NULL);
    *rank = (size_t)number;
    if (number >= 0 && *rank < end)
        return true;
    if (!PyErr_Occurred())
        PyErr_SetString(PyExc_IndexError, "rank out of range");
    return false;
}

/* Convert the arguments ``(start, stop)``, which may be missing or NULL, to a clamped range of ranks. */
static bool as_range(const Elements *self, PyObject *const *args, Py_ssize_t count, size_t *start, size_t *stop)
{
    *start = 0;
    *stop = SIZE_MAX;
    if ((count > 0 && args[0] != NULL && !as_rank(args[0], SIZE_MAX, start))
        || (count > 1 && args[1] != NULL && !as_rank(args[1], SIZE_MAX, stop)))
        return false;
    *stop = *stop < self->tree.count ? *stop : self->tree.count;
    *start = *start < *stop ? *start : *stop;
    return true;
}

static PyObject *as_bytes_or_none(Span span)
{
    return span.data == NULL ? Py_NewRef(Py_None) : as_bytes(span);
}

static PyObject *key_object(Element element)
{
    return as_bytes(element.key);
}

static PyObject *value_object(Element element)
{
    return as_bytes(element.value);
}

static PyObject *pair_object(Element element)
{
    PyObject *key = as_bytes(element.key), *value = as_bytes(element.value);
    PyObject *pair = key == NULL || value == NULL ? NULL : PyTuple_Pack(2, key, value);
    Py_XDECREF(key);
    Py_XDECREF(value);
    return pair;
}

bool splice_elements(Elements *self, size_t start, size_t stop, const Element *new)
{
    if (!splice_tree(&self->tree, start, stop, new))
        return out_of_memory();
    self->changed = true;
    if (self->origin == NULL)
        return true;
    /* Without a journal, all elements are logged, so running out of memory here is not an error. */
    size_t limit = self->tree.bytes + SPLICE_BYTES * self->tree.count;
    if (!record_splice(&self->journal, start, stop - start, new, limit)) {
        Py_CLEAR(self->origin);
        drop_journal(&self->journal);
    }
    return true;
}

/* Like ``splice_elements``, but return ``result``, whose reference is stolen. */
static PyObject *splice_and_return(Elements *self, size_t start, size_t stop, const Element *new, PyObject *result)
{
    if (result == NULL || (start == stop && new == NULL))
        return result;
    if (!splice_elements(self, start, stop, new))
        Py_CLEAR(result);
    return result;
}

/* -- methods */

static PyObject *elements_new(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    Py_ssize_t count = PyTuple_GET_SIZE(args) + (keywords == NULL ? 0 : PyDict_GET_SIZE(keywords));
    return check_arg_count(0, count) ? type->tp_alloc(type, 0) : NULL;
}

static void elements_dealloc(Elements *self)
{
    drop_tree(&self->tree);
    Py_XDECREF(self->origin);
    drop_journal(&self->journal);
    Py_TYPE(self)->tp_free((PyObject *)self);
}

static Py_ssize_t elements_length(Elements *self)
{
    return (Py_ssize_t)self->tree.count;
}

PyObject *elements_copy(Elements *self, PyObject *unused)
{
    Elements *copy = (Elements *)ElementsType.tp_alloc(&ElementsType, 0);
    if (copy != NULL) {
        copy->tree = share_tree(&self->tree);
        copy->origin = Py_XNewRef(self->origin);
        copy->journal = share_journal(&self->journal);
    }
    return (PyObject *)copy;
}

PyObject *elements_tracked(Elements *self, PyObject *origin)
{
    if (!PyBytes_CheckExact(origin))
        return PyErr_Format(PyExc_TypeError, "the origin must be bytes");
    Elements *copy = (Elements *)ElementsType.tp_alloc(&ElementsType, 0);
    if (copy != NULL) {
        copy->tree = share_tree(&self->tree);
        copy->origin = Py_NewRef(origin);
    }
    return (PyObject *)copy;
}

PyObject *elements_splices(Elements *self, PyObject *origin)
{
    int tracked = self->origin == NULL ? 0 : PyObject_RichCompareBool(self->origin, origin, Py_EQ);
    if (tracked < 0)
        return NULL;
    return tracked ? journal_bytes(&self->journal) : tree_as_splices(&self->tree);
}

PyObject *elements_patch(Elements *self, PyObject *const *args, Py_ssize_t count)
{
    Span data;
    size_t offset = 0, limit = SIZE_MAX;
    if (!check_arg_range(1, 3, count) || !as_key(args[0], &data) || (count > 1 && !as_rank(args[1], SIZE_MAX, &offset))
        || (count > 2 && !as_rank(args[2], SIZE_MAX, &limit)))
        return NULL;
    for (; offset < data.length && limit > 0; limit--) {
        Splice splice;
        if (!read_splice(data, &offset, &splice) || splice.start > self->tree.count)
            return PyErr_Format(PyExc_ValueError, "invalid splice");
        size_t start = (size_t)splice.start, rest = self->tree.count - start;
        size_t stop = start + (splice.removed < rest ? (size_t)splice.removed : rest);
        if ((splice.inserts || start < stop)
            && !splice_elements(self, start, stop, splice.inserts ? &splice.new : NULL))
            return NULL;
    }
    return PyLong_FromSize_t(offset);
}

static PyObject *elements_get(Elements *self, PyObject *object)
{
    Span key;
    size_t rank;
    if (!as_key(object, &key))
        return NULL;
    Span value = search_tree(&self->tree, key, &rank);
    return charge(1, key.length + value.length) ? as_bytes_or_none(value) : NULL;
}

static PyObject *elements_has(Elements *self, PyObject *object)
{
    Span key;
    size_t rank;
    if (!as_key(object, &key) || !charge(1, key.length))
        return NULL;
    return PyBool_FromLong(search_tree(&self->tree, key, &rank).data != NULL);
}

static PyObject *elements_rank(Elements *self, PyObject *object)
{
    Span key;
    size_t rank;
    if (!as_key(object, &key) || !charge(1, key.length))
        return NULL;
    search_tree(&self->tree, key, &rank);
    return PyLong_FromSize_t(rank);
}

/* Implements ``Elements.put`` if ``returns_old``, and otherwise ``Elements.assign``. */
static PyObject *store_element(Elements *self, PyObject *const *args, Py_ssize_t count, bool returns_old)
{
    Element new;
    size_t rank;
    if (!check_arg_range(1, 2, count) || !as_element(args, count, &new))
        return NULL;
    Span old = search_tree(&self->tree, new.key, &rank);
    if (!charge(1, element_bytes(&new) + (returns_old ? old.length : 0)))
        return NULL;
    PyObject *result = returns_old ? as_bytes_or_none(old) : PyBool_FromLong(old.data == NULL);
    if (old.data != NULL && same_spans(old, new.value))
        return result;
    return splice_and_return(self, rank, rank + (old.data != NULL), &new, result);
}

static PyObject *elements_put(Elements *self, PyObject *const *args, Py_ssize_t count)
{
    return store_element(self, args, count, true);
}

static PyObject *elements_assign(Elements *self, PyObject *const *args, Py_ssize_t count)
{
    return store_element(self, args, count, false);
}

/* Implements ``Elements.remove`` if ``returns_old``, and otherwise ``Elements.discard``. */
static PyObject *remove_element(Elements *self, PyObject *object, bool returns_old)
{
    Span key;
    size_t rank;
    if (!as_key(object, &key))
        return NULL;
    Span old = search_tree(&self->tree, key, &rank);
    if (!charge(1, key.length + (returns_old ? old.length : 0)))
        return NULL;
    PyObject *result = returns_old ? as_bytes_or_none(old) : PyBool_FromLong(old.data != NULL);
    return splice_and_return(self, rank, rank + (old.data != NULL), NULL, result);
}

static PyObject *elements_remove(Elements *self, PyObject *object)
{
    return remove_element(self, object, true);
}

static PyObject *elements_discard(Elements *self, PyObject *object)
{
    return remove_element(self, object, false);
}

static PyObject *elements_at(Elements *self, PyObject *object)
{
    size_t rank;
    if (!as_rank(object, self->tree.count, &rank))
        return NULL;
    Element element = element_at(&self->tree, rank);
    return charge(1, element_bytes(&element)) ? pair_object(element) : NULL;
}

static PyObject *elements_insert(Elements *self, PyObject *const *args, Py_ssize_t count)
{
    Element new;
    size_t rank;
    if (!check_arg_range(2, 3, count) || !as_rank(args[0], self->tree.count + 1, &rank)
        || !as_element(args + 1, count - 1, &new) || !charge(1, element_bytes(&new)))
        return NULL;
    return splice_and_return(self, rank, rank, &new, Py_NewRef(Py_None));
}

static PyObject *elements_replace(Elements *self, PyObject *const *args, Py_ssize_t count)
{
    Element new;
    size_t rank;
    if (!check_arg_range(2, 3, count) || !as_rank(args[0], self->tree.count, &rank)
        || !as_element(args + 1, count - 1, &new) || !charge(1, element_bytes(&new)))
        return NULL;
    Element old = element_at(&self->tree, rank);
    if (same_spans(old.key, new.key) && same_spans(old.value, new.value))
        Py_RETURN_NONE;
    return splice_and_return(self, rank, rank + 1, &new, Py_NewRef(Py_None));
}

/* Build an element from ``keys[index]`` and ``values[index]``. */
static bool as_element_of(PyObject *keys, PyObject *values, Py_ssize_t index, Element *element)
{
    return as_key(PyTuple_GET_ITEM(keys, index), &element->key)
        && as_key(PyTuple_GET_ITEM(values, index), &element->value);
}

static PyObject *elements_extend(Elements *self, PyObject *const *args, Py_ssize_t count)
{
    if (!check_arg_count(2, count))
        return NULL;
    PyObject *keys = PySequence_Tuple(args[0]), *values = keys == NULL ? NULL : PySequence_Tuple(args[1]);
    bool ok = values != NULL;
    if (ok && !(ok = PyTuple_GET_SIZE(keys) == PyTuple_GET_SIZE(values)))
        PyErr_SetString(PyExc_ValueError, "keys and values differ in length");
    Element new;
    uint64_t bytes = 0;
    for (Py_ssize_t i = 0; ok && i < PyTuple_GET_SIZE(keys); i++)
        if ((ok = as_element_of(keys, values, i, &new)))
            bytes += element_bytes(&new);
    ok = ok && charge((uint64_t)PyTuple_GET_SIZE(keys), bytes);
    for (Py_ssize_t i = 0; ok && i < PyTuple_GET_SIZE(keys); i++)
        ok = as_element_of(keys, values, i, &new) && splice_elements(self, self->tree.count, self->tree.count, &new);
    Py_XDECREF(keys);
    Py_XDECREF(values);
    return ok ? Py_NewRef(Py_None) : NULL;
}

static PyObject *elements_delete(Elements *self, PyObject *const *args, Py_ssize_t count)
{
    size_t start, stop;
    if (!check_arg_count(2, count) || !as_range(self, args, count, &start, &stop))
        return NULL;
    return splice_and_return(self, start, stop, NULL, Py_NewRef(Py_None));
}

typedef enum { OF_KEYS = 1, OF_VALUES = 2, OF_PAIRS = OF_KEYS | OF_VALUES } Selection;

/* Return the total size of the keys, the values or both in [start, stop). */
static size_t bytes_between(const Tree *tree, size_t start, size_t stop, Selection which)
{
    size_t bytes = 0;
    while (start < stop) {
        size_t i = start;
        const Leaf *leaf = leaf_containing(tree, &i);
        for (; i < leaf->node.count && start < stop; i++, start++) {
            Element element = element_in(leaf, i);
            bytes += (which & OF_KEYS ? element.key.length : 0) + (which & OF_VALUES ? element.value.length : 0);
        }
    }
    return bytes;
}

static PyObject *elements_size_between(Elements *self, PyObject *const *args, Py_ssize_t count)
{
    size_t start, stop;
    if (!check_arg_count(2, count) || !as_range(self, args, count, &start, &stop))
        return NULL;
    return PyLong_FromSize_t(bytes_between(&self->tree, start, stop, OF_PAIRS));
}

/* Return a list of the keys, values or pairs in a range of ranks. */
static PyObject *list_range(Elements *self, PyObject *const *args, Py_ssize_t count, Selection which)
{
    size_t start, stop;
    if (!check_arg_range(0, 2, count) || !as_range(self, args, count, &start, &stop))
        return NULL;
    if (running_meter != NULL && !charge(stop - start, bytes_between(&self->tree, start, stop, which)))
        return NULL;
    static PyObject *(*const CONVERTERS[])(Element) = {
        [OF_KEYS] = key_object, [OF_VALUES] = value_object, [OF_PAIRS] = pair_object};
    PyObject *list = PyList_New((Py_ssize_t)(stop - start));
    for (size_t rank = start; list != NULL && rank < stop;) {
        size_t i = rank;
        const Leaf *leaf = leaf_containing(&self->tree, &i);
        for (; list != NULL && i < leaf->node.count && rank < stop; i++, rank++) {
            PyObject *object = CONVERTERS[which](element_in(leaf, i));
            if (object == NULL)
                Py_CLEAR(list);
            else
                PyList_SET_ITEM(list, (Py_ssize_t)(rank - start), object);
        }
    }
    return list;
}

static PyObject *elements_items(Elements *self, PyObject *const *args, Py_ssize_t count)
{
    return list_range(self, args, count, OF_PAIRS);
}

static PyObject *elements_keys(Elements *self, PyObject *const *args, Py_ssize_t count)
{
    return list_range(self, args, count, OF_KEYS);
}

static PyObject *elements_values(Elements *self, PyObject *const *args, Py_ssize_t count)
{
    return list_range(self, args, count, OF_VALUES);
}

static PyObject *elements_find(Elements *self, PyObject *args, PyObject *keywords)
{
    static char *names[] = {"key", "start", "stop", "reverse", "skip", NULL};
    PyObject *object, *range[2] = {NULL, NULL};
    Span key;
    size_t start, stop;
    int reverse = 0;
    unsigned char skip = 0;
    if (!PyArg_ParseTupleAndKeywords(args, keywords, "O|OOpb", names, &object, &range[0], &range[1], &reverse, &skip)
        || !as_key(object, &key) || !as_range(self, range, 2, &start, &stop))
        return NULL;
    Py_ssize_t found = find_in_tree(&self->tree, key, start, stop, reverse, skip);
    size_t compared = stop - start;
    if (found >= 0)
        compared = reverse ? stop - (size_t)found : (size_t)found + 1 - start;
    Cost cost = cost_of_find(compared, key.length, self->tree.bytes);
    return charge(cost.steps, cost.bytes) ? PyLong_FromSsize_t(found) : NULL;
}

static PySequenceMethods elements_as_sequence = {.sq_length = (lenfunc)elements_length};

static PyMethodDef elements_methods[] = {
    {"copy", (PyCFunction)elements_copy, METH_NOARGS, NULL},
    {"tracked", (PyCFunction)elements_tracked, METH_O, NULL},
    {"splices", (PyCFunction)elements_splices, METH_O, NULL},
    {"patch", FAST(elements_patch), NULL},
    {"get", (PyCFunction)elements_get, METH_O, NULL},
    {"has", (PyCFunction)elements_has, METH_O, NULL},
    {"assign", FAST(elements_assign), NULL},
    {"discard", (PyCFunction)elements_discard, METH_O, NULL},
    {"size_between", FAST(elements_size_between), NULL},
    {"rank", (PyCFunction)elements_rank, METH_O, NULL},
    {"put", FAST(elements_put), NULL},
    {"remove", (PyCFunction)elements_remove, METH_O, NULL},
    {"at", (PyCFunction)elements_at, METH_O, NULL},
    {"insert", FAST(elements_insert), NULL},
    {"replace", FAST(elements_replace), NULL},
    {"extend", FAST(elements_extend), NULL},
    {"delete", FAST(elements_delete), NULL},
    {"items", FAST(elements_items), NULL},
    {"keys", FAST(elements_keys), NULL},
    {"values", FAST(elements_values), NULL},
    {"find", (PyCFunction)(void (*)(void))elements_find, METH_VARARGS | METH_KEYWORDS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef elements_members[] = {
    {"size", T_PYSSIZET, offsetof(Elements, tree.bytes), READONLY, NULL},
    {"origin", T_OBJECT, offsetof(Elements, origin), READONLY, NULL},
    {"changed", T_BOOL, offsetof(Elements, changed), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject ElementsType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.Elements",
    .tp_basicsize = sizeof(Elements),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_doc = "An ordered sequence of (key, value) pairs of bytes.",
    .tp_new = elements_new,
    .tp_dealloc = (destructor)elements_dealloc,
    .tp_methods = elements_methods,
    .tp_members = elements_members,
    .tp_as_sequence = &elements_as_sequence,
};
