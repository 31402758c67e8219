/* A preload library that turns getppid into fork, which safe Rust cannot call. The child continues in its copy of
 * the calling thread. The trigger must be a call that no library makes, which rules out sched_yield (spin loops
 * use it). */
#include <signal.h>
#include <stdlib.h>
#include <unistd.h>

pid_t getppid(void) {
    pid_t child = fork();
    if (child < 0) abort();
    /* Neither process outlives a test that hangs. The test times out first, and can still inspect them. */
    alarm(120);
    return child;
}

/* Keeps Rust's runtime from installing its report of stack overflows. For that report, each thread takes a global
 * mutex when it starts, and a child that inherits the mutex locked cannot start threads. The end of a thread and
 * process::exit take the mutex regardless. */
__attribute__((constructor)) static void keep_fault_signals(void) {
    signal(SIGSEGV, SIG_IGN);
    signal(SIGBUS, SIG_IGN);
}
