/* Moves the time of day of one process by the number of seconds in a file. Other clocks are unchanged.
 *
 * Linux has no namespace for the time of day, and changing the machine's clock would affect all processes. So
 * LD_PRELOAD loads this library before the C library; see clocks.rs.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *moved;

__attribute__((constructor)) static void find(void)
{
    const char *path = getenv("LEASEHOLD_CHAOS_DATE");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    void *page = mmap(NULL, sizeof *moved, PROT_READ, MAP_SHARED, file, 0);
    if (page == MAP_FAILED)
        abort();
    close(file);
    moved = page;
}

static time_t now(time_t really)
{
    return really + (moved ? (time_t)*moved : 0);
}

int clock_gettime(clockid_t clock, struct timespec *at)
{
    int failed = (int)syscall(SYS_clock_gettime, clock, at);
    if (!failed && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        at->tv_sec = now(at->tv_sec);
    return failed;
}

int gettimeofday(struct timeval *restrict at, void *restrict zone)
{
    int failed = (int)syscall(SYS_gettimeofday, at, zone);
    if (!failed)
        at->tv_sec = now(at->tv_sec);
    return failed;
}

time_t time(time_t *at)
{
    struct timespec so_far;
    clock_gettime(CLOCK_REALTIME, &so_far);
    if (at)
        *at = so_far.tv_sec;
    return so_far.tv_sec;
}
