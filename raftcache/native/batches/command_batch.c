#include "command_batch.h"

#include "../base/fields.h"
#include "../base/msgpack.h"

/* Maximum length of an ``Atomic`` or ``SetMany`` that C applies. */
#define MAX_PARTS 1024

/* Length of the array that ``encode_entry`` writes. */
#define LOG_ENTRY_FIELDS 6

PyObject *get_type, *read_unchanged_type, *query_type, *light_types, *decode_op, *decode_request;

QueryShortcut query_shortcut;

/* Estimate the worst-case work of a collection command, in writes of a small value (see ``execute._work``). */
static inline uint32_t changes_of_call(size_t argc)
{
    return 2 + (uint32_t)argc / 8;
}

CommandBatch *new_batch(void)
{
    return (CommandBatch *)CommandBatchType.tp_alloc(&CommandBatchType, 0);
}

static void batch_dealloc(CommandBatch *batch)
{
    for (uint32_t i = 0; i < batch->count; i++)
        Py_XDECREF(batch->records[i].op);
    raw_free(batch->records);
    raw_free(batch->parts);
    free_buffer(&batch->data);
    if (batch->source.obj != NULL)
        PyBuffer_Release(&batch->source);
    Py_TYPE(batch)->tp_free((PyObject *)batch);
}

Record *add_to_records(Record **records, uint32_t *count, uint32_t *capacity)
{
    if (!ENSURE_CAPACITY(*records, *count, *capacity))
        return NULL;
    return memset(&(*records)[(*count)++], 0, sizeof **records);
}

/* Append a zeroed record. Returns NULL if out of memory. */
static inline Record *add_record(CommandBatch *batch)
{
    return add_to_records(&batch->records, &batch->count, &batch->capacity);
}

/* -- writing records */

static inline bool compares_version(uint64_t condition)
{
    return condition == IF_VERSION || condition == IF_NOT_VERSION || condition == IF_FENCING_TOKEN;
}

static bool pack_condition(Buffer *out, const Operation *op)
{
    uint64_t versions = (uint64_t)compares_version(op->condition);
    if (op->condition == ALWAYS)
        return put_bytes(out, "\xc0", 1);
    return pack_array(out, 3) && pack_uint(out, op->condition - 1u) && pack_array(out, versions)
        && (!versions || pack_uint(out, op->version))
        && (op->condition == IF_VALUE ? pack_bin(out, op->expected) : put_bytes(out, "\xc4\x00", 2));
}

/* Encode the last fields of a ``Set`` or an ``Expire``: ``get``, which is false, and ``at_ms``. */
static bool pack_date(Buffer *out, const Operation *op)
{
    return put_bytes(out, "\xc2", 1) && pack_int(out, op->at_ms);
}

/* Return the number of fields that encode a single-key operation, without the trailing defaults. */
static inline uint64_t operation_field_count(const Operation *op)
{
    switch (op->code) {
    case SET:
        if (op->at_ms != 0)
            return 9;
        if (op->keep_ttl)
            return 7;
        if (op->condition != ALWAYS)
            return 6;
        if (op->flags != 0)
            return 5;
        return op->number != 0 ? 4 : 3;
    case INCR:
        if (op->has_bound)
            return 6;
        if (op->initial_ttl_ms != 0)
            return 5;
        if (op->condition != ALWAYS)
            return 4;
        return op->number != 1 ? 3 : 2;
    case EXPIRE:
        if (op->at_ms != 0)
            return 6;
        return op->condition != ALWAYS ? 4 : 3;
    default:
        return op->no_touch || (op->code == DELETE && op->condition != ALWAYS) ? 3 : 2;
    }
}

bool pack_single(Buffer *out, const Operation *op, Record *record)
{
    uint64_t fields = operation_field_count(op);
    if (!pack_array(out, fields) || !pack_uint(out, op->is_inspect ? INSPECT : op->code) || !pack_bin(out, op->key))
        return false;
    if (record != NULL) {
        record->key_offset = (uint32_t)(out->used - op->key.length);
        record->key_bytes = (uint32_t)op->key.length;
    }
    if (op->code == GET)
        return fields < 3 || put_bytes(out, "\xc2", 1);
    if (op->code == DELETE)
        return fields < 3 || pack_condition(out, op);
    if (op->code == EXPIRE)
        return pack_int(out, op->number) && (fields < 4 || pack_condition(out, op))
            && (fields < 6 || pack_date(out, op));
    if (op->code == INCR)
        return (fields < 3 || pack_int(out, op->number)) && (fields < 4 || pack_condition(out, op))
            && (fields < 5 || pack_int(out, op->initial_ttl_ms)) && (fields < 6 || pack_int(out, op->bound));
    if (!pack_bin(out, op->value))
        return false;
    if (record != NULL) {
        record->value_offset = (uint32_t)(out->used - op->value.length);
        record->value_bytes = (uint32_t)op->value.length;
    }
    return (fields < 4 || pack_uint(out, (uint64_t)op->number)) && (fields < 5 || pack_uint(out, op->flags))
        && (fields < 6 || pack_condition(out, op)) && (fields < 7 || put_bytes(out, op->keep_ttl ? "\xc3" : "\xc2", 1))
        && (fields < 9 || pack_date(out, op));
}

