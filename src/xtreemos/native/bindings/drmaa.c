/* libdrmaa.so: DRMAA 1.0 (GFD.133) over the grid, for programs in any language.
 *
 * Here are the job templates and the lists that callers hold; everything about jobs is decided in xtreemos/adapters/drmaa.py, behind a bridge
 * (bridge.h) that lives as long as the session. The values of its answers begin with the error code and its text.
 *
 * Calls may come from several threads, and one that waits blocks no other. A process forked from the caller has no session. Nothing but the functions
 * of the standard is exported, as clients load us into their global names.
 */
#define _GNU_SOURCE
#pragma GCC visibility push(default)
#include "include/drmaa.h"
#pragma GCC visibility pop

#include "bridge.h"

#define DIAGNOSIS char *diagnosis, size_t diagnosis_size

enum { EXITED = 0x100, SIGNALLED = 0x200, CORE = 0x400, ABORTED = 0x800, SIGNAL_SHIFT = 16 }; /* bits of `stat`, as drmaa.py sets them */
enum { CODE = ANSWER_VALUES, TEXT, VALUES };

enum {
    SUCCESS = DRMAA_ERRNO_SUCCESS,
    INTERNAL = DRMAA_ERRNO_INTERNAL_ERROR,
    COMMUNICATION = DRMAA_ERRNO_DRM_COMMUNICATION_FAILURE,
    ARGUMENT = DRMAA_ERRNO_INVALID_ARGUMENT,
    NO_SESSION = DRMAA_ERRNO_NO_ACTIVE_SESSION,
    NO_MEMORY = DRMAA_ERRNO_NO_MEMORY,
    ALREADY = DRMAA_ERRNO_ALREADY_ACTIVE_SESSION,
    NO_MORE = DRMAA_ERRNO_NO_MORE_ELEMENTS,
};

static const char *const errors[] = {
    "success", "internal error", "the grid cannot be asked", "not allowed", "invalid argument", "no active session", "no memory",
    "invalid contact string", "error of the default contact string", "no default contact string", "the session cannot begin",
    "a session is active already", "the session cannot end", "invalid format of an attribute", "invalid value of an attribute",
    "attributes that exclude each other", "try later", "refused by the grid", "no such job", "the job cannot be resumed now",
    "the job cannot be suspended now", "the job cannot be held now", "the job cannot be released now", "it did not end in time",
    "no resource usage is known", "no more elements",
};

/* drmaa_attr_names_t, drmaa_attr_values_t and drmaa_job_ids_t are never defined: each is a `struct list`. */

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

struct drmaa_job_template_s {
    struct list values[ATTRIBUTES]; /* empty: not set */
};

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

static void *copy_list(char **items, size_t count)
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

static int next(void *opaque, char *value, size_t size)
{
    struct list *list = opaque;
    if (!list || list->at >= list->count)
        return NO_MORE;
    copy_text(value, size, list->items[list->at++]);
    return SUCCESS;
}

static int number_of(void *opaque, int *count)
{
    struct list *list = opaque;
    if (!list || !count)
        return ARGUMENT;
    *count = (int)list->count;
    return SUCCESS;
}

static void release(void *list)
{
    if (list) {
        clear(list);
        free(list);
    }
}

/* ---- sessions ---- */

static struct list request_for(const char *verb)
{
    struct list request = {0};
    say(&request, "drmaa.ask");
    say(&request, verb);
    return request;
}

