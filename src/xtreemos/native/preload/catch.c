/* libxoscatch.so: in the grid shell and the programs below it, sees each program that is started and each child that ends.
 *
 * A program whose name is marked in the shell's folder is started through the ghost, which asks the agent where it shall run. Any other
 * starts as ever. This library goes along into scripts and the system's own programs (make, find, python), never into a user's binaries.
 */
#include "shell.h"
#include <link.h>
#include <spawn.h>
#include <stdint.h>
#include <sys/auxv.h>
#include <sys/file.h>
#include <sys/resource.h>
#include <sys/wait.h>

enum { TAUGHT_S = 1 }; /* of processor time: the agent hears of a near program that took so much */

static const char *const viewers[] = {"ps", "top", "htop", "pgrep", "pkill", "pstree", "free", "uptime", "nproc", NULL};
static const char *const shells[] = {"bash", "zsh", "fish", NULL};

static __typeof__(&execvpe) next_execvpe;
static __typeof__(&posix_spawn) next_spawn;
static __typeof__(&wait4) next_wait4;
static __typeof__(&getrusage) next_getrusage;
static const char *loader = "";
static int teaches, spreads, is_xargs, is_launched;
#define OF_XARGS "XOS_SPREAD_XARGS=1"

static int is_among(const char *name, const char *const *names)
{
    for (; *names; names++)
        if (!strcmp(name, *names))
            return 1;
    return 0;
}

/* Also called by the functions below: another library's constructor may come before ours. */
__attribute__((constructor)) static void begin(void)
{
    Dl_info found;
    if (next_getrusage)
        return;
    find_folder();
    next_execvpe = NEXT(execvpe), next_spawn = NEXT(posix_spawn), next_wait4 = NEXT(wait4), next_getrusage = NEXT(getrusage);
    if (dladdr((void *)getauxval(AT_BASE), &found))
        loader = found.dli_fname;
    char mark[OWN_PATH_BYTES];
    int before = errno;
    snprintf(mark, sizeof mark, "%s/spread", folder);
    spreads = !access(mark, F_OK);
    errno = before;
    is_xargs = spreads && !strcmp(program_invocation_short_name, "xargs");
    for (char **one = environ; spreads && one && *one; one++) /* GNU parallel starts each command by a shell, and xargs often does */
        is_launched |= !strncmp(*one, "PARALLEL_SEQ=", 13) || !strcmp(*one, OF_XARGS);
    teaches = spreads || is_among(program_invocation_short_name + (*program_invocation_short_name == '-'), shells);
}

/* ---- starts ---- */

struct start {
    enum { EXECVE, EXECVP, SPAWN } how;
    pid_t *pid;
    const posix_spawn_file_actions_t *actions;
    const posix_spawnattr_t *attributes;
};

static int carry_out(const struct start *start, const char *path, char *const argv[], char *const envp[])
{
    if (start->how == SPAWN)
        return next_spawn(start->pid, path, start->actions, start->attributes, argv, envp);
    return start->how == EXECVP ? next_execvpe(path, argv, envp) : (int)syscall(SYS_execve, path, argv, envp);
}

static size_t count(char *const list[])
{
    size_t n = 0;
    while (list && list[n])
        n++;
    return n;
}

/* A script, or a program of root's that has our loader: a static one would pass the variable on, one of another C library would fail. */
static int takes_library(const char *path)
{
    char head[2048];
    struct stat st;
    if (stat(path, &st) || !S_ISREG(st.st_mode) || st.st_mode & (S_ISUID | S_ISGID))
        return 0;
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    ssize_t n = fd < 0 ? 0 : read(fd, head, sizeof head);
    if (fd >= 0)
        close(fd);
    return n > 2 && (!memcmp(head, "#!", 2) || (!st.st_uid && *loader && memmem(head, (size_t)n, loader, strlen(loader) + 1)));
}

