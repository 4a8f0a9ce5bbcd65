#include "stream_commands.h"

#include "../base/bindings.h"
#include "../base/decimal.h"
#include "../base/msgpack.h"
#include "../base/tunables.h"

enum { ID_BYTES = 16, ENTRIES_ADDED_OFFSET = 2 * ID_BYTES, HEADER_BYTES = ENTRIES_ADDED_OFFSET + 8 };
#define MAX_ID (~(StreamId)0)
#define MAX_ID_LENGTH 127
/* Must match ``streams.py``. */
#define MAX_ENTRY_FIELDS 65536
/* Maximum number of entries that approximate trimming (``~``) removes without ``LIMIT``. */
#define DEFAULT_LIMIT 10000

enum { XTRIM, XADD };

/* -- IDs */

/* Consume a number. Like ``strtoull``, which Redis uses, this allows leading spaces and a plus sign. */
static bool parse_id_part(Span *text, uint64_t *number)
{
    size_t i = 0;
    while (i < text->length && Py_ISSPACE(text->data[i]))
        i++;
    i += i < text->length && text->data[i] == '+';
    size_t first = i;
    for (*number = 0; i < text->length && is_digit(text->data[i]); i++)
        if (__builtin_mul_overflow(*number, 10, number) || __builtin_add_overflow(*number, text->data[i] - '0', number))
            return false;
    *text = without_prefix(*text, i);
    return i > first;
}

/* Parse ``ms-sequence``, or ``ms`` with ``sequence`` as the default. */
static bool parse_stream_id(Span text, uint64_t sequence, StreamId *id)
{
    uint64_t ms;
    if (text.length > MAX_ID_LENGTH || !parse_id_part(&text, &ms))
        return false;
    if (text.length > 0 && text.data[0] == '-') {
        text = without_prefix(text, 1);
        if (!parse_id_part(&text, &sequence))
            return false;
    }
    *id = (StreamId)ms << 64 | sequence;
    return text.length == 0;
}

static Span pack_id(StreamId id, uint8_t packed[ID_BYTES])
{
    write_big_endian(write_big_endian((char *)packed, (uint64_t)(id >> 64), 8), (uint64_t)id, 8);
    return (Span){packed, ID_BYTES};
}

static inline uint64_t read_big_endian(const uint8_t *bytes)
{
    return prefix_of((Span){bytes, 8});
}

PyObject *parse_stream_id_function(PyObject *module, PyObject *args)
{
    PyObject *object;
    unsigned long long sequence;
    Span text;
    StreamId id;
    if (!PyArg_ParseTuple(args, "OK", &object, &sequence) || !as_key(object, &text))
        return NULL;
    if (!parse_stream_id(text, sequence, &id))
        Py_RETURN_NONE;
    return PyLong_FromUnsignedNativeBytes(&id, sizeof id, Py_ASNATIVEBYTES_NATIVE_ENDIAN);
}

/* -- arguments */

static bool refuse_id(Call *call)
{
    return refuse(call, "ERR Invalid stream ID specified as stream command argument");
}

static inline bool trims(const StreamOptions *options)
{
    return options->maxlen >= 0 || options->has_minid;
}

/* Parse ``MAXLEN | MINID [= | ~] threshold`` at ``*index``, and advance that to the threshold. */
static bool parse_threshold(Call *call, size_t *index)
{
    StreamOptions *options = &call->parsed.stream;
    if (trims(options))
        return refuse(call, "ERR syntax error, MAXLEN and MINID options at the same time are not compatible");
    options->has_minid = is_word(argument(call, *index), "minid");
    Span next = argument(call, ++*index);
    bool has_operator = *index + 1 < call->count && (is_char(next, '~') || is_char(next, '='));
    options->is_approximate = has_operator && is_char(next, '~');
    *index += has_operator;
    if (options->has_minid)
        return parse_stream_id(argument(call, *index), 0, &options->minid) || refuse_id(call);
    return integer_argument(call, *index, &options->maxlen)
        && (options->maxlen >= 0 || refuse(call, "ERR The MAXLEN argument must be >= 0."));
}

static bool parse_new_id(Call *call, Span text)
{
    StreamOptions *options = &call->parsed.stream;
    if (is_char(text, '*'))
        return true;
    options->has_id = true;
    options->any_sequence = text.length >= 2 && memcmp(text.data + text.length - 2, "-*", 2) == 0;
    text.length -= options->any_sequence ? 2 : 0;
    if (options->any_sequence && memchr(text.data, '-', text.length) != NULL)
        return refuse_id(call);
    return parse_stream_id(text, 0, &options->id) || refuse_id(call);
}

/* Parse the options, up to and including the ID of ``XADD``. */
static bool parse_each_option(Call *call, StreamOptions *options)
{
    for (size_t i = 0; i < call->count; i++) {
        Span word = argument(call, i);
        bool has_value = i + 1 < call->count, ok = true;
        if (has_value && (is_word(word, "maxlen") || is_word(word, "minid")))
            ok = parse_threshold(call, &i);
        else if (has_value && is_word(word, "limit"))
            ok = integer_argument(call, ++i, &options->limit)
                && (options->limit >= 0 || refuse(call, "ERR The LIMIT argument must be >= 0."));
        else if (call->spec->variant == XTRIM)
            ok = refuse(call, SYNTAX);
        else if (is_word(word, "nomkstream"))
            options->creates = false;
        else {
            options->first_field = i + 1;
            return parse_new_id(call, word);
        }
        if (!ok || !charge(1, 0))
            return false;
    }
    return true;
}

