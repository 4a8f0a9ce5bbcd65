#include "collections.h"

#include "../base/bindings.h"
#include "meter.h"

CollectionType collection_types[TYPE_COUNT];

/* Memory overheads in bytes, of an element beyond its key and value and of a nonempty part. They are replicated state:
 * with different sizes, replicas would evict different entries. */
#define ELEMENT_BYTES 4
#define PART_BYTES 4
/* Leaves are exactly sized, and hold 256 to 1,024 bytes or one larger element. A part above ``LEAF_PART_BYTES`` is
 * charged one leaf per that size, but at most one per element. ``LEAF_BYTES`` covers a leaf's header, its share of a
 * branch, and that of the allocator. */
#define LEAF_PART_BYTES 512
#define LEAF_BYTES 64

PyObject *copy_parts(const CollectionType *kind, PyObject *old, PyObject *origin)
{
    Collection *copy = (Collection *)kind->type->tp_alloc(kind->type, 0);
    if (copy != NULL)
        copy->kind = kind;
    for (size_t i = 0; copy != NULL && i < kind->slots; i++) {
        PyObject *part;
        if (old == NULL)
            part = ElementsType.tp_alloc(&ElementsType, 0);
        else if (origin == NULL)
            part = elements_copy(part_of(old, kind, i), NULL);
        else
            part = elements_tracked(part_of(old, kind, i), origin);
        if ((copy->parts[i] = (Elements *)part) == NULL)
            Py_CLEAR(copy);
    }
    return (PyObject *)copy;
}

void open_parts(Parts *parts, PyObject *collection)
{
    const Collection *self = (Collection *)collection;
    parts->type = (TypeNumber)(self->kind - collection_types);
    parts->scratch = (Buffer){0};
    for (size_t i = 0; i < self->kind->slots; i++)
        parts->trees[i] = &self->parts[i]->tree;
}

size_t count_members(const Parts *parts)
{
    Tree *const *trees = parts->trees;
    switch (parts->type) {
    case HASH_TYPE:
        return trees[SMALL_PART]->count + trees[LARGE_PART]->count;
    case SET_TYPE:
        return trees[SMALL_PART]->count + trees[LARGE_PART]->count + trees[NUMBERS_PART]->count;
    case STREAM_TYPE:
        return trees[ENTRIES_PART]->count;
    default:
        return trees[0]->count;
    }
}

bool has_members(PyObject *collection, const CollectionType *kind)
{
    Parts parts;
    open_parts(&parts, collection);
    return (parts.type == STREAM_TYPE ? parts.trees[HEADER_PART]->count : count_members(&parts)) > 0;
}

size_t size_of_collection(PyObject *collection, const CollectionType *kind)
{
    size_t size = 0;
    for (size_t i = 0; i < kind->slots; i++) {
        const Tree *tree = &part_of(collection, kind, i)->tree;
        size_t stored = tree->bytes + ELEMENT_BYTES * tree->count;
        size += tree->count > 0 ? PART_BYTES + stored : 0;
        if (stored > LEAF_PART_BYTES)
            size += Py_MIN(LEAF_BYTES * stored / LEAF_PART_BYTES, LEAF_BYTES * tree->count);
    }
    return size;
}

bool has_changed(PyObject *collection, const CollectionType *kind)
{
    for (size_t i = 0; i < kind->slots; i++)
        if (part_of(collection, kind, i)->changed)
            return true;
    return false;
}

/* -- operations on the trees */

bool prefixed_key(Parts *parts, const void *head, size_t length, Span member, Span *key)
{
    Buffer *scratch = &parts->scratch;
    scratch->used = 0;
    if (!put_bytes(scratch, head, length) || !put_bytes(scratch, member.data, member.length))
        return out_of_memory();
    *key = span_of(scratch);
    return true;
}

bool splice_part(Tree *part, size_t start, size_t stop, const Element *new)
{
    Elements *owner = (Elements *)((char *)part - offsetof(Elements, tree));
    return (start == stop && new == NULL) || splice_elements(owner, start, stop, new);
}

int put_at(Tree *part, size_t rank, Span old, Element new)
{
    if (!charge(1, element_bytes(&new)))
        return FAILED;
    if (old.data != NULL && same_spans(old, new.value))
        return 0;
    return splice_part(part, rank, rank + (old.data != NULL), &new) ? old.data == NULL : FAILED;
}

int put_key(Tree *part, Span key, Span value)
{
    size_t rank;
    Span old = search_tree(part, key, &rank);
    return put_at(part, rank, old, (Element){key, value});
}

int remove_key(Tree *part, Span key)
{
    size_t rank;
    if (!charge(1, key.length))
        return FAILED;
    if (search_tree(part, key, &rank).data == NULL)
        return 0;
    return splice_part(part, rank, rank + 1, NULL) ? 1 : FAILED;
}

bool find_key(const Tree *part, Span key, size_t skip, Py_ssize_t *rank)
{
    *rank = find_in_tree(part, key, 0, part->count, false, skip);
    Cost cost = cost_of_find(*rank < 0 ? part->count : (size_t)*rank + 1, key.length, part->bytes);
    return charge(cost.steps, cost.bytes);
}

/* -- the type ``Collection`` */

