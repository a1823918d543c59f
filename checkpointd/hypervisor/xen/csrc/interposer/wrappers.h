/* What the files of the interposer share. */
#ifndef CHECKPOINTD_XEN_WRAPPERS_H
#define CHECKPOINTD_XEN_WRAPPERS_H

#include <dlfcn.h>

#include "interposer.h"

#define BEFORE_OTHER_CONSTRUCTORS 101 /* the lowest priority that GCC does not reserve */

/* Declare `real`, the function that the wrapper `name` hides. */
#define REAL(name) \
    static __typeof__(name) *_Atomic real; \
    if (!real) \
        real = dlsym(RTLD_NEXT, #name)

extern __attribute__((visibility("hidden"))) struct xen_interposer_page *page;

#endif
