/* Commands that need every byte of a value: ``BITOP`` and ``BITCOUNT`` (``server.resp.commands.bits``),
   and the format of ``DUMP`` (``server.resp.rdb``). */

#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>

static PyObject *combine(PyObject *module, PyObject *args)
{
    const char *name;
    PyObject *values;
    if (!PyArg_ParseTuple(args, "yO!", &name, &PyList_Type, &values))
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(values), size = 0, shortest = PY_SSIZE_T_MAX;
    for (Py_ssize_t at = 0; at < count; at++) {
        if (!PyBytes_Check(PyList_GET_ITEM(values, at)))
            return PyErr_Format(PyExc_TypeError, "values are bytes");
        Py_ssize_t length = PyBytes_GET_SIZE(PyList_GET_ITEM(values, at));
        size = length > size ? length : size;
        shortest = length < shortest ? length : shortest;
    }
    PyObject *made = PyBytes_FromStringAndSize(NULL, size);
    if (made == NULL)
        return NULL;
    uint8_t *to = (uint8_t *)PyBytes_AS_STRING(made);
    memset(to, 0, (size_t)size);
    if (name[0] == 'A') /* behind the shortest value all is zero */
        memset(to, 255, (size_t)shortest);
    for (Py_ssize_t at = 0; at < count; at++) {
        const uint8_t *from = (const uint8_t *)PyBytes_AS_STRING(PyList_GET_ITEM(values, at));
        Py_ssize_t length = PyBytes_GET_SIZE(PyList_GET_ITEM(values, at)), byte;
        switch (name[0]) {
        case 'A':
            for (byte = 0; byte < shortest; byte++)
                to[byte] &= from[byte];
            break;
        case 'O':
            for (byte = 0; byte < length; byte++)
                to[byte] |= from[byte];
            break;
        case 'X':
            for (byte = 0; byte < length; byte++)
                to[byte] ^= from[byte];
            break;
        default:
            for (byte = 0; byte < length; byte++)
                to[byte] = (uint8_t)~from[byte];
        }
    }
    return made;
}

static inline uint64_t ones_in(uint64_t word)
{
    /* The sums of two, four and eight neighbours, side by side, and then of all bytes. */
    word -= word >> 1 & 0x5555555555555555;
    word = (word & 0x3333333333333333) + (word >> 2 & 0x3333333333333333);
    word = (word + (word >> 4)) & 0x0f0f0f0f0f0f0f0f;
    return word * 0x0101010101010101 >> 56;
}

/* The number of ones in the bytes from ``begin`` to before ``end``. */
static PyObject *count_bits(PyObject *module, PyObject *args)
{
    PyObject *value;
    Py_ssize_t begin, end;
    if (!PyArg_ParseTuple(args, "Snn", &value, &begin, &end))
        return NULL;
    if (begin < 0 || begin > end || end > PyBytes_GET_SIZE(value))
        return PyErr_Format(PyExc_ValueError, "the value has no such bytes");
    const uint8_t *at = (const uint8_t *)PyBytes_AS_STRING(value) + begin, *last = at + (end - begin);
    uint64_t count = 0, word = 0;
    for (; last - at >= 8; at += 8) {
        memcpy(&word, at, 8);
        count += ones_in(word);
    }
    word = 0;
    memcpy(&word, at, (size_t)(last - at));
    count += ones_in(word);
    return PyLong_FromUnsignedLongLong(count);
}

static uint64_t crc64_of_byte[8][256];
/* The change of the checksum by a byte, with so many more bytes behind it: eight are taken at a time. */

static void fill_crc64_table(void)
{
    for (int byte = 0; byte < 256; byte++) {
        uint64_t crc = (uint64_t)byte;
        for (int bit = 0; bit < 8; bit++)
            crc = crc & 1 ? crc >> 1 ^ 0x95ac9329ac4bc9b5 : crc >> 1;
        crc64_of_byte[0][byte] = crc;
    }
    for (int behind = 1; behind < 8; behind++)
        for (int byte = 0; byte < 256; byte++) {
            uint64_t crc = crc64_of_byte[behind - 1][byte];
            crc64_of_byte[behind][byte] = crc64_of_byte[0][crc & 255] ^ crc >> 8;
        }
}

static PyObject *crc64(PyObject *module, PyObject *args)
{
    const uint8_t *at, *end;
    Py_ssize_t size;
    unsigned long long before = 0;
    if (!PyArg_ParseTuple(args, "y#|K", &at, &size, &before))
        return NULL;
    uint64_t crc = before;
    end = at + size;
    for (; end - at >= 8; at += 8) {
        uint64_t next = 0;
        for (int byte = 0; byte < 8; byte++)
            next ^= crc64_of_byte[7 - byte][(crc >> 8 * byte ^ at[byte]) & 255];
        crc = next;
    }
    for (; at < end; at++)
        crc = crc64_of_byte[0][(crc ^ *at) & 255] ^ crc >> 8;
    return PyLong_FromUnsignedLongLong(crc);
}

/* ``None``: the data are wrong. */
static PyObject *expand(PyObject *module, PyObject *args)
{
    const uint8_t *data;
    Py_ssize_t length, size;
    if (!PyArg_ParseTuple(args, "y#n", &data, &length, &size))
        return NULL;
    PyObject *made = PyBytes_FromStringAndSize(NULL, size);
    if (made == NULL)
        return NULL;
    uint8_t *to = (uint8_t *)PyBytes_AS_STRING(made);
    Py_ssize_t at = 0, done = 0;
    while (at < length) {
        Py_ssize_t count = data[at] >> 5, back = (data[at] & 31) << 8;
        if (count == 0) {
            count = data[at++] + 1;
            if (count > length - at || count > size - done)
                goto wrong;
            memcpy(to + done, data + at, (size_t)count);
            at += count, done += count;
            continue;
        }
        at++;
        if (count == 7 && at < length)
            count += data[at++];
        if (at == length)
            goto wrong;
        back += data[at++] + 1, count += 2;
        if (back > done || count > size - done)
            goto wrong;
        /* It may reach into what it writes, which then repeats. */
        const uint8_t *from = to + done - back;
        while (count > 0) {
            Py_ssize_t there = to + done - from, size_now = count < there ? count : there;
            memcpy(to + done, from, (size_t)size_now);
            done += size_now, count -= size_now;
        }
    }
    if (done == size)
        return made;
wrong:
    Py_DECREF(made);
    Py_RETURN_NONE;
}
