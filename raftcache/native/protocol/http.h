/* Fast path for HTTP ``GET`` and ``PUT`` of a key (RFC 9112), in the form that common clients send. Any request that
 * another parser or ``server.http`` could interpret differently falls back to Python. */

#pragma once

#include "fastpath.h"

#define MAX_HEADER_FIELDS 64

/* Command kinds. ``HTTP_CREATED`` is a ``PUT`` with a 201 response. */
enum { HTTP_GET, HTTP_PUT, HTTP_CREATED };

static const char PREFIX[] = " /v1/keys/", VERSION[] = " HTTP/1.1\r\n";

/* Header fields that change the meaning of a request, so that it must be handled in Python
 * instead of C. Unknown fields are ignored. */
static const char *const FALLBACK_FIELDS[] = {
    "transfer-encoding", "expect",        "if-match",     "if-none-match",  "idempotency-key",
    "content-encoding",  "content-range", "origin",       "sec-fetch-site", "upgrade",
    "content-location",  "etag",          "max-forwards", "server",
};

/* Common header fields that must not be repeated (RFC 9110, section 5.3). */
static const char *const SINGLETON_FIELDS[] = {"user-agent", "content-type", "authorization"};

static inline int is_letter_or_digit(uint8_t byte)
{
    return is_digit(byte) || ((byte | 32) >= 'a' && (byte | 32) <= 'z');
}

static inline int is_one_of(uint8_t byte, const char *text)
{
    return byte != 0 && strchr(text, byte) != NULL;
}

static inline int equals_ignore_case(Span span, const char *lower)
{
    size_t i = 0;
    for (; i < span.length && lower[i] != 0; i++) {
        uint8_t byte = span.data[i];
        if ((byte >= 'A' && byte <= 'Z' ? byte | 32 : byte) != (uint8_t)lower[i])
            return 0;
    }
    return i == span.length && lower[i] == 0;
}

static inline int hex_digit(uint8_t byte)
{
    if (is_digit(byte))
        return byte - '0';
    byte |= 32;
    return byte >= 'a' && byte <= 'f' ? byte - 'a' + 10 : -1;
}

/* Parse and percent-decode the key in a request target, up to the space or query. ``keys`` must have space for the
 * whole input. */
static int parse_target_key(Input *input, Buffer *keys, Span *key)
{
    const uint8_t *begin = input->pos, *pos = begin;
    int escaped = 0;
    for (; pos < input->end && *pos != ' ' && *pos != '?'; pos++) {
        escaped = escaped || *pos == '%';
        if (!is_letter_or_digit(*pos) && !is_one_of(*pos, "_.~:@!$&'()*+,;=/-%"))
            return 0;
    }
    input->pos = pos;
    *key = (Span){begin, (size_t)(pos - begin)};
    if (!escaped)
        return 1;
    uint8_t *out = (uint8_t *)keys->bytes + keys->used;
    key->data = out;
    for (const uint8_t *src = begin; src < pos; src++) {
        if (*src != '%') {
            *out++ = *src;
            continue;
        }
        int high = pos - src > 2 ? hex_digit(src[1]) : -1, low = high < 0 ? -1 : hex_digit(src[2]);
        if (low < 0)
            return 0;
        *out++ = (uint8_t)(high << 4 | low);
        src += 2;
    }
    key->length = (size_t)(out - key->data);
    keys->used += key->length;
    return 1;
}

static inline int consume_text(Input *input, const char *text, size_t length)
{
    if ((size_t)(input->end - input->pos) < length || memcmp(input->pos, text, length) != 0)
        return 0;
    input->pos += length;
    return 1;
}

/* Parse one header field. Returns false if it is malformed or missing. */
static int parse_field(Input *input, Span *name, Span *value)
{
    const uint8_t *pos = input->pos;
    while (pos < input->end && (is_letter_or_digit(*pos) || is_one_of(*pos, "!#$%&'*+-.^_`|~")))
        pos++;
    *name = (Span){input->pos, (size_t)(pos - input->pos)};
    if (name->length == 0 || pos == input->end || *pos++ != ':')
        return 0;
    while (pos < input->end && (*pos == ' ' || *pos == '\t'))
        pos++;
    value->data = pos;
    while (pos < input->end && ((*pos >= ' ' && *pos < 127) || *pos == '\t'))
        pos++;
    if (input->end - pos < 2 || pos[0] != '\r' || pos[1] != '\n')
        return 0;
    input->pos = pos + 2;
    while (pos > value->data && (pos[-1] == ' ' || pos[-1] == '\t'))
        pos--;
    value->length = (size_t)(pos - value->data);
    return 1;
}

