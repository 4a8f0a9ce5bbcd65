#include "bitops.h"

PyObject *combine(PyObject *module, PyObject *args)
{
    const char *name;
    PyObject *values;
    if (!PyArg_ParseTuple(args, "yO!", &name, &PyList_Type, &values))
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(values), size = 0, shortest = PY_SSIZE_T_MAX;
    for (Py_ssize_t i = 0; i < count; i++) {
        if (!PyBytes_Check(PyList_GET_ITEM(values, i)))
            return PyErr_Format(PyExc_TypeError, "values must be bytes");
        Py_ssize_t length = PyBytes_GET_SIZE(PyList_GET_ITEM(values, i));
        size = length > size ? length : size;
        shortest = length < shortest ? length : shortest;
    }
    PyObject *result = PyBytes_FromStringAndSize(NULL, size);
    if (result == NULL)
        return NULL;
    uint8_t *out = (uint8_t *)PyBytes_AS_STRING(result);
    memset(out, 0, (size_t)size);
    if (name[0] == 'A') /* AND yields zeros beyond the shortest value */
        memset(out, 255, (size_t)shortest);
    for (Py_ssize_t i = 0; i < count; i++) {
        const uint8_t *src = (const uint8_t *)PyBytes_AS_STRING(PyList_GET_ITEM(values, i));
        Py_ssize_t length = PyBytes_GET_SIZE(PyList_GET_ITEM(values, i)), byte;
        switch (name[0]) {
        case 'A':
            for (byte = 0; byte < shortest; byte++)
                out[byte] &= src[byte];
            break;
        case 'O':
            for (byte = 0; byte < length; byte++)
                out[byte] |= src[byte];
            break;
        case 'X':
            for (byte = 0; byte < length; byte++)
                out[byte] ^= src[byte];
            break;
        default:
            for (byte = 0; byte < length; byte++)
                out[byte] = (uint8_t)~src[byte];
        }
    }
    return result;
}

static inline uint64_t popcount64(uint64_t word)
{
    /* Sum adjacent groups of 2, 4 and 8 bits in parallel, then sum all bytes. */
    word -= word >> 1 & 0x5555555555555555;
    word = (word & 0x3333333333333333) + (word >> 2 & 0x3333333333333333);
    word = (word + (word >> 4)) & 0x0f0f0f0f0f0f0f0f;
    return word * 0x0101010101010101 >> 56;
}

PyObject *count_bits(PyObject *module, PyObject *args)
{
    PyObject *value;
    Py_ssize_t begin, end;
    if (!PyArg_ParseTuple(args, "Snn", &value, &begin, &end))
        return NULL;
    if (begin < 0 || begin > end || end > PyBytes_GET_SIZE(value))
        return PyErr_Format(PyExc_ValueError, "byte range is out of bounds");
    const uint8_t *pos = (const uint8_t *)PyBytes_AS_STRING(value) + begin, *last = pos + (end - begin);
    uint64_t count = 0, word = 0;
    for (; last - pos >= 8; pos += 8) {
        memcpy(&word, pos, 8);
        count += popcount64(word);
    }
    word = 0;
    memcpy(&word, pos, (size_t)(last - pos));
    count += popcount64(word);
    return PyLong_FromUnsignedLongLong(count);
}

/* crc64_table[k][b] is the contribution of byte ``b`` when k more bytes follow it (slicing-by-8). */
static uint64_t crc64_table[8][256];

void fill_crc64_table(void)
{
    for (int byte = 0; byte < 256; byte++) {
        uint64_t crc = (uint64_t)byte;
        for (int bit = 0; bit < 8; bit++)
            crc = crc & 1 ? crc >> 1 ^ 0x95ac9329ac4bc9b5 : crc >> 1;
        crc64_table[0][byte] = crc;
    }
    for (int k = 1; k < 8; k++)
        for (int byte = 0; byte < 256; byte++) {
            uint64_t crc = crc64_table[k - 1][byte];
            crc64_table[k][byte] = crc64_table[0][crc & 255] ^ crc >> 8;
        }
}

PyObject *crc64(PyObject *module, PyObject *args)
{
    const uint8_t *pos, *end;
    Py_ssize_t size;
    unsigned long long initial = 0;
    if (!PyArg_ParseTuple(args, "y#|K", &pos, &size, &initial))
        return NULL;
    uint64_t crc = initial;
    end = pos + size;
    for (; end - pos >= 8; pos += 8) {
        uint64_t next = 0;
        for (int byte = 0; byte < 8; byte++)
            next ^= crc64_table[7 - byte][(crc >> 8 * byte ^ pos[byte]) & 255];
        crc = next;
    }
    for (; pos < end; pos++)
        crc = crc64_table[0][(crc ^ *pos) & 255] ^ crc >> 8;
    return PyLong_FromUnsignedLongLong(crc);
}

PyObject *expand(PyObject *module, PyObject *args)
{
    const uint8_t *data;
    Py_ssize_t length, size;
    if (!PyArg_ParseTuple(args, "y#n", &data, &length, &size))
        return NULL;
    PyObject *result = PyBytes_FromStringAndSize(NULL, size);
    if (result == NULL)
        return NULL;
    uint8_t *out = (uint8_t *)PyBytes_AS_STRING(result);
    Py_ssize_t in_pos = 0, out_pos = 0;
    while (in_pos < length) {
        Py_ssize_t count = data[in_pos] >> 5, distance = (data[in_pos] & 31) << 8;
        if (count == 0) {
            count = data[in_pos++] + 1;
            if (count > length - in_pos || count > size - out_pos)
                goto invalid;
            memcpy(out + out_pos, data + in_pos, (size_t)count);
            in_pos += count;
            out_pos += count;
            continue;
        }
        in_pos++;
        if (count == 7 && in_pos < length)
            count += data[in_pos++];
        if (in_pos == length)
            goto invalid;
        distance += data[in_pos++] + 1;
        count += 2;
        if (distance > out_pos || count > size - out_pos)
            goto invalid;
        /* A back reference may overlap its own output, which repeats the pattern. */
        const uint8_t *src = out + out_pos - distance;
        while (count > 0) {
            Py_ssize_t available = out + out_pos - src, step = count < available ? count : available;
            memcpy(out + out_pos, src, (size_t)step);
            out_pos += step;
            count -= step;
        }
    }
    if (out_pos == size)
        return result;
invalid:
    Py_DECREF(result);
    Py_RETURN_NONE;
}
