/* ``Table.survey``, which uses the sizes of the pages to skip most entries. */

#pragma once

#include "table.h"

/* Implements ``Table.survey``. */
PyObject *table_survey(Table *table, PyObject *args);