static int set_contains(PyObject *set, Span text)
{
    PyObject *name = as_bytes(text);
    int found = name == NULL ? -1 : PySet_Contains(set, name);
    Py_XDECREF(name);
    if (found < 0)
        PyErr_Clear();
    return found > 0;
}

/* Return whether a request carries the credentials that Python last authenticated on this
 * connection. ``authorization`` is the value of the request's ``Authorization`` header. */
static int has_same_credentials(const Client *client, Span authorization)
{
    PyObject *expected = client->authorization;
    if (expected == NULL || !PyBytes_Check(expected) || (size_t)PyBytes_GET_SIZE(expected) != authorization.length)
        return 0;
    uint8_t differs = 0; /* compare in constant time: behind a proxy, this may be another user's password */
    for (size_t i = 0; i < authorization.length; i++)
        differs |= (uint8_t)PyBytes_AS_STRING(expected)[i] ^ authorization.data[i];
    return !differs;
}

/* Parse the header fields and set ``length`` to the Content-Length, or -1 if it is absent. Returns false if Python must
 * handle the request. */
static int parse_fields(const FastPath *fastpath, const Client *client, Input *input, int64_t *length)
{
    int hosts = 0, seen[sizeof SINGLETON_FIELDS / sizeof *SINGLETON_FIELDS] = {0};
    Span authorization = {NULL, 0};
    *length = -1;
    for (int fields = 0; !consume_text(input, "\r\n", 2); fields++) {
        Span name, value;
        if (fields == MAX_HEADER_FIELDS || !parse_field(input, &name, &value))
            return 0;
        for (size_t i = 0; i < sizeof FALLBACK_FIELDS / sizeof *FALLBACK_FIELDS; i++)
            if (equals_ignore_case(name, FALLBACK_FIELDS[i]))
                return 0;
        for (size_t i = 0; i < sizeof SINGLETON_FIELDS / sizeof *SINGLETON_FIELDS; i++)
            if (equals_ignore_case(name, SINGLETON_FIELDS[i]) && seen[i]++)
                return 0;
        if (equals_ignore_case(name, "host")) {
            if (hosts++ || !set_contains(fastpath->hosts, value))
                return 0;
        } else if (equals_ignore_case(name, "content-length")) {
            if (*length >= 0 || !parse_decimal(value, length))
                return 0;
        } else if (fastpath->traces && equals_ignore_case(name, "traceparent")) {
            if (value.length != 55 || hex_digit(value.data[54]) & 1) /* sampled, or a later version */
                return 0;
        } else if (equals_ignore_case(name, "connection")) {
            if (!equals_ignore_case(value, "keep-alive"))
                return 0;
        } else if (equals_ignore_case(name, "authorization")) {
            authorization = value;
        }
    }
    return hosts && has_same_credentials(client, authorization);
}

/* Parse the URL's query string, if any. Returns false unless it is absent or is a ``ttl``
 * parameter on a ``PUT`` (for the duration syntax, see ``config.units.parse_duration_ms``). */
static int parse_query(Input *input, Operation *op)
{
    static const struct {
        const char *name;
        int64_t ms;
    } UNITS[] = {{"ms", 1}, {"s", 1000}, {"", 1000}, {"m", 60 * 1000}, {"h", 3600 * 1000}, {"d", 24 * 3600 * 1000}};
    if (input->pos < input->end && *input->pos != '?')
        return 1;
    if (op->code != SET || !consume_text(input, "?ttl=", 5))
        return 0;
    Span digits = {input->pos, 0}, unit = {NULL, 0};
    while (input->pos < input->end && is_digit(*input->pos))
        input->pos++, digits.length++;
    unit.data = input->pos;
    while (input->pos < input->end && *input->pos != ' ')
        input->pos++, unit.length++;
    for (size_t i = 0; i < sizeof UNITS / sizeof *UNITS; i++)
        if (unit.length == strlen(UNITS[i].name) && memcmp(unit.data, UNITS[i].name, unit.length) == 0)
            return parse_decimal(digits, &op->number) && op->number > 0 && op->number <= MAX_TTL_MS / UNITS[i].ms
                && (op->number *= UNITS[i].ms);
    return 0;
}

