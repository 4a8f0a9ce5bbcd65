#include "resp.h"

#include "../base/decimal.h"
#include "../base/msgpack.h"
#include "commands.h"

RespCommand RESP_COMMANDS[MAX_RESP_COMMANDS] = {
    // clang-format off
    {"get", GET, REPLY_BULK, ARGS_NONE, 0, false},
    {"set", SET, REPLY_OK, ARGS_SET, 0, false},
    {"incr", INCR, REPLY_NUMBER, ARGS_NONE, 1, false},
    {"del", DELETE, REPLY_COUNT, ARGS_KEYS, 0, false},
    {"mget", GET, REPLY_BULK_ARRAY, ARGS_KEYS, 0, false},
    {"multi", ATOMIC, REPLY_MULTI, ARGS_NO_KEY, 0, false},
    {"exec", ATOMIC, REPLY_EXEC, ARGS_NO_KEY, 0, false},
    {"expire", EXPIRE, REPLY_COUNT, ARGS_EXPIRE, 0, false},
    {"ttl", GET, REPLY_TTL_S, ARGS_NONE, 0, true},
    {"exists", GET, REPLY_COUNT, ARGS_KEYS, 0, true},
    {"setex", SET, REPLY_OK, ARGS_SETEX, 0, false},
    {"incrby", INCR, REPLY_NUMBER, ARGS_INCRBY, 0, false},
    {"decr", INCR, REPLY_NUMBER, ARGS_NONE, -1, false},
    {"decrby", INCR, REPLY_NUMBER, ARGS_DECRBY, 0, false},
    {"unlink", DELETE, REPLY_COUNT, ARGS_KEYS, 0, false},
    {"pexpire", EXPIRE, REPLY_COUNT, ARGS_PEXPIRE, 0, false},
    {"psetex", SET, REPLY_OK, ARGS_PSETEX, 0, false},
    {"setnx", SET, REPLY_CREATED, ARGS_SET, 0, false},
    {"pttl", GET, REPLY_TTL_MS, ARGS_NONE, 0, true},
    {"strlen", GET, REPLY_LENGTH, ARGS_NONE, 0, false},
    {"touch", GET, REPLY_COUNT, ARGS_KEYS, 0, false},
    {"mset", SET_MANY, REPLY_OK, ARGS_PAIRS, 0, false},
    {"evalsha", OTHER, REPLY_RAW, ARGS_SCRIPT, 0, false},
    {"eval", OTHER, REPLY_RAW, ARGS_SCRIPT, 0, false},
    // clang-format on
};
size_t resp_command_count;

/* Hash table with linear probing that maps a command name to its index in ``RESP_COMMANDS``, plus 1. */
static uint8_t resp_command_slots[1024];

uint8_t *command_slot(Span name)
{
    char lower[MAX_NAME_BYTES + 1] = {0};
    size_t hash = 0;
    for (size_t i = 0; i < name.length; i++) {
        uint8_t byte = name.data[i];
        if (byte >= 'A' && byte <= 'Z')
            byte |= 0x20;
        lower[i] = (char)(byte != 0 ? byte : ' '); /* a zero byte would match the padding of a name */
        hash = hash * 31 + (uint8_t)lower[i];
    }
    for (;; hash++) {
        uint8_t *slot = &resp_command_slots[hash % sizeof resp_command_slots];
        if (*slot == 0 || memcmp(RESP_COMMANDS[*slot - 1].name, lower, sizeof lower) == 0)
            return slot;
    }
}

void index_commands(void)
{
    while (resp_command_count < MAX_RESP_COMMANDS && RESP_COMMANDS[resp_command_count].name[0]) {
        const char *name = RESP_COMMANDS[resp_command_count].name;
        *command_slot(text_span(name)) = (uint8_t)++resp_command_count;
    }
}

