/* Atomic multi-key operations. ``cache.engine.transaction`` defines the behavior.
 *
 * A transaction buffers its writes and reads everything else from the table. ``apply_changes`` then applies the writes. */

#pragma once

#include "apply.h"

/* An ordered list of keys with a hash index. */
typedef struct {
    Span *keys;
    uint32_t count;
    /* Open-addressing hash table of 1-based positions in ``keys``. */
    uint16_t *slots;
    size_t mask;
} KeyList;

typedef struct {
    Content content;
    /* ``replaced`` means that a later change to the same key supersedes this one. */
    uint8_t removed, replaced;
    /* Whether the value is a collection with ``CollectionType.queue``. */
    uint8_t queue;
    /* Decimal text of a counter value. */
    char number[24];
    /* Reference to a value that would otherwise be freed with its old entry, or NULL. */
    PyObject *value_ref;
} Change;

typedef struct {
    Table *table;
    const ApplyContext *ctx;
    /* ``changed`` has one item per change, in order. Earlier changes to the same key are marked ``replaced``. */
    KeyList changed, read;
    Change *changes;
    uint64_t version;
    /* Total cost of the new entries in bytes. */
    int64_t cost;
    /* Total size of the values read. */
    uint64_t reply_bytes;
} Transaction;

/* A key as a transaction sees it, including its own writes. */
typedef struct {
    int exists;
    Content content;
} KeyState;

/* Return the slot for a key, which holds 0 if the key is absent. */
static uint16_t *key_slot(const KeyList *keys, const Table *table, Span key)
{
    for (size_t i = index_hash(&table->index, key);; i++) {
        uint16_t *slot = &keys->slots[i & keys->mask];
        const Span *other = &keys->keys[*slot ? *slot - 1 : 0];
        if (*slot == 0 || (other->length == key.length && memcmp(other->data, key.data, key.length) == 0))
            return slot;
    }
}

static KeyState lookup_key(Transaction *transaction, Span key)
{
    uint16_t position = *key_slot(&transaction->changed, transaction->table, key);
    if (position) {
        const Change *staged = &transaction->changes[position - 1];
        return (KeyState){!staged->removed, staged->content};
    }
    Entry *entry = find_live(transaction->table, key);
    if (entry == NULL)
        return (KeyState){0};
    if (entry->is_collection) /* can only be overwritten or deleted (``needs_collection_value``) */
        return (KeyState){1, {.version = entry->version}};
    PyObject *object = entry->is_object ? object_of(entry) : NULL;
    return (KeyState){1,
                      {
                          .value = {object != NULL ? (const uint8_t *)PyBytes_AS_STRING(object) : value_storage(entry),
                                    entry->value_bytes},
                          .object = object,
                          .version = entry->version,
                          .deadline = entry->deadline,
                          .date = date_of(entry),
                          .flags = entry->flags,
                          .token = token_of(entry),
                      }};
}

/* Buffer a write, or a deletion for NULL, with the next version. Returns NULL beyond the memory budget. */
static Change *stage_change(Transaction *transaction, Span key, const Content *content)
{
    Table *table = transaction->table;
    uint16_t *slot = key_slot(&transaction->changed, table, key);
    int64_t cost = transaction->cost + (content == NULL ? 0 : cost_for(table, key, content->value.length));
    if (*slot && !transaction->changes[*slot - 1].removed)
        cost -= cost_for(table, key, transaction->changes[*slot - 1].content.value.length);
    if (cost > transaction->cost && table->budget && cost > table->budget)
        return NULL;
    if (*slot)
        transaction->changes[*slot - 1].replaced = 1;
    Change *new = &transaction->changes[transaction->changed.count];
    transaction->changed.keys[transaction->changed.count++] = key;
    *slot = (uint16_t)transaction->changed.count;
    *new = (Change){.removed = content == NULL};
    if (content != NULL)
        new->content = *content;
    transaction->cost = cost, new->content.version = ++transaction->version;
    return new;
}