/* Encode a collection command. Returns false if out of memory. */
static bool pack_call(Buffer *out, const Operation *op)
{
    return pack_array(out, 4u + op->resp2) && pack_uint(out, op->code) && pack_short_str(out, op->name)
        && pack_bin(out, op->key) && put_bytes(out, op->value.data, op->value.length)
        && (!op->resp2 || put_bytes(out, "\xc3", 1));
}

/* Encode an operation of an ``Atomic``, or a pair of a ``SetMany``. Returns false if out of memory. */
static bool pack_nested(Buffer *out, const Operation *parent, const Operation *part)
{
    if (is_call(part->code))
        return pack_call(out, part);
    if (parent->code == ATOMIC)
        return pack_single(out, part, NULL);
    return pack_array(out, 2) && pack_bin(out, part->key) && pack_bin(out, part->value);
}

static bool unpack_call(Input *input, Record *record, const uint8_t *begin);

bool batch_add_operation(CommandBatch *batch, const Operation *op)
{
    assert(op->condition != IF_VALUE && !op->is_check && !op->returns_old);
    Buffer *out = &batch->data;
    Record *record = add_record(batch);
    if (record == NULL)
        return false;
    *record = (Record){.code = op->code,
                       .condition = op->condition,
                       .flags = op->flags,
                       .number = op->number,
                       .initial_ttl_ms = op->initial_ttl_ms,
                       .bound = op->bound,
                       .has_bound = op->has_bound,
                       .keep_ttl = op->keep_ttl,
                       .at_ms = op->at_ms,
                       .no_touch = op->no_touch,
                       .version = op->version,
                       .offset = (uint32_t)out->used};
    bool ok;
    if (is_basic(op->code))
        ok = pack_single(out, op, record);
    else if (is_call(op->code))
        ok = pack_call(out, op);
    else if (op->code == READ_UNCHANGED) {
        ok = pack_array(out, 3) && pack_uint(out, op->code) && pack_array(out, 1) && pack_bin(out, op->key);
        record->key_offset = (uint32_t)(out->used - op->key.length);
        record->key_bytes = (uint32_t)op->key.length;
        ok = ok && pack_uint(out, op->version);
    } else {
        ok = pack_array(out, op->code == ATOMIC ? 5 : 2) && pack_uint(out, op->code) && pack_array(out, op->parts);
        for (uint16_t i = 1; ok && i <= op->parts; i++)
            ok = pack_nested(out, op, &op[i]);
        /* The commands of a transaction are independent, and no keys are watched. ``number`` is ``max_reply_bytes``. */
        ok = ok && (op->code != ATOMIC || (put_bytes(out, "\xc3\x90", 2) && pack_uint(out, (uint64_t)op->number)));
    }
    if (!ok)
        return false;
    record->bytes = (uint32_t)(out->used - record->offset);
    batch->writes += !reads_keys(op->code);
    const uint8_t *begin = (const uint8_t *)out->bytes;
    if (op->evaluated && !unpack_call(&(Input){begin + record->offset, begin + out->used}, record, begin)) {
        record->code = OTHER;
        batch->heavy++;
    } else if (is_call(op->code))
        batch->changes += changes_of_call((size_t)op->number);
    else
        batch->changes += op->parts ? op->parts : 1;
    return true;
}

bool batch_add_idempotent(CommandBatch *batch, const SessionId *session, const Operation *op)
{
    Buffer *out = &batch->data;
    uint32_t offset = (uint32_t)out->used;
    size_t prefix_bytes = session->is_dated ? CLIENT_PREFIX_BYTES : 0;
    if (!pack_array(out, 4) || !pack_uint(out, IDEMPOTENT)
        || !pack_header(out, prefix_bytes + session->scope.length + session->key.length, 0, 0, BIN_MARKERS)
        || !put_bytes(out, CLIENT_PREFIX, prefix_bytes) || !put_bytes(out, session->scope.data, session->scope.length)
        || !put_bytes(out, session->key.data, session->key.length) || !pack_int(out, session->seq)
        || !batch_add_operation(batch, op))
        return false;
    Record *record = &batch->records[batch->count - 1];
    record->idempotent = true;
    record->offset = offset;
    record->bytes = (uint32_t)out->used - offset;
    return true;
}

