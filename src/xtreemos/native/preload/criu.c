/* Preloaded into CRIU, for things that it has no option for. Nothing here prints: CRIU's children use descriptor 2 for their own ends.
 *
 * The terminal. CRIU forks a session before its leader has taken the terminal, so only PID 1 would have one: shells and editors break. With
 * CRIU_TAKE_TERMINAL set, PID 1 takes it as soon as CRIU has made it. The value is the process group in the foreground, which CRIU forgets if the terminal
 * was opened twice. And CRIU saves an open /dev/tty only of a session leader in the foreground, which
 * `less` or a shell in a job never is; so it is shown the terminal that /dev/tty stands for. CRIU_TERMINAL_SIZE, rows and columns, is set before
 * anybody has the terminal: when CRIU sets it, the job gets a SIGWINCH that interrupts no call, for which nano drops the next key.
 *
 * A restore that does not run yet. CRIU_FREEZE_FILE names the job's cgroup.freeze; it is set before CRIU lets go of the first process. So a node
 * can have a job complete before anybody decides that it runs there.
 *
 * The job's files at a restore. CRIU runs as root and opens them by their saved paths, and the user decides what such a path leads to by then. So they
 * are opened with the user's rights and without following a link. The user's id is CRIU's group id; the other groups stand in a file beside
 * CRIU_CONFIG_FILE. Neither needs anything of jobd, which may be of an earlier version.
 *
 * Files of the grid. When another machine changes a folder, the kernel forgets its names, and /proc calls what is open in it "(deleted)". With
 * CRIU_JOB_ROOT set to the job's root, CRIU is told the plain name if that still leads to the same file.
 *
 * Machines that withhold CAP_SYS_RESOURCE, even from root (some virtual machines and containers). There the kernel does not tell the limits of another
 * user's process by prlimit64; the same numbers stand in /proc/PID/limits. And CRIU cannot raise its own limit of open files to fs.nr_open, so it is told
 * that fs.nr_open is the limit which it has.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/capability.h>
#include <linux/major.h>
#include <linux/openat2.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/ptrace.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <unistd.h>

/* ---- limits ---- */

static const char *const NAMES[] = {
    "Max cpu time", "Max file size", "Max data size", "Max stack size", "Max core file size", "Max resident set",
    "Max processes", "Max open files", "Max locked memory", "Max address space", "Max file locks", "Max pending signals",
    "Max msgqueue size", "Max nice priority", "Max realtime priority", "Max realtime timeout",
};

static rlim64_t value(const char *word)
{
    return strcmp(word, "unlimited") ? strtoull(word, NULL, 10) : RLIM64_INFINITY;
}

static int read_limit(long pid, long resource, struct rlimit64 *into)
{
    char path[64], line[256], soft[32], hard[32];
    int found = 0;
    snprintf(path, sizeof path, "/proc/%ld/limits", pid);
    FILE *file = fopen(path, "re");
    if (!file) return 0;
    size_t length = strlen(NAMES[resource]);
    while (!found && fgets(line, sizeof line, file))
        if (!strncmp(line, NAMES[resource], length) && sscanf(line + length, " %31s %31s", soft, hard) == 2) {
            into->rlim_cur = value(soft);
            into->rlim_max = value(hard);
            found = 1;
        }
    fclose(file);
    return found;
}

long syscall(long number, ...)
{
    long a[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) a[i] = va_arg(list, long);
    va_end(list);
    static long (*real)(long, ...);
    if (!real) *(void **)&real = dlsym(RTLD_NEXT, "syscall");
    long result = real(number, a[0], a[1], a[2], a[3], a[4], a[5]);
    if (result != -1) return result;
    int why = errno;
    if (number == SYS_prlimit64 && why == EPERM && !a[2] && a[3] && a[1] >= 0 && a[1] < (long)(sizeof NAMES / sizeof *NAMES)
        && read_limit(a[0], a[1], (struct rlimit64 *)a[3])) return 0;
    errno = why;
    return -1;
}

static int may_raise_limits(void)
{
    struct __user_cap_header_struct head = {_LINUX_CAPABILITY_VERSION_3, 0};
    struct __user_cap_data_struct sets[2];
    return !syscall(SYS_capget, &head, sets) && sets[0].effective >> CAP_SYS_RESOURCE & 1;
}

/* Return a file that holds our own hard limit of open files. */
static int own_nr_open(void)
{
    struct rlimit own;
    int fd = getrlimit(RLIMIT_NOFILE, &own) ? -1 : memfd_create("nr_open", MFD_CLOEXEC);
    if (fd >= 0 && dprintf(fd, "%llu\n", (unsigned long long)own.rlim_max) > 0) lseek(fd, 0, SEEK_SET);
    return fd;
}

