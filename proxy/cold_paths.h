/* Included first by every compiled module, and read by the compiler once for all of them. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "proxy/bytes_operators.h"

/* Vectorcall handles a bound method about as fast as the code that Cython would repeat at every call. */
#define CYTHON_UNPACK_METHODS 0

/* Module initialisation runs once, so it is not optimised. */
#define CYTHON_SMALL_CODE __attribute__((cold, optimize("O0")))

/* Every compiled function calls this when an exception propagates. Marking it cold makes GCC move
   the error handling out of the hot path. */
static void __Pyx_AddTraceback(const char *, int, int, const char *) __attribute__((cold, unused));

/* `Arena.u16`, `u32` and `u64` without a call, unless the offset is invalid and the method has to raise its error.
   setup_support/static_binding.py puts this in their place. */
#define ARENA_LOAD(bits, object, offset, skip_dispatch) ({ \
    __auto_type arena_ = (object); \
    size_t at_ = (offset); \
    __builtin_expect(at_ % (bits / 8) == 0 && (at_ | (bits / 8 - 1)) < arena_->size, 1) \
        ? __atomic_load_n((uint##bits##_t *)(arena_->base + at_), __ATOMIC_ACQUIRE) \
        : arena_->__pyx_vtab->u##bits(arena_, at_, skip_dispatch); })

/* Initialise a module whose functions are called directly (setup_support/unused_imports.py). */
#define IMPORT_MODULE(name) if (import_module(name) < 0) return -1;
static __attribute__((cold, unused)) int import_module(const char *name)
{
    PyObject *module = PyImport_ImportModule(name);
    Py_XDECREF(module);
    return module ? 0 : -1;
}