/* Buffer a write of ``content`` in the transaction, and append the write's result to ``array``. */
static OpResult *stage_write(Transaction *transaction, OpResultArray *array, Span key, const Content *content,
                             int existed, int64_t number)
{
    Table *table = transaction->table;
    Change *staged = entry_fits(table, key, content->value.length) ? stage_change(transaction, key, content) : NULL;
    OpResult *res = append_result(array, staged == NULL ? TOO_LARGE : existed ? OK : CREATED);
    if (res != NULL && staged != NULL) {
        res->version = staged->content.version, res->token = content->token, res->number = number;
        res->ttl_ms = content->deadline ? content->deadline - table->time_ms : -1;
    }
    return res;
}

/* Evaluate a ``Get`` within a transaction, and append its result to ``results->parts``. */
static OpResult *evaluate_get(Transaction *transaction, Results *results, Span key, const KeyState *found,
                              int is_inspect)
{
    const Content *content = &found->content;
    OpResult *res = append_result(&results->parts, found->exists ? OK : NOT_FOUND);
    if (!found->exists || res == NULL)
        return res;
    uint16_t *slot = key_slot(&transaction->read, transaction->table, key);
    if (*slot == 0) {
        transaction->read.keys[transaction->read.count++] = key;
        *slot = (uint16_t)transaction->read.count;
    }
    res->version = content->version, res->token = content->token, res->flags = content->flags;
    if (content->deadline != 0) {
        res->ttl_ms = content->deadline - transaction->table->time_ms;
        res->number = content->date ? content->date : content->deadline + transaction->ctx->epoch_ms;
    }
    if (is_inspect) {
        res->flags = (uint32_t)content->value.length;
        return res;
    }
    transaction->reply_bytes += content->value.length;
    /* Followers discard their results, so they skip copying the value. */
    return transaction->ctx->results == NULL || attach_value(results, res, content->value, content->object) ? res
                                                                                                            : NULL;
}

/* Evaluate one operation, and append its result to ``results->parts``. Returns NULL if out of memory. */
static OpResult *evaluate(Transaction *transaction, Results *results, const CommandBatch *batch, const Record *op)
{
    Table *table = transaction->table;
    OpResultArray *array = &results->parts;
    Span key = span_in(batch, op->key_offset, op->key_bytes);
    KeyState found = lookup_key(transaction, key);
    Content content = found.content;
    if (!condition_holds(op, found.exists, content.version)) {
        OpResult *res = append_result(array, PRECONDITION_FAILED);
        if (res != NULL && found.exists)
            res->version = content.version;
        return res;
    }
    int64_t deadline = op->number ? table->time_ms + op->number : 0;
    switch (op->code) {
    case GET:
        return evaluate_get(transaction, results, key, &found, op->is_inspect);
    case SET:
        content = (Content){
            .value = span_in(batch, op->value_offset, op->value_bytes), .deadline = deadline, .flags = op->flags};
        return stage_write(transaction, array, key, &content, found.exists, 0);
    case EXPIRE: {
        if (!found.exists)
            return append_result(array, NOT_FOUND);
        content.deadline = deadline, content.date = 0;
        content.token = content.token ? content.token : content.version;
        uint32_t change_count = transaction->changed.count;
        OpResult *res = stage_write(transaction, array, key, &content, 1, 0);
        if (transaction->changed.count > change_count) {
            /* The entry may change its eviction protection, in which case the old one is removed first. */
            Change *staged = &transaction->changes[change_count];
            staged->value_ref = content.object != NULL ? Py_NewRef(content.object) : as_bytes(content.value);
            if (staged->value_ref == NULL)
                return NULL;
            staged->content.value.data = (const uint8_t *)PyBytes_AS_STRING(staged->value_ref);
        }
        return res;
    }
    case INCR: {
        int64_t number = 0;
        char text[24];
        if (found.exists && !parse_int64(content.value, &number))
            return append_result(array, NOT_AN_INTEGER);
        if (__builtin_add_overflow(number, op->number, &number))
            return append_result(array, OVERFLOWS);
        if (!found.exists)
            content = (Content){.deadline = op->initial_ttl_ms ? table->time_ms + op->initial_ttl_ms : 0};
        content.value = (Span){(uint8_t *)text, (size_t)sprintf(text, "%lld", (long long)number)},
        content.object = NULL, content.token = 0;
        uint32_t change_count = transaction->changed.count;
        OpResult *res = stage_write(transaction, array, key, &content, found.exists, number);
        if (transaction->changed.count > change_count) {
            Change *staged = &transaction->changes[change_count];
            staged->content.value.data = memcpy(staged->number, text, sizeof text);
        }
        return res;
    }
    default:
        if (!found.exists)
            return append_result(array, NOT_FOUND);
        stage_change(transaction, key, NULL);
        return append_result(array, OK);
    }
}

