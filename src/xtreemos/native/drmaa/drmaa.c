/* libdrmaa.so: DRMAA 1.0 (GFD.133) over the grid, for programs in any language.
 *
 * Here are the job templates and the lists that callers hold; everything about jobs is decided by a helper process, `xos batch drmaa`
 * (xtreemos/adapters/drmaa.py), which lives as long as the session. A message between us is a count and so many strings, each with its length before
 * it, numbers as 32 bits in network order. An answer begins with the error code and its text.
 *
 * Calls may come from several threads: one asks at a time, and a wait is asked in slices, so that others get their turn. A process forked from the
 * caller has no session. Nothing but the functions of the standard is exported, as clients load us into their global names.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define API __attribute__((visibility("default")))
#define DIAGNOSIS char *diagnosis, size_t diagnosis_size

enum { SUCCESS, INTERNAL, COMMUNICATION, AUTH, ARGUMENT, NO_SESSION, NO_MEMORY, ALREADY = 11, FORMAT = 13, TIMEOUT = 23, NO_MORE = 25 };
enum { EXITED = 0x100, SIGNALLED = 0x200, CORE = 0x400, ABORTED = 0x800, SIGNAL_SHIFT = 16 }; /* bits of `stat`, as drmaa.py sets them */
enum { SLICE_MS = 300, PAUSE_US = 1000 };

static const char *const errors[] = {
    "success", "internal error", "the grid cannot be asked", "not allowed", "invalid argument", "no active session", "no memory",
    "invalid contact string", "error of the default contact string", "no default contact string", "the session cannot begin",
    "a session is active already", "the session cannot end", "invalid format of an attribute", "invalid value of an attribute",
    "attributes that exclude each other", "try later", "refused by the grid", "no such job", "the job cannot be resumed now",
    "the job cannot be suspended now", "the job cannot be held now", "the job cannot be released now", "it did not end in time",
    "no resource usage is known", "no more elements",
};

struct list { /* also drmaa_attr_names_t, drmaa_attr_values_t and drmaa_job_ids_t */
    char **items;
    size_t count, at;
};

static const struct attribute {
    const char *name;
    int is_vector;
} attributes[] = {
    {"drmaa_remote_command", 0}, {"drmaa_js_state", 0}, {"drmaa_wd", 0}, {"drmaa_job_category", 0}, {"drmaa_native_specification", 0},
    {"drmaa_block_email", 0}, {"drmaa_start_time", 0}, {"drmaa_job_name", 0}, {"drmaa_input_path", 0}, {"drmaa_output_path", 0},
    {"drmaa_error_path", 0}, {"drmaa_join_files", 0}, {"drmaa_transfer_files", 0}, {"drmaa_deadline_time", 0}, {"drmaa_wct_hlimit", 0},
    {"drmaa_wct_slimit", 0}, {"drmaa_duration_hlimit", 0}, {"drmaa_duration_slimit", 0},
    {"drmaa_v_argv", 1}, {"drmaa_v_env", 1}, {"drmaa_v_email", 1},
};
#define ATTRIBUTES (sizeof attributes / sizeof *attributes)

