/* PID 1 of a job's container: the parent that a shell would be to a local program.
 *
 *   init [--tty] [--umask OCTAL] [--nice N] [--rlimit RESOURCE=SOFT:HARD]... [--ignore SIG]... [--fifo PATH]
 *        [--own-folder [--same-folder] [--keep-folder]] [--cwd DIR] [--file-timeouts] [--input FILE [--input-at OFFSET]] [--stdio-from FD | --stderr-from FD] [--winsize ROWSxCOLS]
 *        [--shown FD]... [--outlive | --linger] [--grace] [--beside] [--check COMMAND --check-ms N] -- PROG [ARG]...
 *
 * The job must not be PID 1 itself (the kernel drops default-action signals there) and must not be in an orphaned process
 * group (the kernel drops its stops); so init stays the session leader and the job is its child in a group of its own.
 * Init forwards no signal: jobd signals the tree from outside. It tells jobd of the job's life in short lines written to a
 * FIFO, which is opened for each line, so that no descriptor reaches out of the container while CRIU dumps it:
 *
 *   started | noexec ERRNO | nofolder ERRNO | noinput ERRNO | stopped SIGNAL | continued | exit CODE USER_US SYSTEM_US RSS_KIB | signal SIGNAL CORE USER_US SYSTEM_US RSS_KIB
 *   | left COUNT NAME... | ended COUNT NAME... | unwell | used USER_US SYSTEM_US RSS_KIB
 *
 * A start that waits for a file server is told as "started" after SLOW_START_MS, so that the job can be signalled; a failure may follow.
 * After a timeout of its working folder it tries again, except with --file-timeouts.
 * "used" comes last, if init has reaped more than the program: the CPU time of all of them, and the largest resident set of one.
 * The end of the program is told before it is reaped: until jobd has read that, the first child of init is the program.
 *
 * With --own-folder the program starts in a new folder below DIR, named by XOS_JOB; at the end it goes if nothing was left in it.
 * With --same-folder it takes the folder that an earlier attempt has left.
 * With --keep-folder an empty folder stays, for a checkpoint of other jobs in it, and the next attempt takes it.
 *
 * With --check a second child, the doctor, runs COMMAND by sh every N ms. When it has failed or not ended in that time thrice in a row, the
 * doctor says "unwell" and ends the program: TERM, and KILL after a grace. Without sh, COMMAND is split at its spaces.
 * With --linger, for an ssh session, the job lives as with --outlive, also after a hang-up. "left" is sent as soon as no process has the
 * outputs open. Later sessions may be guests in the PID namespace, so init ends only its own descendants, and exits after the guests.
 * With --grace, for a batch job, what is left of a program that SIGTERM has killed gets TERM_GRACE_MS to handle the same signal.
 * With --beside init is not PID 1 but a guest in another job's PID namespace: it keeps, and ends, only what is below itself.
 *
 * With --latin-1 as the first word, all others and the environment hold each byte as the character with its number: crun takes only UTF-8.
 *
 * With pipes init drops its own copies of 0, 1 and 2: else neither end of file nor SIGPIPE would pass. When the program has
 * ended by itself, the job goes on as long as something of it still has its output, a pipe or a file, open (not one that is --shown:
 * the caller has a terminal at its other end); with --outlive as long as anything of it is there. What then is left is treated like a closed session: HUP, a short grace, KILL.
 *
 *   init ... --serve FD -- PROG [ARG]...
 *
 * runs the tasks of one array in one container, each when an order on FD (a SOCK_SEQPACKET socket to jobd) says so:
 *
 *   run NUMBER NUL NAME=VALUE NUL ...   with two descriptors, which become the task's 1 and 2; NAME=VALUE join init's environment
 *   signal NUMBER SIGNAL                to all processes of the task
 *
 * Each task has a keeper, our child and the subreaper of the task: so its processes are those below the keeper whatever they do,
 * and the keeper is to the task what init is to a job. Answers are the lines above behind "NUMBER ", and last "NUMBER gone". The
 * socket is closed to tasks, as keepers and init are not dumpable. When it ends, so do init and with it all tasks.
 *
 *   init --park SOCKET FIFO
 *
 * is the first process of a spare sandbox. It connects to SOCKET (SOCK_SEQPACKET, jobd's) and waits for one packet: the words of a job's init,
 * behind their number, and then its environment, each with a NUL; with it come the descriptors 0, 1, 2 and so on. It closes the connection
 * and is that job's init, like any other. If the job has left the sandbox as it was, init connects again instead of ending.
 *
 *   init --launch [--subreaper] [--own-mounts] [--gid N] [--console PID] [--group DIR]... [--keep N] [--program FD] -- PROG [ARG]...
 *
 * is an outer use: join cgroup v1 groups, take a fresh session keyring, close every descriptor above 2 (--keep N: above
 * N), then exec; with --program the file open as FD, where PROG is but its name. It runs before crun, where all of that costs microseconds.
 * --own-mounts, --gid and --console are for CRIU: see foundation/jobd/container.py.
 *
 *   init --output|--append PATTERN PROG [ARG]...
 *
 * is run as a job's program: it does the work of the script of aem/redirect.py in an image that has no shell.
 *
 *   init --scatter
 *
 * is an outer use, too: crun's hook before a container's first process goes on. It lets process ids in the container go on from a random one. Else the first
 * program of each had the same, and jobs of one user, who share /tmp, would write over each other's files: scripts name them by $$.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/magic.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/random.h>
#include <sys/resource.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <sysexits.h>
#include <time.h>
#include <unistd.h>

#define KEY_SPEC_SESSION_KEYRING (-3)
#define KEYCTL_GET_KEYRING_ID 0
#define KEYCTL_JOIN_SESSION_KEYRING 1
#define MAX_RLIMITS 16
#define GRACE_MS 200
#define TERM_GRACE_MS 5000 /* as foundation/jobd/machine.py has it */
#define FIFO_WAIT_MS 5000
#define MAX_TASKS 4096
#define MAX_DEPTH 64
#define MAX_ORDER 65536
#define MAX_CHILDREN_TEXT 16384
#define MAX_TREE 4096
#define FIRST_PID 300 /* where the kernel, too, goes on after the last one */
#define KILL_AGAIN_NS 20000000L
#define LOOK_MS 20 /* the first look at what a program left; each further one comes after twice the time */
#define LOOK_MS_MAX 1000
#define SAY_LEFT_MS 2000
#define NAME_BYTES 16 /* the kernel keeps 15 letters of a process's name */
#define MAX_NAMES 100
#define PARKED_ORDER_BYTES 131072 /* as foundation/jobd/model.py has it */
#define PARKED_FDS 6
#define TASK_CHARS 3 /* the end of a job's id, which numbers the tasks of an array */
#define CHECKS_FAILED 3
#define UNWELL_GRACE_MS 5000

/* Daemons that tools leave behind for their next call, by the beginning of their names. They do not keep a job going. */
static const char *const helpers[] = {"at-spi", "bazel(", "dbus-daemon", "dbus-launch", "dconf-service", "dirmngr", "gpg-agent",
                                      "gvfsd", "keyboxd", "scdaemon", "sccache", "ssh-agent", "watchman", "xos-rshd"};

