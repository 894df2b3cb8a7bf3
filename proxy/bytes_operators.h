/* Faster `a[i:j]`, `a + b`, `a in b`, `a % b` and `b"".join(a)` on bytes, for every compiled module.

   Cython calls the interpreter's generic functions for these operators. Those build a slice object,
   search for a slot or acquire buffers, and `a in b` even raises and clears a TypeError, which
   costs about 2,000 instructions. Each replacement handles exact bytes objects and passes anything
   else on. */
#ifndef SIPHERD_BYTES_OPERATORS_H
#define SIPHERD_BYTES_OPERATORS_H
#include <string.h>

#define BYTES_OPERATOR static __attribute__((noinline, unused))

/* Convert a slice index, which may count from the end, to an offset from 0 to `size`. */
static inline Py_ssize_t slice_offset(Py_ssize_t index, Py_ssize_t size)
{
    if (index < 0)
        return index + size < 0 ? 0 : index + size;
    return index > size ? size : index;
}

BYTES_OPERATOR PyObject *bytes_slice(PyObject *text, Py_ssize_t start, Py_ssize_t end)
{
    Py_ssize_t size;
    if (!PyBytes_CheckExact(text))
        return PySequence_GetSlice(text, start, end);
    size = PyBytes_GET_SIZE(text);
    start = slice_offset(start, size);
    end = slice_offset(end, size);
    if (end - start == size)
        return Py_NewRef(text);
    size = end > start ? end - start : 0;
    return PyBytes_FromStringAndSize(PyBytes_AS_STRING(text) + start, size);
}

BYTES_OPERATOR PyObject *bytes_concatenate(PyObject *left, PyObject *right)
{
    Py_ssize_t size = PyBytes_GET_SIZE(left), right_size = PyBytes_GET_SIZE(right);
    PyObject *result;
    if (!size || !right_size)
        return Py_NewRef(size ? left : right);
    result = PyBytes_FromStringAndSize(NULL, size + right_size);
    if (result) {
        memcpy(PyBytes_AS_STRING(result), PyBytes_AS_STRING(left), size);
        memcpy(PyBytes_AS_STRING(result) + size, PyBytes_AS_STRING(right), right_size);
    }
    return result;
}

BYTES_OPERATOR PyObject *bytes_add(PyObject *left, PyObject *right)
{
    if (PyBytes_CheckExact(left) && PyBytes_CheckExact(right))
        return bytes_concatenate(left, right);
    return PyNumber_Add(left, right);
}

BYTES_OPERATOR PyObject *bytes_add_in_place(PyObject *left, PyObject *right)
{
    if (PyBytes_CheckExact(left) && PyBytes_CheckExact(right))
        return bytes_concatenate(left, right);
    return PyNumber_InPlaceAdd(left, right);
}

BYTES_OPERATOR int bytes_contain(PyObject *text, PyObject *part)
{
    if (!PyBytes_CheckExact(text) || !PyBytes_CheckExact(part))
        return PySequence_Contains(text, part);
    return memmem(PyBytes_AS_STRING(text), PyBytes_GET_SIZE(text), PyBytes_AS_STRING(part),
                  PyBytes_GET_SIZE(part)) != NULL;
}

/* `separator.join(parts)`, without acquiring a buffer per part. */
#if PY_VERSION_HEX < 0x030d0000
BYTES_OPERATOR PyObject *bytes_join(PyObject *separator, PyObject *parts)
{
    Py_ssize_t count, size = 0, i;
    PyObject **items, *result;
    char *out;
    if (!PyBytes_CheckExact(separator) || PyBytes_GET_SIZE(separator) ||
        !(PyTuple_CheckExact(parts) || PyList_CheckExact(parts)))
        return _PyBytes_Join(separator, parts);
    count = PySequence_Fast_GET_SIZE(parts);
    items = PySequence_Fast_ITEMS(parts);
    for (i = 0; i < count; i++) {
        if (!PyBytes_CheckExact(items[i]))
            return _PyBytes_Join(separator, parts);
        size += PyBytes_GET_SIZE(items[i]);
    }
    if (count == 1)
        return Py_NewRef(items[0]);
    result = PyBytes_FromStringAndSize(NULL, size);
    if (!result)
        return NULL;
    for (i = 0, out = PyBytes_AS_STRING(result); i < count; out += PyBytes_GET_SIZE(items[i++]))
        memcpy(out, PyBytes_AS_STRING(items[i]), PyBytes_GET_SIZE(items[i]));
    return result;
}
#define _PyBytes_Join bytes_join
#endif

/* `text.encode("utf-8", errors)`, without looking up the codec if the text is ASCII. */
static inline PyObject *encode_str(PyObject *text, const char *encoding, const char *errors)
{
    if (encoding && !strcmp(encoding, "utf-8") && PyUnicode_CheckExact(text) &&
        PyUnicode_IS_COMPACT_ASCII(text))
        return PyBytes_FromStringAndSize(PyUnicode_DATA(text), PyUnicode_GET_LENGTH(text));
    return PyUnicode_AsEncodedString(text, encoding, errors);
}

/* Handles `%b` with bytes and `%d` with a non-negative integer. */
BYTES_OPERATOR PyObject *bytes_format(PyObject *format, PyObject *arguments)
{
    enum { MAX_DIGITS = 20 };
    char result[512], *out = result, *const limit = result + sizeof(result) - MAX_DIGITS;
    const int is_tuple = PyTuple_CheckExact(arguments);
    PyObject **next = is_tuple ? ((PyTupleObject *)arguments)->ob_item : &arguments;
    PyObject **const last = next + (is_tuple ? PyTuple_GET_SIZE(arguments) : 1);
    if (!PyBytes_CheckExact(format))
        return PyNumber_Remainder(format, arguments);
    const char *in = PyBytes_AS_STRING(format), *const end = in + PyBytes_GET_SIZE(format);
    while (in < end && out < limit) {
        int overflow;
        long long number;
        if (*in != '%') {
            *out++ = *in++;
            continue;
        }
        if (next == last)
            break;
        if (in[1] == 'b' && PyBytes_CheckExact(*next) && PyBytes_GET_SIZE(*next) < limit - out) {
            out = mempcpy(out, PyBytes_AS_STRING(*next), PyBytes_GET_SIZE(*next));
        } else if (in[1] == 'd' && PyLong_Check(*next) && (number = PyLong_AsLongLongAndOverflow(*next, &overflow)) >= 0) {
            for (long long rest = number; rest > 9; rest /= 10)
                out++;
            char *digit = out++;
            do
                *digit-- = '0' + number % 10;
            while (number /= 10);
        } else {
            break;
        }
        in += 2;
        next++;
    }
    if (in == end && next == last)
        return PyBytes_FromStringAndSize(result, out - result);
    return PyNumber_Remainder(format, arguments);
}

#define PyNumber_Remainder bytes_format
#define PyUnicode_AsEncodedString encode_str
#define PySequence_GetSlice bytes_slice
#define PyNumber_Add bytes_add
#define PyNumber_InPlaceAdd bytes_add_in_place
#define PySequence_Contains bytes_contain
#endif
