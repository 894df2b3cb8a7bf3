/* Included first by every compiled module, and read by the compiler once for all of them. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "proxy/bytes_operators.h"

/* Module initialisation runs once, so it is not optimised. */
#define CYTHON_SMALL_CODE __attribute__((cold, optimize("O0")))

/* Every compiled function calls this when an exception propagates. Marking it cold makes GCC move
   the error handling out of the hot path. */
static void __Pyx_AddTraceback(const char *, int, int, const char *) __attribute__((cold, unused));