struct limit { int resource; rlim_t soft, hard; };
struct file { uint32_t major, minor; uint64_t inode; };

struct options {
    int tty, nice, mask, own_folder, same_folder, keep_folder, no_folder, file_timeouts, stdio_from, stderr_from, serve, outlive, linger, grace, shown, beside;
    long task, check_ms;
    const char *fifo, *cwd, *input, *check;
    off_t input_at;
    struct limit limits[MAX_RLIMITS];
    int limit_count;
    sigset_t ignored;
    struct winsize size;
    struct file outputs[2];
    int output_count;
    char **argv;
};

struct failure { const char *word; int why; }; /* from a fork of ours, so the pointer is good */

static void die(const char *what)
{
    dprintf(2, "xos-init: %s: %s\n", what, strerror(errno));
    _exit(125);
}

static int is_empty(const char *path);

static void usage(const char *what)
{
    dprintf(2, "xos-init: bad argument %s\n", what);
    _exit(125);
}

static long number(const char *text, int base)
{
    char *end;
    errno = 0;
    long value = strtol(text, &end, base);
    if (errno || end == text || *end) usage(text);
    return value;
}

static rlim_t limit_value(const char *text, char **end)
{
    if (!strncmp(text, "-1", 2)) { *end = (char *)text + 2; return RLIM_INFINITY; }
    return strtoull(text, end, 10);
}

static void add_limit(struct options *o, const char *text)
{
    char *end;
    struct limit *l = &o->limits[o->limit_count];
    if (o->limit_count == MAX_RLIMITS) usage(text);
    l->resource = (int)strtol(text, &end, 10);
    if (*end != '=') usage(text);
    l->soft = limit_value(end + 1, &end);
    if (*end != ':') usage(text);
    l->hard = limit_value(end + 1, &end);
    if (*end) usage(text);
    o->limit_count++;
}

static void set_size(struct options *o, const char *text)
{
    if (sscanf(text, "%hux%hu", &o->size.ws_row, &o->size.ws_col) != 2) usage(text);
}

static void parse(struct options *o, int argc, char **argv)
{
    memset(o, 0, sizeof *o);
    sigemptyset(&o->ignored);
    o->mask = -1;
    o->stdio_from = o->stderr_from = o->serve = -1;
    int i = 1;
    for (; i < argc && strcmp(argv[i], "--"); i++) {
        const char *name = argv[i];
        if (!strcmp(name, "--tty")) { o->tty = 1; continue; }
        if (!strcmp(name, "--own-folder")) { o->own_folder = 1; continue; }
        if (!strcmp(name, "--same-folder")) { o->same_folder = 1; continue; }
        if (!strcmp(name, "--keep-folder")) { o->keep_folder = 1; continue; }
        if (!strcmp(name, "--file-timeouts")) { o->file_timeouts = 1; continue; }
        if (!strcmp(name, "--outlive")) { o->outlive = 1; continue; }
        if (!strcmp(name, "--linger")) { o->linger = 1; continue; }
        if (!strcmp(name, "--grace")) { o->grace = 1; continue; }
        if (!strcmp(name, "--beside")) { o->beside = 1; continue; }
        if (i + 1 >= argc) usage(name);
        const char *value = argv[++i];
        if (!strcmp(name, "--umask")) o->mask = (int)number(value, 8) & 0777;
        else if (!strcmp(name, "--nice")) o->nice = (int)number(value, 10);
        else if (!strcmp(name, "--rlimit")) add_limit(o, value);
        else if (!strcmp(name, "--ignore")) sigaddset(&o->ignored, (int)number(value, 10));
        else if (!strcmp(name, "--fifo")) o->fifo = value;
        else if (!strcmp(name, "--cwd")) o->cwd = value;
        else if (!strcmp(name, "--input")) o->input = value;
        else if (!strcmp(name, "--input-at")) o->input_at = number(value, 10);
        else if (!strcmp(name, "--stdio-from")) o->stdio_from = (int)number(value, 10);
        else if (!strcmp(name, "--stderr-from")) o->stderr_from = (int)number(value, 10);
        else if (!strcmp(name, "--serve")) o->serve = (int)number(value, 10);
        else if (!strcmp(name, "--shown")) o->shown |= 1 << (number(value, 10) & 3);
        else if (!strcmp(name, "--check")) o->check = value;
        else if (!strcmp(name, "--check-ms")) o->check_ms = number(value, 10);
        else if (!strcmp(name, "--winsize")) set_size(o, value);
        else usage(name);
    }
    if (i + 1 >= argc) usage("(no program)");
    o->argv = argv + i + 1;
}

/* A line is shorter than PIPE_BUF, so it arrives whole. No reader means that jobd is gone and nobody wants to know. */
static void tell(const struct options *o, const char *format, ...)
{
    char line[160];
    va_list args;
    if (!o->fifo) return;
    int head = o->serve >= 0 ? snprintf(line, sizeof line, "%ld ", o->task) : 0;
    va_start(args, format);
    int size = head + vsnprintf(line + head, sizeof line - (size_t)head, format, args);
    va_end(args);
    if (o->serve >= 0) {
        while (send(o->serve, line, (size_t)size, MSG_NOSIGNAL) < 0 && errno == EINTR) continue;
        return;
    }
    int fd = open(o->fifo, O_WRONLY | O_NONBLOCK | O_CLOEXEC);
    if (fd < 0) return;
    for (int tries = 0; tries < 2; tries++) {
        if (write(fd, line, (size_t)size) == size || errno != EAGAIN) break;
        struct pollfd p = {fd, POLLOUT, 0};
        poll(&p, 1, FIFO_WAIT_MS);
    }
    close(fd);
}

static void apply_limits(const struct options *o)
{
    for (int i = 0; i < o->limit_count; i++) {
        struct rlimit now, want = {o->limits[i].soft, o->limits[i].hard};
        if (getrlimit(o->limits[i].resource, &now)) continue;
        if (want.rlim_max > now.rlim_max) want.rlim_max = now.rlim_max; /* a job may only lower, as without privilege */
        if (want.rlim_cur > want.rlim_max) want.rlim_cur = want.rlim_max;
        if (setrlimit(o->limits[i].resource, &want)) dprintf(2, "xos: a resource limit was not set: %s\n", strerror(errno));
    }
}

enum { UNKNOWN_SERVER_S = 30 };

/* Tell whether to repeat a call on the working folder that has just failed, and pause for it. A server of which the mount has no address may
 * have left for good. A mount whose process has died never recovers, so only another sandbox helps there. */
static int waits_for_folder(const struct options *o, int *tries)
{
    if (o->file_timeouts || (errno != ETIMEDOUT && (errno != EHOSTUNREACH || ++*tries > UNKNOWN_SERVER_S))) return 0;
    sleep(1);
    return 1;
}