PyObject *declare_command(PyObject *module, PyObject *args)
{
    const char *name;
    int arity, writes;
    if (!PyArg_ParseTuple(args, "sip", &name, &arity, &writes))
        return NULL;
    size_t length = strlen(name), kind = resp_command_count;
    if (length == 0 || length > MAX_NAME_BYTES || abs(arity) < 2 || abs(arity) > INT8_MAX || kind == MAX_RESP_COMMANDS)
        return PyErr_Format(PyExc_ValueError, "cannot add the command %s to the fast path", name);
    if (*command_slot((Span){(const uint8_t *)name, length}))
        Py_RETURN_NONE;
    PyObject *names = PyObject_GetAttrString(module, "REDIS_COMMANDS");
    bool ok = names != NULL && PyList_Append(names, PyTuple_GET_ITEM(args, 0)) == 0;
    Py_XDECREF(names);
    if (!ok)
        return NULL;
    memcpy(RESP_COMMANDS[kind].name, name, length);
    RESP_COMMANDS[kind].code = writes ? EXECUTE : QUERY;
    RESP_COMMANDS[kind].reply = REPLY_RAW;
    RESP_COMMANDS[kind].arguments = ARGS_CALL;
    RESP_COMMANDS[kind].number = (int8_t)arity;
    index_commands();
    Py_RETURN_NONE;
}

/* -- parsing (https://redis.io/docs/latest/develop/reference/protocol-spec/) */

ParseOutcome parse_length(Input *input, char mark, size_t max_length, size_t *length)
{
    const uint8_t *pos = input->pos, *first = pos + 1;
    if (pos == input->end)
        return DEFERRED;
    if (*pos++ != (uint8_t)mark)
        return FALLBACK;
    size_t number = 0;
    for (; pos < input->end && is_digit(*pos) && pos - first < 10; pos++)
        number = number * 10 + (size_t)(*pos - '0');
    if (pos == input->end)
        return DEFERRED;
    if (pos == first || (*first == '0' && pos - first > 1) || number > max_length || *pos != '\r')
        return FALLBACK;
    if (pos + 1 == input->end)
        return DEFERRED;
    input->pos = pos + 2;
    *length = number;
    return pos[1] == '\n' ? PARSED : FALLBACK;
}

ParseOutcome parse_bulk(Input *input, size_t max_length, Span *span)
{
    size_t length;
    ParseOutcome outcome = parse_length(input, '$', max_length, &length);
    if (outcome != PARSED)
        return outcome;
    if ((size_t)(input->end - input->pos) < length + 2)
        return incomplete_value(input, length + 2);
    if (input->pos[length] != '\r' || input->pos[length + 1] != '\n')
        return FALLBACK;
    *span = (Span){input->pos, length};
    input->pos += length + 2;
    return PARSED;
}

static inline bool is_option(Span arg, const char *uppercase)
{
    return arg.length == 2 && (arg.data[0] & 0xdf) == uppercase[0] && (arg.data[1] & 0xdf) == uppercase[1];
}

Operation operation_for(size_t kind)
{
    return (Operation){.code = RESP_COMMANDS[kind].code,
                       .number = RESP_COMMANDS[kind].number,
                       .condition = RESP_COMMANDS[kind].reply == REPLY_CREATED ? IF_ABSENT : ALWAYS,
                       .name = RESP_COMMANDS[kind].name};
}

/* Return whether the collection command ``kind`` takes ``count`` arguments after the key. */
static inline bool has_arity(size_t kind, size_t count)
{
    int arity = RESP_COMMANDS[kind].number;
    return arity > 0 ? count + 2 == (size_t)arity : count + 2 >= (size_t)-arity;
}

/* Parse the TTL and condition options of ``SET``. Returns false to fall back to Python. */
static bool parse_set_options(const Span *args, size_t count, Operation *op)
{
    for (size_t i = 0; i < count; i++) {
        bool nx = is_option(args[i], "NX");
        bool seconds = is_option(args[i], "EX");
        if (nx || is_option(args[i], "XX")) {
            if (op->condition)
                return false;
            op->condition = nx ? IF_ABSENT : IF_EXISTS;
        } else if (seconds || is_option(args[i], "PX")) {
            if (op->number || ++i == count || !parse_ttl(args[i], seconds ? 1000 : 1, &op->number))
                return false;
        } else
            return false;
    }
    return true;
}