static int through_ghost(const struct start *start, const char *path, char *const argv[], char *const envp[])
{
    char ghost[OWN_PATH_BYTES], *words[count(argv) + 5];
    snprintf(ghost, sizeof ghost, "%s/xos", folder);
    words[0] = "xos", words[1] = "caught", words[2] = folder, words[3] = (char *)path;
    memcpy(words + 4, argv, (count(argv) + 1) * sizeof *words);
    return carry_out(start, ghost, words, envp);
}

static int is_marked(const char *path, const char *name)
{
    char mark[OWN_PATH_BYTES];
    snprintf(mark, sizeof mark, "%s/marked/%.15s", folder, name); /* as much as the kernel keeps of a name */
    return *name && !access(mark, F_OK) && !access(path, X_OK);
}

/* A job with --spread also asks about the user's own compiled programs, and about the commands of xargs and GNU parallel. */
static int is_work(const char *path)
{
    struct stat st;
    if (!spreads || !strncmp(path, "/proc/", 6) || !strncmp(path, "/dev/", 5)) /* these would mean the ghost's own */
        return 0;
    if (stat(path, &st) || !S_ISREG(st.st_mode) || access(path, X_OK))
        return 0;
    if (takes_library(path))
        return is_xargs || is_launched;
    char magic[SELFMAG];
    int fd = st.st_uid ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (fd < 0)
        return 0;
    int is_compiled = read(fd, magic, SELFMAG) == SELFMAG && !memcmp(magic, ELFMAG, SELFMAG);
    close(fd);
    return is_compiled;
}

static int start_path(const struct start *start, const char *path, char *const argv[], char *const envp[])
{
    begin();
    const char *slash = strrchr(path, '/'), *name = slash ? slash + 1 : path, *theirs = "";
    char library[OWN_PATH_BYTES], *env[count(envp) + 3];
    size_t n = 0;
    snprintf(library, sizeof library, "%s/%s.so", folder, is_among(name, viewers) ? "view" : "catch");
    if (!count(argv) || access(library, R_OK)) /* logged out, or in another root */
        return carry_out(start, path, argv, envp);
    for (size_t i = 0; envp && envp[i]; i++)
        if (strncmp(envp[i], PRELOAD, strlen(PRELOAD)))
            env[n++] = envp[i];
        else
            theirs = envp[i] + strlen(PRELOAD);
    char preload[sizeof PRELOAD + sizeof library + strlen(theirs)];
    snprintf(preload, sizeof preload, PRELOAD "%s%s%s", library, *theirs ? ":" : "", theirs);
    if (is_xargs && !is_launched)
        env[n++] = OF_XARGS;
    env[n] = preload, env[n + 1] = NULL;
    char *const *given = !strstr(theirs, folder) && takes_library(path) ? env : envp;
    return (is_marked(path, name) || is_work(path) ? through_ghost : carry_out)(start, path, argv, given);
}

/* Find a name along PATH; NULL if it is not there, and the C library shall say why. */
static const char *find(const char *name, char found[PATH_MAX])
{
    struct stat st;
    const char *at = "/bin:/usr/bin";
    if (strchr(name, '/'))
        return name;
    for (char **one = environ; one && *one; one++)
        if (!strncmp(*one, "PATH=", 5))
            at = *one + 5;
    for (size_t n;; at += n + 1) {
        n = strcspn(at, ":");
        snprintf(found, PATH_MAX, "%.*s/%s", n ? (int)n : 1, n ? at : ".", name);
        if (!stat(found, &st) && S_ISREG(st.st_mode) && !access(found, X_OK))
            return found;
        if (!at[n])
            return NULL;
    }
}

int execve(const char *path, char *const argv[], char *const envp[])
{
    return start_path(&(struct start){.how = EXECVE}, path, argv, envp);
}

