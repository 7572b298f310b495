/* The client of `xos batch bridge` (docs/protocols/bridge.md), which libdrmaa and libxossaga share. Each library has one bridge at a time.
 *
 * We start no thread: of the callers that wait, one reads the socket and hands the others their answers. Any failure of the socket is final, and fails
 * all of them. A forked child closes its copy of the socket, so that the bridge ends with the parent, and never touches an inherited bridge's locks.
 */
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

enum { FIELDS_MAX = 1 << 20, REQUEST_BYTES_MAX = 32 << 20, NUMBER_BYTES = 24 };
enum { ANSWER_ID, ANSWER_ERROR, ANSWER_MESSAGE, ANSWER_VALUES };
enum outcome { ANSWERED, BRIDGE_ABSENT, BRIDGE_DEAD, BRIDGE_ENDED, BRIDGE_INHERITED, REQUEST_TOO_LARGE, OUT_OF_MEMORY };

static const char *const outcomes[] = {
    [ANSWERED] = "",
    [BRIDGE_ABSENT] = "cannot start `xos batch bridge`: put an xos later than release 0.4 on the PATH, or name it in XOS_COMMAND",
    [BRIDGE_DEAD] = "the process `xos batch bridge` has died; a call that was running may have taken effect",
    [BRIDGE_ENDED] = "the program has ended the bridge that this call needs",
    [BRIDGE_INHERITED] = "the object belongs to the process from which this one was forked",
    [REQUEST_TOO_LARGE] = "the arguments are longer than 32 MiB, or too many",
    [OUT_OF_MEMORY] = "out of memory",
};

/* ---- lists of fields ---- */

struct list {
    char **items; /* each has a NUL behind its bytes */
    size_t *sizes;
    size_t count, at;
    int lacks_memory; /* an item is missing */
};

/* Append an item of so many bytes, and return it for the caller to fill. */
static inline char *extend(struct list *list, size_t size)
{
    char **items = realloc(list->items, (list->count + 1) * sizeof *items);
    list->items = items ? items : list->items;
    size_t *sizes = realloc(list->sizes, (list->count + 1) * sizeof *sizes);
    list->sizes = sizes ? sizes : list->sizes;
    char *item = items && sizes && size < SIZE_MAX ? malloc(size + 1) : NULL;
    if (!item) {
        list->lacks_memory = 1;
        return NULL;
    }
    item[size] = 0;
    sizes[list->count] = size;
    return items[list->count++] = item;
}

static inline int add(struct list *list, const void *data, size_t size)
{
    char *item = extend(list, size);
    if (item && size)
        memcpy(item, data, size);
    return item ? 0 : -1;
}

static inline void say(struct list *list, const char *text)
{
    add(list, text, strlen(text));
}

static inline void say_number(struct list *list, int64_t number)
{
    char text[NUMBER_BYTES];
    snprintf(text, sizeof text, "%lld", (long long)number);
    say(list, text);
}

static inline void clear(struct list *list)
{
    for (size_t i = 0; i < list->count; i++)
        free(list->items[i]);
    free(list->items);
    free(list->sizes);
    *list = (struct list){0};
}

/* ---- messages ---- */

static inline int send_all(int fd, const char *at, size_t size)
{
    while (size) {
        ssize_t n = send(fd, at, size, MSG_NOSIGNAL);
        if (n < 0 && errno == EINTR)
            continue;
        if (n <= 0)
            return -1;
        at += n, size -= (size_t)n;
    }
    return 0;
}

static inline int receive_all(int fd, void *data, size_t size)
{
    for (char *at = data; size;) {
        ssize_t n = recv(fd, at, size, 0);
        if (n < 0 && errno == EINTR)
            continue;
        if (n <= 0)
            return -1;
        at += n, size -= (size_t)n;
    }
    return 0;
}

static inline char *put_number(char *at, size_t value)
{
    uint32_t number = htonl((uint32_t)value);
    return mempcpy(at, &number, sizeof number);
}

static inline char *put_field(char *at, const char *data, size_t size)
{
    return mempcpy(put_number(at, size), data, size);
}

/* Make the message of an id, a handle and the fields behind them. The caller frees it. */
static inline enum outcome encode(const char *id, const char *handle, const struct list *request, char **message, size_t *size)
{
    size_t bytes = strlen(id) + strlen(handle), count = 2 + request->count;
    for (size_t i = 0; i < request->count; i++)
        bytes += request->sizes[i];
    if (count > FIELDS_MAX || bytes > REQUEST_BYTES_MAX)
        return REQUEST_TOO_LARGE;
    *size = bytes + (1 + count) * sizeof(uint32_t);
    if (request->lacks_memory || !(*message = malloc(*size)))
        return OUT_OF_MEMORY;
    char *at = put_field(put_field(put_number(*message, count), id, strlen(id)), handle, strlen(handle));
    for (size_t i = 0; i < request->count; i++)
        at = put_field(at, request->items[i], request->sizes[i]);
    return ANSWERED;
}

