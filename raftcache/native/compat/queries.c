#include "queries.h"

#include "../base/msgpack.h"
#include "commands.h"

/* Decode a MessagePack array of arguments. Returns false if it is invalid or exceeds ``MAX_ARGS``. */
static bool unpack_args(Input *input, Call *call)
{
    uint64_t count;
    if (!unpack_array(input, &count) || count > MAX_ARGS)
        return false;
    for (call->count = 0; call->count < count; call->count++)
        if (!unpack_bin(input, &call->args[call->count]))
            return false;
    return true;
}

int recognize_query(Span name, Input *args, size_t *count)
{
    Call call;
    const CallSpec *spec = find_call(name);
    if (spec == NULL || spec->effect != READS || !unpack_args(args, &call) || !spec->is_supported(&call))
        return -1;
    *count = call.count;
    return (int)(spec - CALLS);
}

Outcome serve_query(const CommandBatch *batch, const Record *record, Entry *entry, Results *results)
{
    const CallSpec *spec = &CALLS[record->call];
    const CollectionType *kind = &collection_types[spec->type];
    if (kind->type == NULL || (entry != NULL && !has_packed(entry, kind)))
        return OUTCOME_FALLBACK;
    Call call;
    PartsView view;
    Span args = span_in(batch, record->value_offset, record->value_bytes);
    unpack_args(&(Input){args.data, args.data + args.length}, &call);
    view_parts(call.parts, kind, entry == NULL ? NULL : value_storage(entry), &view);
    call.resp2 = record->resp2;
    if (!begin_call(&call, spec))
        return OUTCOME_FALLBACK;
    OpResult *res = spec->execute(&call) ? append_top_level(results, OK) : NULL;
    bool ok = res != NULL && attach_value(results, res, span_of(&call.reply), NULL);
    if (ok && entry != NULL)
        res->version = entry->version;
    end_call(&call);
    return done_or_error(ok);
}
