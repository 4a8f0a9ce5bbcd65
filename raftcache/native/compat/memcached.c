#include "memcached.h"

#include "../base/decimal.h"

/* The index of ``gets`` in ``VERBS``. */
enum { GETS_INDEX = 1 };

/* 30 days in seconds. memcached interprets larger expiration times as absolute Unix times. */
#define MONTH_S (30 * 24 * 3600)

/* Maximum number of keys in a ``get`` (``text.CHUNK_KEYS``). */
#define MAX_GET_KEYS knobs.max_get_keys

const Verb VERBS[] = {
    // clang-format off
    {"get", GET, ALWAYS},
    {"gets", GET, ALWAYS},
    {"set", SET, ALWAYS},
    {"add", SET, IF_ABSENT},
    {"replace", SET, IF_EXISTS},
    {"cas", SET, IF_VERSION},
    {"incr", INCR, IF_EXISTS},
    {"touch", EXPIRE, ALWAYS},
    {"delete", DELETE, ALWAYS},
    // clang-format on
};
_Static_assert(sizeof VERBS / sizeof *VERBS == MEMCACHED_COMMANDS, "MEMCACHED_COMMANDS must be the length of VERBS");

/* -- parsing (https://github.com/memcached/memcached/blob/master/doc/protocol.txt) */

/* Parse the next token of a line. Returns false at the end of the line or at a second consecutive space. */
static bool parse_token(Input *line, Span *token)
{
    const uint8_t *begin = line->pos, *space = memchr(begin, ' ', (size_t)(line->end - begin));
    const uint8_t *end = space == NULL ? line->end : space;
    *token = (Span){begin, (size_t)(end - begin)};
    line->pos = space == NULL ? end : space + 1;
    return end > begin;
}

/* Parse the next token as a number no greater than ``limit``. */
static bool parse_bounded(Input *line, int64_t limit, int64_t *number)
{
    Span token;
    return parse_token(line, &token) && parse_decimal(token, number) && *number <= limit;
}

/* Parse the parameters after the key. For a storage command, ``size`` is set to the length of the value. */
static bool parse_parameters(const FastPath *fastpath, Input *line, Operation *op, int64_t *size)
{
    int64_t flags = 0, version = 0;
    if (op->code == INCR)
        return parse_bounded(line, INT64_MAX, &op->number);
    if (op->code == SET && !parse_bounded(line, STALE - 1, &flags))
        return false;
    if (op->code != DELETE && !parse_bounded(line, MONTH_S, &op->number))
        return false;
    op->number *= 1000;
    if (op->code == SET && !parse_bounded(line, (int64_t)fastpath->max_value_bytes, size))
        return false;
    if (op->condition == IF_VERSION && !parse_bounded(line, INT64_MAX, &version))
        return false;
    op->flags = (uint32_t)flags;
    op->version = (uint64_t)version;
    return true;
}

/* Parse the keys of a ``get``. A possible HTTP request line goes to Python, which detects cross-protocol attacks. */
static ParseOutcome parse_get_keys(const FastPath *fastpath, Input *line, Pipeline *pipeline)
{
    ParseOutcome outcome = PARSED;
    for (size_t keys = 0; outcome == PARSED && (keys == 0 || line->pos < line->end); keys++) {
        Operation op = {.code = GET};
        if (keys == MAX_GET_KEYS || !parse_token(line, &op.key) || op.key.length > fastpath->max_key_bytes
            || (op.key.length >= 5 && memcmp(op.key.data, "HTTP/", 5) == 0))
            return FALLBACK;
        outcome = add_operation(fastpath, pipeline, &op);
    }
    return outcome;
}

/* Return the index of ``name`` in ``VERBS``, or their number if unknown. Unless ``complete``, a prefix matches. */
static uint8_t find_verb(Span name, bool complete)
{
    uint8_t kind = 0;
    for (; kind < MEMCACHED_COMMANDS; kind++) {
        size_t length = strlen(VERBS[kind].name);
        if ((complete ? length == name.length : length >= name.length)
            && memcmp(VERBS[kind].name, name.data, name.length) == 0)
            break;
    }
    return kind;
}

/* Parse the rest of a write command after its name, and set ``noreply`` if that option is present. */
static ParseOutcome parse_write(const FastPath *fastpath, Input *input, Input *line, Operation *op, bool *noreply)
{
    int64_t size = 0;
    if (!parse_token(line, &op->key) || op->key.length > fastpath->max_key_bytes
        || !parse_parameters(fastpath, line, op, &size))
        return FALLBACK;
    *noreply = line->pos < line->end;
    if (*noreply && (line->end - line->pos != 7 || memcmp(line->pos, "noreply", 7) != 0))
        return FALLBACK;
    if (op->code != SET)
        return PARSED;
    op->value = (Span){input->pos, (size_t)size};
    if (input->end - input->pos < size + 2)
        return incomplete_value(input, (size_t)size + 2);
    input->pos += size + 2;
    return input->pos[-2] == '\r' && input->pos[-1] == '\n' ? PARSED : FALLBACK;
}

bool may_be_login(Client *client, Span key, Span value)
{
    bool may_log_in = !client->has_stored || same_spans(key, text_span("login"));
    if (may_log_in && memchr(value.data, ' ', value.length) != NULL)
        return true;
    client->has_stored = true;
    return false;
}