struct template {
    struct list values[ATTRIBUTES]; /* empty: not set */
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static int helper = -1;
static pid_t owner;

/* ---- texts and lists ---- */

static void copy_text(char *to, size_t size, const char *text)
{
    if (to && size)
        snprintf(to, size, "%s", text);
}

static int fail(int code, const char *text, DIAGNOSIS)
{
    copy_text(diagnosis, diagnosis_size, text && *text ? text : errors[code]);
    return code;
}

static int add(struct list *list, const char *text, size_t size)
{
    char **items = realloc(list->items, (list->count + 1) * sizeof *items);
    if (!items)
        return -1;
    list->items = items;
    if (!(items[list->count] = malloc(size + 1)))
        return -1;
    memcpy(items[list->count], text, size);
    items[list->count++][size] = 0;
    return 0;
}

static void clear(struct list *list)
{
    for (size_t i = 0; i < list->count; i++)
        free(list->items[i]);
    free(list->items);
    *list = (struct list){0};
}

static struct list *copy_list(char **items, size_t count)
{
    struct list *list = calloc(1, sizeof *list);
    for (size_t i = 0; list && i < count; i++)
        if (add(list, items[i], strlen(items[i])) < 0) {
            clear(list);
            free(list);
            return NULL;
        }
    return list;
}

static int next(struct list *list, char *value, size_t size)
{
    if (!list || list->at >= list->count)
        return NO_MORE;
    copy_text(value, size, list->items[list->at++]);
    return SUCCESS;
}

static int number_of(struct list *list, int *count)
{
    if (!list || !count)
        return ARGUMENT;
    *count = (int)list->count;
    return SUCCESS;
}

static void release(struct list *list)
{
    if (list) {
        clear(list);
        free(list);
    }
}

/* ---- the helper ---- */

static int send_all(const void *data, size_t size)
{
    for (const char *at = data; size;) {
        ssize_t n = send(helper, at, size, MSG_NOSIGNAL);
        if (n < 0 && errno == EINTR)
            continue;
        if (n <= 0)
            return -1;
        at += n, size -= (size_t)n;
    }
    return 0;
}

static int receive_all(void *data, size_t size)
{
    for (char *at = data; size;) {
        ssize_t n = recv(helper, at, size, 0);
        if (n < 0 && errno == EINTR)
            continue;
        if (n <= 0)
            return -1;
        at += n, size -= (size_t)n;
    }
    return 0;
}

static int send_list(const struct list *request)
{
    uint32_t number = htonl((uint32_t)request->count);
    int failed = send_all(&number, sizeof number);
    for (size_t i = 0; i < request->count && !failed; i++) {
        size_t size = strlen(request->items[i]);
        number = htonl((uint32_t)size);
        failed = send_all(&number, sizeof number) || send_all(request->items[i], size);
    }
    return failed;
}

static int receive_list(struct list *answer)
{
    uint32_t count, size;
    if (receive_all(&count, sizeof count))
        return -1;
    for (count = ntohl(count); count; count--) {
        if (receive_all(&size, sizeof size))
            return -1;
        size = ntohl(size);
        char *text = malloc((size_t)size + 1);
        int failed = !text || receive_all(text, size) || add(answer, text, size) < 0;
        free(text);
        if (failed)
            return -1;
    }
    return answer->count < 2 ? -1 : 0;
}

/* Ask, and free the request. `answer` has the values behind code and text, and is the caller's to clear. */
static int ask(struct list *request, struct list *answer, DIAGNOSIS)
{
    *answer = (struct list){0};
    pthread_mutex_lock(&lock);
    int code = helper < 0 || owner != getpid() ? NO_SESSION : SUCCESS;
    if (!code && (send_list(request) || receive_list(answer)))
        code = COMMUNICATION;
    pthread_mutex_unlock(&lock);
    clear(request);
    if (!code)
        code = atoi(answer->items[0]);
    if (code < 0 || code > NO_MORE)
        code = INTERNAL;
    return code ? fail(code, answer->count > 1 ? answer->items[1] : NULL, diagnosis, diagnosis_size) : SUCCESS;
}

static void say(struct list *request, const char *text)
{
    if (add(request, text, strlen(text)) < 0)
        abort(); /* no memory for some bytes */
}

static void say_number(struct list *request, long number)
{
    char text[32];
    snprintf(text, sizeof text, "%ld", number);
    say(request, text);
}

/* Start the helper as nobody's child, so that the caller's own wait() never meets it. It ends when its socket does. */
static int start_helper(void)
{
    static char *const words[] = {"xos", "batch", "drmaa", NULL};
    int ends[2];
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends))
        return -1;
    pid_t child = fork();
    if (!child) {
        if (fork())
            _exit(0);
        dup2(ends[1], 0);
        dup2(ends[1], 1);
        execvp(words[0], words);
        _exit(127);
    }
    close(ends[1]);
    if (child < 0) {
        close(ends[0]);
        return -1;
    }
    while (waitpid(child, NULL, 0) < 0 && errno == EINTR)
        ;
    helper = ends[0];
    owner = getpid();
    return 0;
}

static void drop_helper(void)
{
    pthread_mutex_lock(&lock);
    close(helper);
    helper = -1;
    pthread_mutex_unlock(&lock);
}

/* ---- sessions ---- */

