#include "fields.h"

Names names;

bool intern_names(void)
{
#define INTERN(name) &&(names.name = PyUnicode_InternFromString(#name)) != NULL
    return true FIELD_NAMES(INTERN);
#undef INTERN
}

PyObject *construct(PyObject *type, PyObject **args, size_t count)
{
    bool complete = true;
    for (size_t i = 0; i < count; i++)
        complete &= args[i] != NULL;
    PyObject *object = complete ? PyObject_Vectorcall(type, args, count, NULL) : NULL;
    for (size_t i = 0; i < count; i++)
        Py_XDECREF(args[i]);
    return object;
}
