/* Clocks that a test moves. Preloaded, it adds the three numbers in the file CLOCK_FILE (nanoseconds) to the wall clock,
   CLOCK_BOOTTIME and CLOCK_MONOTONIC. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

constexpr long SECOND = 1'000'000'000;

static volatile const long *moved;

[[gnu::constructor]] static void start() {
    const char *path = getenv("CLOCK_FILE");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0)
        abort();
    moved = mmap(nullptr, 3 * sizeof *moved, PROT_READ, MAP_SHARED, file, 0);
    close(file);
}

static long offset(clockid_t clock) {
    if (!moved)
        return 0;
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)
        return moved[0];
    if (clock == CLOCK_BOOTTIME)
        return moved[1];
    return clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_RAW ? moved[2] : 0;
}

static struct timespec plus(struct timespec time, long nanoseconds) {
    if (!nanoseconds)
        return time;
    long sum = time.tv_sec * SECOND + time.tv_nsec + nanoseconds;
    return sum < 0 ? (struct timespec){0, 0} : (struct timespec){sum / SECOND, sum % SECOND};
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real)
        real = dlsym(RTLD_NEXT, "clock_gettime");
    int failed = real(clock, now);
    if (!failed)
        *now = plus(*now, offset(clock));
    return failed;
}

/* Python waits until a time of CLOCK_MONOTONIC, which the kernel compares with the clock that has not moved. */

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *until, struct timespec *left) {
    static int (*real)(clockid_t, int, const struct timespec *, struct timespec *);
    if (!real)
        real = dlsym(RTLD_NEXT, "clock_nanosleep");
    struct timespec unmoved = plus(*until, flags & TIMER_ABSTIME ? -offset(clock) : 0);
    return real(clock, flags, &unmoved, left);
}

int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *until) {
    static int (*real)(sem_t *, clockid_t, const struct timespec *);
    if (!real)
        real = dlsym(RTLD_NEXT, "sem_clockwait");
    struct timespec unmoved = plus(*until, -offset(clock));
    return real(semaphore, clock, &unmoved);
}

/* A Python that was built for an older C library, as conda-forge's is, waits until a time of the wall clock. */
int sem_timedwait(sem_t *restrict semaphore, const struct timespec *restrict until) {
    return sem_clockwait(semaphore, CLOCK_REALTIME, until);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *until) {
    /* The condition does not tell its clock. Only the wall clock shows more than 30 years. */
    clockid_t clock = until->tv_sec > 1000000000 ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    struct timespec unmoved = plus(*until, -offset(clock));
    return pthread_cond_clockwait(condition, mutex, clock, &unmoved);
}

int gettimeofday(struct timeval *restrict now, void *restrict) {
    struct timespec precise;
    if (clock_gettime(CLOCK_REALTIME, &precise))
        return -1;
    now->tv_sec = precise.tv_sec;
    now->tv_usec = precise.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *store) {
    struct timespec precise;
    if (clock_gettime(CLOCK_REALTIME, &precise))
        return -1;
    if (store)
        *store = precise.tv_sec;
    return precise.tv_sec;
}
