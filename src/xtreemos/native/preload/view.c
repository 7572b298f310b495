/* libxosview.so: in `ps`, `top`, `free` and their like in the grid shell, lays the folder `proc` of the shell over /proc.
 *
 * The agent writes there what nodes say of the user's programs: a folder for each ghost, which covers the real one, and one for each far
 * process without a ghost. It does so when it is asked, which is each time that a program lists /proc.
 */
#include "shell.h"
#include <dirent.h>
#include <sched.h>
#include <time.h>

enum { FRESH_MS = 200, ROOM = FOLDER_BYTES + PATH_MAX };

static dev_t proc_device;
static DIR *listed, *far; /* /proc as it is being read, and ours, which follows */

__attribute__((constructor)) static void begin(void)
{
    struct stat st;
    find_folder();
    if (!fstatat(AT_FDCWD, "/proc/self", &st, 0))
        proc_device = st.st_dev;
}

static void refresh(const char *what, long *last_ms)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    long now_ms = now.tv_sec * 1000 + now.tv_nsec / 1000000;
    if (!*last_ms || now_ms - *last_ms > FRESH_MS)
        ask(ANSWER_MS, "%s\n", what), *last_ms = now_ms;
}

static void refresh_processes(void)
{
    static long last_ms;
    refresh("processes", &last_ms);
}

static int is_proc(int fd)
{
    struct stat st;
    return !syscall(SYS_newfstatat, fd, ".", &st, 0) && st.st_dev == proc_device && st.st_ino == 1;
}

/* Return our file in the place of `path`, if there is one. */
static const char *cover(int at, const char *path, char room[ROOM])
{
    static long sums_ms;
    static char has_processes;
    int before = errno;
    const char *name = !path ? NULL : !strncmp(path, "/proc/", 6) ? path + 6 : *path >= '1' && *path <= '9' && is_proc(at) ? path : NULL;
    if (name && *name >= '1' && *name <= '9') {
        if (!has_processes) /* `ps -p` lists nothing */
            has_processes = 1, refresh_processes();
    } else if (name && (!strcmp(name, "meminfo") || !strcmp(name, "loadavg") || !strcmp(name, "cpus"))) {
        refresh("sums", &sums_ms);
    } else {
        name = NULL;
    }
    if (name)
        snprintf(room, ROOM, "%s/proc/%s", folder, name);
    path = name && !syscall(SYS_faccessat, AT_FDCWD, room, F_OK) ? room : path;
    errno = before;
    return path;
}

static int open_covered(int at, const char *path, int flags, va_list rest)
{
    char room[ROOM];
    mode_t mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, mode_t) : 0;
    return (int)syscall(SYS_openat, at, cover(at, path, room), flags, mode);
}

#define OPEN(name, at, ...)                                                                                                                \
    int name(__VA_ARGS__, int flags, ...)                                                                                                  \
    {                                                                                                                                      \
        va_list rest;                                                                                                                      \
        va_start(rest, flags);                                                                                                             \
        int fd = open_covered(at, path, flags, rest);                                                                                      \
        va_end(rest);                                                                                                                      \
        return fd;                                                                                                                         \
    }
OPEN(open, AT_FDCWD, const char *path)
OPEN(open64, AT_FDCWD, const char *path)
OPEN(openat, at, int at, const char *path)
OPEN(openat64, at, int at, const char *path)

/* For calls whose first argument is the path. */
#define COVERED(type, name, arguments, ...)                                                                                                \
    type name(const char *path, __VA_ARGS__)                                                                                               \
    {                                                                                                                                      \
        static __typeof__(&name) next;                                                                                                     \
        char room[ROOM];                                                                                                                   \
        next = next ? next : NEXT(name);                                                                                                   \
        return next(cover(AT_FDCWD, path, room), arguments);                                                                               \
    }
COVERED(FILE *, fopen, mode, const char *mode)
COVERED(FILE *, fopen64, mode, const char *mode)

/* `ps` takes the owner of a folder for the user of the process. All of ours are the viewer's, so another user's have a file `owner`. */
static int stat_covered(const char *path, struct stat *st)
{
    char room[ROOM + sizeof "/owner"], number[16] = "";
    const char *covered = cover(AT_FDCWD, path, room);
    int result = fstatat(AT_FDCWD, covered, st, 0), before = errno;
    int fd = result || covered != room ? -1 : (int)syscall(SYS_openat, AT_FDCWD, strcat(room, "/owner"), O_RDONLY | O_CLOEXEC);
    if (fd >= 0 && read(fd, number, sizeof number - 1) > 0)
        st->st_uid = st->st_gid = (uid_t)atol(number);
    if (fd >= 0)
        close(fd);
    errno = before;
    return result;
}

int stat(const char *path, struct stat *st) { return stat_covered(path, st); }
int stat64(const char *path, struct stat64 *st) { return stat_covered(path, (struct stat *)st); }

/* Programs that were built before glibc 2.33 call these instead. */
int __xstat(int version __attribute__((unused)), const char *path, struct stat *st) { return stat_covered(path, st); }
int __xstat64(int version __attribute__((unused)), const char *path, struct stat64 *st) { return stat_covered(path, (struct stat *)st); }

DIR *opendir(const char *path)
{
    char room[ROOM];
    return NEXT(opendir)(cover(AT_FDCWD, path, room));
}

static void forget_listing(void)
{
    if (far)
        NEXT(closedir)(far);
    listed = far = NULL;
}

int closedir(DIR *dir)
{
    if (dir == listed)
        forget_listing();
    return NEXT(closedir)(dir);
}

/* A job on this very machine is shown as all jobs are, and so not a second time under its real numbers. */
static int is_hidden(const char *name)
{
    char path[OWN_PATH_BYTES];
    int before = errno;
    snprintf(path, sizeof path, "%s/proc/hidden/%s", folder, name);
    int found = *name >= '1' && *name <= '9' && !syscall(SYS_faccessat, AT_FDCWD, path, F_OK);
    errno = before;
    return found;
}

struct dirent64 *readdir64(DIR *dir)
{
    static __typeof__(&readdir64) next;
    char room[ROOM];
    int before = errno;
    next = next ? next : NEXT(readdir64);
    if (!telldir(dir) && is_proc(dirfd(dir))) {
        forget_listing();
        refresh_processes();
        snprintf(room, sizeof room, "%s/proc", folder);
        listed = dir, far = NEXT(opendir)(room);
    }
    errno = before;
    struct dirent64 *entry = next(dir);
    while (entry && dir == listed && is_hidden(entry->d_name))
        entry = next(dir);
    if (!entry && dir == listed && far)
        while ((entry = next(far)) && atol(entry->d_name) < FAR_PIDS_FROM)
            ;
    return entry;
}

struct dirent *readdir(DIR *dir)
{
    _Static_assert(sizeof(struct dirent) == sizeof(struct dirent64), "for 64-bit machines");
    return (struct dirent *)readdir64(dir);
}

/* `nproc` reads no file: it counts the bits of this. */
int sched_getaffinity(pid_t pid, size_t bytes, cpu_set_t *set)
{
    int cpus = 0;
    FILE *file = strcmp(program_invocation_short_name, "nproc") ? NULL : fopen("/proc/cpus", "re");
    if (file && fscanf(file, "%d", &cpus) != 1)
        cpus = 0;
    if (file)
        fclose(file);
    if (cpus < 1)
        return NEXT(sched_getaffinity)(pid, bytes, set);
    CPU_ZERO_S(bytes, set);
    while (cpus--)
        CPU_SET_S((size_t)cpus, bytes, set);
    return 0;
}