/* Ask, and free the request. `answer` is the caller's to clear, and on success has at least `count` items from VALUES on. */
static int ask(struct list *request, struct list *answer, size_t count, DIAGNOSIS)
{
    struct bridge *bridge = bridge_get(NULL, NULL);
    *answer = (struct list){0};
    enum outcome outcome = bridge ? bridge_call(bridge, bridge->greeting, request, answer) : BRIDGE_ENDED;
    bridge_release(bridge);
    clear(request);
    if (outcome == BRIDGE_ENDED || outcome == BRIDGE_INHERITED)
        return fail(NO_SESSION, NULL, diagnosis, diagnosis_size);
    if (outcome) {
        int code = outcome == OUT_OF_MEMORY ? NO_MEMORY : outcome == REQUEST_TOO_LARGE ? ARGUMENT : COMMUNICATION;
        return fail(code, outcomes[outcome], diagnosis, diagnosis_size);
    }
    int code = answer->count < VALUES ? INTERNAL : atoi(answer->items[CODE]);
    if (code < 0 || code > NO_MORE || (!code && answer->count < VALUES + count))
        code = INTERNAL;
    return code ? fail(code, answer->items[answer->count < VALUES ? ANSWER_MESSAGE : TEXT], diagnosis, diagnosis_size) : SUCCESS;
}

int drmaa_init(const char *contact, DIAGNOSIS)
{
    int is_new;
    struct bridge *bridge = bridge_get("new.drmaa", &is_new);
    if (!bridge)
        return fail(COMMUNICATION, outcomes[BRIDGE_ABSENT], diagnosis, diagnosis_size);
    bridge_release(bridge);
    if (!is_new)
        return fail(ALREADY, NULL, diagnosis, diagnosis_size);
    struct list request = request_for("init"), answer;
    say(&request, contact ? contact : "");
    int code = ask(&request, &answer, 0, diagnosis, diagnosis_size);
    clear(&answer);
    if (code)
        bridge_end();
    return code;
}

int drmaa_exit(DIAGNOSIS)
{
    return bridge_end() ? SUCCESS : fail(NO_SESSION, NULL, diagnosis, diagnosis_size);
}

const char *drmaa_strerror(int code)
{
    return code >= 0 && code <= NO_MORE ? errors[code] : "unknown error";
}

int drmaa_version(unsigned *major, unsigned *minor, DIAGNOSIS)
{
    if (!major || !minor)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    *major = 1, *minor = 0;
    return SUCCESS;
}

int drmaa_get_contact(char *text, size_t size, DIAGNOSIS)
{
    (void)diagnosis, (void)diagnosis_size;
    copy_text(text, size, "xos");
    return SUCCESS;
}

/* Programs choose by the first word how they write native specifications: ours are understood as Grid Engine's. */
int drmaa_get_DRM_system(char *text, size_t size, DIAGNOSIS)
{
    (void)diagnosis, (void)diagnosis_size;
    copy_text(text, size, "SGE (XtreemOS)");
    return SUCCESS;
}

int drmaa_get_DRMAA_implementation(char *text, size_t size, DIAGNOSIS)
{
    return drmaa_get_DRM_system(text, size, diagnosis, diagnosis_size);
}

/* ---- templates ---- */

static struct list *find(drmaa_job_template_t *jt, const char *name, int is_vector)
{
    for (size_t i = 0; jt && name && i < ATTRIBUTES; i++)
        if (attributes[i].is_vector == is_vector && !strcmp(attributes[i].name, name))
            return &jt->values[i];
    return NULL;
}

int drmaa_allocate_job_template(drmaa_job_template_t **jt, DIAGNOSIS)
{
    if (!jt)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    *jt = calloc(1, sizeof **jt);
    return *jt ? SUCCESS : fail(NO_MEMORY, NULL, diagnosis, diagnosis_size);
}

int drmaa_delete_job_template(drmaa_job_template_t *jt, DIAGNOSIS)
{
    if (!jt)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    for (size_t i = 0; i < ATTRIBUTES; i++)
        clear(&jt->values[i]);
    free(jt);
    return SUCCESS;
}

int drmaa_set_attribute(drmaa_job_template_t *jt, const char *name, const char *value, DIAGNOSIS)
{
    struct list *values = find(jt, name, 0);
    if (!values || !value)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    clear(values);
    return add(values, value, strlen(value)) ? fail(NO_MEMORY, NULL, diagnosis, diagnosis_size) : SUCCESS;
}

int drmaa_get_attribute(drmaa_job_template_t *jt, const char *name, char *value, size_t size, DIAGNOSIS)
{
    struct list *values = find(jt, name, 0);
    if (!values || !values->count)
        return fail(ARGUMENT, values ? "the attribute is not set" : NULL, diagnosis, diagnosis_size);
    copy_text(value, size, values->items[0]);
    return SUCCESS;
}

