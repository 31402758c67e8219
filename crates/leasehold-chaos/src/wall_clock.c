/* A preload library that shifts the wall clock by the microseconds in the file $WALL_CLOCK_OFFSET.
 * If a second number follows and is not 0, the clock stands still at that many microseconds since the epoch.
 * The monotonic clock is not affected, as with a real clock step.
 * libfaketime is not an option: it and redis-server's jemalloc call each other recursively at start-up. */
#define _GNU_SOURCE
#include <elf.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static volatile int64_t *offset;

__attribute__((constructor)) static void find_offset(void) {
    const char *path = getenv("WALL_CLOCK_OFFSET");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0) return;
    void *page = mmap(NULL, 2 * sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    if (page != MAP_FAILED) offset = page;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int failed = syscall(SYS_clock_gettime, clock, now);
    if (failed || !offset || (clock != CLOCK_REALTIME && clock != CLOCK_REALTIME_COARSE)) return failed;
    int64_t stopped_at = offset[1];
    if (stopped_at) *now = (struct timespec){stopped_at / 1000000, stopped_at % 1000000 * 1000};
    int64_t nanos = now->tv_nsec + *offset % 1000000 * 1000;
    now->tv_sec += *offset / 1000000 + (nanos >= 1000000000) - (nanos < 0);
    now->tv_nsec = nanos >= 1000000000 ? nanos - 1000000000 : nanos < 0 ? nanos + 1000000000 : nanos;
    return 0;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    (void)zone;
    struct timespec precise;
    if (clock_gettime(CLOCK_REALTIME, &precise)) return -1;
    now->tv_sec = precise.tv_sec;
    now->tv_usec = precise.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *out) {
    struct timespec precise;
    clock_gettime(CLOCK_REALTIME, &precise);
    if (out) *out = precise.tv_sec;
    return precise.tv_sec;
}

/* Go bypasses libc, and calls the kernel's vDSO. If $WALL_CLOCK_VDSO names this library, Go is told that a plain
 * mapping of that file is the vDSO. Nothing in that copy is relocated, so it finds clock_gettime in the page below it. */
typedef int (*reader)(clockid_t, struct timespec *);
enum { BELOW = 65536, IMAGE = 65536 };
extern char __ehdr_start[] __attribute__((visibility("hidden")));

int __vdso_clock_gettime(clockid_t clock, struct timespec *now) {
    return (*(reader *)((uintptr_t)__ehdr_start - BELOW))(clock, now);
}

/* Its name on Arm. */
int __kernel_clock_gettime(clockid_t, struct timespec *) __attribute__((alias("__vdso_clock_gettime")));

__attribute__((constructor)) static void replace_vdso(int count, char **arguments, char **environment) {
    (void)count, (void)arguments;
    const char *path = getenv("WALL_CLOCK_VDSO");
    if (!path) return;
    int file = open(path, O_RDONLY | O_CLOEXEC);
    char *pages = mmap(NULL, BELOW + IMAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (pages == MAP_FAILED) abort();
    if (mmap(pages + BELOW, IMAGE, PROT_READ | PROT_EXEC, MAP_PRIVATE | MAP_FIXED, file, 0) == MAP_FAILED) abort();
    close(file);
    *(reader *)pages = clock_gettime;
    /* The auxiliary vector follows the environment. */
    while (*environment++) {}
    for (Elf64_auxv_t *entry = (Elf64_auxv_t *)environment; entry->a_type != AT_NULL; entry++)
        if (entry->a_type == AT_SYSINFO_EHDR) entry->a_un.a_val = (uintptr_t)(pages + BELOW);
}
