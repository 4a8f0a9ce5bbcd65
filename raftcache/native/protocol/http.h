/* ``GET`` and ``PUT`` of a key over HTTP (RFC 9112), as programs send them. Anything that could mean
   something else to another reader, or to ``server.http``, is left to Python. */

#pragma once

#include "fastpath.h"

#define MOST_FIELDS 64

enum { HTTP_GET, HTTP_PUT, HTTP_CREATED };
/* The commands; ``HTTP_CREATED`` is a ``PUT`` that was answered with 201. */

static const char PREFIX[] = " /v1/keys/", VERSION[] = " HTTP/1.1\r\n";

/* Fields that decide about the meaning of a request. All others are ignored, whatever their order. */
static const char *const MEANINGFUL[] = {
    "transfer-encoding", "expect",        "if-match",     "if-none-match",  "idempotency-key",
    "content-encoding",  "content-range", "origin",       "sec-fetch-site", "upgrade",
    "content-location",  "etag",          "max-forwards", "server",
};

/* Fields that are often sent, and may stand in a request once (RFC 9110, section 5.3). */
static const char *const ONCE[] = {"user-agent", "content-type", "authorization"};

static inline int is_letter_or_digit(uint8_t byte)
{
    return is_digit(byte) || ((byte | 32) >= 'a' && (byte | 32) <= 'z');
}

static inline int in_text(uint8_t byte, const char *text)
{
    return byte != 0 && strchr(text, byte) != NULL;
}

static inline int same_word(Span span, const char *lower)
{
    size_t at = 0;
    for (; at < span.length && lower[at] != 0; at++) {
        uint8_t byte = span.data[at];
        if ((byte >= 'A' && byte <= 'Z' ? byte | 32 : byte) != (uint8_t)lower[at])
            return 0;
    }
    return at == span.length && lower[at] == 0;
}

static inline int hex_digit(uint8_t byte)
{
    if (is_digit(byte))
        return byte - '0';
    byte |= 32;
    return byte >= 'a' && byte <= 'f' ? byte - 'a' + 10 : -1;
}

/* The key in a target, up to the space or query after it. ``keys`` has room for all of the data. */
static int take_key(Input *input, Buffer *keys, Span *key)
{
    const uint8_t *begin = input->at, *at = begin;
    int escaped = 0;
    for (; at < input->end && *at != ' ' && *at != '?'; at++) {
        escaped = escaped || *at == '%';
        if (!is_letter_or_digit(*at) && !in_text(*at, "_.~:@!$&'()*+,;=/-%"))
            return 0;
    }
    input->at = at;
    *key = (Span){begin, (size_t)(at - begin)};
    if (!escaped)
        return 1;
    uint8_t *to = (uint8_t *)keys->bytes + keys->used;
    key->data = to;
    for (const uint8_t *from = begin; from < at; from++) {
        if (*from != '%') {
            *to++ = *from;
            continue;
        }
        int high = at - from > 2 ? hex_digit(from[1]) : -1, low = high < 0 ? -1 : hex_digit(from[2]);
        if (low < 0)
            return 0;
        *to++ = (uint8_t)(high << 4 | low);
        from += 2;
    }
    key->length = (size_t)(to - key->data);
    keys->used += key->length;
    return 1;
}

static inline int take_text(Input *input, const char *text, size_t length)
{
    if ((size_t)(input->end - input->at) < length || memcmp(input->at, text, length) != 0)
        return 0;
    input->at += length;
    return 1;
}

/* One header field. False: it is malformed, or none. */
static int take_field(Input *input, Span *name, Span *value)
{
    const uint8_t *at = input->at;
    while (at < input->end && (is_letter_or_digit(*at) || in_text(*at, "!#$%&'*+-.^_`|~")))
        at++;
    *name = (Span){input->at, (size_t)(at - input->at)};
    if (name->length == 0 || at == input->end || *at++ != ':')
        return 0;
    while (at < input->end && (*at == ' ' || *at == '\t'))
        at++;
    value->data = at;
    while (at < input->end && ((*at >= ' ' && *at < 127) || *at == '\t'))
        at++;
    if (input->end - at < 2 || at[0] != '\r' || at[1] != '\n')
        return 0;
    input->at = at + 2;
    while (at > value->data && (at[-1] == ' ' || at[-1] == '\t'))
        at--;
    value->length = (size_t)(at - value->data);
    return 1;
}

static int is_in(PyObject *known, Span text)
{
    PyObject *name = as_bytes(text);
    int found = name == NULL ? -1 : PySet_Contains(known, name);
    Py_XDECREF(name);
    if (found < 0)
        PyErr_Clear();
    return found > 0;
}

/* Whether a request is of the same user as the client's last one in Python. */
static int same_user(const Client *client, Span authorization)
{
    PyObject *known = client->authorization;
    if (known == NULL || !PyBytes_Check(known) || (size_t)PyBytes_GET_SIZE(known) != authorization.length)
        return 0;
    uint8_t differs = 0; /* in constant time: behind a proxy it is another user's password */
    for (size_t at = 0; at < authorization.length; at++)
        differs |= (uint8_t)PyBytes_AS_STRING(known)[at] ^ authorization.data[at];
    return !differs;
}