API int drmaa_init(const char *contact, DIAGNOSIS)
{
    pthread_mutex_lock(&lock);
    int code = helper >= 0 && owner == getpid() ? ALREADY : start_helper() ? COMMUNICATION : SUCCESS;
    pthread_mutex_unlock(&lock);
    if (code)
        return fail(code, NULL, diagnosis, diagnosis_size);
    struct list request = {0}, answer;
    say(&request, "init");
    say(&request, contact ? contact : "");
    code = ask(&request, &answer, diagnosis, diagnosis_size);
    clear(&answer);
    if (code)
        drop_helper();
    return code;
}

API int drmaa_exit(DIAGNOSIS)
{
    struct list request = {0}, answer;
    say(&request, "exit");
    int code = ask(&request, &answer, diagnosis, diagnosis_size);
    clear(&answer);
    if (code != NO_SESSION)
        drop_helper();
    return code;
}

API const char *drmaa_strerror(int code)
{
    return code >= 0 && code <= NO_MORE ? errors[code] : "unknown error";
}

API int drmaa_version(unsigned *major, unsigned *minor, DIAGNOSIS)
{
    if (!major || !minor)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    *major = 1, *minor = 0;
    return SUCCESS;
}

API int drmaa_get_contact(char *text, size_t size, DIAGNOSIS)
{
    (void)diagnosis, (void)diagnosis_size;
    copy_text(text, size, "xos");
    return SUCCESS;
}

/* Programs choose by the first word how they write native specifications: ours are understood as Grid Engine's. */
API int drmaa_get_DRM_system(char *text, size_t size, DIAGNOSIS)
{
    (void)diagnosis, (void)diagnosis_size;
    copy_text(text, size, "SGE (XtreemOS)");
    return SUCCESS;
}

API int drmaa_get_DRMAA_implementation(char *text, size_t size, DIAGNOSIS)
{
    return drmaa_get_DRM_system(text, size, diagnosis, diagnosis_size);
}

/* ---- templates ---- */

static struct list *find(struct template *jt, const char *name, int is_vector)
{
    for (size_t i = 0; jt && name && i < ATTRIBUTES; i++)
        if (attributes[i].is_vector == is_vector && !strcmp(attributes[i].name, name))
            return &jt->values[i];
    return NULL;
}

API int drmaa_allocate_job_template(struct template **jt, DIAGNOSIS)
{
    if (!jt)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    *jt = calloc(1, sizeof **jt);
    return *jt ? SUCCESS : fail(NO_MEMORY, NULL, diagnosis, diagnosis_size);
}

API int drmaa_delete_job_template(struct template *jt, DIAGNOSIS)
{
    if (!jt)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    for (size_t i = 0; i < ATTRIBUTES; i++)
        clear(&jt->values[i]);
    free(jt);
    return SUCCESS;
}

API int drmaa_set_attribute(struct template *jt, const char *name, const char *value, DIAGNOSIS)
{
    struct list *values = find(jt, name, 0);
    if (!values || !value)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    clear(values);
    return add(values, value, strlen(value)) ? fail(NO_MEMORY, NULL, diagnosis, diagnosis_size) : SUCCESS;
}

API int drmaa_get_attribute(struct template *jt, const char *name, char *value, size_t size, DIAGNOSIS)
{
    struct list *values = find(jt, name, 0);
    if (!values || !values->count)
        return fail(ARGUMENT, values ? "the attribute is not set" : NULL, diagnosis, diagnosis_size);
    copy_text(value, size, values->items[0]);
    return SUCCESS;
}

API int drmaa_set_vector_attribute(struct template *jt, const char *name, char *value[], DIAGNOSIS)
{
    struct list *values = find(jt, name, 1);
    if (!values || !value)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    clear(values);
    for (size_t i = 0; value[i]; i++)
        if (add(values, value[i], strlen(value[i])))
            return fail(NO_MEMORY, NULL, diagnosis, diagnosis_size);
    return SUCCESS;
}

API int drmaa_get_vector_attribute(struct template *jt, const char *name, struct list **value, DIAGNOSIS)
{
    struct list *values = find(jt, name, 1);
    if (!values || !value)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    *value = copy_list(values->items, values->count);
    return *value ? SUCCESS : fail(NO_MEMORY, NULL, diagnosis, diagnosis_size);
}