bool parse_arguments(size_t kind, const Span *args, size_t count, Operation *op)
{
    ArgumentSyntax form = RESP_COMMANDS[kind].arguments;
    switch (form) {
    case ARGS_NONE:
        return count == 0;
    case ARGS_SET:
        if (count == 0 || (op->condition && count > 1))
            return false;
        op->value = args[0];
        return parse_set_options(args + 1, count - 1, op);
    case ARGS_SETEX:
    case ARGS_PSETEX:
        if (count != 2)
            return false;
        op->value = args[1];
        return parse_ttl(args[0], form == ARGS_SETEX ? 1000 : 1, &op->number);
    case ARGS_EXPIRE:
    case ARGS_PEXPIRE:
        return count == 1 && parse_ttl(args[0], form == ARGS_EXPIRE ? 1000 : 1, &op->number);
    case ARGS_INCRBY:
    case ARGS_DECRBY:
        if (count != 1 || !parse_decimal(args[0], &op->number))
            return false;
        op->number = form == ARGS_DECRBY ? -op->number : op->number;
        return true;
    case ARGS_CALL:
        return has_arity(kind, count);
    default:
        return false;
    }
}

/* Parse the ``count`` bulk strings after the key of a basic operation into ``op``. */
static ParseOutcome parse_basic_args(const FastPath *fastpath, Input *input, size_t kind, size_t count, Operation *op)
{
    Span args[4]; /* the longest form is ``value NX EX seconds`` */
    if (count > Py_ARRAY_LENGTH(args))
        return FALLBACK;
    for (size_t i = 0; i < count; i++) {
        ParseOutcome outcome = parse_bulk(input, fastpath->max_value_bytes, &args[i]);
        if (outcome != PARSED)
            return outcome;
    }
    return parse_arguments(kind, args, count, op) ? PARSED : FALLBACK;
}

/* Parse the ``count`` arguments after the key of a collection command into a MessagePack array. */
static ParseOutcome parse_call_args(const FastPath *fastpath, Input *input, Pipeline *pipeline, size_t kind,
                                    size_t count, Operation *op)
{
    Buffer *out = &pipeline->keys;
    if (count > MAX_ARGS || !has_arity(kind, count) || !reserve_keys(pipeline, (size_t)(input->end - pipeline->begin)))
        return FALLBACK;
    size_t start = out->used;
    pack_array(out, count);
    for (size_t i = 0; i < count; i++) {
        Span arg;
        ParseOutcome outcome = parse_bulk(input, fastpath->max_value_bytes, &arg);
        if (outcome != PARSED)
            return outcome;
        pack_bin(out, arg);
    }
    op->value = (Span){(const uint8_t *)out->bytes + start, out->used - start};
    op->number = (int64_t)count;
    op->resp2 = !pipeline->client->resp3;
    op->evaluated = true;
    return PARSED;
}

/* Handle ``MULTI`` or ``EXEC``. A transaction is accepted only if it has been received completely. */
static ParseOutcome parse_multi_or_exec(const FastPath *fastpath, Pipeline *pipeline, uint8_t kind,
                                        const uint8_t *begin)
{
    uint32_t first = pipeline->transaction;
    bool is_multi = RESP_COMMANDS[kind].reply == REPLY_MULTI;
    if (is_multi != (first == 0))
        return FALLBACK;
    if (is_multi && pipeline->operation_count >= knobs.max_operations)
        return pipeline_full(pipeline);
    if (!is_multi) {
        pipeline->transaction = 0;
        for (uint32_t i = first; i < pipeline->operation_count; i++) /* see ``reply_limit_for`` */
            if (!reads_keys(pipeline->operations[i].code))
                pipeline->operations[first - 1].number = (int64_t)fastpath->max_response_bytes;
        return add_parts(pipeline, first - 1) == PARSED ? add_command(pipeline, kind, begin, first - 1) : FALLBACK;
    }
    pipeline->operations[pipeline->operation_count++] = (Operation){.code = ATOMIC};
    ParseOutcome outcome = add_command(pipeline, kind, begin, pipeline->operation_count - 1);
    pipeline->transaction = pipeline->operation_count;
    return outcome;
}