/* The header fields, and the length of the body; -1 if none is given. False: Python has to read them. */
static int take_fields(const Front *front, const Client *client, Input *input, int64_t *length)
{
    int hosts = 0, once[sizeof ONCE / sizeof *ONCE] = {0};
    Span authorization = {NULL, 0};
    *length = -1;
    for (int fields = 0; !take_text(input, "\r\n", 2); fields++) {
        Span name, value;
        if (fields == MOST_FIELDS || !take_field(input, &name, &value))
            return 0;
        for (size_t at = 0; at < sizeof MEANINGFUL / sizeof *MEANINGFUL; at++)
            if (same_word(name, MEANINGFUL[at]))
                return 0;
        for (size_t at = 0; at < sizeof ONCE / sizeof *ONCE; at++)
            if (same_word(name, ONCE[at]) && once[at]++)
                return 0;
        if (same_word(name, "host")) {
            if (hosts++ || !is_in(front->hosts, value))
                return 0;
        } else if (same_word(name, "content-length")) {
            if (*length >= 0 || !take_decimal(value, length))
                return 0;
        } else if (front->traces && same_word(name, "traceparent")) {
            if (value.length != 55 || hex_digit(value.data[54]) & 1) /* sampled, or of a later version */
                return 0;
        } else if (same_word(name, "connection")) {
            if (!same_word(value, "keep-alive"))
                return 0;
        } else if (same_word(name, "authorization")) {
            authorization = value;
        }
    }
    return hosts && same_user(client, authorization);
}

/* The query of a ``PUT``: nothing, or a time to live (``config.units.parse_duration_ms``). False: any other. */
static int take_query(Input *input, Operation *op)
{
    static const struct {
        const char *name;
        int64_t ms;
    } UNITS[] = {{"ms", 1}, {"s", 1000}, {"", 1000}, {"m", 60 * 1000}, {"h", 3600 * 1000}, {"d", 24 * 3600 * 1000}};
    if (input->at < input->end && *input->at != '?')
        return 1;
    if (op->code != SET || !take_text(input, "?ttl=", 5))
        return 0;
    Span digits = {input->at, 0}, unit = {NULL, 0};
    while (input->at < input->end && is_digit(*input->at))
        input->at++, digits.length++;
    unit.data = input->at;
    while (input->at < input->end && *input->at != ' ')
        input->at++, unit.length++;
    for (size_t at = 0; at < sizeof UNITS / sizeof *UNITS; at++)
        if (unit.length == strlen(UNITS[at].name) && memcmp(unit.data, UNITS[at].name, unit.length) == 0)
            return take_decimal(digits, &op->number) && op->number > 0 && op->number <= MAX_TTL_MS / UNITS[at].ms
                && (op->number *= UNITS[at].ms);
    return 0;
}

static int take_http(const Front *front, Input *input, Pipeline *pipeline)
{
    const uint8_t *begin = input->at;
    int64_t length;
    int read = take_text(input, "GET", 3);
    Operation op = {.code = read ? GET : SET};
    if ((!read && !take_text(input, "PUT", 3)) || !take_text(input, PREFIX, sizeof PREFIX - 1)
        || !take_key(input, &pipeline->keys, &op.key) || op.key.length == 0 || op.key.length > front->longest_key
        || !take_query(input, &op) || !take_text(input, VERSION, sizeof VERSION - 1)
        || !take_fields(front, pipeline->client, input, &length)
        || pipeline->client->denied >> (read ? HTTP_GET : HTTP_PUT) & 1)
        return DECLINED;
    if (read ? length > 0 : length < 0 || (size_t)length > front->longest_value)
        return DECLINED;
    if (!read && input->end - input->at < length)
        return CUT; /* many clients send the body by itself */
    if (!read) {
        op.value = (Span){input->at, (size_t)length};
        input->at += length;
    }
    int taken = add_operation(front, pipeline, &op);
    uint32_t last = pipeline->operation_count - 1;
    return taken == TAKEN ? add_command(pipeline, read ? HTTP_GET : HTTP_PUT, begin, last) : taken;
}

static int put_field(Buffer *to, const char *name, uint64_t number, const char *end)
{
    return put_text(to, name) && put_decimal(to, number) && put_text(to, end);
}

/* The reply to a request. Returns 0 if its result is unusual, and -1 if there is no memory. */
static int put_http_reply(const Front *front, Command *command, const ResultAt *place, Output *to)
{
    const Answer *answer = answer_at(place);
    int read = command->kind == HTTP_GET, created = answer->status == CREATED;
    uint32_t flags = flags_of(answer->flags);
    Buffer *text = &to->text;
    if (answer->status > CREATED)
        return 0;
    if (!put_text(text, created ? "HTTP/1.1 201 Created\r\nDate: " : "HTTP/1.1 200 OK\r\nDate: ")
        || !put_bytes(text, PyBytes_AS_STRING(front->date), (size_t)PyBytes_GET_SIZE(front->date)))
        return -1;
    if (!read) {
        command->kind = created ? HTTP_CREATED : HTTP_PUT;
        return put_field(text, "\r\nETag: \"", answer->version, "\"\r\nContent-Length: 0\r\n\r\n") ? 1 : -1;
    }
    int good = put_text(text,
                        "\r\nContent-Type: application/octet-stream\r\nX-Content-Type-Options: nosniff"
                        "\r\nCache-Control: no-cache")
        && put_field(text, "\r\nETag: \"", answer->version, "\"")
        && (answer->ttl_ms < 0 || put_field(text, "\r\nRaftcache-TTL-Ms: ", (uint64_t)answer->ttl_ms, ""))
        && (flags == 0 || put_field(text, "\r\nRaftcache-Flags: ", flags, ""))
        && put_field(text, "\r\nContent-Length: ", value_in(place->results, answer).length, "\r\n\r\n")
        && put_value(to, place->results, answer);
    return good ? 1 : -1;
}
