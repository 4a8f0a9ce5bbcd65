#include "glob.h"

#include "../base/bindings.h"

enum { GLOB_NO_MATCH = -1, GLOB_NO_MEMORY = -2, GLOB_SHORT_STEPS = 128 };

/* A literal byte or a ``[...]`` set. ``?`` is the negation of an empty set. */
typedef struct {
    /* The text between the brackets of a set. */
    const uint8_t *members, *end;
    /* The byte to match, or -1 for a set. */
    int literal;
    bool negated;
} GlobItem;

/* The section of a pattern between two ``*`` wildcards. */
typedef struct {
    const uint8_t *begin, *end;
    Py_ssize_t length;
    bool has_wildcards;
} GlobPart;

/* Parse one member of a set, which is a byte or a range. Returns the position after it. */
static inline const uint8_t *glob_range(const uint8_t *pos, const uint8_t *end, int *low, int *high)
{
    if (*pos == '\\' && end - pos > 1) {
        *low = *high = pos[1];
        return pos + 2;
    }
    if (end - pos > 2 && pos[1] == '-') {
        *low = Py_MIN(pos[0], pos[2]);
        *high = Py_MAX(pos[0], pos[2]);
        return pos + 3;
    }
    *low = *high = *pos;
    return pos + 1;
}

/* Parse the literal byte, ``?`` or ``[...]`` set at ``pos``. Returns the position after it. */
static inline const uint8_t *glob_item(const uint8_t *pos, const uint8_t *end, GlobItem *item)
{
    int first = *pos++, low, high;
    *item = (GlobItem){pos, pos, -1, first == '?'};
    if (first == '[') {
        item->negated = pos < end && *pos == '^';
        item->members = pos += item->negated;
        while (pos < end && *pos != ']')
            pos = glob_range(pos, end, &low, &high);
        item->end = pos;
        return pos + (pos < end);
    }
    if (first != '?')
        item->literal = first == '\\' && pos < end ? *pos++ : first;
    return pos;
}

static GlobPart glob_part(const uint8_t *pos, const uint8_t *end)
{
    GlobPart part = {pos, pos, 0, false};
    for (GlobItem item; part.end < end && *part.end != '*'; part.length++) {
        part.end = glob_item(part.end, end, &item);
        part.has_wildcards |= item.literal < 0;
    }
    return part;
}

/* Return whether ``part`` matches at the start of ``text``, which must have at least ``part.length`` bytes. */
static bool glob_part_matches(GlobPart part, const uint8_t *text)
{
    for (const uint8_t *pos = part.begin; pos < part.end; text++) {
        GlobItem item;
        pos = glob_item(pos, part.end, &item);
        bool found = item.literal == *text;
        int low, high;
        while (item.members < item.end) {
            item.members = glob_range(item.members, item.end, &low, &high);
            found |= low <= *text && *text <= high;
        }
        if (found == item.negated)
            return false;
    }
    return true;
}

static Py_ssize_t glob_find_literal(GlobPart part, const uint8_t *text, Py_ssize_t size)
{
    uint8_t *literal = raw_malloc((size_t)part.length), *out = literal;
    if (literal == NULL)
        return GLOB_NO_MEMORY;
    for (const uint8_t *pos = part.begin; pos < part.end;) {
        GlobItem item;
        pos = glob_item(pos, part.end, &item);
        *out++ = (uint8_t)item.literal;
    }
    const uint8_t *found = memmem(text, (size_t)size, literal, (size_t)part.length);
    raw_free(literal);
    return found == NULL ? GLOB_NO_MATCH : found - text;
}

/* Like ``glob_find``, with the shift-and algorithm. */
static Py_ssize_t glob_find_wild(GlobPart part, const uint8_t *text, Py_ssize_t size)
{
    size_t words = ((size_t)part.length + 63) / 64, index = 0;
    uint64_t *masks = raw_calloc((256 + 2) * words, sizeof *masks); /* one row per byte value */
    if (masks == NULL)
        return GLOB_NO_MEMORY;
    uint64_t *negated = masks + 256 * words, *state = negated + words, bit = 0;
    for (const uint8_t *pos = part.begin; pos < part.end; index++) {
        GlobItem item;
        pos = glob_item(pos, part.end, &item);
        bit = (uint64_t)1 << index % 64;
        if (item.negated)
            negated[index / 64] |= bit;
        if (item.literal >= 0)
            masks[(size_t)item.literal * words + index / 64] |= bit;
        for (int low, high; item.members < item.end;)
            for (item.members = glob_range(item.members, item.end, &low, &high); low <= high; low++)
                masks[(size_t)low * words + index / 64] |= bit;
    }
    Py_ssize_t found = GLOB_NO_MATCH;
    for (Py_ssize_t pos = 0; pos < size && found < 0; pos++) {
        uint64_t carry = 1, shifted = 0;
        for (size_t word = 0; word < words; word++) {
            shifted = (state[word] << 1 | carry) & (masks[text[pos] * words + word] ^ negated[word]);
            carry = state[word] >> 63;
            state[word] = shifted;
        }
        if (shifted & bit) /* the bit of the last item */
            found = pos + 1 - part.length;
    }
    raw_free(masks);
    return found;
}

/* Return the offset of the first match, ``GLOB_NO_MATCH`` or ``GLOB_NO_MEMORY``. Small inputs use a naive search. */
static Py_ssize_t glob_find(GlobPart part, const uint8_t *text, Py_ssize_t size)
{
    if (part.length > 0 && size * (part.end - part.begin) > GLOB_SHORT_STEPS)
        return (part.has_wildcards ? glob_find_wild : glob_find_literal)(part, text, size);
    for (Py_ssize_t i = 0; i + part.length <= size; i++)
        if (glob_part_matches(part, text + i))
            return i;
    return GLOB_NO_MATCH;
}

typedef enum { PATTERN_DIFFERS, PATTERN_MATCHES, PATTERN_OUT_OF_MEMORY } GlobOutcome;

/* Match ``pattern`` against all of ``text``. */
static GlobOutcome glob_match(Span pattern, Span text)
{
    const uint8_t *end = pattern.data + pattern.length, *rest = text.data;
    Py_ssize_t left = (Py_ssize_t)text.length;
    GlobPart part = glob_part(pattern.data, end);
    if (part.length > left || (part.end == end && part.length < left) || !glob_part_matches(part, rest))
        return PATTERN_DIFFERS;
    for (Py_ssize_t found = 0; part.end < end;) {
        rest += found + part.length;
        left -= found + part.length;
        part = glob_part(part.end + 1, end);
        if (part.length > left)
            return PATTERN_DIFFERS;
        if (part.end == end)
            return glob_part_matches(part, rest + left - part.length) ? PATTERN_MATCHES : PATTERN_DIFFERS;
        found = glob_find(part, rest, left);
        if (found < 0)
            return found == GLOB_NO_MATCH ? PATTERN_DIFFERS : PATTERN_OUT_OF_MEMORY;
    }
    return PATTERN_MATCHES;
}

PyObject *glob_matches(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    Span pattern, text;
    if (!check_arg_count(2, count) || !as_key(args[0], &pattern) || !as_key(args[1], &text))
        return NULL;
    GlobOutcome outcome = glob_match(pattern, text);
    return outcome == PATTERN_OUT_OF_MEMORY ? PyErr_NoMemory() : PyBool_FromLong(outcome == PATTERN_MATCHES);
}