/* Parse the key-value pairs of ``MSET``. */
static ParseOutcome parse_pairs(const FastPath *fastpath, Input *input, Pipeline *pipeline, size_t argc)
{
    uint32_t first = pipeline->operation_count;
    ParseOutcome outcome = PARSED;
    if (argc < 2 || argc % 2 || pipeline->transaction)
        return FALLBACK;
    if (first >= knobs.max_operations)
        return pipeline_full(pipeline);
    pipeline->operations[pipeline->operation_count++] = (Operation){.code = SET_MANY};
    for (; outcome == PARSED && argc > 0; argc -= 2) {
        Operation op = {.code = SET};
        if ((outcome = parse_bulk(input, fastpath->max_key_bytes, &op.key)) == PARSED
            && (outcome = parse_bulk(input, fastpath->max_value_bytes, &op.value)) == PARSED)
            outcome = add_operation(fastpath, pipeline, &op);
    }
    return outcome == PARSED ? add_parts(pipeline, first) : outcome;
}

/* Return whether the pipeline contains only ``Get`` operations, all of which were parsed in C. */
static bool is_read_only(const Pipeline *pipeline)
{
    for (uint32_t i = 0; i < pipeline->operation_count; i++)
        if (pipeline->operations[i].code != GET)
            return false;
    return pipeline->plans == NULL;
}

ParseOutcome parse_redis(const FastPath *fastpath, Input *input, Pipeline *pipeline)
{
    const uint8_t *begin = input->pos;
    uint32_t first = pipeline->operation_count;
    size_t argc;
    Span name;
    ParseOutcome outcome = parse_length(input, '*', 2 * MAX_OPERATIONS, &argc);
    if (outcome != PARSED || (outcome = argc < 1 ? FALLBACK : parse_bulk(input, MAX_NAME_BYTES, &name)) != PARSED)
        return outcome;
    size_t kind = *command_slot(name);
    if (kind-- == 0 || (argc == 1) != (RESP_COMMANDS[kind].arguments == ARGS_NO_KEY))
        return FALLBACK;
    if (is_denied(pipeline->client, kind) || RESP_COMMANDS[kind].arguments == ARGS_SCRIPT)
        return FALLBACK;
    if (pipeline->snapshot_read && RESP_COMMANDS[kind].code != GET)
        return DEFERRED;
    if (argc == 1)
        return parse_multi_or_exec(fastpath, pipeline, (uint8_t)kind, begin);
    bool multi_key = RESP_COMMANDS[kind].arguments == ARGS_KEYS;
    bool cross_group = false;
    size_t keys = multi_key ? argc - 1 : 1;
    if (RESP_COMMANDS[kind].arguments == ARGS_PAIRS) {
        keys = 0;
        if ((outcome = parse_pairs(fastpath, input, pipeline, argc - 1)) != PARSED)
            return outcome;
    }
    /* Several deletions are atomic only as a transaction. */
    bool nests = keys > 1 && RESP_COMMANDS[kind].code == DELETE && !pipeline->transaction;
    if (nests && first >= knobs.max_operations)
        return pipeline_full(pipeline);
    if (nests)
        pipeline->operations[pipeline->operation_count++] = (Operation){.code = ATOMIC};
    for (; keys > 0; keys--) {
        Operation op = operation_for(kind);
        op.is_inspect = pipeline->transaction && op.code == GET && RESP_COMMANDS[kind].reply != REPLY_BULK
            && RESP_COMMANDS[kind].reply != REPLY_BULK_ARRAY;
        op.no_touch = RESP_COMMANDS[kind].no_touch && !op.is_inspect;
        if ((outcome = parse_bulk(input, fastpath->max_key_bytes, &op.key)) == PARSED && !multi_key)
            outcome = is_call(op.code) ? parse_call_args(fastpath, input, pipeline, kind, argc - 2, &op)
                                       : parse_basic_args(fastpath, input, kind, argc - 2, &op);
        if (outcome != PARSED || (outcome = add_operation(fastpath, pipeline, &op)) != PARSED)
            return outcome;
        cross_group |= op.code == GET && !pipeline->transaction && op.group != pipeline->operations[first].group;
    }
    if (nests && add_parts(pipeline, first) != PARSED)
        return FALLBACK;
    cross_group &= !pipeline->client->read_only; /* reads are not atomic after ``READONLY`` */
    if (cross_group && !pipeline->snapshot_read && !is_read_only(pipeline))
        return DEFERRED;
    if ((outcome = add_command(pipeline, (uint8_t)kind, begin, first)) == PARSED)
        pipeline->snapshot_read |= cross_group;
    return outcome;
}