size_t batch_bytes(const CommandBatch *batch)
{
    return batch->source.obj != NULL ? (size_t)batch->source.len : batch->data.used + batch->unencoded_bytes;
}

bool batch_add_object(CommandBatch *batch, PyObject *op, size_t bytes)
{
    PyObject *type = (PyObject *)Py_TYPE(op);
    Record *record = add_record(batch);
    int light = record == NULL ? -1 : PySet_Contains(light_types, type);
    if (light < 0)
        return false;
    record->code = type == get_type ? GET : OTHER;
    record->op = Py_NewRef(op);
    if (type == get_type) {
        PyObject *is_access = PyObject_GetAttr(op, names.is_access);
        if (is_access == NULL)
            return false;
        record->no_touch = is_access == Py_False;
        Py_DECREF(is_access);
    }
    batch->writes += type != get_type && type != read_unchanged_type && type != query_type;
    batch->heavy += !light;
    batch->changes += (uint32_t)light;
    batch->unencoded++;
    batch->unencoded_bytes += bytes;
    return true;
}

static PyObject *batch_extend(CommandBatch *batch, PyObject *iterable)
{
    PyObject *ops = PySequence_Fast(iterable, "operations must be a sequence");
    if (ops == NULL)
        return NULL;
    bool ok = true;
    for (Py_ssize_t i = 0; ok && i < PySequence_Fast_GET_SIZE(ops); i++)
        ok = batch_add_object(batch, PySequence_Fast_GET_ITEM(ops, i), 0);
    Py_DECREF(ops);
    return ok ? Py_NewRef(Py_None) : raise_failure();
}

/* ``CommandBatch(ops)``: create a batch from Python operations. */
static PyObject *batch_new(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    PyObject *ops = NULL;
    if (keywords != NULL || !PyArg_ParseTuple(args, "|O", &ops))
        return PyErr_Occurred() ? NULL : PyErr_Format(PyExc_TypeError, "CommandBatch() takes no keyword arguments");
    PyObject *batch = type->tp_alloc(type, 0);
    PyObject *result = batch == NULL || ops == NULL ? Py_NewRef(Py_None) : batch_extend((CommandBatch *)batch, ops);
    if (result == NULL)
        Py_CLEAR(batch);
    Py_XDECREF(result);
    return batch;
}

static inline PyObject *view_of(const void *data, size_t length)
{
    return PyMemoryView_FromMemory((char *)data, (Py_ssize_t)length, PyBUF_READ);
}

/* Append the encoded operations of the batch to the list ``chunks``. The items may point into the batch, so they are
 * valid only until it changes. Returns false on a Python error. */
static bool gather_records(PyObject *chunks, const CommandBatch *batch)
{
    if (batch->count == 0)
        return true;
    if (batch->unencoded == 0) {
        const Record *last = &batch->records[batch->count - 1];
        uint32_t first = batch->records[0].offset;
        return append(chunks, view_of(batch_data(batch) + first, last->offset + last->bytes - first));
    }
    bool ok = true;
    for (uint32_t i = 0; ok && i < batch->count; i++) {
        const Record *record = &batch->records[i];
        ok = append(chunks,
                    record->bytes ? view_of(batch_data(batch) + record->offset, record->bytes)
                                  : PyObject_CallOneArg(encode, record->op));
    }
    return ok;
}

static inline Span span_of_chunk(PyObject *chunk)
{
    if (PyMemoryView_Check(chunk))
        return (Span){PyMemoryView_GET_BUFFER(chunk)->buf, (size_t)PyMemoryView_GET_BUFFER(chunk)->len};
    return (Span){(const uint8_t *)PyBytes_AS_STRING(chunk), (size_t)PyBytes_GET_SIZE(chunk)};
}