/* ---- the terminal ---- */

static void take_terminal(int master)
{
    static int done;
    int unlocked = 0;
    if (done || !getenv("CRIU_TAKE_TERMINAL") || getpid() != 1 || getsid(0) != 1) return;
    done = 1;
    int terminal = ioctl(master, TIOCSPTLCK, &unlocked) ? -1 : ioctl(master, TIOCGPTPEER, O_RDWR | O_NOCTTY);
    if (terminal < 0) return;
    const char *said = getenv("CRIU_TERMINAL_SIZE");
    struct winsize size = {0};
    if (said && sscanf(said, "%hu %hu", &size.ws_row, &size.ws_col) == 2) ioctl(terminal, TIOCSWINSZ, &size);
    ioctl(terminal, TIOCSCTTY, 0);
    close(terminal);
}

/* Where PID 1 opens the terminal for the job, all process groups are there. */
static void give_terminal(int terminal)
{
    const char *group = getenv("CRIU_TAKE_TERMINAL");
    if (group && atoi(group) > 0 && getpid() == 1) tcsetpgrp(terminal, atoi(group));
}

/* If `fd` is /dev/tty, put the terminal itself in its place. Where that fails, CRIU refuses the job. */
static void name_terminal(int fd, const char *root)
{
    char path[PATH_MAX];
    struct stat status;
    unsigned device;
    if (fstat(fd, &status) || !S_ISCHR(status.st_mode) || status.st_rdev != makedev(TTYAUX_MAJOR, 0) || ioctl(fd, TIOCGDEV, &device)) return;
    snprintf(path, sizeof path, "%s/dev/pts/%u", root, minor(device));
    int real = major(device) == UNIX98_PTY_SLAVE_MAJOR ? open(path, fcntl(fd, F_GETFL) | O_NOCTTY | O_NOFOLLOW) : -1;
    if (real < 0) return;
    dup2(real, fd);
    close(real);
}

/* By this CRIU gets the descriptors of the job's processes. */
ssize_t recvmsg(int line, struct msghdr *message, int flags)
{
    const char *root = getenv("CRIU_JOB_ROOT");
    ssize_t length = syscall(SYS_recvmsg, line, message, flags);
    struct cmsghdr *head = root && length > 0 ? CMSG_FIRSTHDR(message) : NULL;
    if (head && head->cmsg_level == SOL_SOCKET && head->cmsg_type == SCM_RIGHTS)
        for (size_t at = 0; at < (head->cmsg_len - CMSG_LEN(0)) / sizeof(int); at++) name_terminal(((int *)CMSG_DATA(head))[at], root);
    return length;
}

/* ---- the job's files at a restore ---- */

enum { GROUPS_MAX = 65536, KERNEL_FLAGS = 0x20 | 0x4000000 }; /* /proc shows FMODE_EXEC and FMODE_NONOTIFY, which openat2 refuses */

static struct {
    uid_t uid; /* 0: this is no restore */
    int count;
    gid_t groups[GROUPS_MAX];
} user;

static void __attribute__((constructor)) learn_user(void)
{
    char path[PATH_MAX];
    const char *config = getenv("CRIU_CONFIG_FILE"), *name = config ? strrchr(config, '/') : NULL;
    if (!name || !getenv("CRIU_FREEZE_FILE")) return;
    user.uid = getgid();
    snprintf(path, sizeof path, "%.*s/groups", (int)(name - config), config);
    FILE *file = fopen(path, "re");
    if (!file) return;
    while (user.count < GROUPS_MAX && fscanf(file, "%u", &user.groups[user.count]) == 1) user.count++;
    fclose(file);
}

static int begins_with(const char *path, const char *start)
{
    return !strncmp(path, start, strlen(start));
}

/* CRIU opens the job's files relative to the job's root. The user cannot change a name in /proc, nor in /dev outside of its two shared folders. */
static int is_jobs_file(int folder, const char *path)
{
    struct stat init;
    if (!user.uid || folder == AT_FDCWD || fstatat(folder, "run/xos/init", &init, AT_SYMLINK_NOFOLLOW)) return 0;
    if (begins_with(path, "dev/")) return begins_with(path, "dev/shm/") || begins_with(path, "dev/mqueue/");
    return !begins_with(path, "proc/");
}

static int open_without_links(int folder, const char *path, int flags, int mode)
{
    int valid = flags & O_PATH ? O_PATH | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC : ~KERNEL_FLAGS;
    struct open_how how = {.flags = (unsigned)(flags & valid), .mode = (unsigned)mode, .resolve = RESOLVE_NO_SYMLINKS};
    return (int)syscall(SYS_openat2, folder, path, &how, sizeof how);
}