int execvpe(const char *name, char *const argv[], char *const envp[])
{
    char room[PATH_MAX];
    const char *path = find(name, room);
    begin();
    return path ? start_path(&(struct start){.how = EXECVP}, path, argv, envp) : next_execvpe(name, argv, envp);
}

int execv(const char *path, char *const argv[]) { return execve(path, argv, environ); }
int execvp(const char *name, char *const argv[]) { return execvpe(name, argv, environ); }

static int exec_list(__typeof__(&execve) exec, const char *path, const char *first, va_list rest, int has_env)
{
    va_list counted;
    size_t n = 1;
    va_copy(counted, rest);
    while (va_arg(counted, char *))
        n++;
    va_end(counted);
    char *argv[n + 1];
    argv[0] = (char *)first;
    for (size_t i = 1; i <= n; i++)
        argv[i] = va_arg(rest, char *);
    return exec(path, argv, has_env ? va_arg(rest, char **) : environ);
}

#define EXEC_LIST(name, exec, has_env)                                                                                                     \
    int name(const char *path, const char *first, ...)                                                                                     \
    {                                                                                                                                      \
        va_list rest;                                                                                                                      \
        va_start(rest, first);                                                                                                             \
        int result = exec_list(exec, path, first, rest, has_env);                                                                          \
        va_end(rest);                                                                                                                      \
        return result;                                                                                                                     \
    }
EXEC_LIST(execl, execve, 0)
EXEC_LIST(execle, execve, 1)
EXEC_LIST(execlp, execvpe, 0)

int posix_spawn(pid_t *pid, const char *path, const posix_spawn_file_actions_t *actions, const posix_spawnattr_t *attributes,
                char *const argv[], char *const envp[])
{
    return start_path(&(struct start){SPAWN, pid, actions, attributes}, path, argv, envp);
}

int posix_spawnp(pid_t *pid, const char *name, const posix_spawn_file_actions_t *actions, const posix_spawnattr_t *attributes,
                 char *const argv[], char *const envp[])
{
    char room[PATH_MAX];
    const char *path = find(name, room);
    return (path ? posix_spawn : NEXT(posix_spawnp))(pid, path ? path : name, actions, attributes, argv, envp);
}

/* The C library starts the shell of `system` by a call that we do not see. So that shell starts another one, with us. */
int system(const char *command)
{
    char library[OWN_PATH_BYTES];
    begin();
    snprintf(library, sizeof library, "%s/catch.so", folder);
    if (!command || access(library, R_OK))
        return NEXT(system)(command);
    char *outer = malloc(4 * strlen(command) + sizeof library + 80), *at = outer;
    if (!outer)
        return -1;
    at += sprintf(at, PRELOAD "%s${LD_PRELOAD:+:$LD_PRELOAD} exec /bin/sh -c '", library);
    for (; *command; command++)
        at += *command == '\'' ? sprintf(at, "'\\''") : sprintf(at, "%c", *command);
    strcpy(at, "' sh");
    int status = NEXT(system)(outer);
    free(outer);
    return status;
}

/* ---- ends ---- */

/* The file `cpu/PID` holds what far programs have used for that process and its children: microseconds of user and system time. */
static int open_account(char path[OWN_PATH_BYTES], pid_t pid, int flags, int64_t used[2])
{
    snprintf(path, OWN_PATH_BYTES, "%s/cpu/%d", folder, (int)pid);
    int fd = open(path, flags | O_CLOEXEC, 0600);
    if (fd < 0 || flock(fd, LOCK_EX) || pread(fd, used, 2 * sizeof *used, 0) != 2 * sizeof *used)
        used[0] = used[1] = 0;
    return fd;
}

static void add_time(struct timeval *time, int64_t microseconds)
{
    microseconds += time->tv_usec;
    time->tv_sec += microseconds / 1000000, time->tv_usec = microseconds % 1000000;
}