static inline int receive_answer(int fd, struct list *answer)
{
    uint32_t count, size;
    if (receive_all(fd, &count, sizeof count))
        return -1;
    for (count = ntohl(count); count; count--) {
        if (receive_all(fd, &size, sizeof size) || (answer->count == ANSWER_ID && ntohl(size) >= NUMBER_BYTES))
            return -1; /* the second: this is no bridge, but a program that prints text */
        char *item = extend(answer, ntohl(size));
        if (!item || receive_all(fd, item, ntohl(size)))
            return -1;
    }
    return answer->count < ANSWER_VALUES ? -1 : 0;
}

/* ---- calls ---- */

struct waiter {
    struct waiter *next;
    char id[NUMBER_BYTES];
    struct list answer; /* empty until it has come */
};

struct bridge {
    int fd;
    pid_t owner;
    char greeting[NUMBER_BYTES]; /* the first value of the first answer */
    unsigned long references, last_id; /* atomic */
    pthread_mutex_t sending, lock;     /* `lock` is for the fields below, and is never held during I/O */
    pthread_cond_t changed;
    struct waiter *waiters;
    int is_being_read;
    enum outcome failure;
};

/* With the lock. The socket is closed only with the last reference, because other threads may still use its number. */
static inline void break_off(struct bridge *bridge, enum outcome why)
{
    if (!bridge->failure)
        bridge->failure = why;
    shutdown(bridge->fd, SHUT_RDWR);
    pthread_cond_broadcast(&bridge->changed);
}

/* With the lock: read one answer, whoever it is for. */
static inline void read_for_all(struct bridge *bridge)
{
    struct list answer = {0};
    bridge->is_being_read = 1;
    pthread_mutex_unlock(&bridge->lock);
    int failed = receive_answer(bridge->fd, &answer);
    pthread_mutex_lock(&bridge->lock);
    bridge->is_being_read = 0;
    struct waiter *waiter = failed ? NULL : bridge->waiters;
    while (waiter && strcmp(waiter->id, answer.items[ANSWER_ID]))
        waiter = waiter->next;
    if (waiter && !waiter->answer.count) {
        waiter->answer = answer;
        pthread_cond_broadcast(&bridge->changed);
    } else {
        break_off(bridge, answer.lacks_memory ? OUT_OF_MEMORY : BRIDGE_DEAD);
        clear(&answer);
    }
}

static inline enum outcome exchange(struct bridge *bridge, struct waiter *me, const char *message, size_t size)
{
    pthread_mutex_lock(&bridge->lock);
    me->next = bridge->waiters;
    bridge->waiters = me;
    pthread_mutex_unlock(&bridge->lock);

    pthread_mutex_lock(&bridge->sending);
    int failed = send_all(bridge->fd, message, size);
    pthread_mutex_unlock(&bridge->sending);

    pthread_mutex_lock(&bridge->lock);
    if (failed)
        break_off(bridge, BRIDGE_DEAD);
    while (!me->answer.count && !bridge->failure)
        if (bridge->is_being_read)
            pthread_cond_wait(&bridge->changed, &bridge->lock);
        else
            read_for_all(bridge);
    struct waiter **link = &bridge->waiters;
    while (*link != me)
        link = &(*link)->next;
    *link = me->next;
    enum outcome outcome = me->answer.count ? ANSWERED : bridge->failure;
    pthread_mutex_unlock(&bridge->lock);
    return outcome;
}

/* Send a method and its arguments, and wait for the answer. The caller clears both lists. */
static inline enum outcome bridge_call(struct bridge *bridge, const char *handle, const struct list *request, struct list *answer)
{
    struct waiter me = {0};
    char *message = NULL;
    size_t size = 0;
    int cancelling;
    snprintf(me.id, sizeof me.id, "%lu", __atomic_add_fetch(&bridge->last_id, 1, __ATOMIC_RELAXED));
    enum outcome outcome = bridge->owner == getpid() ? encode(me.id, handle, request, &message, &size) : BRIDGE_INHERITED;
    pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &cancelling); /* other threads know `me`, and may depend on our reading */
    if (!outcome)
        outcome = exchange(bridge, &me, message, size);
    pthread_setcancelstate(cancelling, &cancelling);
    free(message);
    *answer = me.answer;
    return outcome;
}

static inline struct bridge *bridge_keep(struct bridge *bridge)
{
    __atomic_add_fetch(&bridge->references, 1, __ATOMIC_RELAXED);
    return bridge;
}

static inline void bridge_release(struct bridge *bridge)
{
    if (!bridge || __atomic_sub_fetch(&bridge->references, 1, __ATOMIC_ACQ_REL))
        return;
    int cancelling;
    pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &cancelling);
    if (bridge->fd >= 0)
        close(bridge->fd);
    pthread_setcancelstate(cancelling, &cancelling);
    free(bridge);
}

