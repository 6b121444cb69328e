/* A disk that is slow: LD_PRELOAD this, with SLOW_DISK_MS naming how long a write to a file takes, and a flush ten times.
 * Sockets are left alone.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static void take(long times) {
    static long ms = -1;
    if (ms < 0) ms = strtol(getenv("SLOW_DISK_MS"), NULL, 10);
    struct timespec pause = {times * ms / 1000, times * ms % 1000 * 1000000L};
    nanosleep(&pause, NULL);
}

static void take_for_a_file(int file) {
    struct stat what;
    if (fstat(file, &what) == 0 && S_ISREG(what.st_mode)) take(1);
}

#define NEXT(name) __typeof__(&name) next = (__typeof__(&name))dlsym(RTLD_NEXT, #name)

ssize_t write(int file, const void *bytes, size_t count) {
    NEXT(write);
    take_for_a_file(file);
    return next(file, bytes, count);
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t at) {
    NEXT(pwrite64);
    take_for_a_file(file);
    return next(file, bytes, count, at);
}

ssize_t writev(int file, const struct iovec *parts, int count) {
    NEXT(writev);
    take_for_a_file(file);
    return next(file, parts, count);
}

int fsync(int file) {
    NEXT(fsync);
    take(10);
    return next(file);
}

int fdatasync(int file) {
    NEXT(fdatasync);
    take(10);
    return next(file);
}
