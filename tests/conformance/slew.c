// A preloaded library that slows the clocks of one process by a twelfth, which is the default limit of chrony.
// As in the kernel, CLOCK_MONOTONIC_RAW keeps its rate. Go does not read its clocks through libc, so it is not affected.
#define _GNU_SOURCE
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000LL

static int64_t started;

static int64_t real_monotonic(void) {
  struct timespec now;
  syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &now);
  return now.tv_sec * SECOND + now.tv_nsec;
}

__attribute__((constructor)) static void start(void) {
  started = real_monotonic();
  fputs("slew.c: the clocks are slow\n", stderr);
}

static int64_t lost_time(void) { return started ? (real_monotonic() - started) / 12 : 0; }

static struct timespec shifted(struct timespec time, int64_t by) {
  int64_t nanoseconds = time.tv_nsec + by % SECOND + SECOND;
  return (struct timespec){time.tv_sec + by / SECOND - 1 + nanoseconds / SECOND, nanoseconds % SECOND};
}

int clock_gettime(clockid_t clock, struct timespec *time) {
  int64_t lost = lost_time();
  int result = syscall(SYS_clock_gettime, clock, time);
  if (result == 0 && (clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE || clock == CLOCK_BOOTTIME || clock == CLOCK_REALTIME)) *time = shifted(*time, -lost);
  return result;
}

// The kernel compares a deadline with the real clock, so a timed wait would end early, and its caller would spin.
// A condition does not show its clock, but only a wall-clock deadline is after the year 2000.
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
  int is_wall_clock = deadline->tv_sec > 946684800;
  struct timespec real = shifted(*deadline, lost_time());
  return pthread_cond_clockwait(condition, mutex, is_wall_clock ? CLOCK_REALTIME : CLOCK_MONOTONIC, &real);
}