/* Return whether all watched keys are unchanged, like ``Transaction.validate``. */
static int validate(Transaction *transaction, const CommandBatch *batch, const Record *op)
{
    uint64_t count = 0, fields;
    Input input = {batch_data(batch) + op->watched_offset, batch_data(batch) + op->offset + op->bytes};
    if (op->watched_offset)
        unpack_array(&input, &count);
    for (; count > 0; count--) {
        int64_t mark = 0;
        Span key = {NULL, 0};
        if (!unpack_array(&input, &fields) || !unpack_bin(&input, &key) || !unpack_int(&input, &mark))
            return 0; /* unreachable: already validated during decoding */
        const Entry *entry = find_live(transaction->table, key);
        uint64_t version = entry == NULL ? 0 : entry->version;
        if (mark >= 0 ? version != (uint64_t)mark
                      : version || removed_version(transaction->table, key) > (uint64_t)~mark)
            return 0;
    }
    return 1;
}

/* Like ``Cache.has_capacity``. */
static int has_capacity_for_all(const Transaction *transaction)
{
    Table *table = transaction->table;
    int64_t old_cost = 0, new_cost = 0, pinned_bytes = cost_of_queue(table, PINNED);
    if (!table->budget)
        return 1;
    for (uint32_t i = 0; i < transaction->changed.count; i++) {
        const Change *each = &transaction->changes[i];
        Span key = transaction->changed.keys[i];
        if (each->replaced)
            continue;
        if (!each->removed)
            new_cost += cost_for(table, key, each->content.value.length);
        Entry *old = find_entry(table, key);
        if (old == NULL)
            continue;
        old_cost += cost_of(table, old);
        if (old->pinned)
            pinned_bytes -= cost_of(table, old);
    }
    return new_cost <= old_cost || pinned_bytes + new_cost <= table->budget;
}

/* Advance the version counter and record the reads. Returns false on a Python error or if out of memory. */
static int reserve(Transaction *transaction)
{
    Table *table = transaction->table;
    const KeyList *changed = &transaction->changed;
    table->version = transaction->version;
    for (uint32_t i = 0; i < transaction->read.count; i++) {
        Span key = transaction->read.keys[i];
        Entry *entry = *key_slot(changed, table, key) ? NULL : find_live(table, key);
        if (entry != NULL && !record_read(table, entry))
            return 0;
    }
    return 1;
}

