/* Preloaded into every program of a lab's machine: the time of day is SHIFT_S seconds later than the host's. Other clocks are the kernel's,
 * so that waits and leases go on as they are. Built by `kits.years`. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#ifdef SHIFT_FILE /* the shift is the int in this file, which changes while programs run */
static const volatile int *shift;
#define SHIFT_S (shift ? *shift : 0)

__attribute__((constructor)) static void map_shift(void) {
	int fd = open(SHIFT_FILE, O_RDONLY | O_CLOEXEC);
	if (fd < 0) return; /* a job's sandbox */
	void *at = mmap(NULL, sizeof *shift, PROT_READ, MAP_SHARED, fd, 0);
	shift = at == MAP_FAILED ? NULL : at;
	close(fd);
}
#endif

int clock_gettime(clockid_t clock, struct timespec *now) {
	long failed = syscall(SYS_clock_gettime, clock, now);
	if (!failed && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += SHIFT_S;
	return (int)failed;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
	long failed = syscall(SYS_gettimeofday, now, zone);
	if (!failed && now) now->tv_sec += SHIFT_S;
	return (int)failed;
}

time_t time(time_t *now) {
	struct timespec exact;
	clock_gettime(CLOCK_REALTIME, &exact);
	if (now) *now = exact.tv_sec;
	return exact.tv_sec;
}
