#include "meter.h"

#include "../base/bindings.h"
#include "../base/tunables.h"

#define UNLIMITED ((uint64_t)1 << 62)

_Thread_local Meter *running_meter;
/* The Python function ``meter._exceeded``. */
static PyObject *limit_error;

bool charge(uint64_t steps, uint64_t bytes)
{
    Meter *meter = running_meter;
    if (meter == NULL)
        return true;
    bool of_bytes = meter->used.bytes + bytes - meter->before.bytes > meter->allowed.bytes;
    if (!of_bytes && meter->used.steps + steps - meter->before.steps <= meter->allowed.steps) {
        add_cost(&meter->used, steps, bytes);
        if (meter->pause == NULL || work_of(meter) - meter->paused_at < knobs.pause_work)
            return true;
        meter->paused_at = work_of(meter);
        PyObject *result = PyObject_CallNoArgs(meter->pause);
        Py_XDECREF(result);
        return result != NULL;
    }
    unsigned long long limit = of_bytes ? meter->allowed.bytes : meter->allowed.steps;
    PyObject *error = PyObject_CallFunction(limit_error, "Ki", limit, of_bytes);
    if (error != NULL)
        PyErr_SetObject((PyObject *)Py_TYPE(error), error);
    Py_XDECREF(error);
    return false;
}

/* Convert the arguments ``(steps, bytes)``. Returns false on a Python error. */
static bool as_cost(PyObject *const *args, Py_ssize_t count, Cost *cost)
{
    if (!check_arg_count(2, count))
        return false;
    cost->steps = PyLong_AsUnsignedLongLong(args[0]);
    cost->bytes = PyErr_Occurred() ? 0 : PyLong_AsUnsignedLongLong(args[1]);
    return !PyErr_Occurred();
}

PyObject *charge_function(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    Cost cost;
    return as_cost(args, count, &cost) && charge(cost.steps, cost.bytes) ? Py_NewRef(Py_None) : NULL;
}

PyObject *set_limit_error(PyObject *module, PyObject *function)
{
    Py_XSETREF(limit_error, Py_NewRef(function));
    Py_RETURN_NONE;
}

static PyObject *meter_new(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    PyObject *pause = Py_None;
    if (!PyArg_UnpackTuple(args, "Meter", 0, 1, &pause))
        return NULL;
    Meter *meter = (Meter *)type->tp_alloc(type, 0);
    if (meter != NULL) {
        meter->allowed = (Cost){UNLIMITED, UNLIMITED};
        meter->pause = pause == Py_None ? NULL : Py_NewRef(pause);
    }
    return (PyObject *)meter;
}

static int meter_traverse(Meter *self, visitproc visit, void *arg)
{
    Py_VISIT(self->pause);
    return 0;
}

static void meter_dealloc(Meter *self)
{
    PyObject_GC_UnTrack(self);
    Py_XDECREF(self->pause);
    Py_TYPE(self)->tp_free((PyObject *)self);
}

static PyObject *meter_allow(Meter *self, PyObject *const *args, Py_ssize_t count)
{
    Cost allowed;
    if (!as_cost(args, count, &allowed))
        return NULL;
    self->before = self->used;
    self->allowed = allowed;
    Py_RETURN_NONE;
}

static PyObject *meter_run(Meter *self, PyObject *const *args, Py_ssize_t count)
{
    if (count < 1)
        return PyErr_Format(PyExc_TypeError, "expected a callable as the first argument");
    Meter *outer = running_meter;
    running_meter = self;
    PyObject *result = PyObject_Vectorcall(args[0], args + 1, (size_t)count - 1, NULL);
    running_meter = outer;
    return result;
}

static PyObject *meter_work(Meter *self, void *unused)
{
    return PyLong_FromUnsignedLongLong(work_of(self));
}

static PyMethodDef meter_methods[] = {
    {"allow", FAST(meter_allow), NULL},
    {"run", FAST(meter_run), NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef meter_members[] = {
    {"steps", T_ULONGLONG, offsetof(Meter, used.steps), READONLY, NULL},
    {"bytes", T_ULONGLONG, offsetof(Meter, used.bytes), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyGetSetDef meter_properties[] = {
    {"work", (getter)meter_work, NULL, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

PyTypeObject MeterType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.Meter",
    .tp_basicsize = sizeof(Meter),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_doc = "C implementation of ``cache.types.meter.Meter``.",
    .tp_new = meter_new,
    .tp_dealloc = (destructor)meter_dealloc,
    .tp_traverse = (traverseproc)meter_traverse,
    .tp_methods = meter_methods,
    .tp_members = meter_members,
    .tp_getset = meter_properties,
};
