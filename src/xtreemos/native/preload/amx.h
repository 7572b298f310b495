/* Part of criu.c: refuses to save a process that may use AMX, the matrix unit of Intel's processors.
 *
 * CRIU saves neither the tile registers nor the permission to use them, and its parasite leaves the original process without its tiles.
 * Only a process itself can ask Linux for its permission. Before CRIU loads the parasite, it lets the process make single system calls,
 * with signals blocked and the filter suspended; these change no vector register. The first of them is preceded here by the question.
 * A refusal makes PTRACE_CONT fail, after which CRIU puts the registers and the signal mask back, and releases the job.
 *
 * The question is asked on every x86-64 processor, so that machines without AMX test it. The reason of a refusal goes into the file
 * CRIU_REFUSAL. For tests, CRIU_REFUSED_COMPONENTS adds a mask of further XSAVE components.
 * Source: arch_prctl's ARCH_GET_XCOMP_PERM; CRIU's compel_syscall.
 */
#ifdef __x86_64__
#include <sys/ptrace.h>
#include <sys/user.h>
#include <sys/wait.h>

enum { GET_XCOMP_PERM = 0x1022, TILE_DATA = 1 << 18, SYSCALL_AND_TRAP = 0xcc050f };

static long trace(long request, long pid, unsigned long address, const void *data)
{
    return syscall(SYS_ptrace, request, pid, address, data);
}

/* Return the components that a process may use, or -1. It stands before `syscall; int3`. The answer borrows a word of its stack. */
static long permitted_components(pid_t pid, const struct user_regs_struct *before)
{
    struct user_regs_struct call = *before;
    unsigned long place = before->rsp;
    long answer = -1;
    void *kept;
    int status;
    call.rax = SYS_arch_prctl, call.rdi = GET_XCOMP_PERM, call.rsi = place;
    if (trace(PTRACE_PEEKDATA, pid, place, &kept) || trace(PTRACE_SETREGS, pid, 0, &call)) return -1;
    if (!trace(PTRACE_CONT, pid, 0, NULL) && waitpid(pid, &status, __WALL) == pid && status == W_STOPCODE(SIGTRAP)
        && !trace(PTRACE_GETREGS, pid, 0, &call)) {
        if (!call.rax) trace(PTRACE_PEEKDATA, pid, place, &answer);
        if ((long)call.rax == -EINVAL) answer = 0; /* before Linux 5.16 no program can use AMX */
    }
    return trace(PTRACE_POKEDATA, pid, place, kept) || trace(PTRACE_SETREGS, pid, 0, before) ? -1 : answer;
}

/* Return why CRIU must not continue this process, or NULL. */
static const char *refusal(pid_t pid)
{
    static pid_t cleared; /* CRIU saves one process after the other */
    struct user_regs_struct registers;
    const char *more = getenv("CRIU_REFUSED_COMPONENTS");
    long code;
    if (pid == cleared || trace(PTRACE_GETREGS, pid, 0, &registers) || trace(PTRACE_PEEKTEXT, pid, registers.rip, &code)) return NULL;
    if ((code & 0xffffff) != SYSCALL_AND_TRAP) return NULL;
    long permitted = permitted_components(pid, &registers);
    if (permitted < 0) return "a process could not be asked whether it uses AMX";
    if (permitted & (TILE_DATA | (more ? atol(more) : 0))) return "it has enabled AMX, whose registers a checkpoint would lose";
    cleared = pid;
    return NULL;
}

long ptrace(enum __ptrace_request request, ...)
{
    static long (*real)(enum __ptrace_request, ...);
    if (!real) *(void **)&real = dlsym(RTLD_NEXT, "ptrace");
    va_list rest;
    va_start(rest, request);
    pid_t pid = va_arg(rest, pid_t);
    void *address = va_arg(rest, void *), *data = va_arg(rest, void *);
    va_end(rest);
    const char *why = request == PTRACE_CONT && !data ? refusal(pid) : NULL;
    if (!why) return real(request, pid, address, data);
    const char *path = getenv("CRIU_REFUSAL");
    FILE *file = path ? fopen(path, "we") : NULL;
    if (file) fprintf(file, "Error (amx): %s\n", why), fclose(file);
    return errno = ENOTSUP, -1;
}
#endif