static bool parse_options(Call *call)
{
    StreamOptions *options = &call->parsed.stream;
    bool is_xadd = call->spec->variant == XADD;
    *options = (StreamOptions){.maxlen = -1, .limit = -1, .creates = true, .first_field = call->count};
    if (!parse_each_option(call, options))
        return false;
    if (options->limit > 0 && !trims(options))
        return refuse(call, "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy");
    if (!is_xadd && !trims(options))
        return refuse(call, "ERR syntax error, XTRIM must be called with a trimming strategy");
    if (options->limit >= 0 && !options->is_approximate)
        return refuse(call, "ERR syntax error, LIMIT cannot be used without the special ~ option");
    size_t fields = call->count - options->first_field;
    if (is_xadd && (fields == 0 || fields % 2))
        return refuse_arity(call);
    if (options->has_id && options->id == 0 && !options->any_sequence)
        return refuse(call, "ERR The ID specified in XADD must be greater than 0-0");
    return true;
}

/* -- commands */

/* Trim a stream, and set ``count`` to the number removed. With ``~``, imitate Redis, which removes only whole nodes. */
static bool trim(Call *call, size_t *count)
{
    const StreamOptions *options = &call->parsed.stream;
    Tree *entries = call->parts.trees[ENTRIES_PART];
    uint8_t packed[ID_BYTES];
    if (options->has_minid)
        search_tree(entries, pack_id(options->minid, packed), count);
    else
        *count = entries->count - Py_MIN(entries->count, (size_t)options->maxlen);
    if (options->is_approximate && options->limit != 0)
        *count = Py_MIN(*count, options->limit < 0 ? DEFAULT_LIMIT : (size_t)options->limit);
    if (options->is_approximate && *count < entries->count) {
        size_t node = Py_MIN(knobs.node_entries, knobs.node_bytes * entries->count / Py_MAX(entries->bytes, 1));
        *count -= *count % Py_MAX(node, 1);
    }
    return *count == 0 || (splice_part(entries, 0, *count, NULL) && notify(call, "xtrim"));
}

static bool xtrim(Call *call)
{
    size_t count;
    return trim(call, &count) && reply_integer(call, (int64_t)count);
}

/* Set ``id`` to that of a new entry, given the stream's ``last`` one. */
static bool next_id(Call *call, StreamId last, StreamId *id)
{
    const StreamOptions *options = &call->parsed.stream;
    if (last == MAX_ID)
        return refuse(call, "ERR The stream has exhausted the last possible ID, unable to add more items");
    if (!options->has_id)
        *id = Py_MAX((StreamId)call->now_ms << 64, last + 1);
    else if (options->any_sequence && options->id >> 64 == (last + 1) >> 64)
        *id = last + 1;
    else
        *id = options->id;
    return *id > last
        || refuse(call, "ERR The ID specified in XADD is equal or smaller than the target stream top item");
}

static bool append_entry(Call *call, Span id)
{
    Tree *entries = call->parts.trees[ENTRIES_PART];
    Buffer *fields = &call->parts.scratch;
    size_t first = call->parsed.stream.first_field;
    if (call->count - first > 2 * MAX_ENTRY_FIELDS) {
        call->exceeds_limit = true;
        return refuse(call,
                      "ERR a stream entry can have at most " Py_STRINGIFY(
                          MAX_ENTRY_FIELDS) " fields; split it into several entries");
    }
    bool ok = pack_array(fields, call->count - first);
    for (size_t i = first; ok && i < call->count; i++)
        ok = charge(0, argument(call, i).length) && pack_bin(fields, argument(call, i));
    return ok && charge(1, ID_BYTES)
        && splice_part(entries, entries->count, entries->count, &(Element){id, span_of(fields)});
}

static bool xadd(Call *call)
{
    Tree *headers = call->parts.trees[HEADER_PART];
    uint8_t header[HEADER_BYTES] = {0};
    if (!call->found && !call->parsed.stream.creates)
        return reply_bulk(call, ABSENT);
    if (headers->count > 0) {
        Span stored = element_at(headers, 0).value;
        memcpy(header, stored.data, Py_MIN(stored.length, sizeof header));
    }
    StreamId id = 0;
    if (!next_id(call, (StreamId)read_big_endian(header) << 64 | read_big_endian(header + 8), &id))
        return false;
    uint64_t added = Py_MIN(read_big_endian(header + ENTRIES_ADDED_OFFSET), INT64_MAX - 1) + 1;
    write_big_endian((char *)header + ENTRIES_ADDED_OFFSET, added, 8);
    size_t trimmed;
    if (!append_entry(call, pack_id(id, header)) || put_key(headers, NO_BYTES, (Span){header, sizeof header}) == FAILED
        || !notify(call, "xadd") || (trims(&call->parsed.stream) && !trim(call, &trimmed)))
        return false;
    Buffer *text = &call->parts.scratch;
    text->used = 0;
    return put_decimal(text, (uint64_t)(id >> 64)) && put_text(text, "-") && put_decimal(text, (uint64_t)id)
        && reply_bulk(call, span_of(text));
}

CallSpec STREAM_CALLS[] = {
    {"xadd", STREAM_TYPE, WRITES, parse_options, xadd, XADD},
    {"xtrim", STREAM_TYPE, WRITES, parse_options, xtrim, XTRIM},
    {NULL},
};