/* Like ``finish_bytes``, but insert ``chunks`` at ``offset`` and free them. Each value is copied only once. */
static PyObject *join_records(Buffer *buffer, size_t offset, PyObject *chunks, bool ok)
{
    size_t size = buffer->used;
    for (Py_ssize_t i = 0; ok && i < PyList_GET_SIZE(chunks); i++)
        size += span_of_chunk(PyList_GET_ITEM(chunks, i)).length;
    PyObject *bytes = ok ? PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size) : NULL;
    if (bytes != NULL) {
        char *end = (char *)memcpy(PyBytes_AS_STRING(bytes), buffer->bytes, offset) + offset;
        for (Py_ssize_t i = 0; i < PyList_GET_SIZE(chunks); i++) {
            Span chunk = span_of_chunk(PyList_GET_ITEM(chunks, i));
            end = (char *)memcpy(end, chunk.data, chunk.length) + chunk.length;
        }
        memcpy(end, buffer->bytes + offset, buffer->used - offset);
    }
    free_buffer(buffer);
    Py_XDECREF(chunks);
    return bytes != NULL ? bytes : raise_failure();
}

/* Encode the batch's operations as a MessagePack array, for forwarding to another node. */
static PyObject *batch_encode(CommandBatch *batch, PyObject *unused)
{
    Buffer header = {0};
    PyObject *chunks = PyList_New(0);
    bool ok = chunks != NULL && pack_array(&header, batch->count) && gather_records(chunks, batch);
    return join_records(&header, header.used, chunks, ok);
}

static inline const CommandBatch *batch_at(PyObject *batches, Py_ssize_t index)
{
    return (const CommandBatch *)PyList_GET_ITEM(batches, index);
}

/* Check that ``batches`` is a list of ``CommandBatch``. Otherwise, set TypeError and return false. */
static bool check_batches(PyObject *batches)
{
    bool ok = PyList_Check(batches);
    for (Py_ssize_t i = 0; ok && i < PyList_GET_SIZE(batches); i++)
        ok = Py_TYPE(batch_at(batches, i)) == &CommandBatchType;
    if (!ok)
        PyErr_SetString(PyExc_TypeError, "expected a list of CommandBatch objects");
    return ok;
}

/* Encode a tuple of keys. Returns false on a Python error or if out of memory. */
static bool pack_keys(Buffer *out, PyObject *keys)
{
    bool ok = pack_array(out, (uint64_t)PyTuple_GET_SIZE(keys));
    for (Py_ssize_t i = 0; ok && i < PyTuple_GET_SIZE(keys); i++) {
        Span key;
        ok = as_key(PyTuple_GET_ITEM(keys, i), &key) && pack_bin(out, key);
    }
    return ok;
}

PyObject *encode_entry(PyObject *module, PyObject *args)
{
    unsigned long long now_ms, clock_origin_ms;
    unsigned long long min_version = 0;
    PyObject *touched, *batches;
    const char *receipts = "";
    Py_ssize_t receipts_length = 0;
    if (!PyArg_ParseTuple(args, "KO!OK|Ky#", &now_ms, &PyTuple_Type, &touched, &batches, &clock_origin_ms, &min_version,
                          &receipts, &receipts_length))
        return NULL;
    if (!check_batches(batches))
        return NULL;
    uint64_t record_count = 0;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(batches); i++)
        record_count += batch_at(batches, i)->count;

    /* ``fields`` holds everything but the records, which belong at ``records_offset``. */
    Buffer fields = {0};
    PyObject *records = PyList_New(0);
    bool ok = records != NULL && pack_array(&fields, LOG_ENTRY_FIELDS) && pack_uint(&fields, now_ms)
        && pack_keys(&fields, touched) && pack_array(&fields, record_count);
    size_t records_offset = fields.used;
    for (Py_ssize_t i = 0; ok && i < PyList_GET_SIZE(batches); i++)
        ok = gather_records(records, batch_at(batches, i));
    ok = ok && pack_uint(&fields, clock_origin_ms) && pack_uint(&fields, min_version)
        && pack_bin(&fields, (Span){(const uint8_t *)receipts, (size_t)receipts_length});
    return join_records(&fields, records_offset, records, ok);
}

/* -- reading records */

static bool unpack_ttl(Input *input, int64_t *out)
{
    uint64_t ttl_ms;
    if (!unpack_uint(input, &ttl_ms) || ttl_ms > (uint64_t)MAX_TTL_MS)
        return false;
    *out = (int64_t)ttl_ms;
    return true;
}

static bool unpack_is_access(Input *input, Record *record)
{
    record->no_touch = consume_byte(input, FALSE_);
    return record->no_touch || consume_byte(input, FALSE_ + 1);
}

static bool unpack_bound(Input *input, Record *record)
{
    record->has_bound = !consume_byte(input, NIL);
    return !record->has_bound || unpack_int(input, &record->bound);
}