static int names(struct list **found, int is_vector, DIAGNOSIS)
{
    if (!found || !(*found = calloc(1, sizeof **found)))
        return fail(found ? NO_MEMORY : ARGUMENT, NULL, diagnosis, diagnosis_size);
    for (size_t i = 0; i < ATTRIBUTES; i++)
        if (attributes[i].is_vector == is_vector)
            say(*found, attributes[i].name);
    return SUCCESS;
}

API int drmaa_get_attribute_names(struct list **found, DIAGNOSIS) { return names(found, 0, diagnosis, diagnosis_size); }
API int drmaa_get_vector_attribute_names(struct list **found, DIAGNOSIS) { return names(found, 1, diagnosis, diagnosis_size); }

API int drmaa_get_next_attr_name(struct list *list, char *value, size_t size) { return next(list, value, size); }
API int drmaa_get_next_attr_value(struct list *list, char *value, size_t size) { return next(list, value, size); }
API int drmaa_get_next_job_id(struct list *list, char *value, size_t size) { return next(list, value, size); }
API int drmaa_get_num_attr_names(struct list *list, int *count) { return number_of(list, count); }
API int drmaa_get_num_attr_values(struct list *list, int *count) { return number_of(list, count); }
API int drmaa_get_num_job_ids(struct list *list, int *count) { return number_of(list, count); }
API void drmaa_release_attr_names(struct list *list) { release(list); }
API void drmaa_release_attr_values(struct list *list) { release(list); }
API void drmaa_release_job_ids(struct list *list) { release(list); }

/* ---- jobs ---- */

/* Tell of a template: its attributes one after the other, each as its name, how many values it has, and these. */
static int run(struct template *jt, const char *tasks, struct list *answer, DIAGNOSIS)
{
    if (!jt)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    struct list request = {0};
    say(&request, "run");
    say(&request, tasks);
    for (size_t i = 0; i < ATTRIBUTES; i++) {
        if (!jt->values[i].count)
            continue;
        say(&request, attributes[i].name);
        say_number(&request, (long)jt->values[i].count);
        for (size_t k = 0; k < jt->values[i].count; k++)
            say(&request, jt->values[i].items[k]);
    }
    return ask(&request, answer, diagnosis, diagnosis_size);
}

API int drmaa_run_job(char *job, size_t size, struct template *jt, DIAGNOSIS)
{
    struct list answer = {0};
    int code = run(jt, "", &answer, diagnosis, diagnosis_size);
    if (!code)
        copy_text(job, size, answer.items[2]);
    clear(&answer);
    return code;
}

API int drmaa_run_bulk_jobs(struct list **jobs, struct template *jt, int start, int end, int step, DIAGNOSIS)
{
    char tasks[64];
    if (!jobs || step == 0 || start < 0 || end < 0)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    if (step < 0) { /* the same tasks, counted upwards */
        int last = start - (start - end) / -step * -step;
        end = start, start = last, step = -step;
    }
    snprintf(tasks, sizeof tasks, "%d-%d:%d", start, end, step);
    struct list answer = {0};
    *jobs = NULL;
    int code = run(jt, tasks, &answer, diagnosis, diagnosis_size);
    if (!code && !(*jobs = copy_list(answer.items + 2, answer.count - 2)))
        code = fail(NO_MEMORY, NULL, diagnosis, diagnosis_size);
    clear(&answer);
    return code;
}

API int drmaa_control(const char *job, int action, DIAGNOSIS)
{
    if (!job)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    struct list request = {0}, answer;
    say(&request, "control");
    say(&request, job);
    say_number(&request, action);
    int code = ask(&request, &answer, diagnosis, diagnosis_size);
    clear(&answer);
    return code;
}

API int drmaa_job_ps(const char *job, int *state, DIAGNOSIS)
{
    if (!job || !state)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    struct list request = {0}, answer;
    say(&request, "ps");
    say(&request, job);
    int code = ask(&request, &answer, diagnosis, diagnosis_size);
    if (!code)
        *state = atoi(answer.items[2]);
    clear(&answer);
    return code;
}

static long now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (long)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

