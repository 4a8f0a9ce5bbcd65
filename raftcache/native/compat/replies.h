/* RESP encoding of the replies that command handlers return (see ``compat.redis.commands.replies``). */

#pragma once

#include "../base/common.h"

extern PyTypeObject ReplyEncoderType;
