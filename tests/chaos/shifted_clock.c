/* A wall clock that can be set while a process runs: LD_PRELOAD this, with SHIFTED_CLOCK naming a file of decimal
 * seconds that are added to it. The monotonic clock is left alone.
 *
 * As in the kernel, a wait for a moment of the wall clock ends when that clock says so: set back, it lasts longer.
 * (libfaketime does not know cnd_timedwait, which librdkafka waits by: its waits last for as long as its clock is ahead.)
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdlib.h>
#include <sys/time.h>
#include <threads.h>
#include <time.h>
#include <unistd.h>

#define SLICE_NS 20000000L
#define SINCE_1970 1000000000L /* seconds: a moment of the monotonic clock is less */

typedef int (*wait_until)(pthread_cond_t *, pthread_mutex_t *, const struct timespec *);

static int really(clockid_t clock, struct timespec *now) {
    static int (*next)(clockid_t, struct timespec *);
    if (!next) next = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    return next(clock, now);
}

static long shift_s(void) {
    char text[32] = {0};
    int file = open(getenv("SHIFTED_CLOCK"), O_RDONLY | O_CLOEXEC);
    if (file < 0) return 0;
    ssize_t got = read(file, text, sizeof text - 1);
    close(file);
    return got > 0 ? strtol(text, NULL, 10) : 0;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int failed = really(clock, now);
    if (!failed && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += shift_s();
    return failed;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    struct timespec precise;
    (void)zone;
    clock_gettime(CLOCK_REALTIME, &precise);
    now->tv_sec = precise.tv_sec;
    now->tv_usec = precise.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *where) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (where) *where = now.tv_sec;
    return now.tv_sec;
}

static int is_before(struct timespec one, struct timespec other) {
    return one.tv_sec != other.tv_sec ? one.tv_sec < other.tv_sec : one.tv_nsec < other.tv_nsec;
}

int pthread_cond_timedwait(pthread_cond_t *restrict cond, pthread_mutex_t *restrict mutex,
                           const struct timespec *restrict until) {
    static wait_until next;
    if (!next) next = (wait_until)dlvsym(RTLD_NEXT, "pthread_cond_timedwait", "GLIBC_2.3.2");
    if (until->tv_sec < SINCE_1970) return next(cond, mutex, until);
    for (;;) {
        struct timespec now, shifted, slice, end = *until;
        really(CLOCK_REALTIME, &now);
        long shift = shift_s();
        shifted = now;
        shifted.tv_sec += shift;
        if (!is_before(shifted, *until)) {
            shifted.tv_sec = now.tv_sec - 1; /* over: the mutex is given up and taken, as ever */
            return next(cond, mutex, &shifted);
        }
        end.tv_sec -= shift;
        slice = now;
        slice.tv_nsec += SLICE_NS;
        if (slice.tv_nsec >= 1000000000L) slice.tv_sec++, slice.tv_nsec -= 1000000000L;
        int ended = next(cond, mutex, is_before(end, slice) ? &end : &slice);
        if (ended != ETIMEDOUT) return ended;
    }
}

int cnd_timedwait(cnd_t *restrict cond, mtx_t *restrict mutex, const struct timespec *restrict until) {
    switch (pthread_cond_timedwait((pthread_cond_t *)cond, (pthread_mutex_t *)mutex, until)) { /* as glibc does */
    case 0:
        return thrd_success;
    case ETIMEDOUT:
        return thrd_timedout;
    default:
        return thrd_error;
    }
}