/* Apply the deletions, then the writes, which never evict each other. Returns false on any error. */
static int apply_changes(Transaction *transaction)
{
    Table *table = transaction->table;
    const KeyList *changed = &transaction->changed;
    for (uint32_t i = 0; i < changed->count; i++) {
        if (transaction->changes[i].replaced)
            continue;
        record_change(table, transaction->ctx, changed->keys[i]);
        if (!transaction->changes[i].removed)
            continue;
        Entry *entry = find_live(table, changed->keys[i]);
        if (entry != NULL)
            remove_entry(table, entry);
        else /* created and deleted within the transaction */
            record_removal(table, changed->keys[i], table->version);
    }
    int64_t needed = 0;
    Span *written = transaction->read.keys; /* reuse the array, which is large enough */
    size_t count = 0;
    for (uint32_t i = 0; i < changed->count; i++) {
        const Change *each = &transaction->changes[i];
        if (each->replaced || each->removed)
            continue;
        Entry *old = find_entry(table, changed->keys[i]);
        if (old != NULL && has_expired(table, old)) {
            remove_expired(table, old);
            old = NULL;
        }
        needed += cost_for(table, changed->keys[i], each->content.value.length)
            - (old == NULL ? 0 : cost_of(table, old));
        written[count++] = changed->keys[i];
    }
    if (!evict_to_fit_sparing(table, needed, written, count))
        return 0;
    for (uint32_t i = 0; i < changed->count; i++) {
        const Change *each = &transaction->changes[i];
        if (each->replaced || each->removed)
            continue;
        int pinned = (each->queue && transaction->ctx->scope == SCOPE_CACHE && !each->content.deadline)
            || is_pinned(transaction->ctx, changed->keys[i], each->content.deadline);
        if (store_content(table, changed->keys[i], &each->content, pinned, 1) < 0)
            return 0;
    }
    return 1;
}

/* -- Atomic and SetMany */

/* A transaction with ``max_reply_bytes`` falls back to Python if its reply is larger than this. Must match
 * ``reply_limit.SMALL_REPLY_BYTES``. */
#define SMALL_REPLY_BYTES ((uint64_t)64 * 1024)

/* Buffer the writes of an ``Atomic``, and return its status, or -1 if out of memory. ``LIMIT_EXCEEDED`` appends no
 * results, and means that Python must enforce ``max_reply_bytes``. */
static int evaluate_atomic(Transaction *transaction, Results *results, const CommandBatch *batch, const Record *op,
                           uint64_t *version)
{
    uint32_t first = results->parts.count;
    if (!validate(transaction, batch, op))
        return PRECONDITION_FAILED;
    for (uint32_t i = 0; i < op->part_count; i++) {
        const Record *part = &batch->parts[op->parts_start + i];
        const OpResult *res = evaluate(transaction, results, batch, part);
        if (res == NULL)
            return -1;
        if (op->max_reply_bytes && transaction->reply_bytes > Py_MIN(op->max_reply_bytes, SMALL_REPLY_BYTES)) {
            drop_parts(results, first);
            return LIMIT_EXCEEDED;
        }
        int missed = res->status == NOT_FOUND && (part->code == GET || part->code == DELETE || part->code == EXPIRE);
        if (is_success(res->status) || missed || (op->independent && res->status != TOO_LARGE))
            continue;
        /* Abort the transaction: nothing is applied, and all other parts report ``ABORTED``. */
        OpResult failed = *res;
        *version = failed.version;
        drop_parts(results, first);
        for (uint32_t j = 0; j < op->part_count; j++) {
            OpResult *part_result = append_result(&results->parts, ABORTED);
            if (part_result == NULL)
                return -1;
            if (j == i)
                *part_result = failed;
        }
        return failed.status;
    }
    return OK;
}

/* Evaluate a ``SetMany`` (``MSET``) and return its status. Its keys must be distinct. */
static int evaluate_set_many(Transaction *transaction, const CommandBatch *batch, const Record *op, uint64_t *version)
{
    uint64_t before = transaction->version;
    for (uint32_t i = 0; i < op->part_count; i++) {
        const Record *pair = &batch->parts[op->parts_start + i];
        Content content = {.value = span_in(batch, pair->value_offset, pair->value_bytes)};
        Span key = span_in(batch, pair->key_offset, pair->key_bytes);
        if (key.length > UINT16_MAX || stage_change(transaction, key, &content) == NULL) {
            transaction->changed.count = 0, transaction->version = before;
            return TOO_LARGE;
        }
        /* All pairs share one version. */
        transaction->changes[i].content.version = transaction->version = before + 1;
    }
    *version = transaction->version;
    return OK;
}

