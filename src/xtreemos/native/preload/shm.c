/* libxosshm.so: POSIX shared memory of a program becomes files in the folder `shm` beside this library.
 *
 * `xos fs volatile --shm` puts it into a volume and names it in LD_PRELOAD. So programs on several machines that open the same name
 * map the same file, which the grid keeps coherent. Names and errors are those of shm_open(3).
 * In a job with --spread the library is the node's own, and XOS_SPREAD_SHM names the folder.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

static const char here; /* dladdr finds the library by it */

/* Write the path for a name; -1 and errno if there is none. */
static int path_of(const char *name, char path[PATH_MAX])
{
	Dl_info library;
	name += strspn(name, "/");
	const char *slash = dladdr(&here, &library) ? strrchr(library.dli_fname, '/') : NULL;
	if (!slash || !*name || strchr(name, '/') || !strcmp(name, ".") || !strcmp(name, "..")) {
		errno = EINVAL;
		return -1;
	}
	const char *of_job = getenv("XOS_SPREAD_SHM");
	struct stat folder;
	if (of_job && stat(of_job, &folder))
		return -1;
	if (of_job && folder.st_uid != geteuid()) { /* another member has taken the volume's name */
		errno = EACCES;
		return -1;
	}
	int length = of_job ? snprintf(path, PATH_MAX, "%s/%s", of_job, name)
			    : snprintf(path, PATH_MAX, "%.*s/shm/%s", (int)(slash - library.dli_fname), library.dli_fname, name);
	if (length >= PATH_MAX) {
		errno = ENAMETOOLONG;
		return -1;
	}
	return 0;
}

int shm_open(const char *name, int flags, mode_t mode)
{
	char path[PATH_MAX];
	return path_of(name, path) ? -1 : open(path, flags | O_NOFOLLOW | O_CLOEXEC, mode);
}

int shm_unlink(const char *name)
{
	char path[PATH_MAX];
	return path_of(name, path) ? -1 : unlink(path);
}
