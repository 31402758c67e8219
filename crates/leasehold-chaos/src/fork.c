/* Preloaded into a program: its first call of getppid forks it, as a server that forks its workers does.
 * (Rust code cannot call fork without unsafe.) The child goes on in the copy of the calling thread.
 * It must be a call that no library makes by itself, as spin loops do with sched_yield. */
#include <stdlib.h>
#include <unistd.h>

pid_t getppid(void) {
    static int calls;
    if (calls++ || fork() < 0) abort();
    /* Neither process outlives a test that hangs. */
    alarm(60);
    return 1;
}