/* Enter the working folder; else return the errno, and nothing may run: `rm -r *` in any other folder removes what it was not meant for. */
static int enter_folder(const struct options *o)
{
    for (int tries = 0; !o->no_folder && o->cwd && chdir(o->cwd);)
        if (!waits_for_folder(o, &tries)) return errno;
    return o->no_folder;
}

enum { SLOW_START_MS = 2000, REMOVE_S = 5 };

/* Make the job's own folder, and write its path to `made`. What an attempt before left is not empty: then it gets another name.
 * Init leaves all calls on the job's files to children: such a call may wait for a server, and a kill of the job spares init. */
static void make_own_folder(struct options *o, char *made)
{
    char path[PATH_MAX];
    const char *job = getenv("XOS_JOB");
    for (int tries = 0; mkdir(o->cwd, 0777) && waits_for_folder(o, &tries);) continue; /* it may be there */
    int head = snprintf(path, sizeof path - 16, "%s/%s", o->cwd, job ? job : "job");
    for (int again = 2, tries = 0, may_be_ours = o->keep_folder; mkdir(path, 0777);) {
        if (waits_for_folder(o, &tries)) { may_be_ours = 1; continue; } /* a call that has timed out may have taken effect */
        if (errno != EEXIST || head >= (int)sizeof path - 16) { o->no_folder = errno; return; }
        if (o->same_folder || (may_be_ours && is_empty(path))) break;
        sprintf(path + head, ".%d", again++);
    }
    o->cwd = strcpy(made, path);
}

/* Take over the path that the child has written to the shared memory `made`. */
static void note_own_folder(struct options *o, char *made)
{
    static char path[PATH_MAX];
    o->cwd = memcpy(path, made, sizeof path - 1);
    if (!*path) o->no_folder = ENOENT;
    munmap(made, PATH_MAX);
}

static void remove_own_folder(const struct options *o)
{
    pid_t remover = o->own_folder && !o->keep_folder && o->cwd && !o->no_folder ? fork() : -1;
    if (!remover) {
        signal(SIGALRM, SIG_DFL);
        alarm(REMOVE_S);
        _exit(!!rmdir(o->cwd)); /* fails if something was left in it: that is the user's */
    }
    if (remover > 0) waitpid(remover, NULL, WUNTRACED);
}

/* PWD is the folder as its caller typed it, symbolic links kept, if that leads here, too. */
static void set_pwd(void)
{
    struct stat here, there;
    const char *typed = getenv("PWD");
    if (typed && *typed == '/' && !stat(".", &here) && !stat(typed, &there) && here.st_dev == there.st_dev && here.st_ino == there.st_ino) return;
    char *real = getcwd(NULL, 0);
    if (real) setenv("PWD", real, 1);
    else unsetenv("PWD");
    free(real);
}

/* Have the program read a file of its user from its beginning, each time that it is started; else return the errno. */
static int take_input(const struct options *o)
{
    if (!o->input) return 0;
    int fd = open(o->input, O_RDONLY);
    if (fd < 0 || lseek(fd, o->input_at, SEEK_SET) < 0 || dup2(fd, 0) < 0) return errno;
    close(fd);
    return 0;
}

static void reset_signals(const struct options *o)
{
    for (int sig = 1; sig < NSIG; sig++) {
        /* the bare call, as glibc keeps 32 and 33 to itself and would leave them as some ancestor had them */
        struct { void *handler; unsigned long flags; void *restorer; uint64_t mask; } action = {SIG_DFL, 0, NULL, 0};
        if (sigismember(&o->ignored, sig) == 1) action.handler = SIG_IGN;
        syscall(SYS_rt_sigaction, sig, &action, NULL, sizeof action.mask);
    }
    sigset_t none;
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
}

static void own_terminal(void)
{
    sigset_t out, before;
    sigemptyset(&out);
    sigaddset(&out, SIGTTOU);
    sigprocmask(SIG_BLOCK, &out, &before);
    if (tcsetpgrp(0, getpid())) die("tcsetpgrp");
    sigprocmask(SIG_SETMASK, &before, NULL);
}

static void say_noexec(const char *program, int why)
{
    if (why == ENOENT && !strchr(program, '/')) dprintf(2, "xos: %s: command not found\n", program);
    else dprintf(2, "xos: %s: %s\n", program, strerror(why));
}

static const char *this_node(void)
{
    const char *name = getenv("XOS_NODE");
    return name ? name : "this node";
}

/* Tell init why the program does not run, and end. */
static void give_up(int report, const char *word, int why, int code)
{
    struct failure failure = {word, why};
    _exit(write(report, &failure, sizeof failure) == sizeof failure ? code : 126);
}

static void run_job(struct options *o, int report, char *own_folder)
{
    setpgid(0, 0);
    if (o->tty) own_terminal();
    if (o->stdio_from >= 0) {
        for (int fd = 0; fd < 3; fd++)
            if (dup2(o->stdio_from + fd, fd) < 0) die("stdio");
        close_range((unsigned)o->stdio_from, (unsigned)o->stdio_from + 2, 0);
    }
    if (o->stderr_from >= 0) {
        if (dup2(o->stderr_from, 2) < 0) die("stderr");
        close(o->stderr_from);
    }
    reset_signals(o);
    if (own_folder) make_own_folder(o, own_folder);
    prctl(PR_SET_DUMPABLE, 1);
    syscall(SYS_keyctl, KEYCTL_JOIN_SESSION_KEYRING, NULL);
    if (o->mask >= 0) umask((mode_t)o->mask);
    if (o->nice && setpriority(PRIO_PROCESS, 0, o->nice)) dprintf(2, "xos: niceness was not set: %s\n", strerror(errno));
    int why = enter_folder(o);
    if (why) {
        dprintf(2, "xos: %s cannot be entered on %s: %s; the program was not started\n", o->cwd, this_node(), strerror(why));
        give_up(report, "nofolder", why, EX_TEMPFAIL);
    }
    why = take_input(o);
    if (why) {
        dprintf(2, "xos: %s cannot be read on %s: %s; the program was not started\n", o->input, this_node(), strerror(why));
        give_up(report, "noinput", why, EX_TEMPFAIL);
    }
    set_pwd();
    apply_limits(o);
    execvp(o->argv[0], o->argv);
    why = errno;
    say_noexec(o->argv[0], why);
    give_up(report, "noexec", why, why == ENOENT ? 127 : 126);
}

/* Replace our copies of the job's streams; a terminal stays open, so that its master end lives as long as we do. */
static void let_go_of_streams(const struct options *o)
{
    if (o->stdio_from >= 0) close_range((unsigned)o->stdio_from, (unsigned)o->stdio_from + 2, 0);
    if (o->stderr_from >= 0) close(o->stderr_from);
    if (o->tty) return;
    int null = open("/dev/null", O_RDWR);
    if (null < 0) die("/dev/null");
    for (int fd = 0; fd < 3; fd++) dup2(null, fd);
    if (null > 2) close(null);
}

static long micros(struct timeval t) { return t.tv_sec * 1000000L + t.tv_usec; }