static bool unpack_keep_ttl(Input *input, Record *record)
{
    record->keep_ttl = consume_byte(input, FALSE_ + 1);
    return record->keep_ttl || consume_byte(input, FALSE_);
}

static bool unpack_date(Input *input, Record *record)
{
    return unpack_int(input, &record->at_ms) && record->at_ms >= 0;
}

/* Decode a precondition or None. Returns false for one that ``pack_condition`` does not encode, or on a refresh lease. */
static bool unpack_condition(Input *input, Record *record, const uint8_t *begin)
{
    uint64_t fields, match, versions;
    Span expected;
    if (consume_byte(input, NIL))
        return true;
    if (!unpack_array(input, &fields) || fields != 3 || !unpack_uint(input, &match) || match >= IF_FENCING_TOKEN
        || !unpack_array(input, &versions) || versions != (uint64_t)compares_version(match + 1)
        || (versions && !unpack_uint(input, &record->version)) || !unpack_bin(input, &expected))
        return false;
    record->condition = (uint8_t)(match + 1);
    record->expected_offset = (uint32_t)(expected.data - begin);
    record->expected_bytes = (uint32_t)expected.length;
    return record->condition == IF_VALUE || expected.length == 0;
}

/* Count one field as read. Returns false if none is ``left``. */
static inline bool take_field(uint64_t *left)
{
    if (*left == 0)
        return false;
    --*left;
    return true;
}

/* Decode the fields after the key, of which trailing ones are optional. Returns false to fall back to Python. */
static bool unpack_fields(Input *input, Record *record, uint64_t left, const uint8_t *begin)
{
    Span value;
    uint64_t flags;
#define NEXT(parsed) (!take_field(&left) || (parsed))
    switch (record->code) {
    case SET:
        if (left-- == 0 || !unpack_bin(input, &value))
            return false;
        record->value_offset = (uint32_t)(value.data - begin);
        record->value_bytes = (uint32_t)value.length;
        if (!NEXT(unpack_ttl(input, &record->number)))
            return false;
        if (left > 0) {
            left--;
            if (!unpack_uint(input, &flags) || flags > UINT32_MAX)
                return false;
            record->flags = (uint32_t)flags;
        }
        /* Python rejects a ``keep_ttl`` with an expiration. */
        return NEXT(unpack_condition(input, record, begin)) && NEXT(unpack_keep_ttl(input, record))
            && NEXT(consume_byte(input, FALSE_)) && NEXT(unpack_date(input, record)) && left == 0
            && !(record->keep_ttl && (record->number != 0 || record->at_ms != 0));
    case DELETE:
        return NEXT(unpack_condition(input, record, begin)) && NEXT(consume_byte(input, FALSE_)) && left == 0;
    case INCR:
        record->number = 1;
        return NEXT(unpack_int(input, &record->number)) && NEXT(unpack_condition(input, record, begin))
            && NEXT(unpack_ttl(input, &record->initial_ttl_ms)) && NEXT(unpack_bound(input, record)) && left == 0;
    case EXPIRE:
        return left > 0 && NEXT(unpack_ttl(input, &record->number)) && NEXT(unpack_condition(input, record, begin))
            && NEXT(consume_byte(input, FALSE_)) && NEXT(unpack_date(input, record)) && left == 0;
    default:
        return NEXT(unpack_is_access(input, record)) && left == 0;
    }
#undef NEXT
}

/* Return a borrowed reference to the record's Python operation, or NULL if the record is invalid. */
static PyObject *op_of(const CommandBatch *batch, Record *record, PyObject *decode)
{
    if (record->op == NULL) {
        PyObject *encoded = as_bytes(span_in(batch, record->offset, record->bytes));
        record->op = encoded == NULL ? NULL : PyObject_CallOneArg(decode, encoded);
        Py_XDECREF(encoded);
    }
    return record->op;
}

bool unpack_single(Input *input, Record *record, const uint8_t *begin)
{
    uint64_t fields, code;
    Span key;
    if (!unpack_array(input, &fields) || fields < 2 || !unpack_uint(input, &code) || !is_basic(code)
        || !unpack_bin(input, &key))
        return false;
    record->code = (uint8_t)code;
    record->key_offset = (uint32_t)(key.data - begin);
    record->key_bytes = (uint32_t)key.length;
    return unpack_fields(input, record, fields - 2, begin);
}