/* Return whether a ``SetMany`` repeats a key. ``keys`` is scratch space for all of its keys. */
static int has_duplicate_keys(const CommandBatch *batch, const Record *op, const Table *table, KeyList *keys)
{
    for (uint32_t i = 0; i < op->part_count; i++) {
        const Record *pair = &batch->parts[op->parts_start + i];
        Span key = span_in(batch, pair->key_offset, pair->key_bytes);
        uint16_t *slot = key_slot(keys, table, key);
        if (*slot)
            return 1;
        keys->keys[keys->count++] = key;
        *slot = (uint16_t)keys->count;
    }
    keys->count = 0;
    return 0;
}

/* Allocate all arrays in one block, freed through ``transaction->changes``. Returns false if out of memory. */
static int allocate_transaction(Transaction *transaction, size_t count)
{
    size_t slot_count = 8;
    while (slot_count < 2 * count)
        slot_count *= 2;
    Change *changes = raw_calloc(1, count * (sizeof(Change) + 2 * sizeof(Span)) + 2 * slot_count * sizeof(uint16_t));
    if (changes == NULL)
        return 0;
    transaction->changes = changes;
    transaction->changed.keys = (Span *)(changes + count);
    transaction->read.keys = transaction->changed.keys + count;
    transaction->changed.slots = (uint16_t *)(transaction->read.keys + count);
    transaction->read.slots = transaction->changed.slots + slot_count;
    transaction->changed.mask = transaction->read.mask = slot_count - 1;
    return 1;
}

/* Count the hits and misses in ``results->parts`` from the index ``first``. */
static void count_reads(Table *table, const Results *results, uint32_t first, const Record *parts)
{
    for (uint32_t i = first; i < results->parts.count; i++)
        if (parts[i - first].code == GET) {
            table->hits += results->parts.items[i].status == OK;
            table->misses += results->parts.items[i].status != OK;
        }
}

/* Returns 1 on success, 0 on a Python error or if out of memory, and -1 to fall back to Python. */
static int apply_multi_key(Table *table, const CommandBatch *batch, const Record *op, const ApplyContext *ctx)
{
    if (op->part_count == 0)
        return -1;
    Transaction transaction = {.table = table, .ctx = ctx, .version = table->version};
    if (!allocate_transaction(&transaction, op->part_count))
        return 0;
    if (op->code == SET_MANY && has_duplicate_keys(batch, op, table, &transaction.read)) {
        raw_free(transaction.changes);
        return -1;
    }
    Results discarded = {0}, *results = ctx->results != NULL ? ctx->results : &discarded;
    uint32_t first = results->parts.count;
    uint64_t version = 0;
    int ok = 1,
        status = op->code == SET_MANY ? evaluate_set_many(&transaction, batch, op, &version)
                                      : evaluate_atomic(&transaction, results, batch, op, &version);
    if (status == OK && !has_capacity_for_all(&transaction)) {
        status = OUT_OF_MEMORY, version = 0;
        drop_parts(results, first);
        for (uint32_t i = 0; ok && op->code == ATOMIC && i < op->part_count; i++)
            ok = append_result(&results->parts, OUT_OF_MEMORY) != NULL;
    }
    if (status == OK) {
        ok = reserve(&transaction) && apply_changes(&transaction);
        count_reads(table, results, first, &batch->parts[op->parts_start]);
    }
    if (ok && status >= 0 && status != LIMIT_EXCEEDED && ctx->results != NULL) {
        OpResult *res = append_top_level(results, status);
        ok = res != NULL;
        if (ok)
            res->version = version, res->has_parts = results->parts.count > first, res->parts_start = first,
            res->part_count = results->parts.count - first;
    }
    for (uint32_t i = 0; i < transaction.changed.count; i++)
        Py_XDECREF(transaction.changes[i].value_ref);
    raw_free(discarded.parts.items);
    raw_free(transaction.changes);
    return status == LIMIT_EXCEEDED ? -1 : ok && status >= 0;
}