/* Ask the same until it is answered otherwise than by «not yet» or `timeout` seconds are over; -1: for ever. */
static int ask_until(const struct list *question, long timeout, struct list *answer, DIAGNOSIS)
{
    long end = now_ms() + timeout * 1000;
    for (;;) {
        long left = timeout < 0 ? SLICE_MS : end - now_ms();
        struct list request = {0};
        say(&request, question->items[0]);
        say_number(&request, left < 0 ? 0 : left < SLICE_MS ? left : SLICE_MS);
        for (size_t i = 1; i < question->count; i++)
            say(&request, question->items[i]);
        int code = ask(&request, answer, diagnosis, diagnosis_size);
        if (code != TIMEOUT || (timeout >= 0 && now_ms() >= end))
            return code;
        clear(answer);
        usleep(PAUSE_US); /* other threads have waited for the lock */
    }
}

API int drmaa_synchronize(const char *jobs[], signed long timeout, int dispose, DIAGNOSIS)
{
    if (!jobs)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    struct list question = {0}, answer;
    say(&question, "synchronize");
    say_number(&question, dispose);
    for (size_t i = 0; jobs[i]; i++)
        say(&question, jobs[i]);
    int code = ask_until(&question, timeout, &answer, diagnosis, diagnosis_size);
    clear(&question);
    clear(&answer);
    return code;
}

API int drmaa_wait(const char *job, char *found, size_t size, int *stat, signed long timeout, struct list **usage, DIAGNOSIS)
{
    if (!job)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    struct list question = {0}, answer;
    say(&question, "wait");
    say(&question, job);
    int code = ask_until(&question, timeout, &answer, diagnosis, diagnosis_size);
    clear(&question);
    if (!code) {
        copy_text(found, size, answer.items[2]);
        if (stat)
            *stat = atoi(answer.items[3]);
        if (usage && !(*usage = copy_list(answer.items + 4, answer.count - 4)))
            code = fail(NO_MEMORY, NULL, diagnosis, diagnosis_size);
    }
    clear(&answer);
    return code;
}

/* ---- how a job ended ---- */

static int tell(int *out, int value, DIAGNOSIS)
{
    if (!out)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    *out = value;
    return SUCCESS;
}

API int drmaa_wifexited(int *out, int stat, DIAGNOSIS) { return tell(out, !!(stat & EXITED), diagnosis, diagnosis_size); }
API int drmaa_wexitstatus(int *out, int stat, DIAGNOSIS) { return tell(out, stat & 0xff, diagnosis, diagnosis_size); }
API int drmaa_wifsignaled(int *out, int stat, DIAGNOSIS) { return tell(out, !!(stat & SIGNALLED), diagnosis, diagnosis_size); }
API int drmaa_wcoredump(int *out, int stat, DIAGNOSIS) { return tell(out, !!(stat & CORE), diagnosis, diagnosis_size); }
API int drmaa_wifaborted(int *out, int stat, DIAGNOSIS) { return tell(out, !!(stat & ABORTED), diagnosis, diagnosis_size); }

static const char *const signals[] = { /* Linux's, by number; the C library has their names only since 2.32 */
    "", "SIGHUP", "SIGINT", "SIGQUIT", "SIGILL", "SIGTRAP", "SIGABRT", "SIGBUS", "SIGFPE", "SIGKILL", "SIGUSR1", "SIGSEGV", "SIGUSR2", "SIGPIPE",
    "SIGALRM", "SIGTERM", "SIGSTKFLT", "SIGCHLD", "SIGCONT", "SIGSTOP", "SIGTSTP", "SIGTTIN", "SIGTTOU", "SIGURG", "SIGXCPU", "SIGXFSZ", "SIGVTALRM",
    "SIGPROF", "SIGWINCH", "SIGIO", "SIGPWR", "SIGSYS",
};

API int drmaa_wtermsig(char *signal, size_t size, int stat, DIAGNOSIS)
{
    (void)diagnosis, (void)diagnosis_size;
    unsigned number = stat & SIGNALLED ? (unsigned)stat >> SIGNAL_SHIFT : 0;
    copy_text(signal, size, number < sizeof signals / sizeof *signals ? signals[number] : "SIGRT");
    return SUCCESS;
}
