/* A stand-in for NVIDIA's driver library, which stores memory and computes nothing; with -DTOOL, one for cuda-checkpoint. See gpus.py.
 *
 * The card's memory is a file outside the sandbox, which stand_in_cards.py hands to the process. CRIU can save neither that descriptor
 * nor those of the device files. A thread of the process carries out the tool's actions, by the states in NVIDIA's documentation:
 *
 *   running --lock--> locked --checkpoint--> checkpointed --restore--> locked --unlock--> running
 *
 * A checkpoint or restore that fails ruins the memory, and leaves the state as it was. A checkpoint fails with managed memory, and a
 * restore on another model or driver, or on another card without a device map. If the file FAULTS names an action, that action fails.
 * With "ACTION-waits" it waits until that word is gone, and with "silent" a restore ruins the memory and succeeds.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <glob.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

enum { TEXT = 256 };

static struct sockaddr_un address_of(int pid) {
    struct sockaddr_un address = {AF_UNIX, ""};
    sprintf(address.sun_path + 1, "stand-in-cuda.%d", pid);
    return address;
}

#ifdef TOOL

int main(int argc, char **argv) {
    const char *action = "", *map = "-";
    int pid = 0;
    for (int i = 1; i < argc; i++) {
        if (!strcmp(argv[i], "--get-state")) action = "get state";
        else if (i + 1 == argc) return 2;
        else if (!strcmp(argv[i], "--action")) action = argv[++i];
        else if (!strcmp(argv[i], "--pid")) pid = atoi(argv[++i]);
        else if (!strcmp(argv[i], "--device-map") && !strcmp(action, "restore")) map = argv[++i];
        else if (!strcmp(argv[i], "--timeout") && !strcmp(action, "lock")) i++;
        else return 2;
    }
    struct sockaddr_un address = address_of(pid);
    char answer[TEXT] = "-initialization error";
    int line = socket(AF_UNIX, SOCK_SEQPACKET, 0);
    if (!connect(line, (void *)&address, sizeof address) && dprintf(line, "%s %s", map, action) > 0) recv(line, answer, TEXT, 0);
    if (*answer == '-') fprintf(stderr, "Could not %s on process ID %d: \"%s\"\n", action, pid, answer + 1);
    else if (*answer) puts(answer);
    return *answer == '-';
}

#else

enum { SUCCESS = 0, INVALID_VALUE = 1, OUT_OF_MEMORY = 2, NOT_INITIALIZED = 3, NO_DEVICE = 100 };
enum { CONTEXT_BYTES = 2 << 20, MANAGED_BYTES = 32 << 20 }; /* of /dev/nvidia-uvm */
enum state { RUNNING, LOCKED, CHECKPOINTED };
static const unsigned long long BASE = 1ULL << 40;

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t unlocked = PTHREAD_COND_INITIALIZER;
static enum state state;
static pid_t owner;
static int memory = -1, device = -1, listener, has_managed;
static size_t used_bytes;
static void *context, *saved;
static char card[TEXT]; /* UUID DRIVER MODEL */

static void *map_unified(size_t size) {
    int fd = open("/dev/nvidia-uvm", O_RDONLY | O_CLOEXEC);
    void *area = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_PRIVATE, fd, 0);
    close(fd);
    return area;
}

/* Open the first card of the sandbox, and put its description into `text`. Return 0 if there is none. */
static int open_card(char *text) {
    glob_t found;
    if (glob("/dev/nvidia[0-9]*", 0, NULL, &found)) return 0;
    device = open(found.gl_pathv[0], O_PATH | O_CLOEXEC);
    struct sockaddr_un address = {AF_UNIX, ""};
    sprintf(address.sun_path, "/dev/shm/stand-in-card.%s.%d", found.gl_pathv[0] + strlen("/dev/nvidia"), getpid());
    globfree(&found);
    int waiting = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0), line = -1;
    if (!bind(waiting, (void *)&address, sizeof address) && !listen(waiting, 1)) line = TEMP_FAILURE_RETRY(accept(waiting, NULL, NULL));
    unlink(address.sun_path);
    close(waiting);
    union { struct cmsghdr head; char room[CMSG_SPACE(sizeof memory)]; } rights;
    struct iovec part = {memset(text, 0, TEXT), TEXT - 1};
    struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1, .msg_control = &rights, .msg_controllen = sizeof rights};
    if (TEMP_FAILURE_RETRY(recvmsg(line, &message, MSG_CMSG_CLOEXEC)) > 0) memcpy(&memory, CMSG_DATA(&rights.head), sizeof memory);
    close(line);
    context = map_unified(CONTEXT_BYTES);
    return memory >= 0;
}

static int has_fault(const char *action, const char *ending) {
    char wanted[TEXT], word[TEXT];
    snprintf(wanted, TEXT, "%s%s", action, ending);
    FILE *file = fopen(FAULTS, "re");
    int is_named = 0;
    while (file && fscanf(file, "%255s", word) == 1) is_named |= !strcmp(word, wanted);
    if (file) fclose(file);
    return is_named;
}

static const char *ruin(const char *answer) {
    return ftruncate(memory, 0) || ftruncate(memory, (off_t)used_bytes) ? "-unknown error" : answer;
}

