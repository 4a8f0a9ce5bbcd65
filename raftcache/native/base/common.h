/* The headers that every file needs. ``Python.h`` comes first, because it defines ``_GNU_SOURCE`` for the others. */

#pragma once

#include <Python.h>
#include <structmember.h>

#include <assert.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>