ParseOutcome parse_memcached(const FastPath *fastpath, Input *input, Pipeline *pipeline)
{
    const uint8_t *begin = input->pos, *end = memchr(begin, '\n', (size_t)(input->end - begin));
    uint32_t first = pipeline->operation_count;
    if (end != NULL && (end == begin || end[-1] != '\r'))
        return FALLBACK;
    Input line = {begin, end == NULL ? input->end : end - 1};
    Span name;
    if (!parse_token(&line, &name))
        return FALLBACK;
    uint8_t kind = find_verb(name, begin + name.length < input->end);
    bool noreply = false;
    if (kind == MEMCACHED_COMMANDS || is_denied(pipeline->client, kind))
        return FALLBACK;
    if (end == NULL)
        return DEFERRED;
    input->pos = end + 1;
    Operation op = {.code = VERBS[kind].code, .condition = VERBS[kind].condition};
    ParseOutcome outcome = op.code == GET ? parse_get_keys(fastpath, &line, pipeline)
                                          : parse_write(fastpath, input, &line, &op, &noreply);
    bool is_set = outcome == PARSED && op.code == SET && op.condition == ALWAYS;
    if (is_set && may_be_login(pipeline->client, op.key, op.value))
        return FALLBACK;
    if (outcome == PARSED && op.code != GET)
        outcome = add_operation(fastpath, pipeline, &op);
    if (outcome == PARSED && (outcome = add_command(pipeline, kind, begin, first)) == PARSED)
        pipeline->commands[pipeline->command_count - 1].noreply = noreply;
    return outcome;
}

/* -- replies */

static inline bool has_native_reply(Status status)
{
    return status < NATIVE_STATUSES;
}

/* Append the entries that a ``get`` found, followed by ``END``. */
static bool put_entries(const Client *client, const Command *command, const ResultRef *refs, Output *out)
{
    const uint8_t *begin = (const uint8_t *)PyBytes_AS_STRING(client->pipeline_data) + command->offset;
    const uint8_t *end = (const uint8_t *)PyBytes_AS_STRING(client->pipeline_data)
        + PyBytes_GET_SIZE(client->pipeline_data);
    Input line = {begin, (const uint8_t *)memchr(begin, '\n', (size_t)(end - begin)) - 1};
    Buffer *text = &out->text;
    Span key;
    bool ok = parse_token(&line, &key);
    for (uint16_t i = 0; ok && i < command->count; i++) {
        const OpResult *res = deref_result(&refs[i]);
        parse_token(&line, &key);
        if (res->status != OK)
            continue;
        ok = put_text(text, "VALUE ") && put_bytes(text, key.data, key.length) && put_text(text, " ")
            && put_decimal(text, flags_of(res->flags)) && put_text(text, " ")
            && put_decimal(text, result_value(refs[i].results, res).length)
            && (command->kind != GETS_INDEX || (put_text(text, " ") && put_decimal(text, res->version)))
            && put_text(text, "\r\n") && put_value(out, refs[i].results, res) && put_text(text, "\r\n");
    }
    return ok && put_text(text, "END\r\n");
}

/* Return the reply line for a write. ``status`` is ``NOT_FOUND`` if ``incr`` or ``cas`` found no key. */
static const char *status_line(uint8_t kind, Status status)
{
    static const char *const SUCCESS_LINES[] = {
        [SET] = "STORED\r\n", [DELETE] = "DELETED\r\n", [EXPIRE] = "TOUCHED\r\n"};
    if (is_success(status))
        return SUCCESS_LINES[VERBS[kind].code];
    if (status == NOT_FOUND)
        return "NOT_FOUND\r\n";
    return VERBS[kind].condition == IF_VERSION ? "EXISTS\r\n" : "NOT_STORED\r\n";
}

Outcome put_memcached_reply(const FastPath *fastpath, const Client *client, const Command *command,
                            const ResultRef *refs, Output *out, uint32_t *counters)
{
    const OpResult *res = deref_result(refs);
    uint32_t *status_counts = counters + MEMCACHED_COMMANDS + NATIVE_STATUSES * command->kind;
    uint8_t code = VERBS[command->kind].code;
    size_t size = 0;
    for (uint16_t i = 0; i < command->count; i++) {
        const OpResult *each = deref_result(&refs[i]);
        size_t length = each->has_value ? result_value(refs[i].results, each).length : 0;
        if (!has_native_reply(each->status) || (size && size + length > fastpath->max_response_bytes))
            return OUTCOME_FALLBACK;
        size += length;
    }
    if (code == GET) {
        for (uint16_t i = 0; i < command->count; i++)
            status_counts[deref_result(&refs[i])->status]++;
        return done_or_error(put_entries(client, command, refs, out));
    }
    Status status = res->status;
    bool is_cas = VERBS[command->kind].condition == IF_VERSION;
    if (status == PRECONDITION_FAILED && (code == INCR || (is_cas && res->version == 0)))
        status = NOT_FOUND;
    status_counts[status]++;
    if (command->noreply)
        return OUTCOME_DONE;
    if (code != INCR || status == NOT_FOUND)
        return done_or_error(put_text(&out->text, status_line(command->kind, status)));
    return done_or_error(put_signed_decimal(&out->text, res->number) && put_text(&out->text, "\r\n"));
}
