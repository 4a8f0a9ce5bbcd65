/* ``Results``: the results of a batch, stored without one Python object per operation. Python sees a sequence of
 * ``Result`` objects (``cache.ops``), which are created on demand. */

#pragma once

#include "../base/bindings.h"
#include "../base/input.h"

/* Values of ``ops.Status``. */
typedef enum {
    OK = 0,
    CREATED = 1,
    NOT_FOUND = 2,
    PRECONDITION_FAILED = 3,
    NOT_AN_INTEGER = 4,
    OVERFLOWS = 5,
    TOO_LARGE = 6,
    SESSION_MISMATCH = 7,
    DATE_SUPERSEDED = 8,
    INVALID = 9,
    ABORTED = 10,
    RESPONSE_TOO_LARGE = 14,
    OUT_OF_MEMORY = 15,
    LOCKED = 16,
    WRONG_TYPE = 17,
    LIMIT_EXCEEDED = 18,
    CROSS_GROUP = 19,
    OUT_OF_BOUNDS = 23,
    MAX_STATUS = 23,
} Status;

/* Values of ``ops.Cause``. */
enum { MISPREDICTED = 12 };

static inline bool is_success(Status status)
{
    return status == OK || status == CREATED;
}

/* A missing key is neither a success nor a failure. */
static inline bool is_failure(Status status)
{
    return !is_success(status) && status != NOT_FOUND;
}

typedef struct {
    /* The Python ``Result``, created lazily, or NULL. */
    PyObject *py_result;
    /* A large value, shared with the cache, or NULL. */
    PyObject *object;
    /* ``token`` is the fencing token if it differs from ``version``, otherwise 0. */
    uint64_t version, token;
    int64_t ttl_ms, number;
    /* ``value_offset`` and ``value_bytes`` locate a small value in ``Results.values``. */
    uint32_t value_offset, value_bytes, flags;
    /* Range of the nested results in ``Results.parts``. */
    uint32_t parts_start, part_count;
    /* ``from_python`` means that only ``py_result`` has all fields. */
    uint8_t status;
    bool has_value, has_parts, from_python;
} OpResult;

typedef struct {
    OpResult *items;
    uint32_t count, capacity;
} OpResultArray;

typedef struct {
    PyObject_HEAD
    /* One result per operation, and the results of the operations within each ``Atomic``. */
    OpResultArray all, parts;
    /* Number of results that are not final (``is_final``). */
    uint32_t locked;
    /* Total size of all values in bytes. */
    size_t size;
    Buffer values;
} Results;

/* Registered by ``set_operations``. */
extern PyObject *result_type, *statuses, *encode, *decode_result;

/* Return empty results, or NULL on a Python error. */
Results *new_results(void);

/* Return a result without a version, value or TTL. */
static inline OpResult bare_result(Status status)
{
    return (OpResult){.status = (uint8_t)status, .ttl_ms = -1};
}

/* Append a ``bare_result``. Returns NULL if out of memory. */
static inline OpResult *append_result(OpResultArray *array, Status status)
{
    if (!ENSURE_CAPACITY(array->items, array->count, array->capacity))
        return NULL;
    OpResult *res = &array->items[array->count++];
    *res = bare_result(status);
    return res;
}

static inline Span result_value(const Results *results, const OpResult *res)
{
    if (res->object != NULL)
        return (Span){(const uint8_t *)PyBytes_AS_STRING(res->object), (size_t)PyBytes_GET_SIZE(res->object)};
    return (Span){(const uint8_t *)results->values.bytes + res->value_offset, res->value_bytes};
}

/* Discard the nested results (``Results.parts``) from index ``first`` onward. */
void drop_parts(Results *results, uint32_t first);

/* Append a ``bare_result`` to ``Results.all``. Returns NULL if out of memory. */
OpResult *append_top_level(Results *results, Status status);

/* Attach a value to a result. ``object`` is the value's bytes object, or NULL. Returns false if out of memory. */
bool attach_value(Results *results, OpResult *res, Span value, PyObject *object);

/* Return a tuple with the results of the operations of an ``Atomic``. */
PyObject *parts_as_tuple(const Results *results, const OpResult *res);

/* Return a borrowed reference to the Python ``Result``, creating it if necessary. Returns NULL on a Python error. */
PyObject *as_py_result(const Results *results, OpResult *res);

/* Field indexes of the Python class ``ops.Result``. */
typedef enum {
    STATUS_FIELD,
    VERSION_FIELD,
    VALUE_FIELD,
    TTL_FIELD,
    FLAGS_FIELD,
    NUMBER_FIELD,
    PARTS_FIELD,
    TOKEN_FIELD,
    RESULT_FIELDS
} ResultField;

/* Return ``res`` as a new ``Result``, stealing ``value`` and ``parts``. ``parts`` may be NULL for none. Returns NULL on
 * a Python error, which includes a NULL ``value``. */
PyObject *new_py_result(const OpResult *res, PyObject *value, PyObject *parts);

/* Append a Python ``Result`` and its parts. Returns false on a Python error. */
bool append_py_result(Results *results, PyObject *result);

/* Encode a Python operation or result. Returns false on a Python error or if out of memory. */
bool pack_py_object(Buffer *out, PyObject *object);

/* Encode a result as a MessagePack array of its fields, omitting trailing defaults. */
bool pack_result(Buffer *out, const Results *results, const OpResult *res);

/* Decode a result and append it to ``array``. Returns false if it is invalid or requires Python. */
bool unpack_result(Results *results, OpResultArray *array, Input *input);

/* Decode the results sent by another node. Raises ValueError if the bytes are invalid. */
PyObject *decode_results(PyObject *module, PyObject *source);

extern PyTypeObject ResultsType;