int drmaa_set_vector_attribute(drmaa_job_template_t *jt, const char *name, const char *value[], DIAGNOSIS)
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

int drmaa_get_vector_attribute(drmaa_job_template_t *jt, const char *name, drmaa_attr_values_t **value, DIAGNOSIS)
{
    struct list *values = find(jt, name, 1);
    if (!values || !value)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    *value = copy_list(values->items, values->count);
    return *value ? SUCCESS : fail(NO_MEMORY, NULL, diagnosis, diagnosis_size);
}

static int names(drmaa_attr_names_t **found, int is_vector, DIAGNOSIS)
{
    char *chosen[ATTRIBUTES];
    size_t count = 0;
    if (!found)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    for (size_t i = 0; i < ATTRIBUTES; i++)
        if (attributes[i].is_vector == is_vector)
            chosen[count++] = (char *)attributes[i].name;
    *found = copy_list(chosen, count);
    return *found ? SUCCESS : fail(NO_MEMORY, NULL, diagnosis, diagnosis_size);
}

int drmaa_get_attribute_names(drmaa_attr_names_t **found, DIAGNOSIS) { return names(found, 0, diagnosis, diagnosis_size); }
int drmaa_get_vector_attribute_names(drmaa_attr_names_t **found, DIAGNOSIS) { return names(found, 1, diagnosis, diagnosis_size); }

int drmaa_get_next_attr_name(drmaa_attr_names_t *list, char *value, size_t size) { return next(list, value, size); }
int drmaa_get_next_attr_value(drmaa_attr_values_t *list, char *value, size_t size) { return next(list, value, size); }
int drmaa_get_next_job_id(drmaa_job_ids_t *list, char *value, size_t size) { return next(list, value, size); }
int drmaa_get_num_attr_names(drmaa_attr_names_t *list, int *count) { return number_of(list, count); }
int drmaa_get_num_attr_values(drmaa_attr_values_t *list, int *count) { return number_of(list, count); }
int drmaa_get_num_job_ids(drmaa_job_ids_t *list, int *count) { return number_of(list, count); }
void drmaa_release_attr_names(drmaa_attr_names_t *list) { release(list); }
void drmaa_release_attr_values(drmaa_attr_values_t *list) { release(list); }
void drmaa_release_job_ids(drmaa_job_ids_t *list) { release(list); }

/* ---- jobs ---- */

/* Tell of a template: its attributes one after the other, each as its name, how many values it has, and these. */
static int run(const drmaa_job_template_t *jt, const char *tasks, struct list *answer, DIAGNOSIS)
{
    if (!jt)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    struct list request = request_for("run");
    say(&request, tasks);
    for (size_t i = 0; i < ATTRIBUTES; i++) {
        if (!jt->values[i].count)
            continue;
        say(&request, attributes[i].name);
        say_number(&request, (long)jt->values[i].count);
        for (size_t k = 0; k < jt->values[i].count; k++)
            say(&request, jt->values[i].items[k]);
    }
    return ask(&request, answer, 1, diagnosis, diagnosis_size);
}

int drmaa_run_job(char *job, size_t size, const drmaa_job_template_t *jt, DIAGNOSIS)
{
    struct list answer = {0};
    int code = run(jt, "", &answer, diagnosis, diagnosis_size);
    if (!code)
        copy_text(job, size, answer.items[VALUES]);
    clear(&answer);
    return code;
}

int drmaa_run_bulk_jobs(drmaa_job_ids_t **jobs, const drmaa_job_template_t *jt, int start, int end, int step, DIAGNOSIS)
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
    if (!code && !(*jobs = copy_list(answer.items + VALUES, answer.count - VALUES)))
        code = fail(NO_MEMORY, NULL, diagnosis, diagnosis_size);
    clear(&answer);
    return code;
}