static void tell_end(const struct options *o, const siginfo_t *end, const struct rusage *u)
{
    long user = micros(u->ru_utime), sys = micros(u->ru_stime);
    if (end->si_code == CLD_EXITED) tell(o, "exit %d %ld %ld %ld\n", end->si_status, user, sys, u->ru_maxrss);
    else tell(o, "signal %d %d %ld %ld %ld\n", end->si_status, end->si_code == CLD_DUMPED, user, sys, u->ru_maxrss);
}

static struct reaped { long count, user_us, system_us, rss_kib; } reaped;

/* As waitpid, and add what the child has used to `reaped`. The kernel's own sum cannot be reset for the next job of a spare sandbox. */
static pid_t reap(pid_t which, int *status, int flags)
{
    struct rusage u;
    pid_t pid = wait4(which, status, flags, &u);
    if (pid <= 0) return pid;
    reaped.count++;
    reaped.user_us += micros(u.ru_utime);
    reaped.system_us += micros(u.ru_stime);
    if (u.ru_maxrss > reaped.rss_kib) reaped.rss_kib = u.ru_maxrss;
    return pid;
}

static void tell_used(const struct options *o)
{
    if (reaped.count > 1) tell(o, "used %ld %ld %ld\n", reaped.user_us, reaped.system_us, reaped.rss_kib);
    reaped = (struct reaped){0};
}

/* Take the news that a child has stopped or continued, if there is any, and tell that of the job. */
static void take_stop(const struct options *o, pid_t pid, pid_t job)
{
    siginfo_t seen;
    seen.si_pid = 0; /* it may have gone on, or died, since */
    if (waitid(P_PID, (id_t)pid, &seen, WSTOPPED | WCONTINUED | WNOHANG) || seen.si_pid != job) return;
    if (seen.si_code == CLD_CONTINUED) tell(o, "continued\n");
    else tell(o, "stopped %d\n", seen.si_status);
}

/* Wait until the main process ended, and return its wait status; reap everything else that comes by. */
static int watch_job(const struct options *o, pid_t job)
{
    for (;;) {
        int status;
        siginfo_t seen;
        struct rusage usage;
        /* the bare call, as glibc's tells no usage; WNOWAIT: the end is told first, see the top */
        if (syscall(SYS_waitid, P_ALL, 0, &seen, WEXITED | WSTOPPED | WCONTINUED | WNOWAIT, &usage) < 0) {
            if (errno == EINTR) continue;
            die("waitid");
        }
        pid_t pid = seen.si_pid;
        if (seen.si_code == CLD_EXITED || seen.si_code == CLD_KILLED || seen.si_code == CLD_DUMPED) {
            if (pid == job) tell_end(o, &seen, &usage);
            reap(pid, &status, 0);
            if (pid == job) return status;
            continue;
        }
        take_stop(o, pid, job);
    }
}

static int64_t now_ms(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * 1000LL + t.tv_nsec / 1000000;
}

/* ---- what a program leaves behind ---- */

struct tree { int count; pid_t pids[MAX_TREE]; };

static void find_below(struct tree *tree, pid_t pid, int depth);

/* Find the children of one thread and what is below them: the kernel lists children by the thread that forked them. */
static void find_children(struct tree *tree, const char *list, int depth)
{
    char text[MAX_CHILDREN_TEXT], *at = text, *end;
    int fd = open(list, O_RDONLY | O_CLOEXEC);
    if (fd < 0) return;
    size_t size = 0;
    for (ssize_t got; size < sizeof text - 1 && (got = read(fd, text + size, sizeof text - 1 - size)) > 0;) size += (size_t)got;
    close(fd);
    text[size] = 0;
    for (long child; (child = strtol(at, &end, 10)) > 0 && end != at && tree->count < MAX_TREE; at = end) {
        tree->pids[tree->count++] = (pid_t)child;
        find_below(tree, (pid_t)child, depth + 1);
    }
}

/* Find every process below `pid`, parents before their children. */
static void find_below(struct tree *tree, pid_t pid, int depth)
{
    char path[512];
    snprintf(path, sizeof path, "/proc/%d/task", pid);
    DIR *threads = depth > MAX_DEPTH ? NULL : opendir(path);
    if (!threads) return;
    for (struct dirent *entry; (entry = readdir(threads));) {
        if (entry->d_name[0] == '.') continue;
        snprintf(path, sizeof path, "/proc/%d/task/%s/children", pid, entry->d_name);
        find_children(tree, path, depth);
    }
    closedir(threads);
}

static const struct tree *all_below(pid_t pid)
{
    static struct tree tree;
    tree.count = 0;
    find_below(&tree, pid, 0);
    return &tree;
}

/* Send a signal to every process below `pid`, not to itself; first all are found, for who dies loses its place. Parents come first:
   one that saw its child die might end by itself before its own signal. Who forks meanwhile is not found. */
static void signal_below(pid_t pid, int sig)
{
    const struct tree *tree = all_below(pid);
    for (int i = 0; i < tree->count; i++) kill(tree->pids[i], sig);
}

/* Reap what has ended; 0 when there are no children any more. */
static int reap_ended(void)
{
    pid_t pid;
    while ((pid = reap(-1, NULL, WNOHANG)) > 0) continue;
    return !(pid < 0 && errno == ECHILD);
}

/* Send a signal to all that is left of the program. For a job that is all but ourselves, which the kernel does in one go. */
static void signal_rest(const struct options *o, int sig)
{
    if (o->serve < 0 && !o->beside && !o->linger) kill(-1, sig);
    else signal_below(getpid(), sig);
}

/* Wait for so long, or until all is gone: then 0. */
static int wait_for_rest(const sigset_t *child, int64_t wait_ms)
{
    int64_t end = now_ms() + wait_ms;
    for (int64_t left = wait_ms; left > 0; left = end - now_ms()) {
        struct timespec wait = {left / 1000, (left % 1000) * 1000000L};
        sigtimedwait(child, NULL, &wait);
        if (!reap_ended()) return 0;
    }
    return 1;
}

/* Which file is that? Without asking its server, which may be away. */
static int identify(int at, const char *path, struct file *file)
{
    struct statx st;
    if (statx(at, path, AT_STATX_DONT_SYNC | (*path ? 0 : AT_EMPTY_PATH), STATX_INO, &st)) return 0;
    *file = (struct file){st.stx_dev_major, st.stx_dev_minor, st.stx_ino};
    return 1;
}

/* Note what the program writes to, by number: an open descriptor would keep a pipe from ending, and reach out of the container. A
   terminal does not count: a shell has its prompt there when the program has ended. */
static void note_outputs(struct options *o)
{
    for (int i = 1; i < 3; i++) {
        int fd = o->stdio_from >= 0 ? o->stdio_from + i : i == 2 && o->stderr_from >= 0 ? o->stderr_from : i;
        if (!(o->shown >> i & 1) && !isatty(fd)) o->output_count += identify(fd, "", &o->outputs[o->output_count]);
    }
}