bool unpack_session(Input *input, Span *name, int64_t *seq)
{
    uint64_t fields;
    return unpack_array(input, &fields) && fields == 4 && consume_byte(input, IDEMPOTENT) && unpack_bin(input, name)
        && name->length <= UINT16_MAX && unpack_int(input, seq) && *seq >= 0;
}

/* Decode an ``Idempotent`` that wraps a single-key write, or return false and change nothing. */
static bool unpack_idempotent(Input *input, Record *record, const uint8_t *begin)
{
    Input rest = *input;
    Span name;
    int64_t seq;
    if (!unpack_session(&rest, &name, &seq))
        return false;
    Record write = *record;
    if (!unpack_single(&rest, &write, begin) || write.code == GET)
        return false;
    write.idempotent = true;
    *record = write;
    *input = rest;
    return true;
}

bool unpack_part(Input *input, Record *record, const uint8_t *begin)
{
    Input rest = *input;
    uint64_t fields, code;
    Span key;
    if (!unpack_array(&rest, &fields) || !unpack_uint(&rest, &code) || (code != INSPECT && code != CHECK))
        return unpack_single(input, record, begin);
    record->code = GET;
    record->is_inspect = code == INSPECT;
    record->is_check = code == CHECK;
    if (fields != 2u + record->is_check || !unpack_bin(&rest, &key)
        || (record->is_check && (!unpack_condition(&rest, record, begin) || record->condition == ALWAYS)))
        return false;
    record->key_offset = (uint32_t)(key.data - begin);
    record->key_bytes = (uint32_t)key.length;
    *input = rest;
    return true;
}

/* Decode a single-key ``ReadUnchanged``, or return false and consume nothing. */
static bool unpack_read_unchanged(Input *input, Record *record, const uint8_t *begin)
{
    Input rest = *input;
    uint64_t fields, keys, version;
    Span key;
    if (!unpack_array(&rest, &fields) || fields != 3 || !consume_byte(&rest, READ_UNCHANGED)
        || !unpack_array(&rest, &keys) || keys != 1 || !unpack_bin(&rest, &key) || !unpack_uint(&rest, &version))
        return false;
    record->code = READ_UNCHANGED;
    record->version = version;
    record->key_offset = (uint32_t)(key.data - begin);
    record->key_bytes = (uint32_t)key.length;
    *input = rest;
    return true;
}

/* Decode a supported ``Query``, with its argument count in ``number``, or return false and consume nothing. */
static bool unpack_call(Input *input, Record *record, const uint8_t *begin)
{
    Input rest = *input;
    uint64_t fields, code;
    Span name, key;
    size_t count;
    if (!unpack_array(&rest, &fields) || fields < 4 || fields > 7 || !unpack_uint(&rest, &code) || code != QUERY
        || !unpack_short_str(&rest, &name) || !unpack_bin(&rest, &key))
        return false;
    Span encoded_args = {rest.pos, 0};
    int call = query_shortcut.recognize(name, &rest, &count);
    if (call < 0)
        return false;
    encoded_args.length = (size_t)(rest.pos - encoded_args.data);
    bool resp2 = fields > 4 && !consume_byte(&rest, FALSE_);
    if ((resp2 && !consume_byte(&rest, FALSE_ + 1)) || (fields > 5 && !consume_byte(&rest, 0))
        || (fields > 6 && !consume_byte(&rest, 0)))
        return false;
    record->code = (uint8_t)code;
    record->call = (uint8_t)call;
    record->resp2 = resp2;
    record->key_offset = (uint32_t)(key.data - begin);
    record->key_bytes = (uint32_t)key.length;
    record->value_offset = (uint32_t)(encoded_args.data - begin);
    record->value_bytes = (uint32_t)encoded_args.length;
    record->number = (int64_t)count;
    *input = rest;
    return true;
}

/* Validate the encoding of ``Atomic.watched``, and store its offset in ``record``. */
static bool unpack_watched(Input *input, Record *record, const uint8_t *begin)
{
    uint64_t count, fields;
    int64_t mark;
    Span key;
    const uint8_t *start = input->pos;
    if (!unpack_array(input, &count))
        return false;
    record->watched_offset = count ? (uint32_t)(start - begin) : 0;
    while (count-- > 0)
        if (!unpack_array(input, &fields) || fields != 2 || !unpack_bin(input, &key) || !unpack_int(input, &mark))
            return false;
    return true;
}

