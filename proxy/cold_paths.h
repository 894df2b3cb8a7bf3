/* Included first by every compiled module, and read by the compiler once for all of them. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "proxy/bytes_operators.h"

/* What runs once, when a module is imported: optimising it would take longer. */
#define CYTHON_SMALL_CODE __attribute__((cold, optimize("O0")))

/* Every compiled function leaves through this when an exception passes. Told that it is seldom
   called, GCC moves all that leads there out of the way of what runs all the time. */
static void __Pyx_AddTraceback(const char *, int, int, const char *) __attribute__((cold, unused));
