/* RESP encoding of the replies that command handlers return. ``compat.redis.commands.replies.encode_chunks_in_python`` is the
 * specification. */

#pragma once

#include "../base/common.h"

extern PyTypeObject ReplyEncoderType;