/* Decode an ``Atomic`` or ``SetMany``. Returns false unless C supports every operation in it. */
static bool unpack_multi_key(CommandBatch *batch, Input *input, Record *record, const uint8_t *begin)
{
    uint64_t fields, code, count, pair;
    Span key, value;
    record->parts_start = batch->part_count;
    if (!unpack_array(input, &fields) || fields < 2 || !unpack_uint(input, &code) || !is_multi_key(code)
        || !unpack_array(input, &count) || count > MAX_PARTS)
        return false;
    record->code = (uint8_t)code;
    record->part_count = (uint32_t)count;
    for (; count > 0; count--) {
        Record *part = add_to_records(&batch->parts, &batch->part_count, &batch->part_capacity);
        if (part == NULL)
            return false;
        if (code == ATOMIC) {
            if (!unpack_part(input, part, begin))
                return false;
            continue;
        }
        if (!unpack_array(input, &pair) || pair != 2 || !unpack_bin(input, &key) || !unpack_bin(input, &value))
            return false;
        part->code = SET;
        part->key_offset = (uint32_t)(key.data - begin);
        part->key_bytes = (uint32_t)key.length;
        part->value_offset = (uint32_t)(value.data - begin);
        part->value_bytes = (uint32_t)value.length;
    }
    if (code == SET_MANY) /* the only-if-absent variant is left to Python */
        return fields == 2 || (fields == 3 && consume_byte(input, FALSE_));
    if (fields > 2 && !consume_byte(input, FALSE_)) {
        if (!consume_byte(input, FALSE_ + 1))
            return false;
        record->independent = true;
    }
    return fields <= 5 && (fields < 4 || unpack_watched(input, record, begin))
        && (fields < 5 || unpack_uint(input, &record->max_reply_bytes));
}

/* Append the record of the next operation. If C does not support it, its Python object is ``op`` or else comes from
 * ``decode``. Returns false if the operation is invalid or on a Python error. */
static bool unpack_record(CommandBatch *batch, Input *input, PyObject *op, PyObject *decode)
{
    const uint8_t *begin = batch_data(batch), *start = input->pos;
    uint64_t fields, code = OTHER;
    Record *record = add_record(batch);
    if (record == NULL)
        return out_of_memory();
    Record empty = {.code = OTHER, .offset = (uint32_t)(start - begin), .op = Py_XNewRef(op)};
    *record = empty;
    if (!unpack_single(input, record, begin)) {
        uint32_t parts = batch->part_count;
        input->pos = start;
        *record = empty;
        if (!unpack_call(input, record, begin) && !unpack_read_unchanged(input, record, begin)
            && !unpack_idempotent(input, record, begin) && !unpack_multi_key(batch, input, record, begin)) {
            input->pos = start;
            *record = empty;
            batch->part_count = parts;
            if (!skip_value(input, 0))
                return false;
            Input head = {start, input->pos};
            if (!unpack_array(&head, &fields) || !unpack_uint(&head, &code))
                code = OTHER;
        }
    }
    record->bytes = (uint32_t)(input->pos - start);
    batch->writes += !reads_keys(record->code) && !reads_keys(code);
    if (is_call(record->code))
        batch->changes += changes_of_call((size_t)record->number);
    else if (record->code != OTHER || is_basic(code))
        batch->changes += record->part_count ? record->part_count : 1;
    else
        batch->heavy++;
    return record->code != OTHER || op_of(batch, record, decode) != NULL;
}

PyObject *decode_commands(PyObject *module, PyObject *bytes)
{
    CommandBatch *batch = new_batch();
    if (batch == NULL || PyObject_GetBuffer(bytes, &batch->source, PyBUF_SIMPLE) < 0) {
        Py_XDECREF(batch);
        return NULL;
    }
    Input input = {batch->source.buf, (const uint8_t *)batch->source.buf + batch->source.len};
    uint64_t count = 0;
    bool ok = batch->source.len < UINT32_MAX && unpack_array(&input, &count);
    while (ok && count-- > 0)
        ok = unpack_record(batch, &input, NULL, decode_request);
    if (ok && input.pos == input.end)
        return (PyObject *)batch;
    Py_DECREF(batch);
    if (!PyErr_Occurred() || !PyErr_ExceptionMatches(PyExc_MemoryError))
        PyErr_SetString(PyExc_ValueError, "invalid command batch encoding");
    return NULL;
}

/* Return a signed or unsigned integer, or NULL if there is none or on a Python error. */
static PyObject *unpack_number(Input *input)
{
    Input start = *input;
    uint64_t positive;
    int64_t negative;
    if (unpack_uint(input, &positive))
        return PyLong_FromUInt64(positive);
    *input = start;
    return unpack_int(input, &negative) ? PyLong_FromInt64(negative) : NULL;
}