/* A process that does not let us look has nothing of ours, as far as we know: agents that keep secrets do that. */
static int has_output(const struct options *o, pid_t pid)
{
    char path[300];
    int found = 0;
    snprintf(path, sizeof path, "/proc/%d/fd", pid);
    DIR *open_files = o->output_count ? opendir(path) : NULL;
    if (!open_files) return 0;
    for (struct dirent *entry; !found && (entry = readdir(open_files));) {
        struct file file;
        if (entry->d_name[0] == '.' || !identify(dirfd(open_files), entry->d_name, &file)) continue;
        for (int i = 0; i < o->output_count; i++) found |= !memcmp(&file, &o->outputs[i], sizeof file);
    }
    closedir(open_files);
    return found;
}

/* Take the name of a process that lives, as one word; 0: it has ended. */
static int take_name(pid_t pid, char *name)
{
    char text[256], path[64];
    snprintf(path, sizeof path, "/proc/%d/stat", pid);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    ssize_t size = fd < 0 ? -1 : read(fd, text, sizeof text - 1);
    if (fd >= 0) close(fd);
    if (size <= 0) return 0;
    text[size] = 0;
    char *begin = strchr(text, '('), *end = strrchr(text, ')');
    if (!begin || !end || end[1] != ' ' || end[2] == 'Z' || end[2] == 'X' || end - begin > NAME_BYTES) return 0;
    *end = 0;
    for (char *at = begin + 1; *at; at++)
        if (*at <= ' ' || *at > '~') *at = '_';
    strcpy(name, begin + 1);
    return 1;
}

static int is_helper(const char *name)
{
    for (size_t i = 0; i < sizeof helpers / sizeof *helpers; i++)
        if (!strncmp(name, helpers[i], strlen(helpers[i]))) return 1;
    return 0;
}

struct rest { int count, keeps_going; char names[MAX_NAMES + NAME_BYTES + 1]; }; /* each name behind a space */

static void look_at_rest(const struct options *o, struct rest *rest)
{
    const struct tree *tree = all_below(getpid());
    const char *slash = strrchr(o->argv[0], '/');
    int is_one = is_helper(slash ? slash + 1 : o->argv[0]); /* who starts one as a job wants it */
    memset(rest, 0, sizeof *rest);
    for (int i = 0; i < tree->count; i++) {
        char name[NAME_BYTES + 1];
        if (!take_name(tree->pids[i], name) || (!is_one && is_helper(name))) continue;
        rest->count++;
        rest->keeps_going |= o->outlive || has_output(o, tree->pids[i]);
        if (strlen(rest->names) < MAX_NAMES) strcat(strcat(rest->names, " "), name);
    }
}

static int has_told_left;

/* Wait while what is left keeps the job going, and a moment for what is about to end. 0: nothing is left; 1: it is to be ended. The
   kernel tells us when a process ends, not when one closes a file: so we look now and then. */
static int outlast(const struct options *o, const sigset_t *child)
{
    struct rest rest;
    char said[sizeof rest.names] = "";
    int64_t begin = now_ms(), pause = LOOK_MS;
    for (;;) {
        look_at_rest(o, &rest);
        int64_t waited = now_ms() - begin;
        if (!rest.keeps_going && (!rest.count || (!o->linger && waited >= GRACE_MS))) break;
        int is_due = o->linger ? !rest.keeps_going && waited >= GRACE_MS : rest.keeps_going && waited >= SAY_LEFT_MS;
        if (is_due && strcmp(rest.names, said)) {
            tell(o, "left %d%s\n", rest.count, rest.names);
            strcpy(said, rest.names);
            has_told_left = 1;
        }
        if (!wait_for_rest(child, pause)) return 0;
        pause = pause * 2 < LOOK_MS_MAX ? pause * 2 : LOOK_MS_MAX;
    }
    if (rest.count) tell(o, "ended %d%s\n", rest.count, rest.names);
    return 1;
}

/* Wait until only helpers are left, or the grace after SIGTERM is over. 0: nothing is left. */
static int wait_for_handlers(const struct options *o, const sigset_t *child)
{
    struct rest rest;
    for (int64_t end = now_ms() + TERM_GRACE_MS; look_at_rest(o, &rest), rest.count && now_ms() < end;)
        if (!wait_for_rest(child, LOOK_MS)) return 0;
    return 1;
}

/* See to what the program left, as a closed session does in the end: HUP, a grace, KILL. All of it is ours as it is orphaned, so
   this comes to an end. Nothing outlives a program that was killed, except by --grace. */
static void end_the_rest(const struct options *o, const sigset_t *child, int status)
{
    int is_killed = WIFSIGNALED(status) && !(o->linger && (WTERMSIG(status) == SIGHUP || WTERMSIG(status) == SIGPIPE));
    if (!reap_ended() || (!is_killed && !outlast(o, child))) return;
    if (is_killed && o->grace && WTERMSIG(status) == SIGTERM && !wait_for_handlers(o, child)) return;
    signal_rest(o, SIGHUP);
    signal_rest(o, SIGCONT);
    if (!wait_for_rest(child, GRACE_MS)) return;
    const struct timespec pause = {0, KILL_AGAIN_NS};
    do {
        signal_rest(o, SIGKILL);
        sigtimedwait(child, NULL, &pause);
    } while (reap_ended());
}

/* The exit of PID 1 would kill the later ssh sessions in its namespace. node/people/lingering.py knows the name. */
static void wait_for_guests(const struct options *o)
{
    if (!has_told_left && kill(-1, 0)) return;
    tell(o, "left 1 later-sessions\n");
    do poll(NULL, 0, LOOK_MS_MAX); /* at least once: a guest may be starting */
    while (reap_ended(), !kill(-1, 0));
}

/* ---- the health check ---- */

static void exec_check(const char *command)
{
    execl("/bin/sh", "sh", "-c", command, (char *)NULL);
    if (errno != ENOENT) return;
    char *text = strdup(command), **words = calloc(strlen(command) + 1, sizeof *words);
    if (!text || !words || !(words[0] = strtok(text, " "))) return;
    for (int i = 1; (words[i] = strtok(NULL, " "));) i++;
    execvp(words[0], words);
    say_noexec(words[0], errno);
}

/* Run the check once; 1 if it ended well by `end_ms`. Only the last try may write to the job's standard error: a server that just starts is no news. */
static int is_well(const struct options *o, const sigset_t *child, int64_t end_ms, int last_try)
{
    int status = -1;
    pid_t check = fork();
    if (check < 0) return 0;
    if (!check) {
        int null = open("/dev/null", O_RDWR | O_CLOEXEC);
        setpgid(0, 0);
        for (int fd = 0; fd < (last_try ? 2 : 3); fd++) dup2(null, fd);
        if (o->mask >= 0) umask((mode_t)o->mask);
        reset_signals(o);
        if (!enter_folder(o)) exec_check(o->check);
        _exit(126);
    }
    setpgid(check, check);
    for (int64_t left; !waitpid(check, &status, WNOHANG) && (left = end_ms - now_ms()) > 0;)
        sigtimedwait(child, NULL, &(struct timespec){left / 1000, left % 1000 * 1000000});
    kill(-check, SIGKILL);
    if (status < 0) waitpid(check, NULL, 0);
    return status == 0;
}