/* Add a process's account to `usage`; with `inherit` it has ended, and the account becomes ours. */
static void count_far(pid_t pid, struct rusage *usage, int inherit)
{
    char path[OWN_PATH_BYTES];
    int64_t used[2], own[2];
    int fd = open_account(path, pid, O_RDONLY, used);
    if (fd < 0)
        return;
    close(fd);
    if (usage)
        add_time(&usage->ru_utime, used[0]), add_time(&usage->ru_stime, used[1]);
    if (!inherit || unlink(path))
        return;
    sigset_t all, before; /* a handler that waits for children would wait for our lock */
    sigfillset(&all);
    sigprocmask(SIG_BLOCK, &all, &before);
    if ((fd = open_account(path, getpid(), O_RDWR | O_CREAT, own)) >= 0) {
        own[0] += used[0], own[1] += used[1];
        if (pwrite(fd, own, sizeof own, 0) < 0)
            unlink(path);
        close(fd);
    }
    sigprocmask(SIG_SETMASK, &before, NULL);
}

static void read_proc(pid_t pid, const char *name, char *text, size_t bytes)
{
    char path[48];
    snprintf(path, sizeof path, "/proc/%d/%s", (int)pid, name);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    ssize_t n = fd < 0 ? 0 : read(fd, text, bytes - 1);
    if (fd >= 0)
        close(fd);
    text[n > 0 ? n : 0] = 0;
}

/* Tell the agent of a child that has computed for long and ended well. It is not buried yet, so the kernel still has its name. */
static void teach(pid_t pid, const struct rusage *used)
{
    char stat[512], schedstat[80];
    unsigned long long ran_ns, waited_ns; /* of its main thread; waited: for a core */
    read_proc(pid, "stat", stat, sizeof stat);
    read_proc(pid, "schedstat", schedstat, sizeof schedstat);
    if (sscanf(schedstat, "%llu %llu", &ran_ns, &waited_ns) != 2)
        ran_ns = waited_ns = 0;
    char *name = strchr(stat, '('), *rest = strrchr(stat, ')');
    unsigned long user, system, began;
    if (name && rest && sscanf(rest, ") %*c %*d %*d %*d %*d %*d %*u %*u %*u %*u %*u %lu %lu %*d %*d %*d %*d %*d %*d %lu", &user, &system, &began) == 3)
        ask(0, "used %d %lu %lu %llu %llu %ld %ld %.*s\n", (int)pid, user, began, ran_ns, waited_ns, used->ru_nivcsw, used->ru_nvcsw,
            (int)(rest - name - 1), name + 1);
}

pid_t wait4(pid_t pid, int *status, int options, struct rusage *usage)
{
    int own, before = errno;
    begin();
    if (teaches && pid == -1) {
        siginfo_t first = {0};
        struct rusage used;
        if (syscall(SYS_waitid, P_ALL, 0, &first, options | WEXITED | WNOWAIT, &used) && errno == EINTR)
            return -1;
        if (first.si_pid && first.si_code == CLD_EXITED && !first.si_status && used.ru_utime.tv_sec >= TAUGHT_S)
            teach(first.si_pid, &used);
    }
    pid_t child = next_wait4(pid, status ? status : &own, options, usage);
    if (child < 0)
        return child;
    int how = child ? (status ? *status : own) : 0;
    if (child && (WIFEXITED(how) || WIFSIGNALED(how)))
        count_far(child, usage, 1);
    errno = before;
    return child;
}

pid_t wait3(int *status, int options, struct rusage *usage) { return wait4(-1, status, options, usage); }
pid_t waitpid(pid_t pid, int *status, int options) { return wait4(pid, status, options, NULL); }
pid_t wait(int *status) { return wait4(-1, status, 0, NULL); }

int getrusage(__rusage_who_t who, struct rusage *usage)
{
    begin();
    int result = next_getrusage(who, usage);
    if (!result && who == RUSAGE_CHILDREN)
        count_far(getpid(), usage, 0);
    return result;
}