/* -- ``SLOWLOG`` support */

/* Return the arguments of the first command of the client's pipeline. */
static PyObject *first_command_args(const Client *client)
{
    const uint8_t *begin = (const uint8_t *)PyBytes_AS_STRING(client->pipeline_data);
    Input input = {begin, begin + PyBytes_GET_SIZE(client->pipeline_data)};
    PyObject *args = PyList_New(0);
    size_t left = 0;
    Span arg;
    for (parse_length(&input, '*', SIZE_MAX, &left); args != NULL && left > 0; left--)
        if (parse_bulk(&input, SIZE_MAX, &arg) != PARSED || !append(args, as_bytes(arg)))
            Py_CLEAR(args);
    return args;
}

PyObject *callers_summary(Callers *callers, PyObject *unused)
{
    Client *chosen = NULL;
    int64_t max_weight = 0;
    int commands = 0;
    for (uint32_t first = 0, end; first < callers->count; first = end) {
        Client *client = callers->callers[first].client;
        for (end = first + 1; end < callers->count && callers->callers[end].client == client; end++)
            ;
        if (client->pending_operations != end - first || client->pipeline_data == NULL)
            continue;
        int64_t weight = ((int64_t)(client->plans != NULL) << 32) + PyBytes_GET_SIZE(client->pipeline_data);
        if (weight > max_weight) {
            chosen = client;
            max_weight = weight;
        }
        commands += client->command_count;
    }
    return chosen == NULL ? Py_NewRef(Py_None) : Py_BuildValue("ONi", chosen, first_command_args(chosen), commands - 1);
}

/* -- replies */

static bool put_integer_reply(Buffer *text, int64_t number)
{
    return put_text(text, ":") && put_signed_decimal(text, number) && put_text(text, "\r\n");
}

static inline bool put_null(const Client *client, Buffer *text)
{
    return client->resp3 ? put_text(text, "_\r\n") : put_text(text, "$-1\r\n");
}

static bool put_bulk(const Client *client, Output *out, const Results *results, const OpResult *res)
{
    if (res->status != OK)
        return put_null(client, &out->text);
    return put_text(&out->text, "$") && put_decimal(&out->text, result_value(results, res).length)
        && put_text(&out->text, "\r\n") && put_value(out, results, res) && put_text(&out->text, "\r\n");
}

bool can_render(const FastPath *fastpath, const Command *command, const ResultRef *refs, int64_t *found, size_t *size)
{
    ReplyFormat reply = RESP_COMMANDS[command->kind].reply;
    *found = 0;
    *size = 0;
    for (uint16_t i = 0; i < command->count; i++) {
        const OpResult *each = deref_result(&refs[i]);
        bool is_collection = each->status == WRONG_TYPE && RESP_COMMANDS[command->kind].code == GET
            && (reply == REPLY_COUNT || reply == REPLY_TTL_S || reply == REPLY_TTL_MS);
        if (is_failure(each->status) && !is_collection
            && (each->status != PRECONDITION_FAILED || (reply != REPLY_OK && reply != REPLY_CREATED)))
            return false;
        *found += is_success(each->status) || is_collection;
        *size += each->has_value ? result_value(refs[i].results, each).length : 0;
    }
    return reply != REPLY_BULK_ARRAY || *size <= fastpath->max_response_bytes;
}