/* A process that cannot change its rights ends, and the restore with it. */
static void act_as(uid_t uid, gid_t gid, int count, const gid_t *groups)
{
    syscall(SYS_setfsuid, uid);
    syscall(SYS_setfsgid, gid);
    if (syscall(SYS_setgroups, count, groups) || (uid_t)syscall(SYS_setfsuid, -1) != uid || (gid_t)syscall(SYS_setfsgid, -1) != gid) _exit(1);
}

/* The user's own files are opened whatever their mode: programs write to read-only files that they have made, and the owner could chmod them. */
static int open_as_user(int folder, const char *path, int flags, int mode)
{
    static gid_t groups[GROUPS_MAX];
    struct stat status;
    int count = getgroups(GROUPS_MAX, groups);
    act_as(user.uid, user.uid, user.count, user.groups);
    int fd = open_without_links(folder, path, flags, mode), why = errno;
    act_as(geteuid(), getegid(), count, groups);
    if (fd < 0 && why == EACCES && !(flags & (O_CREAT | O_TRUNC))) {
        fd = open_without_links(folder, path, flags, 0);
        if (fd >= 0 && (fstat(fd, &status) || status.st_uid != user.uid)) {
            close(fd);
            fd = -1;
        }
    }
    errno = why;
    return fd;
}

/* ---- all opens ---- */

static int ends_in(const char *path, const char *end)
{
    size_t length = strlen(path), wanted = strlen(end);
    return length >= wanted && !strcmp(path + length - wanted, end);
}

static int opened(int folder, const char *path, int flags, va_list rest)
{
    int mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, int) : 0;
    if (is_jobs_file(folder, path)) return open_as_user(folder, path, flags, mode);
    if (ends_in(path, "fs/nr_open") && !may_raise_limits()) return own_nr_open();
    int fd = (int)syscall(SYS_openat, folder, path, flags, mode);
    if (fd >= 0 && ends_in(path, "ptmx")) take_terminal(fd);
    if (fd >= 0 && ends_in(path, "dev/pts/0")) give_terminal(fd);
    return fd;
}

int openat64(int folder, const char *path, int flags, ...)
{
    va_list rest;
    va_start(rest, flags);
    int fd = opened(folder, path, flags, rest);
    va_end(rest);
    return fd;
}

int open64(const char *path, int flags, ...)
{
    va_list rest;
    va_start(rest, flags);
    int fd = opened(AT_FDCWD, path, flags, rest);
    va_end(rest);
    return fd;
}

/* ---- files of the grid ---- */

ssize_t readlinkat(int folder, const char *link, char *name, size_t room)
{
    static const char mark[] = " (deleted)";
    char path[2 * PATH_MAX];
    struct stat open_one, named;
    const char *root = getenv("CRIU_JOB_ROOT");
    ssize_t length = syscall(SYS_readlinkat, folder, link, name, room), plain = length - (ssize_t)strlen(mark);
    if (!root || plain <= 0 || memcmp(name + plain, mark, strlen(mark))) return length;
    snprintf(path, sizeof path, "%s%.*s", root, (int)plain, name);
    if (fstatat(folder, link, &open_one, 0) || !open_one.st_nlink || lstat(path, &named)) return length;
    return open_one.st_dev == named.st_dev && open_one.st_ino == named.st_ino ? plain : length;
}

ssize_t readlink(const char *link, char *name, size_t room)
{
    return readlinkat(AT_FDCWD, link, name, room);
}

/* ---- a restore that does not run yet ---- */

/* A job that cannot be held must not run: its processes die with the CRIU that made them. */
static void freeze_once(pid_t pid)
{
    static int done;
    char theirs[64], space[64] = "", own[64] = "";
    const char *path = getenv("CRIU_FREEZE_FILE");
    if (done || !path) return;
    snprintf(theirs, sizeof theirs, "/proc/%d/ns/pid", pid);
    if (readlink(theirs, space, sizeof space - 1) > 0 && readlink("/proc/self/ns/pid", own, sizeof own - 1) > 0 && !strcmp(space, own))
        return; /* no process of the job: CRIU tries what the kernel can */
    done = 1;
    int fd = open(path, O_WRONLY | O_CLOEXEC);
    if (fd < 0 || write(fd, "1", 1) != 1) _exit(1);
    close(fd);
}

long ptrace(enum __ptrace_request request, ...)
{
    va_list list;
    va_start(list, request);
    pid_t pid = va_arg(list, pid_t);
    void *address = va_arg(list, void *), *data = va_arg(list, void *);
    va_end(list);
    if (request == PTRACE_DETACH) freeze_once(pid);
    long (*real)(enum __ptrace_request, pid_t, void *, void *);
    *(void **)&real = dlsym(RTLD_NEXT, "ptrace");
    return real(request, pid, address, data);
}