int drmaa_control(const char *job, int action, DIAGNOSIS)
{
    if (!job || action < DRMAA_CONTROL_SUSPEND || action > DRMAA_CONTROL_TERMINATE)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    struct list request = request_for("control"), answer;
    say(&request, job);
    say_number(&request, action);
    int code = ask(&request, &answer, 0, diagnosis, diagnosis_size);
    clear(&answer);
    return code;
}

int drmaa_job_ps(const char *job, int *state, DIAGNOSIS)
{
    if (!job || !state)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    struct list request = request_for("ps"), answer;
    say(&request, job);
    int code = ask(&request, &answer, 1, diagnosis, diagnosis_size);
    if (!code)
        *state = atoi(answer.items[VALUES]);
    clear(&answer);
    return code;
}

static int64_t milliseconds(long timeout)
{
    return timeout < 0 || timeout > INT32_MAX ? -1 : (int64_t)timeout * 1000;
}

int drmaa_synchronize(const char *jobs[], signed long timeout, int dispose, DIAGNOSIS)
{
    if (!jobs)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    struct list request = request_for("synchronize"), answer;
    say_number(&request, milliseconds(timeout));
    say_number(&request, dispose);
    for (size_t i = 0; jobs[i]; i++)
        say(&request, jobs[i]);
    int code = ask(&request, &answer, 0, diagnosis, diagnosis_size);
    clear(&answer);
    return code;
}

int drmaa_wait(const char *job, char *found, size_t size, int *stat, signed long timeout, drmaa_attr_values_t **usage, DIAGNOSIS)
{
    if (!job)
        return fail(ARGUMENT, NULL, diagnosis, diagnosis_size);
    struct list request = request_for("wait"), answer;
    say_number(&request, milliseconds(timeout));
    say(&request, job);
    int code = ask(&request, &answer, 2, diagnosis, diagnosis_size);
    if (!code) {
        copy_text(found, size, answer.items[VALUES]);
        if (stat)
            *stat = atoi(answer.items[VALUES + 1]);
        if (usage && !(*usage = copy_list(answer.items + VALUES + 2, answer.count - VALUES - 2)))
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

int drmaa_wifexited(int *out, int stat, DIAGNOSIS) { return tell(out, !!(stat & EXITED), diagnosis, diagnosis_size); }
int drmaa_wexitstatus(int *out, int stat, DIAGNOSIS) { return tell(out, stat & 0xff, diagnosis, diagnosis_size); }
int drmaa_wifsignaled(int *out, int stat, DIAGNOSIS) { return tell(out, !!(stat & SIGNALLED), diagnosis, diagnosis_size); }
int drmaa_wcoredump(int *out, int stat, DIAGNOSIS) { return tell(out, !!(stat & CORE), diagnosis, diagnosis_size); }
int drmaa_wifaborted(int *out, int stat, DIAGNOSIS) { return tell(out, !!(stat & ABORTED), diagnosis, diagnosis_size); }

static const char *const signals[] = { /* Linux's, by number; the C library has their names only since 2.32 */
    "", "SIGHUP", "SIGINT", "SIGQUIT", "SIGILL", "SIGTRAP", "SIGABRT", "SIGBUS", "SIGFPE", "SIGKILL", "SIGUSR1", "SIGSEGV", "SIGUSR2", "SIGPIPE",
    "SIGALRM", "SIGTERM", "SIGSTKFLT", "SIGCHLD", "SIGCONT", "SIGSTOP", "SIGTSTP", "SIGTTIN", "SIGTTOU", "SIGURG", "SIGXCPU", "SIGXFSZ", "SIGVTALRM",
    "SIGPROF", "SIGWINCH", "SIGIO", "SIGPWR", "SIGSYS",
};

int drmaa_wtermsig(char *signal, size_t size, int stat, DIAGNOSIS)
{
    (void)diagnosis, (void)diagnosis_size;
    unsigned number = stat & SIGNALLED ? (unsigned)stat >> SIGNAL_SHIFT : 0;
    copy_text(signal, size, number < sizeof signals / sizeof *signals ? signals[number] : "SIGRT");
    return SUCCESS;
}
