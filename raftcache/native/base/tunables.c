#include "tunables.h"

#define KNOB_DEFAULT(name, default_value, min_value, power_of_two) default_value,

Knobs knobs = {KNOBS(KNOB_DEFAULT)};

PyObject *set_knob(PyObject *module, PyObject *args)
{
    const char *knob_name;
    Py_ssize_t value;
    if (!PyArg_ParseTuple(args, "sn", &knob_name, &value))
        return NULL;
#define TRY_SET(name, default_value, min_value, power_of_two) \
    if (strcmp(knob_name, #name) == 0 && value >= min_value && value <= default_value \
        && !(power_of_two && value & (value - 1))) { \
        size_t previous = knobs.name; \
        knobs.name = (size_t)value; \
        return PyLong_FromSize_t(previous); \
    }
    KNOBS(TRY_SET)
#undef TRY_SET
    return PyErr_Format(PyExc_ValueError, "unknown knob %s, or value %zd is out of range", knob_name, value);
}
