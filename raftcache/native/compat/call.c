#include "call.h"

#include "../base/decimal.h"
#include "replies.h"

bool refuse(Call *call, const char *message)
{
    call->reply.used = 0;
    call->is_refused = !PyErr_Occurred() && put_text(&call->reply, message);
    return false;
}

bool refuse_arity(Call *call)
{
    char message[96];
    snprintf(message, sizeof message, "ERR wrong number of arguments for '%s' command", call->spec->name);
    return refuse(call, message);
}

bool integer_argument(Call *call, size_t index, int64_t *number)
{
    return parse_int64(argument(call, index), number) || refuse(call, NOT_INTEGER);
}

void select_indexes(Call *call, const int64_t indexes[2])
{
    int64_t count = (int64_t)count_members(&call->parts);
    int64_t first = indexes[0] < 0 ? Py_MAX(indexes[0] + count, 0) : indexes[0];
    int64_t last = indexes[1] < 0 ? indexes[1] + count : Py_MIN(indexes[1], count - 1);
    call->start = first > last ? 0 : (size_t)first;
    call->stop = first > last ? 0 : (size_t)last + 1;
}

bool reply_ok(Call *call)
{
    return put_text(&call->reply, "+OK\r\n");
}

bool reply_integer(Call *call, int64_t number)
{
    return put_numbered(&call->reply, ":", number);
}

bool reply_length(Call *call)
{
    return reply_integer(call, (int64_t)count_members(&call->parts));
}

bool reply_array(Call *call, size_t count)
{
    return put_numbered(&call->reply, "*", (int64_t)count);
}

bool reply_map(Call *call, size_t count)
{
    return call->resp2 ? reply_array(call, 2 * count) : put_numbered(&call->reply, "%", (int64_t)count);
}

bool reply_bulk(Call *call, Span bulk)
{
    call->strings++;
    if (bulk.data == NULL)
        return put_text(&call->reply, call->resp2 ? "$-1\r\n" : "_\r\n");
    return charge(0, bulk.length) && put_bulk_string(&call->reply, bulk);
}

bool reply_double(Call *call, double number)
{
    call->strings++;
    return put_double(&call->reply, number, !call->resp2);
}

bool reply_sum(Call *call, int (*each)(Parts *, Span), const char *event)
{
    int64_t sum = 0;
    for (size_t i = 0; i < call->count; i++) {
        int number = each(&call->parts, argument(call, i));
        if (number == FAILED)
            return false;
        sum += number;
    }
    return (sum == 0 || notify(call, event)) && reply_integer(call, sum);
}