/* Fork the doctor. He hears no signals: those for all processes of the job are not meant for him. */
static pid_t call_doctor(const struct options *o, const sigset_t *child, pid_t job)
{
    sigset_t all, excuse;
    pid_t doctor = fork();
    if (doctor < 0) die("fork");
    if (doctor) return doctor;
    sigfillset(&all);
    sigprocmask(SIG_BLOCK, &all, NULL);
    sigemptyset(&excuse);
    sigaddset(&excuse, SIGURG);
    int64_t next_ms = now_ms() + o->check_ms;
    for (int failed = 0; failed < CHECKS_FAILED;) {
        int64_t left = next_ms - now_ms();
        if (left > 0) poll(NULL, 0, (int)(left < o->check_ms ? left : o->check_ms)); /* after a move the clock may be another */
        next_ms = now_ms() + o->check_ms;
        failed = is_well(o, child, next_ms, failed == CHECKS_FAILED - 1) ? 0 : failed + 1;
        if (sigtimedwait(&excuse, NULL, &(struct timespec){0, 0}) > 0) failed = 0; /* xosd: the job waits for a file server */
    }
    tell(o, "unwell\n");
    kill(-job, SIGTERM);
    poll(NULL, 0, UNWELL_GRACE_MS);
    kill(job, SIGKILL);
    _exit(0);
}

/* ---- a job ---- */

/* Fork and execute the job; return when it runs or could not. */
static pid_t begin_job(struct options *o)
{
    int report[2];
    if (pipe2(report, O_CLOEXEC)) die("pipe");
    char *own_folder = o->own_folder && o->cwd ? mmap(NULL, PATH_MAX, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0) : NULL;
    if (own_folder == MAP_FAILED) die("mmap");
    pid_t job = fork();
    if (job < 0) die("fork");
    if (!job) run_job(o, report[1], own_folder);
    setpgid(job, job); /* both sides do it, so neither can be first with an unfinished group */
    close(report[1]);
    int is_told = 0;
    for (; !poll(&(struct pollfd){report[0], POLLIN, 0}, 1, SLOW_START_MS); is_told = 1) {
        if (!is_told) tell(o, "started\n");
        take_stop(o, job, job);
    }
    struct failure failure;
    ssize_t got;
    while ((got = read(report[0], &failure, sizeof failure)) < 0 && errno == EINTR) continue;
    if (got == sizeof failure) tell(o, "%s %d\n", failure.word, failure.why);
    else if (!is_told) tell(o, "started\n"); /* from here on a signal from outside finds the job, and its stops are seen */
    close(report[0]);
    if (own_folder) note_own_folder(o, own_folder);
    return job;
}

static void block_child_signal(sigset_t *child)
{
    sigemptyset(child);
    sigaddset(child, SIGCHLD);
    sigprocmask(SIG_BLOCK, child, NULL);
}

static int keep_job(struct options *o)
{
    sigset_t child;
    prctl(PR_SET_DUMPABLE, 0); /* the job has our uid: it must not trace us */
    block_child_signal(&child);
    if (o->beside) prctl(PR_SET_CHILD_SUBREAPER, 1);
    if (o->tty && o->size.ws_row && ioctl(0, TIOCSWINSZ, &o->size)) die("TIOCSWINSZ");
    note_outputs(o);
    pid_t job = begin_job(o);
    pid_t doctor = o->check ? call_doctor(o, &child, job) : 0;
    let_go_of_streams(o);
    int status = watch_job(o, job);
    if (doctor) kill(doctor, SIGKILL);
    end_the_rest(o, &child, status);
    if (o->linger && !o->beside) wait_for_guests(o);
    tell_used(o);
    remove_own_folder(o);
    return WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
}

/* ---- the tasks of an array ---- */

struct keeper { pid_t pid; long task; };
static struct keeper keepers[MAX_TASKS];
static int keeper_count;

static void keep_task(struct options *o, char *words, size_t size, int *streams)
{
    sigset_t child;
    block_child_signal(&child);
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    o->outlive = 1;
    for (char *word = words; word < words + size; word += strlen(word) + 1)
        if (*word) putenv(word);
    for (int i = 0; i < 2; i++)
        if (dup2(streams[i], i + 1) < 0) die("streams");
    pid_t job = begin_job(o);
    dup2(0, 1);
    dup2(0, 2);
    close(streams[0]);
    close(streams[1]);
    end_the_rest(o, &child, watch_job(o, job));
    tell_used(o);
    remove_own_folder(o);
    _exit(0);
}

static void start_task(struct options *o, char *words, size_t size, int *streams)
{
    pid_t pid = keeper_count < MAX_TASKS ? fork() : -1;
    if (!pid) keep_task(o, words, size, streams);
    if (pid > 0) {
        keepers[keeper_count++] = (struct keeper){pid, o->task};
        return;
    }
    tell(o, "noexec %d\n", EAGAIN);
    tell(o, "gone\n");
}

static void signal_task(long task, int sig)
{
    for (int i = 0; i < keeper_count; i++)
        if (keepers[i].task == task) {
            signal_below(keepers[i].pid, sig);
            if (sig == SIGKILL) kill(keepers[i].pid, SIGCONT); /* a task may have stopped its keeper */
        }
}

/* One order; 0 when there will be no more. */
static int take_order(struct options *o)
{
    static char text[MAX_ORDER];
    union { struct cmsghdr head; char room[CMSG_SPACE(2 * sizeof(int))]; } control;
    struct iovec io = {text, sizeof text - 1};
    struct msghdr m = {.msg_iov = &io, .msg_iovlen = 1, .msg_control = &control, .msg_controllen = sizeof control};
    ssize_t size = recvmsg(o->serve, &m, MSG_CMSG_CLOEXEC);
    if (size < 0 && errno == EINTR) return 1;
    if (size <= 0) return 0;
    text[size] = 0;
    int streams[2] = {-1, -1}, sig;
    struct cmsghdr *c = CMSG_FIRSTHDR(&m);
    if (c && c->cmsg_type == SCM_RIGHTS && c->cmsg_len == CMSG_LEN(sizeof streams)) memcpy(streams, CMSG_DATA(c), sizeof streams);
    if (sscanf(text, "run %ld", &o->task) == 1 && streams[1] >= 0) {
        size_t head = strlen(text) + 1;
        start_task(o, text + head, (size_t)size > head ? (size_t)size - head : 0, streams);
    } else if (sscanf(text, "signal %ld %d", &o->task, &sig) == 2) signal_task(o->task, sig);
    for (int i = 0; i < 2; i++)
        if (streams[i] >= 0) close(streams[i]);
    return 1;
}

/* Bury keepers. One that was killed (a task may do that: it has our uid) could not tell of its task's end. */
static void reap_keepers(struct options *o)
{
    int status;
    for (pid_t pid; (pid = waitpid(-1, &status, WNOHANG)) > 0;)
        for (int i = 0; i < keeper_count; i++) {
            if (keepers[i].pid != pid) continue;
            o->task = keepers[i].task;
            keepers[i] = keepers[--keeper_count];
            if (WIFSIGNALED(status)) tell(o, "signal %d 0 0 0 0\n", WTERMSIG(status));
            tell(o, "gone\n");
            break;
        }
}

