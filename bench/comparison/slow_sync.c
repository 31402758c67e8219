/* Preloaded into a throwaway server, so that each sync takes 1.5 ms on any machine. Nothing reaches the disk. */
#include <time.h>

int fdatasync(int fd) {
    struct timespec left = {0, 1500000};
    (void)fd;
    while (nanosleep(&left, &left)) {}
    return 0;
}

int fsync(int fd) { return fdatasync(fd); }
