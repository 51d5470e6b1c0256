/* For LD_PRELOAD: the wall clock of the process is 8 s ahead. Time namespaces cannot shift CLOCK_REALTIME. */
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { AHEAD_S = 8 };

int clock_gettime(clockid_t clock, struct timespec *time)
{
	long result = syscall(SYS_clock_gettime, clock, time);

	if (result == 0 && clock == CLOCK_REALTIME)
		time->tv_sec += AHEAD_S;
	return (int)result;
}
