/* Faster `a[i:j]`, `a + b` and `a in b` on bytes, for every compiled module.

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
    Py_ssize_t size = PyBytes_GET_SIZE(left), more = PyBytes_GET_SIZE(right);
    PyObject *made;
    if (!size || !more)
        return Py_NewRef(size ? left : right);
    made = PyBytes_FromStringAndSize(NULL, size + more);
    if (made) {
        memcpy(PyBytes_AS_STRING(made), PyBytes_AS_STRING(left), size);
        memcpy(PyBytes_AS_STRING(made) + size, PyBytes_AS_STRING(right), more);
    }
    return made;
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

#define PySequence_GetSlice bytes_slice
#define PyNumber_Add bytes_add
#define PyNumber_InPlaceAdd bytes_add_in_place
#define PySequence_Contains bytes_contain
#endif