static const char *checkpoint(void) {
    if (has_managed || has_fault("checkpoint", "")) return ruin("-operation not supported");
    if (!(saved = malloc(used_bytes + 1)) || pread(memory, saved, used_bytes, 0) != (ssize_t)used_bytes) return ruin("-out of memory");
    munmap(context, CONTEXT_BYTES);
    close(device);
    close(memory);
    memory = -1;
    state = CHECKPOINTED;
    return "";
}

static const char *restore(const char *map) {
    char next[TEXT], pair[2 * TEXT];
    if (!open_card(next)) return "-no CUDA-capable device is detected";
    snprintf(pair, sizeof pair, "%.*s=%.*s", (int)strcspn(card, " "), card, (int)strcspn(next, " "), next);
    if (strcmp(map, "-") ? strcmp(map, pair) : strcmp(card, next)) return ruin("-invalid argument");
    if (strcmp(strchr(card, ' '), strchr(next, ' '))) return ruin("-operation not supported");
    if (has_fault("restore", "") || pwrite(memory, saved, used_bytes, 0) != (ssize_t)used_bytes) return ruin("-out of memory");
    free(saved);
    strcpy(card, next);
    state = LOCKED;
    return has_fault("silent", "") ? ruin("") : "";
}

/* Return the answer to the tool: a state, nothing, or an error behind a minus sign. */
static const char *act(const char *action, const char *map) {
    if (!strcmp(action, "get state")) return (const char *[]){"running", "locked", "checkpointed"}[state];
    int is_lock = !strcmp(action, "lock"), is_restore = !strcmp(action, "restore");
    if (state != (is_lock ? RUNNING : is_restore ? CHECKPOINTED : LOCKED)) return "-the operation cannot be performed in the present state";
    while (has_fault(action, "-waits")) usleep(20000);
    if (is_restore) return restore(map);
    if (!strcmp(action, "checkpoint")) return checkpoint();
    if (has_fault(action, "")) return "-device not ready";
    state = is_lock ? LOCKED : RUNNING;
    pthread_cond_broadcast(&unlocked);
    return "";
}

static void *serve(void *unused) {
    for (;;) {
        char request[TEXT] = "";
        int line = accept4(listener, NULL, NULL, SOCK_CLOEXEC);
        char *space = recv(line, request, TEXT - 1, 0) > 0 ? strchr(request, ' ') : NULL;
        if (space) {
            *space = 0;
            pthread_mutex_lock(&mutex);
            const char *answer = act(space + 1, request);
            pthread_mutex_unlock(&mutex);
            send(line, answer, strlen(answer) + 1, MSG_NOSIGNAL);
        }
        close(line);
    }
    return unused;
}

/* Begin a call, which waits while the process is locked. As with the real driver, the child of a fork cannot use CUDA. */
static int enter(void) {
    if (owner != getpid()) return 0;
    pthread_mutex_lock(&mutex);
    while (state != RUNNING) pthread_cond_wait(&unlocked, &mutex);
    return 1;
}

static int leave(int result) {
    pthread_mutex_unlock(&mutex);
    return result;
}

int cuInit(unsigned flags) {
    if (owner) return owner == getpid() ? SUCCESS : NOT_INITIALIZED;
    if (flags || !open_card(card)) return flags ? INVALID_VALUE : NO_DEVICE;
    struct sockaddr_un address = address_of(owner = getpid());
    listener = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);
    if (bind(listener, (void *)&address, sizeof address) || listen(listener, 1)) return NOT_INITIALIZED;
    pthread_t thread;
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    int error = pthread_create(&thread, NULL, serve, NULL);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    return error ? OUT_OF_MEMORY : SUCCESS;
}

int cuDeviceGet(int *to, int index) { return !enter() ? NOT_INITIALIZED : leave((*to = index) ? INVALID_VALUE : SUCCESS); }
int cuDevicePrimaryCtxRetain(void **to, int index) { return *to = card, cuDeviceGet(&index, index); }
int cuCtxSetCurrent(void *which) { return !enter() ? NOT_INITIALIZED : leave(which == card ? SUCCESS : INVALID_VALUE); }

int cuMemAlloc_v2(unsigned long long *to, size_t size) {
    if (!enter()) return NOT_INITIALIZED;
    if (ftruncate(memory, (off_t)(used_bytes + size))) return leave(OUT_OF_MEMORY);
    *to = BASE + used_bytes;
    used_bytes += size;
    return leave(SUCCESS);
}

int cuMemAllocManaged(void **to, size_t size, unsigned flags) {
    if (!enter()) return NOT_INITIALIZED;
    has_managed = 1;
    return leave(!flags ? INVALID_VALUE : (*to = map_unified(size + MANAGED_BYTES)) == MAP_FAILED ? OUT_OF_MEMORY : SUCCESS);
}

int cuMemcpyHtoD_v2(unsigned long long to, const void *from, size_t size) {
    if (!enter()) return NOT_INITIALIZED;
    return leave(to - BASE + size <= used_bytes && pwrite(memory, from, size, (off_t)(to - BASE)) == (ssize_t)size ? SUCCESS : INVALID_VALUE);
}

int cuMemcpyDtoH_v2(void *to, unsigned long long from, size_t size) {
    if (!enter()) return NOT_INITIALIZED;
    return leave(pread(memory, to, size, (off_t)(from - BASE)) == (ssize_t)size ? SUCCESS : INVALID_VALUE);
}

#endif
