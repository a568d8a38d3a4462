/* An LD_PRELOAD library that kills its process before the KILL_AT_STEP-th write, sync or truncation of a file in a
 * folder named "history". */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(name) *)dlsym(RTLD_NEXT, #name))

static void step(int file) {
    static atomic_long steps;
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) < 0 || !strstr(path, "/history/")) return;
    if (++steps == atol(getenv("KILL_AT_STEP"))) kill(getpid(), SIGKILL);
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    step(file);
    return REAL(pwrite64)(file, bytes, count, offset);
}

int ftruncate64(int file, off64_t length) {
    step(file);
    return REAL(ftruncate64)(file, length);
}

int fsync(int file) {
    step(file);
    return REAL(fsync)(file);
}

int fdatasync(int file) {
    step(file);
    return REAL(fdatasync)(file);
}