static int parse_http(const FastPath *fastpath, Input *input, Pipeline *pipeline)
{
    const uint8_t *begin = input->pos;
    int64_t length;
    int is_get = consume_text(input, "GET", 3);
    Operation op = {.code = is_get ? GET : SET};
    if ((!is_get && !consume_text(input, "PUT", 3)) || !consume_text(input, PREFIX, sizeof PREFIX - 1)
        || !parse_target_key(input, &pipeline->keys, &op.key) || op.key.length == 0
        || op.key.length > fastpath->max_key_bytes || !parse_query(input, &op)
        || !consume_text(input, VERSION, sizeof VERSION - 1)
        || !parse_fields(fastpath, pipeline->client, input, &length)
        || pipeline->client->denied >> (is_get ? HTTP_GET : HTTP_PUT) & 1)
        return FALLBACK;
    if (is_get ? length > 0 : length < 0 || (size_t)length > fastpath->max_value_bytes)
        return FALLBACK;
    if (!is_get && input->end - input->pos < length)
        return DEFERRED; /* many clients send the body in a separate write */
    if (!is_get) {
        op.value = (Span){input->pos, (size_t)length};
        input->pos += length;
    }
    int outcome = add_operation(fastpath, pipeline, &op);
    uint32_t last = pipeline->operation_count - 1;
    return outcome == PARSED ? add_command(pipeline, is_get ? HTTP_GET : HTTP_PUT, begin, last) : outcome;
}

static int put_field(Buffer *out, const char *name, uint64_t number, const char *end)
{
    return put_text(out, name) && put_decimal(out, number) && put_text(out, end);
}

/* Append the header fields with the version and the fencing token of the entry that was read or stored. */
static int put_versions(Buffer *out, const OpResult *res)
{
    return put_field(out, "\r\nETag: \"", res->version, "\"")
        && put_field(out, "\r\nRaftcache-Fencing-Token: ", res->token ? res->token : res->version, "");
}

/* Append the response to a request. Returns 1 on success, 0 if Python must render it, or -1 if out of memory. */
static int put_http_reply(const FastPath *fastpath, Command *command, const ResultRef *ref, Output *out)
{
    const OpResult *res = deref_result(ref);
    int is_get = command->kind == HTTP_GET, created = res->status == CREATED;
    uint32_t flags = flags_of(res->flags);
    Buffer *text = &out->text;
    if (res->status > CREATED)
        return 0;
    if (!put_text(text, created ? "HTTP/1.1 201 Created\r\nDate: " : "HTTP/1.1 200 OK\r\nDate: ")
        || !put_bytes(text, PyBytes_AS_STRING(fastpath->date), (size_t)PyBytes_GET_SIZE(fastpath->date)))
        return -1;
    if (!is_get) {
        command->kind = created ? HTTP_CREATED : HTTP_PUT;
        return put_versions(text, res) && put_text(text, "\r\nContent-Length: 0\r\n\r\n") ? 1 : -1;
    }
    int ok = put_text(text,
                      "\r\nContent-Type: application/octet-stream\r\nX-Content-Type-Options: nosniff"
                      "\r\nCache-Control: no-cache")
        && put_versions(text, res)
        && (res->ttl_ms < 0 || put_field(text, "\r\nRaftcache-TTL-Ms: ", (uint64_t)res->ttl_ms, ""))
        && (flags == 0 || put_field(text, "\r\nRaftcache-Flags: ", flags, ""))
        && put_field(text, "\r\nContent-Length: ", result_value(ref->results, res).length, "\r\n\r\n")
        && put_value(out, ref->results, res);
    return ok ? 1 : -1;
}