static int serve_tasks(struct options *o)
{
    sigset_t child;
    prctl(PR_SET_DUMPABLE, 0);
    fcntl(o->serve, F_SETFD, FD_CLOEXEC);
    block_child_signal(&child);
    int ended = signalfd(-1, &child, SFD_CLOEXEC);
    if (ended < 0) die("signalfd");
    let_go_of_streams(o);
    int serve = o->serve;
    o->serve = -1;
    tell(o, "started\n"); /* of init itself, through the FIFO */
    o->serve = serve;
    for (;;) {
        struct pollfd p[2] = {{serve, POLLIN, 0}, {ended, POLLIN, 0}};
        if (poll(p, 2, -1) < 0 && errno != EINTR) die("poll");
        struct signalfd_siginfo info;
        if (p[1].revents && read(ended, &info, sizeof info) > 0) reap_keepers(o);
        if (p[0].revents && !take_order(o)) return 0;
    }
}

/* ---- a spare sandbox ---- */

/* What a job can change of us, since it has our uid, and the next one would inherit. */
struct self { int nice, policy, io; cpu_set_t cpus; struct rlimit limits[RLIM_NLIMITS]; };

static void look_at_self(struct self *self)
{
    memset(self, 0, sizeof *self);
    self->nice = getpriority(PRIO_PROCESS, 0);
    self->policy = sched_getscheduler(0);
    self->io = (int)syscall(SYS_ioprio_get, 1, 0);
    sched_getaffinity(0, sizeof self->cpus, &self->cpus);
    for (int i = 0; i < RLIM_NLIMITS; i++) getrlimit(i, &self->limits[i]);
}

static int is_empty(const char *path)
{
    int names = 0;
    DIR *folder = opendir(path);
    if (!folder) return 0;
    while (names < 3 && readdir(folder)) names++;
    closedir(folder);
    return names < 3;
}

static int has_no_rows(const char *path)
{
    char text[512];
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0) return errno == ENOENT; /* a kernel without them */
    ssize_t size = read(fd, text, sizeof text);
    close(fd);
    return size > 0 && memchr(text, '\n', (size_t)size) == text + size - 1;
}

/* A /tmp that is no memory is its user's disk, which all his jobs share. */
static int is_shared_or_empty(const char *path)
{
    struct statfs found;
    return !statfs(path, &found) && (found.f_type != TMPFS_MAGIC || is_empty(path));
}

static int is_as_new(const struct self *before, const char *fifo)
{
    struct self now;
    look_at_self(&now);
    return !memcmp(before, &now, sizeof now) && kill(-1, 0) && errno == ESRCH && !access(fifo, W_OK) && access("/dev/console", F_OK) && is_empty("/dev/shm") &&
           is_empty("/dev/mqueue") && is_shared_or_empty("/tmp") && is_shared_or_empty("/var/tmp") && has_no_rows("/proc/sysvipc/shm") &&
           has_no_rows("/proc/sysvipc/sem") && has_no_rows("/proc/sysvipc/msg");
}

/* Wait for a job, and take its descriptors; return the size of its order, 0 if there will be none. */
static size_t wait_for_order(const char *path, char *order)
{
    struct sockaddr_un at = {.sun_family = AF_UNIX};
    union { struct cmsghdr head; char room[CMSG_SPACE(PARKED_FDS * sizeof(int))]; } control;
    struct iovec io = {order, PARKED_ORDER_BYTES};
    struct msghdr m = {.msg_iov = &io, .msg_iovlen = 1, .msg_control = &control, .msg_controllen = sizeof control};
    int line = socket(AF_UNIX, SOCK_SEQPACKET, 0), fds[PARKED_FDS];
    snprintf(at.sun_path, sizeof at.sun_path, "%s", path);
    ssize_t size = connect(line, (struct sockaddr *)&at, sizeof at) ? -1 : recvmsg(line, &m, 0);
    struct cmsghdr *c = size > 0 ? CMSG_FIRSTHDR(&m) : NULL;
    close(line);
    if (!c) return 0;
    int count = (int)((c->cmsg_len - CMSG_LEN(0)) / sizeof(int));
    memcpy(fds, CMSG_DATA(c), (size_t)count * sizeof(int));
    for (int fd = 0; fd < count; fd++)
        if (dup2(fds[fd], fd) < 0) die("the job's streams");
    close_range((unsigned)count, ~0U, 0);
    return (size_t)size;
}

static int keep_ordered_job(char *order, size_t size)
{
    struct options o;
    size_t count = 0, argc = (size_t)number(order, 10);
    for (size_t at = 0; at < size; at++) count += !order[at];
    char **words = calloc(count + 1, sizeof *words), *word = order, **ours = environ;
    if (!words) die("calloc");
    for (size_t i = 0; (word += strlen(word) + 1) < order + size; i++) words[i + (i >= argc)] = word; /* a null pointer between the two lists */
    environ = words + argc + 1;
    parse(&o, (int)argc, words);
    if (o.tty && ioctl(0, TIOCSCTTY, 0)) die("TIOCSCTTY");
    int status = keep_job(&o);
    if (o.tty) ioctl(0, TIOCNOTTY);
    environ = ours;
    free(words);
    return status;
}

static int park(const char *path, const char *fifo)
{
    static char order[PARKED_ORDER_BYTES + 1];
    const struct options none = {.stdio_from = -1, .stderr_from = -1};
    struct self before;
    int status = 0;
    prctl(PR_SET_DUMPABLE, 0);
    setsid();
    look_at_self(&before);
    do {
        let_go_of_streams(&none);
        size_t size = wait_for_order(path, order); /* after a move there is no such socket */
        if (!size) break;
        status = keep_ordered_job(order, size);
        memset(order, 0, size); /* it has secrets */
    } while (is_as_new(&before, fifo));
    return status;
}

/* ---- outer uses ---- */

static void join_group(const char *folder)
{
    char path[4096];
    snprintf(path, sizeof path, "%s/tasks", folder);
    int fd = open(path, O_WRONLY | O_CLOEXEC);
    if (fd < 0) die(path);
    if (write(fd, "0", 1) != 1) die(path); /* "tasks" and 0: the kernel then skips its global lock (milliseconds) */
    close(fd);
}

/* Show a container its first terminal as /dev/console, as crun does for one that it gives a terminal. */
static void show_console(long pid)
{
    char path[64];
    int status;
    snprintf(path, sizeof path, "/proc/%ld/ns/mnt", pid);
    pid_t child = fork();
    if (!child) {
        if (setns(open(path, O_RDONLY), CLONE_NEWNS)) die(path);
        if (open("/dev/console", O_WRONLY | O_CREAT | O_EXCL, 0600) >= 0 && mount("/dev/pts/0", "/dev/console", NULL, MS_BIND, NULL)) die("/dev/console");
        _exit(0);
    }
    if (waitpid(child, &status, 0) != child || status) _exit(125);
}

