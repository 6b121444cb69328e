/* LD_PRELOAD this to make the directory SICK_VOLUME fail while the file SICK_VOLUME_STATE exists.
 *
 * That file holds `read-only`, or the number of bytes that the directory has room for.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define NEXT(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

static __thread long used;

static int add_size(const char *path, const struct stat *status, int kind, struct FTW *place) {
    used += kind == FTW_F ? status->st_size : 0;
    return 0;
}

/* Whether a change of `path` that adds `growth` bytes fails. It then sets errno. */
static int fails(const char *path, size_t growth) {
    const char *volume = getenv("SICK_VOLUME");
    if (volume == NULL || strncmp(path, volume, strlen(volume)) != 0) return 0;
    int file = open(getenv("SICK_VOLUME_STATE"), O_RDONLY);
    if (file < 0) return 0;
    char state[32] = "";
    ssize_t length = read(file, state, sizeof state - 1);
    close(file);
    if (length > 0 && strcmp(state, "read-only") == 0) return errno = EROFS;
    used = 0;
    nftw(volume, add_size, 8, FTW_PHYS);
    return growth > 0 && used + (long)growth > atol(state) ? errno = ENOSPC : 0;
}

static int fails_on(int file, size_t growth) {
    char link[64], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && fails(path, growth);
}

ssize_t write(int file, const void *bytes, size_t count) {
    return fails_on(file, count) ? -1 : NEXT(write)(file, bytes, count);
}

int mkdir(const char *path, mode_t mode) {
    return access(path, F_OK) != 0 && fails(path, 1) ? -1 : NEXT(mkdir)(path, mode);
}

int unlink(const char *path) { return fails(path, 0) ? -1 : NEXT(unlink)(path); }

int unlinkat(int directory, const char *path, int flags) {
    return fails_on(directory, 0) ? -1 : NEXT(unlinkat)(directory, path, flags);
}
