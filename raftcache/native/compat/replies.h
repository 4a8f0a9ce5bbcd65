/* RESP encoding of the replies that command handlers return (see ``compat.redis.commands.replies``). */

#pragma once

#include "../base/buffer.h"

/* These append RESP values. They return false on a Python error or if out of memory. */

/* Append an integer or the header of an aggregate. ``marker`` is the type's prefix, such as ``*``. */
bool put_numbered(Buffer *out, const char *marker, int64_t number);

bool put_bulk_string(Buffer *out, Span text);

bool put_double(Buffer *out, double number, bool resp3);

extern PyTypeObject ReplyEncoderType;
