/* Commands of memcached clients: the usual ones of the text protocol, in their usual form. What each of them
   means, and the reply to any unusual result, ``server.memcached.text`` defines. */

#pragma once

#include "fastpath.h"

#define MONTH_S (30 * 24 * 3600)
/* Longer expiries are Unix times. */

#define MOST_KEYS 512
/* Largest number in a ``get``: ``text.PIECE_KEYS``. */

static const struct {
    const char *name;
    uint8_t code, condition;
} VERBS[] = {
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
enum { WITH_VERSIONS = 1, MEMCACHED_COMMANDS = sizeof VERBS / sizeof *VERBS };
/* ``WITH_VERSIONS``: the place of ``gets``. */

#define ORDINARY (PRECONDITION_FAILED + 1)
/* Number of statuses that have an ordinary reply. */
#define MEMCACHED_COUNTS (MEMCACHED_COMMANDS * (1 + ORDINARY))
/* Commands of each kind, then for each kind the operations with each of these statuses. */

/* -- parsing (https://github.com/memcached/memcached/blob/master/doc/protocol.txt) */

/* The next word of a line. False: there is none, or two spaces. */
static int take_word(Input *line, Span *word)
{
    const uint8_t *begin = line->at, *space = memchr(begin, ' ', (size_t)(line->end - begin));
    const uint8_t *end = space == NULL ? line->end : space;
    *word = (Span){begin, (size_t)(end - begin)};
    line->at = space == NULL ? end : space + 1;
    return end > begin;
}

/* A number of at most ``most``. */
static int take_number(Input *line, int64_t most, int64_t *number)
{
    Span word;
    return take_word(line, &word) && take_decimal(word, number) && *number <= most;
}

/* The words between the key and the end of the line. ``size``: the length of the value. */
static int take_parameters(const Front *front, Input *line, Operation *op, int64_t *size)
{
    int64_t flags = 0, version = 0;
    if (op->code == INCR)
        return take_number(line, INT64_MAX, &op->number);
    if (op->code == SET && !take_number(line, STALE - 1, &flags))
        return 0;
    if (op->code != DELETE && !take_number(line, MONTH_S, &op->number))
        return 0;
    op->number *= 1000;
    if (op->code == SET && !take_number(line, (int64_t)front->longest_value, size))
        return 0;
    if (op->condition == IF_VERSION && !take_number(line, INT64_MAX, &version))
        return 0;
    op->flags = (uint32_t)flags, op->version = (uint64_t)version;
    return 1;
}

/* The operations of a ``get``. What may be the first line of an HTTP request is none. */
static int take_keys(const Front *front, Input *line, Pipeline *pipeline)
{
    int taken = TAKEN;
    for (int keys = 0; taken == TAKEN && (keys == 0 || line->at < line->end); keys++) {
        Operation op = {.code = GET};
        if (keys == MOST_KEYS || !take_word(line, &op.key) || op.key.length > front->longest_key
            || (op.key.length >= 5 && memcmp(op.key.data, "HTTP/", 5) == 0))
            return DECLINED;
        taken = add_operation(front, pipeline, &op);
    }
    return taken;
}

/* The place of a command's name. ``whole``: all of the name has come. */
static uint8_t kind_of(Span name, int whole)
{
    uint8_t kind = 0;
    for (; kind < MEMCACHED_COMMANDS; kind++) {
        size_t length = strlen(VERBS[kind].name);
        if ((whole ? length == name.length : length >= name.length)
            && memcmp(VERBS[kind].name, name.data, name.length) == 0)
            break;
    }
    return kind;
}

/* The rest of a command that changes a key, behind its name. ``silent``: it wants no reply. */
static int take_change(const Front *front, Input *input, Input *line, Operation *op, uint8_t *silent)
{
    int64_t size = 0;
    if (!take_word(line, &op->key) || op->key.length > front->longest_key || !take_parameters(front, line, op, &size))
        return DECLINED;
    *silent = line->at < line->end;
    if (*silent && (line->end - line->at != 7 || memcmp(line->at, "noreply", 7) != 0))
        return DECLINED;
    if (op->code != SET)
        return TAKEN;
    op->value = (Span){input->at, (size_t)size};
    if (input->end - input->at < size + 2)
        return CUT;
    input->at += size + 2;
    return input->at[-2] == '\r' && input->at[-1] == '\n' ? TAKEN : DECLINED;
}

static int take_memcached(const Front *front, Input *input, Pipeline *pipeline)
{
    const uint8_t *begin = input->at, *end = memchr(begin, '\n', (size_t)(input->end - begin));
    uint32_t first = pipeline->operation_count;
    if (end != NULL && (end == begin || end[-1] != '\r'))
        return DECLINED;
    Input line = {begin, end == NULL ? input->end : end - 1};
    Span name;
    if (!take_word(&line, &name))
        return DECLINED;
    uint8_t kind = kind_of(name, begin + name.length < input->end), silent = 0;
    if (kind == MEMCACHED_COMMANDS || pipeline->client->denied >> kind & 1)
        return DECLINED;
    if (end == NULL)
        return CUT;
    input->at = end + 1;
    Operation op = {.code = VERBS[kind].code, .condition = VERBS[kind].condition};
    int taken = op.code == GET ? take_keys(front, &line, pipeline) : take_change(front, input, &line, &op, &silent);
    if (taken == TAKEN && op.code != GET)
        taken = add_operation(front, pipeline, &op);
    if (taken == TAKEN && (taken = add_command(pipeline, kind, begin, first)) == TAKEN)
        pipeline->commands[pipeline->command_count - 1].silent = silent;
    return taken;
}

/* -- replies */

/* The entries that a ``get`` has found. */
static int put_entries(const Client *client, const Command *command, const ResultAt *places, Output *to)
{
    const uint8_t *begin = (const uint8_t *)PyBytes_AS_STRING(client->sent) + command->at;
    const uint8_t *end = (const uint8_t *)PyBytes_AS_STRING(client->sent) + PyBytes_GET_SIZE(client->sent);
    Input line = {begin, (const uint8_t *)memchr(begin, '\n', (size_t)(end - begin)) - 1};
    Buffer *text = &to->text;
    Span key;
    int good = take_word(&line, &key);
    for (uint16_t at = 0; good && at < command->count; at++) {
        const Answer *answer = answer_at(&places[at]);
        take_word(&line, &key);
        if (answer->status != OK)
            continue;
        good = put_text(text, "VALUE ") && put_bytes(text, key.data, key.length) && put_text(text, " ")
            && put_decimal(text, flags_of(answer->flags)) && put_text(text, " ")
            && put_decimal(text, value_in(places[at].results, answer).length)
            && (command->kind != WITH_VERSIONS || (put_text(text, " ") && put_decimal(text, answer->version)))
            && put_text(text, "\r\n") && put_value(to, places[at].results, answer) && put_text(text, "\r\n");
    }
    return good && put_text(text, "END\r\n");
}

/* The reply to a change. ``status``: ``NOT_FOUND`` also where a condition wants an entry. */
static const char *said(uint8_t kind, int status)
{
    static const char *const DONE_TO[] = {[SET] = "STORED\r\n", [DELETE] = "DELETED\r\n", [EXPIRE] = "TOUCHED\r\n"};
    if (status <= CREATED)
        return DONE_TO[VERBS[kind].code];
    if (status == NOT_FOUND)
        return "NOT_FOUND\r\n";
    return VERBS[kind].condition == IF_VERSION ? "EXISTS\r\n" : "NOT_STORED\r\n";
}

/* The reply to a command whose operations have these results. Returns 0 if one of them is unusual, and -1 if
   there is no memory. ``counted``: see ``MEMCACHED_COUNTS``. */
static int put_memcached_reply(const Front *front, const Client *client, const Command *command, const ResultAt *places,
                               Output *to, uint32_t *counted)
{
    const Answer *answer = answer_at(places);
    uint32_t *statuses = counted + MEMCACHED_COMMANDS + ORDINARY * command->kind;
    uint8_t code = VERBS[command->kind].code;
    size_t size = 0;
    for (uint16_t at = 0; at < command->count; at++) {
        const Answer *each = answer_at(&places[at]);
        size_t length = each->has_value ? value_in(places[at].results, each).length : 0;
        if (each->status >= ORDINARY || (size && size + length > front->longest_answer))
            return 0;
        size += length;
    }
    if (code == GET) {
        for (uint16_t at = 0; at < command->count; at++)
            statuses[answer_at(&places[at])->status]++;
        return put_entries(client, command, places, to) ? 1 : -1;
    }
    int status = answer->status, compared = VERBS[command->kind].condition == IF_VERSION;
    if (status == PRECONDITION_FAILED && (code == INCR || (compared && answer->version == 0)))
        status = NOT_FOUND;
    statuses[status]++;
    if (command->silent)
        return 1;
    if (code != INCR || status == NOT_FOUND)
        return put_text(&to->text, said(command->kind, status)) ? 1 : -1;
    return put_number(&to->text, answer->number) && put_text(&to->text, "\r\n") ? 1 : -1;
}
