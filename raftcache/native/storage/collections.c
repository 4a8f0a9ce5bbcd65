#include "collections.h"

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

const CollectionType *kind_of(PyObject *value)
{
    const CollectionType *kind = collection_types + HASH_TYPE, *end = collection_types + TYPE_COUNT;
    while (kind < end && kind->type != Py_TYPE(value))
        kind++;
    for (size_t i = 0; kind < end && i < kind->slots; i++)
        if (part_of(value, kind, i) == NULL || !Py_IS_TYPE(part_of(value, kind, i), &ElementsType))
            return NULL;
    return kind < end ? kind : NULL;
}

PyObject *copy_parts(const CollectionType *kind, PyObject *old, PyObject *origin)
{
    PyObject *copy = kind->type->tp_alloc(kind->type, 0);
    for (size_t i = 0; copy != NULL && i < kind->slots; i++) {
        PyObject *part;
        if (old == NULL)
            part = ElementsType.tp_alloc(&ElementsType, 0);
        else if (origin == NULL)
            part = elements_copy(part_of(old, kind, i), NULL);
        else
            part = elements_tracked(part_of(old, kind, i), origin);
        if ((*slot_in(copy, kind, i) = part) == NULL)
            Py_CLEAR(copy);
    }
    return copy;
}

bool has_members(PyObject *collection, const CollectionType *kind)
{
    size_t first = part_of(collection, kind, 0)->tree.count, type = (size_t)(kind - collection_types);
    if (type == HASH_TYPE || type == SET_TYPE)
        return first + part_of(collection, kind, LARGE_PART)->tree.count > 0
            || (type == SET_TYPE && part_of(collection, kind, NUMBERS_PART)->tree.count > 0);
    return first > 0;
}

/* -- the methods of ``Collection`` */

static PyObject *invalid_parts(void)
{
    return PyErr_Format(PyExc_TypeError, "each part of a collection must be an Elements object");
}

static PyObject *collection_copy(PyObject *self, PyObject *unused)
{
    const CollectionType *kind = kind_of(self);
    return kind == NULL ? invalid_parts() : copy_parts(kind, self, NULL);
}

PyObject *collection_tracked(PyObject *self, PyObject *key)
{
    const CollectionType *kind = kind_of(self);
    return kind == NULL ? invalid_parts() : copy_parts(kind, self, key);
}

PyObject *collection_splices(PyObject *self, PyObject *origin)
{
    const CollectionType *kind = kind_of(self);
    if (kind == NULL)
        return invalid_parts();
    PyObject *all = PyTuple_New((Py_ssize_t)kind->slots);
    for (size_t i = 0; all != NULL && i < kind->slots; i++) {
        PyObject *splices = elements_splices(part_of(self, kind, i), origin);
        PyTuple_SET_ITEM(all, (Py_ssize_t)i, splices);
        if (splices == NULL)
            Py_CLEAR(all);
    }
    return all;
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

static PyObject *collection_size(PyObject *self, void *unused)
{
    const CollectionType *kind = kind_of(self);
    return kind == NULL ? invalid_parts() : PyLong_FromSize_t(size_of_collection(self, kind));
}

bool has_changed(PyObject *collection, const CollectionType *kind)
{
    for (size_t i = 0; i < kind->slots; i++)
        if (part_of(collection, kind, i)->changed)
            return true;
    return false;
}

static PyObject *collection_changed(PyObject *self, void *unused)
{
    const CollectionType *kind = kind_of(self);
    return kind == NULL ? invalid_parts() : PyBool_FromLong(has_changed(self, kind));
}

PyObject *collection_origin(PyObject *self, void *unused)
{
    const CollectionType *kind = kind_of(self);
    for (size_t i = 0; kind != NULL && i < kind->slots; i++)
        if (part_of(self, kind, i)->origin != NULL)
            return Py_NewRef(part_of(self, kind, i)->origin);
    return kind == NULL ? invalid_parts() : Py_NewRef(Py_None);
}

static PyMethodDef collection_methods[] = {
    {"copy", collection_copy, METH_NOARGS, NULL},
    {"tracked", collection_tracked, METH_O, NULL},
    {"splices", collection_splices, METH_O, NULL},
};

static PyGetSetDef collection_properties[] = {
    {"size", collection_size, NULL, NULL, NULL},
    {"changed", collection_changed, NULL, NULL, NULL},
    {"origin", collection_origin, NULL, NULL, NULL},
};

/* Set an attribute of a class, stealing the reference to ``descriptor``. Returns false on a Python error. */
static bool override(PyTypeObject *type, const char *name, PyObject *descriptor)
{
    bool ok = descriptor != NULL && PyObject_SetAttrString((PyObject *)type, name, descriptor) == 0;
    Py_XDECREF(descriptor);
    return ok;
}

PyObject *declare_collection(PyObject *module, PyObject *args)
{
    CollectionType kind = {0};
    PyObject *slots;
    int number;
    if (!PyArg_ParseTuple(args, "O!ipO!", &PyType_Type, &kind.type, &number, &kind.queue, &PyList_Type, &slots))
        return NULL;
    if (number < HASH_TYPE || number >= TYPE_COUNT)
        return PyErr_Format(PyExc_ValueError, "add the collection type %d to TypeNumber", number);
    for (; kind.slots < (size_t)PyList_GET_SIZE(slots); kind.slots++) {
        PyObject *slot = PyList_GET_ITEM(slots, (Py_ssize_t)kind.slots);
        if (kind.slots == MAX_SLOTS || !Py_IS_TYPE(slot, &PyMemberDescr_Type))
            return PyErr_Format(PyExc_ValueError, "a collection must have at most %d slots", MAX_SLOTS);
        kind.offsets[kind.slots] = ((PyMemberDescrObject *)slot)->d_member->offset;
    }
    for (size_t i = 0; i < Py_ARRAY_LENGTH(collection_methods); i++)
        if (!override(kind.type, collection_methods[i].ml_name, PyDescr_NewMethod(kind.type, &collection_methods[i])))
            return NULL;
    for (size_t i = 0; i < Py_ARRAY_LENGTH(collection_properties); i++)
        if (!override(kind.type, collection_properties[i].name,
                      PyDescr_NewGetSet(kind.type, &collection_properties[i])))
            return NULL;
    Py_INCREF(kind.type);
    collection_types[number] = kind;
    Py_RETURN_NONE;
}
