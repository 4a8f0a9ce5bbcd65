#include "replies.h"

#include "../base/decimal.h"
#include "../base/doubles.h"

typedef struct {
    PyObject_HEAD
    /* Iterators over the aggregates that are being encoded, outermost first. */
    PyObject *stack;
    /* The next item to encode, or NULL if it has yet to be taken from ``stack``. */
    PyObject *next;
    /* Encodes the items that C does not (``replies._open``). */
    PyObject *open;
    bool resp3;
    size_t max_elements, max_bytes;
} ReplyEncoder;

/* ``ReplyEncoder(reply, resp3, max_elements, max_bytes, open)``: an iterator over the chunks of an encoded reply. */
static PyObject *reply_encoder_new(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    PyObject *reply, *open;
    Py_ssize_t max_elements, max_bytes;
    int resp3;
    if (!PyArg_ParseTuple(args, "OpnnO", &reply, &resp3, &max_elements, &max_bytes, &open))
        return NULL;
    if (max_elements < 1 || max_bytes < 1)
        return PyErr_Format(PyExc_ValueError, "the chunk size must be positive");
    ReplyEncoder *self = (ReplyEncoder *)type->tp_alloc(type, 0);
    if (self == NULL)
        return NULL;
    self->next = Py_NewRef(reply);
    self->open = Py_NewRef(open);
    self->resp3 = resp3;
    self->max_elements = (size_t)max_elements;
    self->max_bytes = (size_t)max_bytes;
    if ((self->stack = PyList_New(0)) == NULL)
        Py_CLEAR(self);
    return (PyObject *)self;
}

static void reply_encoder_dealloc(ReplyEncoder *self)
{
    Py_XDECREF(self->stack);
    Py_XDECREF(self->next);
    Py_XDECREF(self->open);
    Py_TYPE(self)->tp_free((PyObject *)self);
}

bool put_numbered(Buffer *out, const char *marker, int64_t number)
{
    return put_bytes(out, marker, 1) && put_signed_decimal(out, number) && put_text(out, "\r\n");
}

bool put_bulk_string(Buffer *out, Span text)
{
    return put_numbered(out, "$", (int64_t)text.length) && put_bytes(out, text.data, text.length)
        && put_text(out, "\r\n");
}

bool put_double(Buffer *out, double number, bool resp3)
{
    char digits[DOUBLE_TEXT_BYTES];
    Span text = format_double(number, digits);
    if (text.length == 0)
        return false;
    return resp3 ? put_text(out, ",") && put_bytes(out, text.data, text.length) && put_text(out, "\r\n")
                 : put_bulk_string(out, text);
}

static bool push_items(ReplyEncoder *self, PyObject *items)
{
    PyObject *iterator = PyObject_GetIter(items);
    bool ok = iterator != NULL && PyList_Append(self->stack, iterator) == 0;
    Py_XDECREF(iterator);
    return ok;
}

/* Append a scalar, or the header of an aggregate. Returns false on a Python error or if out of memory. */
static bool put_item(ReplyEncoder *self, Buffer *out, PyObject *item)
{
    if (PyBytes_CheckExact(item))
        return put_bulk_string(out, (Span){(const uint8_t *)PyBytes_AS_STRING(item), (size_t)PyBytes_GET_SIZE(item)});
    if (item == Py_None)
        return put_text(out, self->resp3 ? "_\r\n" : "$-1\r\n");
    if (PyList_CheckExact(item) || PyTuple_CheckExact(item))
        return put_numbered(out, "*", Py_SIZE(item)) && push_items(self, item);
    if (PyLong_CheckExact(item)) {
        int overflow;
        long long number = PyLong_AsLongLongAndOverflow(item, &overflow);
        if (!overflow)
            return put_numbered(out, ":", number);
    } else if (PyFloat_CheckExact(item))
        return put_double(out, PyFloat_AS_DOUBLE(item), self->resp3);
    PyObject *args[] = {item, self->resp3 ? Py_True : Py_False}, *text, *items;
    PyObject *opened = PyObject_Vectorcall(self->open, args, 2, NULL);
    bool ok = opened != NULL && PyArg_ParseTuple(opened, "SO", &text, &items)
        && put_bytes(out, PyBytes_AS_STRING(text), (size_t)PyBytes_GET_SIZE(text))
        && (items == Py_None || push_items(self, items));
    Py_XDECREF(opened);
    return ok;
}

/* Return the next item of the innermost unfinished aggregate, or NULL at the end or on a Python error. */
static PyObject *take_item(ReplyEncoder *self)
{
    for (Py_ssize_t depth; (depth = PyList_GET_SIZE(self->stack)) > 0;) {
        PyObject *iterator = Py_NewRef(PyList_GET_ITEM(self->stack, depth - 1)), *item = PyIter_Next(iterator);
        Py_DECREF(iterator);
        if (item != NULL || PyErr_Occurred() || PyList_SetSlice(self->stack, depth - 1, depth, NULL) < 0)
            return item;
    }
    return NULL;
}

static PyObject *reply_encoder_next(ReplyEncoder *self)
{
    Buffer out = {0};
    PyObject *item = self->next;
    if (item == NULL)
        return NULL;
    self->next = NULL;
    for (size_t elements = 0, size = 0; item != NULL && elements < self->max_elements && size < self->max_bytes;
         elements++) {
        size += PyBytes_CheckExact(item) ? (size_t)PyBytes_GET_SIZE(item) : 0;
        if (!put_item(self, &out, item) && !PyErr_Occurred())
            PyErr_NoMemory();
        Py_DECREF(item);
        item = PyErr_Occurred() ? NULL : take_item(self);
    }
    Py_XSETREF(self->next, item);
    PyObject *chunk = PyErr_Occurred() ? NULL : PyBytes_FromStringAndSize(out.bytes, (Py_ssize_t)out.used);
    free_buffer(&out);
    return chunk;
}

PyTypeObject ReplyEncoderType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.ReplyEncoder",
    .tp_basicsize = sizeof(ReplyEncoder),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_doc = "C implementation of ``compat.redis.commands.replies.encode_chunks``.",
    .tp_new = reply_encoder_new,
    .tp_dealloc = (destructor)reply_encoder_dealloc,
    .tp_iter = PyObject_SelfIter,
    .tp_iternext = (iternextfunc)reply_encoder_next,
};
