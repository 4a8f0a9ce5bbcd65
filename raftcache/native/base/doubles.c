#include "doubles.h"

#include "bindings.h"
#include "decimal.h"

#include <math.h>

bool parse_score_bound(Span text, double *number)
{
    int64_t integer = 0;
    if (text.length == 0 || parse_decimal(text, &integer)) {
        *number = (double)integer;
        return true;
    }
    Buffer copy = {0};
    char *end = NULL;
    bool ok = (put_bytes(&copy, text.data, text.length) && put_bytes(&copy, "", 1)) || out_of_memory();
    if (ok) {
        *number = PyOS_string_to_double(copy.bytes, &end, NULL);
        ok = !PyErr_Occurred() && end == copy.bytes + text.length && !isnan(*number);
        if (PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_ValueError))
            PyErr_Clear();
    }
    free_buffer(&copy);
    return ok;
}

bool parse_double(Span text, double *number)
{
    if (text.length == 0 || !parse_score_bound(text, number))
        return false;
    if (isinf(*number)) /* only a spelled-out infinity ends with a letter */
        return Py_ISALPHA(text.data[text.length - 1]);
    for (size_t i = 0; *number == 0 && i < text.length && Py_TOLOWER(text.data[i]) != 'e'; i++)
        if (is_digit(text.data[i]) && text.data[i] != '0')
            return false;
    return true;
}

/* Write a finite positive number with the shortest digits that identify it. Returns the length, or -1. */
static int format_digits(double number, char *text)
{
    PyObject *object = PyFloat_FromDouble(number), *shortest = object == NULL ? NULL : PyObject_Repr(object);
    Py_XDECREF(object);
    if (shortest == NULL)
        return -1;
    char digits[DOUBLE_TEXT_BYTES];
    /* The number is ``digits`` times 10 to the power of ``scale``. */
    int count = 0, scale = 0;
    bool after_point = false;
    const char *next = PyUnicode_DATA(shortest);
    for (; *next != '\0' && *next != 'e'; next++) {
        scale -= after_point;
        after_point |= *next == '.';
        if (*next != '.' && (count > 0 || *next != '0'))
            digits[count++] = *next;
    }
    scale += *next == 'e' ? atoi(next + 1) : 0;
    Py_DECREF(shortest);
    for (; digits[count - 1] == '0'; count--)
        scale++;
    digits[count] = '\0';
    int point = count + scale;
    if (scale >= 0 && scale < 8)
        return sprintf(text, "%.17s%.*s", digits, scale, "0000000");
    if (scale >= 0 || (scale <= -7 && abs(point - 1) >= 4 && !(number >= 1e-3 && number < 1e15)))
        return sprintf(text, "%c%s%.16se%+d", digits[0], count > 1 ? "." : "", digits + 1, point - 1);
    if (point > 0)
        return sprintf(text, "%.*s.%.17s", point, digits, digits + point);
    return sprintf(text, "0.%.*s%.17s", -point, "0000000", digits);
}

Span format_double(double number, char text[DOUBLE_TEXT_BYTES])
{
    int sign = signbit(number) != 0, length;
    double size = fabs(number);
    text[0] = '-';
    if (!isfinite(size))
        length = sprintf(text + sign, isinf(size) ? "inf" : "nan");
    else if (size <= 0x1p62 && size == (double)(long long)size)
        length = sprintf(text + sign, "%lld", (long long)size);
    else
        length = format_digits(size, text + sign);
    return (Span){(const uint8_t *)text, length < 0 ? 0 : (size_t)(sign + length)};
}

PyObject *parse_integer_function(PyObject *module, PyObject *object)
{
    Span text;
    int64_t number;
    if (!as_key(object, &text))
        return NULL;
    return parse_int64(text, &number) ? PyLong_FromInt64(number) : Py_NewRef(Py_None);
}

PyObject *parse_double_function(PyObject *module, PyObject *object)
{
    Span text;
    double number;
    if (as_key(object, &text) && parse_double(text, &number))
        return PyFloat_FromDouble(number);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

PyObject *format_double_function(PyObject *module, PyObject *object)
{
    char digits[DOUBLE_TEXT_BYTES];
    double number = PyFloat_AsDouble(object);
    Span text = PyErr_Occurred() ? (Span){0} : format_double(number, digits);
    return text.length == 0 ? NULL : as_bytes(text);
}