bool put_reply(const Client *client, const Command *command, const ResultRef *refs, int64_t found, size_t size,
               Output *out)
{
    Buffer *text = &out->text;
    const OpResult *res = deref_result(refs);
    ReplyFormat reply = RESP_COMMANDS[command->kind].reply;
    switch (reply) {
    case REPLY_BULK:
        return put_bulk(client, out, refs->results, res);
    case REPLY_RAW:
        return put_value(out, refs->results, res);
    case REPLY_BULK_ARRAY: {
        bool ok = put_text(text, "*") && put_decimal(text, command->count) && put_text(text, "\r\n");
        for (uint16_t i = 0; ok && i < command->count; i++)
            ok = put_bulk(client, out, refs[i].results, deref_result(&refs[i]));
        return ok;
    }
    case REPLY_OK:
        return is_success(res->status) ? put_text(text, "+OK\r\n") : put_null(client, text);
    case REPLY_CREATED:
        return put_integer_reply(text, res->status == CREATED);
    case REPLY_NUMBER:
        return put_integer_reply(text, res->number);
    case REPLY_COUNT:
        return put_integer_reply(text, found);
    case REPLY_LENGTH:
        return put_integer_reply(text, command->queued ? res->flags : (int64_t)size);
    default: {
        int64_t ttl_ms = res->status == NOT_FOUND ? -2 : res->ttl_ms;
        return put_integer_reply(text, ttl_ms < 0 || reply == REPLY_TTL_MS ? ttl_ms : (ttl_ms + 500) / 1000);
    }
    }
}

/* Append the reply to an ``EXEC``, whose queued commands directly precede ``command`` in the client's array. */
static Outcome put_exec_reply(const FastPath *fastpath, const Client *client, const Command *command, Output *out)
{
    const ResultRef *exec_ref = &client->result_refs[command->first];
    const OpResult *res = deref_result(exec_ref);
    ResultRef parts[MAX_OPERATIONS];
    int64_t found;
    size_t size, total_size = 0, queued = 0;
    if (res->status != OK || res->part_count > MAX_OPERATIONS)
        return OUTCOME_FALLBACK;
    for (uint32_t i = 0; i < res->part_count; i++)
        parts[i] = (ResultRef){exec_ref->results, res->parts_start + i, 1};
    while (command[-1 - (ptrdiff_t)queued].queued)
        queued++;
    for (const Command *each = command - queued; each < command; each++, total_size += size)
        if (!can_render(fastpath, each, &parts[each->first - command->first - 1], &found, &size))
            return OUTCOME_FALLBACK;
    if (total_size > fastpath->max_response_bytes)
        return OUTCOME_FALLBACK;
    bool ok = put_text(&out->text, "*") && put_decimal(&out->text, queued) && put_text(&out->text, "\r\n");
    for (const Command *each = command - queued; ok && each < command; each++) {
        const ResultRef *refs = &parts[each->first - command->first - 1];
        can_render(fastpath, each, refs, &found, &size);
        ok = put_reply(client, each, refs, found, size, out);
    }
    return done_or_error(ok);
}

/* Like ``put_redis_reply``, for a multi-key ``DEL`` that ran as one transaction. */
static Outcome put_deleted_count(const ResultRef *ref, Output *out)
{
    const OpResult *res = deref_result(ref);
    int64_t deleted = 0;
    if (res->status != OK || res->part_count == 0)
        return OUTCOME_FALLBACK;
    for (uint32_t i = 0; i < res->part_count; i++)
        deleted += ref->results->parts.items[res->parts_start + i].status == OK;
    return done_or_error(put_integer_reply(&out->text, deleted));
}

Outcome put_redis_reply(const FastPath *fastpath, const Client *client, const Command *command, Output *out)
{
    const ResultRef *refs = &client->result_refs[command->first];
    int64_t found;
    size_t size;
    if (RESP_COMMANDS[command->kind].reply == REPLY_MULTI || command->queued)
        return done_or_error(put_text(&out->text, command->queued ? "+QUEUED\r\n" : "+OK\r\n"));
    if (RESP_COMMANDS[command->kind].reply == REPLY_EXEC)
        return put_exec_reply(fastpath, client, command, out);
    if (command->nested && RESP_COMMANDS[command->kind].code == DELETE)
        return put_deleted_count(refs, out);
    if (!can_render(fastpath, command, refs, &found, &size))
        return OUTCOME_FALLBACK;
    return done_or_error(put_reply(client, command, refs, found, size, out));
}
