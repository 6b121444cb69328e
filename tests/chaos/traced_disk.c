/* What reaches a disk, and what a process says meanwhile: LD_PRELOAD this, with TRACED_DISK naming the file to note it in.
 *
 * A note is a letter (w: written, t: truncated, s: synced, d: deleted, e: a folder synced, p: said to a socket), one for the file (l: its name
 * ends in -wal, j: in -journal, f: another), eight bytes for the offset, eight for the length, and what was written or said.
 *
 * If the file KILL_ONCE is there, it is deleted, and the process killed before its first sync after it has said anything.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <unistd.h>

#define NEXT(name) __typeof__(&name) next = (__typeof__(&name))dlsym(RTLD_NEXT, #name)

static void note_of(char what, const char *name, int64_t at, int64_t length, const void *bytes) {
    static int notes = -1;
    if (notes < 0) notes = open(getenv("TRACED_DISK"), O_WRONLY | O_CREAT | O_APPEND, 0600);
    if (what != 'p' && (strstr(name, ".epochfence") == NULL || strstr(name, "-shm"))) return;
    char which = strstr(name, "-wal") ? 'l' : strstr(name, "-journal") ? 'j' : 'f';
    char head[18] = {what, which};
    memcpy(head + 2, &at, 8);
    memcpy(head + 10, &length, 8);
    struct iovec parts[2] = {{head, sizeof head}, {(void *)bytes, bytes ? length : 0}};
    if (writev(notes, parts, 2) < 0) abort();
}

static void note(char what, int file, int64_t at, int64_t length, const void *bytes) {
    char link[64], name[4096] = "";
    struct stat is;
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, name, sizeof name - 1) <= 0) return;
    int is_folder = fstat(file, &is) == 0 && S_ISDIR(is.st_mode);
    note_of(is_folder ? 'e' : what, is_folder ? ".epochfence" : name, at, length, bytes);
}

int unlink(const char *name) {
    NEXT(unlink);
    int result = next(name);
    if (result == 0 && (strstr(name, "-wal") || strstr(name, "-journal"))) note_of('d', name, 0, 0, NULL);
    return result;
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t at) {
    NEXT(pwrite64);
    ssize_t written = next(file, bytes, count, at);
    if (written > 0) note('w', file, at, written, bytes);
    return written;
}

int ftruncate64(int file, off64_t length) {
    NEXT(ftruncate64);
    int result = next(file, length);
    if (result == 0) note('t', file, length, 0, NULL);
    return result;
}

static int has_spoken = 0;

static void perhaps_die(void) {
    const char *once = getenv("KILL_ONCE");
    if (has_spoken && once != NULL && unlink(once) == 0) kill(getpid(), SIGKILL);
}

int fsync(int file) {
    NEXT(fsync);
    perhaps_die();
    int result = next(file);
    if (result == 0) note('s', file, 0, 0, NULL);
    return result;
}

int fdatasync(int file) {
    NEXT(fdatasync);
    perhaps_die();
    int result = next(file);
    if (result == 0) note('s', file, 0, 0, NULL);
    return result;
}

ssize_t send(int connection, const void *bytes, size_t count, int flags) {
    NEXT(send);
    ssize_t sent = next(connection, bytes, count, flags);
    has_spoken = 1;
    if (sent > 0) note('p', connection, 0, sent, bytes);
    return sent;
}