/* ---- the process ---- */

static pthread_mutex_t current_lock = PTHREAD_MUTEX_INITIALIZER;
static struct bridge *current;

static void before_fork(void)
{
    pthread_mutex_lock(&current_lock);
}

static void after_fork(void)
{
    pthread_mutex_unlock(&current_lock);
}

static void after_fork_in_child(void)
{
    if (current) {
        close(current->fd);
        current->fd = -1;
        bridge_release(current);
        current = NULL;
    }
    after_fork();
}

__attribute__((constructor)) static void watch_forks(void)
{
    pthread_atfork(before_fork, after_fork, after_fork_in_child);
}

/* A program that has closed a standard stream would otherwise print into our socket. */
static inline int above_standard_streams(int fd)
{
    int moved = fcntl(fd, F_DUPFD_CLOEXEC, 3);
    close(fd);
    return moved;
}

/* Code between `bare_fork` and exec makes its system calls directly. A sanitizer's wrappers take locks, which another thread may have held. */
#define IN_BARE_CHILD __attribute__((no_sanitize_thread, no_sanitize_address))

IN_BARE_CHILD static inline void become_bridge(int fd, const char *command)
{
    static char *const words[] = {"xos", "batch", "bridge", NULL};
    if (syscall(SYS_dup3, fd, 0, 0) < 0 || syscall(SYS_dup3, fd, 1, 0) < 0)
        return;
    if (command && *command) {
        execvp(command, words);
        return;
    }
    execvp(words[0], words);
    execv("/run/xos/app/bin/xos", words);
}

/* Fork without the handlers of pthread_atfork and without libc's locks. We hold `current_lock`, and another thread's fork() may hold those while it
 * waits for ours. The child may call only async-signal-safe functions. This is _Fork(), which glibc has only since 2.34. */
IN_BARE_CHILD static inline pid_t bare_fork(void)
{
    return (pid_t)syscall(SYS_clone, (long)SIGCHLD, 0L, 0L, 0L, 0L);
}

/* Start the bridge as nobody's child, so that the caller's own wait() never meets it. Return its socket, or -1. */
IN_BARE_CHILD static inline int spawn(void)
{
    const char *command = secure_getenv("XOS_COMMAND");
    int ends[2];
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends))
        return -1;
    int ours = above_standard_streams(ends[0]), its = above_standard_streams(ends[1]);
    pid_t child = ours < 0 || its < 0 ? -1 : bare_fork();
    if (!child) {
        syscall(SYS_setsid); /* Ctrl-C is the program's, also while Python starts */
        if (!bare_fork())
            become_bridge(its, command);
        syscall(SYS_exit_group, 0);
    }
    close(its);
    if (child < 0) {
        close(ours);
        return -1;
    }
    while (waitpid(child, NULL, 0) < 0 && errno == EINTR)
        ;
    return ours;
}

static inline struct bridge *start(const char *greeting)
{
    struct bridge *bridge = malloc(sizeof *bridge);
    if (!bridge)
        return NULL;
    *bridge = (struct bridge){
        .fd = spawn(), .owner = getpid(), .references = 1,
        .sending = PTHREAD_MUTEX_INITIALIZER, .lock = PTHREAD_MUTEX_INITIALIZER, .changed = PTHREAD_COND_INITIALIZER,
    };
    struct list request = {0}, answer = {0};
    say(&request, greeting);
    if (bridge->fd >= 0 && !bridge_call(bridge, "", &request, &answer) && answer.count > ANSWER_VALUES) {
        snprintf(bridge->greeting, sizeof bridge->greeting, "%s", answer.items[ANSWER_VALUES]);
    } else {
        bridge_release(bridge);
        bridge = NULL;
    }
    clear(&request);
    clear(&answer);
    return bridge;
}

/* Return a reference to this process's bridge, or NULL. If there is none, a `greeting` starts one, and is its first method. */
static inline struct bridge *bridge_get(const char *greeting, int *is_new)
{
    int cancelling;
    pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &cancelling);
    pthread_mutex_lock(&current_lock);
    if (is_new)
        *is_new = !current;
    if (!current && greeting)
        current = start(greeting);
    struct bridge *bridge = current ? bridge_keep(current) : NULL;
    pthread_mutex_unlock(&current_lock);
    pthread_setcancelstate(cancelling, &cancelling);
    return bridge;
}

/* End this process's bridge, and tell whether it had one. Calls that wait fail. */
static inline int bridge_end(void)
{
    pthread_mutex_lock(&current_lock);
    struct bridge *bridge = current;
    current = NULL;
    if (bridge) {
        pthread_mutex_lock(&bridge->lock);
        break_off(bridge, BRIDGE_ENDED);
        pthread_mutex_unlock(&bridge->lock);
    }
    pthread_mutex_unlock(&current_lock);
    int had_one = bridge != NULL;
    bridge_release(bridge);
    return had_one;
}