PyObject *decode_entry(PyObject *module, PyObject *args)
{
    PyObject *payload, *batches = Py_None, *touched = NULL, *result = NULL;
    PyObject *now_ms = NULL, *clock_origin_ms = NULL, *min_version = NULL;
    if (!PyArg_ParseTuple(args, "O|O", &payload, &batches) || (batches != Py_None && !check_batches(batches)))
        return NULL;
    CommandBatch *batch = new_batch();
    if (batch == NULL || PyObject_GetBuffer(payload, &batch->source, PyBUF_SIMPLE) < 0) {
        Py_XDECREF(batch);
        return NULL;
    }
    const uint8_t *begin = batch->source.buf;
    Input input = {begin, begin + batch->source.len};
    uint64_t fields, touches, records;
    Span key, receipts;
    if (batch->source.len > UINT32_MAX || !unpack_array(&input, &fields) || fields != LOG_ENTRY_FIELDS
        || (now_ms = unpack_number(&input)) == NULL || !unpack_array(&input, &touches)
        || touches > (uint64_t)batch->source.len || (touched = PyTuple_New((Py_ssize_t)touches)) == NULL)
        goto end;
    for (uint64_t i = 0; i < touches; i++) {
        PyObject *name = unpack_bin(&input, &key) ? as_bytes(key) : NULL;
        if (name == NULL)
            goto end;
        PyTuple_SET_ITEM(touched, (Py_ssize_t)i, name);
    }
    if (!unpack_array(&input, &records))
        goto end;
    Py_ssize_t batch_index = 0;
    uint32_t record_index = 0;
    for (uint64_t i = 0; i < records; i++, record_index++) {
        PyObject *op = NULL;
        if (batches != Py_None) {
            while (batch_index < PyList_GET_SIZE(batches) && record_index == batch_at(batches, batch_index)->count) {
                batch_index++;
                record_index = 0;
            }
            if (batch_index == PyList_GET_SIZE(batches))
                goto end;
            op = batch_at(batches, batch_index)->records[record_index].op;
        }
        if (!unpack_record(batch, &input, op, decode_op))
            goto end;
    }
    if ((clock_origin_ms = unpack_number(&input)) != NULL && (min_version = unpack_number(&input)) != NULL
        && unpack_bin(&input, &receipts) && input.pos == input.end)
        result = Py_BuildValue("OOOOON", now_ms, touched, batch, clock_origin_ms, min_version, as_bytes(receipts));
end:
    Py_XDECREF(now_ms);
    Py_XDECREF(touched);
    Py_XDECREF(clock_origin_ms);
    Py_XDECREF(min_version);
    Py_DECREF(batch);
    if (result == NULL && !(PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_MemoryError)))
        PyErr_SetString(PyExc_ValueError, "cannot decode the log entry");
    return result;
}

static Py_ssize_t batch_length(CommandBatch *batch)
{
    return batch->count;
}

static PyObject *batch_item(CommandBatch *batch, Py_ssize_t index)
{
    if (index < 0 || index >= (Py_ssize_t)batch->count) {
        PyErr_SetString(PyExc_IndexError, "command index out of range");
        return NULL;
    }
    return Py_XNewRef(op_of(batch, &batch->records[index], decode_op));
}

static PySequenceMethods batch_as_sequence = {.sq_length = (lenfunc)batch_length, .sq_item = (ssizeargfunc)batch_item};

static PyObject *batch_size(CommandBatch *batch, void *unused)
{
    return PyLong_FromSize_t(batch_bytes(batch));
}

static PyMethodDef batch_methods[] = {
    {"extend", (PyCFunction)batch_extend, METH_O, NULL},
    {"encode", (PyCFunction)batch_encode, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef batch_members[] = {
    {"writes", T_UINT, offsetof(CommandBatch, writes), READONLY, NULL},
    {"heavy", T_UINT, offsetof(CommandBatch, heavy), READONLY, NULL},
    {"changes", T_UINT, offsetof(CommandBatch, changes), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyGetSetDef batch_properties[] = {
    {"size", (getter)batch_size, NULL, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

PyTypeObject CommandBatchType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.CommandBatch",
    .tp_basicsize = sizeof(CommandBatch),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_doc = "C implementation of ``cache.command_batch.CommandBatch``.",
    .tp_new = batch_new,
    .tp_dealloc = (destructor)batch_dealloc,
    .tp_methods = batch_methods,
    .tp_members = batch_members,
    .tp_getset = batch_properties,
    .tp_as_sequence = &batch_as_sequence,
};