static PyObject *collection_new(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    for (int number = HASH_TYPE; number < TYPE_COUNT; number++)
        if (collection_types[number].type == type)
            return copy_parts(&collection_types[number], NULL, NULL);
    return PyErr_Format(PyExc_TypeError, "%N is not a declared collection type", type);
}

static void collection_dealloc(Collection *self)
{
    for (size_t i = 0; i < self->kind->slots; i++)
        Py_XDECREF(self->parts[i]);
    Py_TYPE(self)->tp_free((PyObject *)self);
}

static Py_ssize_t collection_length(PyObject *self)
{
    Parts parts;
    open_parts(&parts, self);
    return (Py_ssize_t)count_members(&parts);
}

static PyObject *collection_copy(Collection *self, PyObject *unused)
{
    return copy_parts(self->kind, (PyObject *)self, NULL);
}

PyObject *collection_splices(Collection *self, PyObject *origin)
{
    PyObject *all = PyTuple_New((Py_ssize_t)self->kind->slots);
    for (size_t i = 0; all != NULL && i < self->kind->slots; i++) {
        PyObject *splices = elements_splices(self->parts[i], origin);
        PyTuple_SET_ITEM(all, (Py_ssize_t)i, splices);
        if (splices == NULL)
            Py_CLEAR(all);
    }
    return all;
}

static PyObject *collection_tracked(Collection *self, PyObject *key)
{
    return copy_parts(self->kind, (PyObject *)self, key);
}

static PyObject *collection_parts(Collection *self, void *unused)
{
    return PyTuple_FromArray((PyObject **)self->parts, (Py_ssize_t)self->kind->slots);
}

static PyObject *collection_size(Collection *self, void *unused)
{
    return PyLong_FromSize_t(size_of_collection((PyObject *)self, self->kind));
}

static PyObject *collection_exists(Collection *self, void *unused)
{
    return PyBool_FromLong(has_members((PyObject *)self, self->kind));
}

static PyObject *collection_changed(Collection *self, void *unused)
{
    return PyBool_FromLong(has_changed((PyObject *)self, self->kind));
}

PyObject *origin_of(PyObject *collection)
{
    const Collection *self = (Collection *)collection;
    for (size_t i = 0; i < self->kind->slots; i++)
        if (self->parts[i]->origin != NULL)
            return self->parts[i]->origin;
    return Py_None;
}

static PyObject *collection_origin(PyObject *self, void *unused)
{
    return Py_NewRef(origin_of(self));
}

static PySequenceMethods collection_as_sequence = {.sq_length = collection_length};

static PyMethodDef collection_methods[] = {
    {"copy", (PyCFunction)collection_copy, METH_NOARGS, NULL},
    {"tracked", (PyCFunction)collection_tracked, METH_O, NULL},
    {"splices", (PyCFunction)collection_splices, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

static PyGetSetDef collection_properties[] = {
    {"parts", (getter)collection_parts, NULL, NULL, NULL},   {"size", (getter)collection_size, NULL, NULL, NULL},
    {"exists", (getter)collection_exists, NULL, NULL, NULL}, {"changed", (getter)collection_changed, NULL, NULL, NULL},
    {"origin", collection_origin, NULL, NULL, NULL},         {NULL, NULL, NULL, NULL, NULL},
};

PyTypeObject CollectionBaseType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.Collection",
    .tp_basicsize = sizeof(Collection),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE,
    .tp_doc = "The parts of a hash, list, set, sorted set or stream.",
    .tp_new = collection_new,
    .tp_dealloc = (destructor)collection_dealloc,
    .tp_methods = collection_methods,
    .tp_getset = collection_properties,
    .tp_as_sequence = &collection_as_sequence,
};

PyObject *declare_collection(PyObject *module, PyObject *args)
{
    static PyMemberDef members[TYPE_COUNT][MAX_SLOTS];
    CollectionType kind = {0};
    PyObject *names;
    int number;
    if (!PyArg_ParseTuple(args, "O!ipO!", &PyType_Type, &kind.type, &number, &kind.queue, &PyTuple_Type, &names))
        return NULL;
    if (number < HASH_TYPE || number >= TYPE_COUNT)
        return PyErr_Format(PyExc_ValueError, "add the collection type %d to TypeNumber", number);
    kind.slots = (size_t)PyTuple_GET_SIZE(names);
    if (!PyType_IsSubtype(kind.type, &CollectionBaseType) || kind.slots > MAX_SLOTS)
        return PyErr_Format(PyExc_ValueError, "expected a Collection with at most %d parts", MAX_SLOTS);
    for (size_t i = 0; i < kind.slots; i++) {
        PyObject *name = PyTuple_GET_ITEM(names, i);
        PyMemberDef *member = &members[number][i];
        Py_ssize_t offset = (Py_ssize_t)(offsetof(Collection, parts) + i * sizeof(Elements *));
        *member = (PyMemberDef){PyUnicode_AsUTF8(Py_NewRef(name)), Py_T_OBJECT_EX, offset, Py_READONLY, NULL};
        PyObject *descriptor = member->name == NULL ? NULL : PyDescr_NewMember(kind.type, member);
        bool ok = descriptor != NULL && PyObject_SetAttr((PyObject *)kind.type, name, descriptor) == 0;
        Py_XDECREF(descriptor);
        if (!ok)
            return NULL;
    }
    Py_INCREF(kind.type);
    collection_types[number] = kind;
    Py_RETURN_NONE;
}
