/* Preloaded into the process of one seed: replaces the randomness, the clocks and the fsyncs of the C library. */

#define _GNU_SOURCE
#include <errno.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

/* Each thread has a sequence of its own, so that the order in which threads ask does not matter. */
ssize_t getrandom(void *buffer, size_t length, unsigned flags) {
    static __thread uint64_t state;
    (void)flags;
    if (state == 0) state = strtoull(getenv("COVEY_SEED"), NULL, 10);
    for (size_t i = 0; i < length; i++) {
        /* A linear congruential generator with the constants of Knuth's MMIX. */
        state = state * 6364136223846793005u + 1442695040888963407u;
        ((uint8_t *)buffer)[i] = state >> 56;
    }
    return length;
}

/* Simulated time of this thread; 0 in threads that have the real clocks. */
static __thread uint64_t ticks;

/* Advances the clocks of the calling thread by one tick. Safe Rust can call this function, and nothing else needs it. */
pid_t getppid(void) {
    ticks++;
    return 0;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (ticks == 0) return syscall(SYS_clock_gettime, clock, time);
    time->tv_sec = 1000000000 + ticks * TICK_MS / 1000;
    time->tv_nsec = ticks * TICK_MS % 1000 * 1000000;
    return 0;
}

/* Hands the descriptor to files.rs, which answers whether the fsync succeeds. One thread runs at a time, so this needs no lock. */
int fsync(int descriptor) {
    static int stream = -1;
    if (stream < 0) {
        struct sockaddr_un address = {AF_UNIX, "fsyncs"};
        stream = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
        if (connect(stream, (struct sockaddr *)&address, sizeof address) != 0) abort();
    }
    char is_synced;
    if (write(stream, &descriptor, sizeof descriptor) != sizeof descriptor || read(stream, &is_synced, 1) != 1) abort();
    if (is_synced) return 0;
    errno = EIO;
    return -1;
}

int fdatasync(int descriptor) {
    return fsync(descriptor);
}
