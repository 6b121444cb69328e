/* A disk that is full while the file FULL_DISK is there, and that fails to sync while BAD_DISK is: LD_PRELOAD this. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <sys/types.h>
#include <unistd.h>

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t at) {
    __typeof__(&pwrite64) next = (__typeof__(&pwrite64))dlsym(RTLD_NEXT, "pwrite64");
    const char *full = getenv("FULL_DISK");
    if (full != NULL && access(full, F_OK) == 0) {
        errno = ENOSPC;
        return -1;
    }
    return next(file, bytes, count, at);
}

static int is_bad(void) {
    const char *bad = getenv("BAD_DISK");
    return bad != NULL && access(bad, F_OK) == 0;
}

int fsync(int file) {
    __typeof__(&fsync) next = (__typeof__(&fsync))dlsym(RTLD_NEXT, "fsync");
    return is_bad() ? (errno = EIO, -1) : next(file);
}

int fdatasync(int file) {
    __typeof__(&fdatasync) next = (__typeof__(&fdatasync))dlsym(RTLD_NEXT, "fdatasync");
    return is_bad() ? (errno = EIO, -1) : next(file);
}
