/* A preload library that forks the program on its first call of getppid, like a pre-forking server.
 * Safe Rust cannot call fork. The child continues in its copy of the calling thread.
 * The trigger must be a call that no library makes, which rules out sched_yield (spin loops use it). */
#include <stdlib.h>
#include <unistd.h>

pid_t getppid(void) {
    static int calls;
    if (calls++ || fork() < 0) abort();
    /* Neither process outlives a test that hangs. */
    alarm(60);
    return 1;
}