static int launch(int argc, char **argv)
{
    unsigned keep = 2;
    int i = 2, program = -1;
    for (; i < argc && strcmp(argv[i], "--"); i++) {
        if (!strcmp(argv[i], "--subreaper")) {
            if (prctl(PR_SET_CHILD_SUBREAPER, 1)) die("subreaper");
            continue;
        }
        if (!strcmp(argv[i], "--own-mounts")) {
            if (unshare(CLONE_NEWNS) || mount(NULL, "/", NULL, MS_REC | MS_SLAVE, NULL)) die("--own-mounts");
            continue;
        }
        if (i + 1 >= argc) usage(argv[i]);
        if (!strcmp(argv[i], "--group")) join_group(argv[++i]);
        else if (!strcmp(argv[i], "--gid")) { if (setgid((gid_t)number(argv[++i], 10))) die("--gid"); }
        else if (!strcmp(argv[i], "--console")) show_console(number(argv[++i], 10));
        else if (!strcmp(argv[i], "--keep")) keep = (unsigned)number(argv[++i], 10);
        else if (!strcmp(argv[i], "--program")) program = (int)number(argv[++i], 10);
        else usage(argv[i]);
    }
    if (i + 1 >= argc) usage("(no program)");
    /* EPERM is harmless only if the inherited keyring is out of reach, too, as under a container's seccomp filter. */
    if (syscall(SYS_keyctl, KEYCTL_JOIN_SESSION_KEYRING, NULL) < 0 && errno != ENOSYS
        && !(errno == EPERM && syscall(SYS_keyctl, KEYCTL_GET_KEYRING_ID, KEY_SPEC_SESSION_KEYRING, 0) < 0 && errno == EPERM))
        die("keyring");
    if (program >= 0 && dup3(program, (int)keep + 1, O_CLOEXEC) < 0) die("--program");
    if (close_range(keep + 1 + (program >= 0), ~0U, 0)) die("close_range");
    sigset_t none;
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
    signal(SIGPIPE, SIG_DFL); /* Python ignores it, and so would crun and the job */
    if (program >= 0) fexecve((int)keep + 1, argv + i + 1, environ);
    else execv(argv[i + 1], argv + i + 1);
    die(argv[i + 1]);
    return 125;
}

static long pid_max(void)
{
    long value = 0;
    FILE *file = fopen("/proc/sys/kernel/pid_max", "re");
    if (!file || fscanf(file, "%ld", &value) != 1) die("pid_max");
    fclose(file);
    return value;
}

/* The container's state comes as JSON on standard input; its first process is "pid". */
static int scatter(void)
{
    char state[4096], path[64];
    uint32_t any;
    ssize_t size = read(0, state, sizeof state - 1);
    state[size > 0 ? size : 0] = 0;
    const char *pid = strstr(state, "\"pid\":");
    if (!pid) usage("(no pid)");
    snprintf(path, sizeof path, "/proc/%ld/ns/pid", strtol(pid + 6, NULL, 10));
    int space = open(path, O_RDONLY | O_CLOEXEC);
    if (space < 0 || setns(space, CLONE_NEWPID)) die(path);
    if (getrandom(&any, sizeof any, 0) != sizeof any) die("getrandom");
    long first = FIRST_PID + any % (pid_max() - FIRST_PID);
    pid_t child = fork(); /* the kernel takes the number for the namespace of whoever writes it */
    if (child < 0) die("fork");
    if (!child) {
        int last = open("/proc/sys/kernel/ns_last_pid", O_WRONLY | O_CLOEXEC);
        if (last >= 0) dprintf(last, "%ld", first); /* a kernel without CRIU's needs has none: ids count from 2 there */
        _exit(0);
    }
    return waitpid(child, NULL, 0) == child ? 0 : 125;
}

/* Turn words of --latin-1 (UTF-8 of U+0001 to U+00FF) back into their bytes, where they are. */
static void take_bytes(char **words)
{
    for (; *words; words++) {
        unsigned char *to = (unsigned char *)*words;
        for (const unsigned char *from = to; *from; from++) {
            unsigned char lead = *from;
            *to++ = lead & 0x80 && from[1] ? (unsigned char)(lead << 6 | (*++from & 0x3f)) : lead;
        }
        *to = 0;
    }
}

/* ---- output to a file ---- */

static const char *variable(const char *name, const char *otherwise)
{
    const char *value = getenv(name);
    return value && *value ? value : otherwise;
}

/* Return the absolute path for a pattern with the PLACEHOLDERS of aem/redirect.py. */
static char *output_path(const char *pattern)
{
    const char *job = variable("XOS_JOB", "");
    char *path;
    size_t size;
    FILE *text = open_memstream(&path, &size);
    if (!text) die("memory");
    if (*pattern != '/') fprintf(text, "%s/", variable("PWD", "."));
    for (const char *at = pattern; *at; at++) {
        switch (*at == '%' && at[1] ? *++at : 0) {
        case 'j': fputs(job, text); break;
        case 'A': fprintf(text, "%.*s", (int)strlen(job) - TASK_CHARS, job); break;
        case 'a': fputs(variable("XOS_INDEX", "0"), text); break;
        case 'N': fputs(variable("XOS_NODE", ""), text); break;
        default: fputc(*at, text);
        }
    }
    if (fclose(text)) die("memory");
    return path;
}

/* Make the folders above a file. After a failure, the path ends with the folder that could not be made. */
static int make_parents(char *path)
{
    for (char *slash = path; (slash = strchr(slash + 1, '/')); *slash = '/') {
        *slash = 0;
        if (access(path, F_OK) && mkdir(path, 0777) && errno != EEXIST) return -1;
    }
    return 0;
}

static int redirect(const char *pattern, int flag, char **argv)
{
    char *path = output_path(pattern);
    int fd = make_parents(path) ? -1 : open(path, O_WRONLY | O_CREAT | O_CLOEXEC | flag, 0666);
    if (fd < 0) {
        dprintf(2, "xos: cannot create %s: %s\n", path, strerror(errno));
        return 1;
    }
    dprintf(2, "xos: the output is in %s\n", path);
    if (dup2(fd, 1) < 0 || dup2(fd, 2) < 0) die("dup2");
    execvp(argv[0], argv);
    int why = errno;
    say_noexec(argv[0], why);
    return why == ENOENT ? 127 : 126;
}

int main(int argc, char **argv)
{
    struct options options;
    if (argc > 1 && !strcmp(argv[1], "--latin-1")) {
        take_bytes(argv);
        take_bytes(environ);
        argv++;
        argc--;
    }
    if (argc > 1 && !strcmp(argv[1], "--launch")) return launch(argc, argv);
    if (argc > 1 && !strcmp(argv[1], "--scatter")) return scatter();
    if (argc > 3 && !strcmp(argv[1], "--output")) return redirect(argv[2], O_TRUNC, argv + 3);
    if (argc > 3 && !strcmp(argv[1], "--append")) return redirect(argv[2], O_APPEND, argv + 3);
    if (argc == 4 && !strcmp(argv[1], "--park")) return park(argv[2], argv[3]);
    parse(&options, argc, argv);
    if (options.serve >= 0) return serve_tasks(&options);
    return keep_job(&options);
}
