#include "queries.h"

#include "../base/msgpack.h"
#include "commands.h"

/* The work up to which a read is served from its batch. Beyond it, Python runs the command in steps. */
static const Cost MAX_SERVED_COST = {8192, 256 * 1024};

/* Decode a MessagePack array of arguments. Returns false if it is invalid or exceeds ``MAX_ARGS``. */
static bool unpack_args(Input *input, Span spans[MAX_ARGS], size_t *count)
{
    uint64_t length;
    if (!unpack_array(input, &length) || length > MAX_ARGS)
        return false;
    for (*count = 0; *count < length; ++*count)
        if (!unpack_bin(input, &spans[*count]))
            return false;
    return true;
}

int recognize_query(Span name, Input *args, size_t *count)
{
    Span spans[MAX_ARGS];
    int index = find_call(name);
    if (index < 0 || declared_calls[index]->access != READS || !unpack_args(args, spans, count))
        return -1;
    return accepts_count(declared_calls[index], *count) ? index : -1;
}

Outcome serve_query(const CommandBatch *batch, const Record *record, Entry *entry, Results *results)
{
    const CallSpec *spec = declared_calls[record->call];
    const CollectionType *kind = &collection_types[spec->type];
    if (entry != NULL && !has_packed(entry, kind))
        return OUTCOME_FALLBACK;
    Span spans[MAX_ARGS], args = span_in(batch, record->value_offset, record->value_bytes);
    Call call = {
        .spec = spec, .spans = spans, .parts.type = spec->type, .found = entry != NULL, .resp2 = record->resp2};
    PartsView view;
    unpack_args(&(Input){args.data, args.data + args.length}, spans, &call.count);
    view_parts(call.parts.trees, kind, entry == NULL ? NULL : value_storage(entry), &view);
    /* This meter never suspends the command, which points into the table. */
    Meter meter = {.allowed = MAX_SERVED_COST}, *outer = running_meter;
    running_meter = &meter;
    bool is_served = run_call(&call) && complete_reply(&call);
    running_meter = outer;
    Outcome outcome = OUTCOME_FALLBACK;
    if (is_served) {
        OpResult *res = append_top_level(results, OK);
        outcome = done_or_error(res != NULL && attach_value(results, res, span_of(&call.reply), NULL));
        if (res != NULL && entry != NULL)
            res->version = entry->version;
    } else
        PyErr_Clear(); /* Python repeats the call, and reports any error */
    end_call(&call);
    return outcome;
}
