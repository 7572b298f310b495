/* libxossaga.so: SAGA for programs in C. Each function is one method of the bridge (bridge.h), and all that it means is decided in Python.
 *
 * `call` takes a signature, in which one letter stands for each argument, and the letter behind `>` for the result:
 *
 *     t  a string    T  a string or NULL    l  a list of strings    b  bytes and their size_t
 *     o  an object   O  an object or NULL   L  a list of objects    i  int    n  int64_t    y  bool    d  seconds
 *
 * A signature that begins with `&` makes a task of the call.
 */
#define _GNU_SOURCE
#pragma GCC visibility push(default)
#include "include/xtreemos/saga.h"
#pragma GCC visibility pop

#include <stdarg.h>

#include "bridge.h"

#define COUNT(array) (sizeof(array) / sizeof *(array))
enum { PIECE_BYTES_MAX = 16 << 20, MESSAGE_BYTES_MAX = 2048 };

struct saga_object {
    struct bridge *bridge;
    char handle[NUMBER_BYTES];
};

struct bytes {
    char *data;
    size_t size;
};

static const char *const errors[] = {
    "Success", "NotImplemented", "IncorrectURL", "BadParameter", "AlreadyExists", "DoesNotExist", "IncorrectState", "PermissionDenied",
    "AuthorizationFailed", "AuthenticationFailed", "Timeout", "NoSuccess",
};
static const char *const states[] = {"Unknown", "New", "Running", "Done", "Canceled", "Failed", "Suspended"};
static __thread char message[MESSAGE_BYTES_MAX];

/* ---- errors ---- */

const char *saga_error_name(saga_error error) { return errors[(size_t)error < COUNT(errors) ? error : SAGA_NO_SUCCESS]; }
const char *saga_state_name(saga_state state) { return states[(size_t)state < COUNT(states) ? state : SAGA_UNKNOWN]; }
const char *saga_error_message(void) { return message; }

static saga_error fail(saga_error error, const char *text)
{
    snprintf(message, sizeof message, "%s", text);
    return error;
}

static saga_error fail_by(enum outcome outcome)
{
    int is_void = outcome == BRIDGE_ENDED || outcome == BRIDGE_INHERITED;
    return fail(is_void ? SAGA_INCORRECT_STATE : outcome == REQUEST_TOO_LARGE ? SAGA_BAD_PARAMETER : SAGA_NO_SUCCESS, outcomes[outcome]);
}

static saga_error refuse_null(void)
{
    return fail(SAGA_BAD_PARAMETER, "an argument is NULL");
}

static saga_error error_in(const struct list *answer)
{
    if (!answer->sizes[ANSWER_ERROR])
        return SAGA_OK;
    saga_error error = SAGA_NOT_IMPLEMENTED;
    while (error < SAGA_NO_SUCCESS && strcmp(errors[error], answer->items[ANSWER_ERROR]))
        error++;
    return fail(error, answer->items[ANSWER_MESSAGE]);
}

/* ---- arguments ---- */

static void say_seconds(struct list *request, double seconds)
{
    char text[2 * NUMBER_BYTES];
    if (seconds != seconds)
        snprintf(text, sizeof text, "nan");
    else /* without a decimal point, which the program's locale may make a comma */
        snprintf(text, sizeof text, "%.0fe-6", seconds < 0 ? -1e6 : seconds > 1e12 ? 1e18 : seconds * 1e6);
    say(request, text);
}

static saga_error say_object(struct list *request, const struct bridge *bridge, const saga_object *object)
{
    if (object && object->bridge != bridge)
        return fail_by(object->bridge->owner == getpid() ? BRIDGE_ENDED : BRIDGE_INHERITED);
    say(request, object ? object->handle : "");
    return SAGA_OK;
}

static saga_error say_argument(struct list *request, const struct bridge *bridge, char letter, va_list *arguments)
{
    switch (letter) {
    case 't':
    case 'T': {
        const char *text = va_arg(*arguments, const char *);
        say(request, text ? text : "");
        return text || letter == 'T' ? SAGA_OK : refuse_null();
    }
    case 'l': {
        const char *const *texts = va_arg(*arguments, const char *const *);
        for (size_t i = 0; texts && texts[i]; i++)
            say(request, texts[i]);
        return texts ? SAGA_OK : refuse_null();
    }
    case 'b': {
        const void *data = va_arg(*arguments, const void *);
        size_t size = va_arg(*arguments, size_t);
        if (!data && size)
            return refuse_null();
        if (size > REQUEST_BYTES_MAX)
            return fail_by(REQUEST_TOO_LARGE);
        add(request, data, size);
        return SAGA_OK;
    }
    case 'o':
    case 'O': {
        const saga_object *object = va_arg(*arguments, saga_object *);
        return object || letter == 'O' ? say_object(request, bridge, object) : refuse_null();
    }
    case 'd': say_seconds(request, va_arg(*arguments, double)); break;
    case 'n': say_number(request, va_arg(*arguments, int64_t)); break;
    default: say_number(request, va_arg(*arguments, int));
    }
    return SAGA_OK;
}

/* ---- results ---- */

static saga_object *object_of(struct bridge *bridge, const char *handle)
{
    saga_object *object = malloc(sizeof *object);
    if (object) {
        object->bridge = bridge_keep(bridge);
        snprintf(object->handle, sizeof object->handle, "%s", handle);
    }
    return object;
}

static saga_object **objects_of(struct bridge *bridge, char **handles, size_t count)
{
    saga_object **objects = calloc(count + 1, sizeof *objects);
    for (size_t i = 0; objects && i < count; i++)
        if (!(objects[i] = object_of(bridge, handles[i]))) {
            saga_free_all(objects);
            return NULL;
        }
    return objects;
}

/* One block: the pointers, a NULL, and the strings. */
static char **strings_of(char **texts, size_t count)
{
    size_t bytes = (count + 1) * sizeof *texts;
    for (size_t i = 0; i < count; i++)
        bytes += strlen(texts[i]) + 1;
    char **strings = malloc(bytes);
    if (!strings)
        return NULL;
    char *at = (char *)(strings + count + 1);
    for (size_t i = 0; i < count; i++)
        at = stpcpy(strings[i] = at, texts[i]) + 1;
    strings[count] = NULL;
    return strings;
}

static void reset(char letter, void *result)
{
    switch (letter) {
    case 'y': *(bool *)result = false; break;
    case 'n': *(int64_t *)result = 0; break;
    case 'b': *(struct bytes *)result = (struct bytes){0}; break;
    case 't': *(char **)result = NULL; break;
    case 'l': *(char ***)result = NULL; break;
    case 'o': *(saga_object **)result = NULL; break;
    case 'L': *(saga_object ***)result = NULL; break;
    }
}

static saga_error store(struct bridge *bridge, char letter, struct list *answer, void *result)
{
    if (answer->count == ANSWER_VALUES && letter != 'l' && letter != 'L' && add(answer, "", 0)) /* a task without a result */
        return fail_by(OUT_OF_MEMORY);
    char **values = answer->items + ANSWER_VALUES;
    size_t count = answer->count - ANSWER_VALUES;
    const void *made = result;
    switch (letter) {
    case 'y': *(bool *)result = values[0][0] == '1'; break;
    case 'n': *(int64_t *)result = strtoll(values[0], NULL, 10); break;
    case 'b':
        *(struct bytes *)result = (struct bytes){values[0], answer->sizes[ANSWER_VALUES]};
        values[0] = NULL;
        break;
    case 't': made = *(char **)result = strdup(values[0]); break;
    case 'l': made = *(char ***)result = strings_of(values, count); break;
    case 'o': made = *(saga_object **)result = object_of(bridge, values[0]); break;
    case 'L': made = *(saga_object ***)result = objects_of(bridge, values, count); break;
    }
    return made ? SAGA_OK : fail_by(OUT_OF_MEMORY);
}

/* ---- calls ---- */

/* Without a bridge, this only resets the result, and the caller says what is wrong. */
static saga_error perform(struct bridge *bridge, const char *handle, const char *method, const char *letter, va_list *arguments)
{
    saga_error error = bridge ? SAGA_OK : SAGA_NO_SUCCESS;
    struct list request = {0}, answer = {0};
    if (*letter == '&') {
        say(&request, "bridge.task");
        letter++;
    }
    say(&request, method);
    for (; *letter && *letter != '>'; letter++) {
        saga_error wrong = say_argument(&request, bridge, *letter, arguments);
        error = wrong ? wrong : error;
    }
    void *result = *letter ? va_arg(*arguments, void *) : NULL;
    if (result)
        reset(letter[1], result);
    else if (*letter)
        error = refuse_null();
    if (!error) {
        enum outcome outcome = bridge_call(bridge, handle, &request, &answer);
        error = outcome ? fail_by(outcome) : error_in(&answer);
    }
    if (!error && result)
        error = store(bridge, letter[1], &answer, result);
    clear(&request);
    clear(&answer);
    return error;
}

static saga_error call(saga_object *object, const char *method, const char *signature, ...)
{
    va_list arguments;
    va_start(arguments, signature);
    saga_error error = perform(object ? object->bridge : NULL, object ? object->handle : "", method, signature, &arguments);
    va_end(arguments);
    return object ? error : refuse_null();
}

static saga_error create(const char *method, const char *signature, ...)
{
    struct bridge *bridge = bridge_get("bridge.hello", NULL);
    va_list arguments;
    va_start(arguments, signature);
    saga_error error = perform(bridge, "", method, signature, &arguments);
    va_end(arguments);
    if (!bridge)
        return fail_by(BRIDGE_ABSENT);
    bridge_release(bridge);
    return error;
}

static int64_t piece(size_t size)
{
    return size < PIECE_BYTES_MAX ? (int64_t)size : PIECE_BYTES_MAX;
}

static saga_error read_some(saga_object *object, const char *method, void *buffer, size_t size, size_t *count)
{
    struct bytes found = {0};
    if (count)
        *count = 0;
    if (!count || (!buffer && size))
        return refuse_null();
    saga_error error = call(object, method, "n>b", piece(size), &found);
    *count = found.size < size ? found.size : size;
    if (*count)
        memcpy(buffer, found.data, *count);
    free(found.data);
    return error;
}

static saga_error write_all(saga_object *object, const char *method, const char *data, size_t size)
{
    for (;;) {
        size_t some = (size_t)piece(size);
        saga_error error = call(object, method, "b", data, some);
        if (error || some == size)
            return error;
        data += some, size -= some;
    }
}

/* ---- objects ---- */

void saga_free(saga_object *object)
{
    if (!object)
        return;
    struct list request = {0}, answer;
    say(&request, "object.free");
    bridge_call(object->bridge, object->handle, &request, &answer); /* a bridge that is gone holds nothing, and the last message stays */
    clear(&request);
    clear(&answer);
    bridge_release(object->bridge);
    free(object);
}

void saga_free_all(saga_object **objects)
{
    for (size_t i = 0; objects && objects[i]; i++)
        saga_free(objects[i]);
    free(objects);
}

bool saga_is_same(const saga_object *one, const saga_object *other)
{
    return one && other && one->bridge == other->bridge && !strcmp(one->handle, other->handle);
}

void saga_shutdown(void)
{
    bridge_end();
}

/* ---- methods whose results need some work ---- */

saga_error saga_task_wait(saga_task *task, double timeout, bool *has_ended)
{
    bool unwanted;
    return call(task, "task.wait", "d>y", timeout, has_ended ? has_ended : &unwanted);
}

saga_error saga_task_get_state(saga_task *task, saga_state *state)
{
    char *name;
    if (!state)
        return refuse_null();
    saga_error error = call(task, "task.get_state", ">t", &name);
    *state = error ? SAGA_UNKNOWN : SAGA_SUSPENDED;
    while (*state && strcmp(states[*state], name))
        --*state;
    free(name);
    return error;
}

saga_error saga_task_get_result(saga_task *task, char **result, size_t *size)
{
    struct bytes found = {0};
    saga_error error = call(task, "task.get_result", ">b", result ? &found : NULL);
    if (result)
        *result = found.data;
    if (size)
        *size = found.size;
    return error;
}

saga_error saga_job_get_exit_code(saga_job *job, int *code)
{
    char *text;
    if (!code)
        return refuse_null();
    saga_error error = call(job, "job.get_exit_code", ">t", &text);
    *code = !error && *text ? atoi(text) : -1;
    free(text);
    return error;
}

saga_error saga_file_seek(saga_file *file, int64_t offset, saga_seek_mode whence, int64_t *position)
{
    int64_t unwanted;
    return call(file, "file.seek", "ni>n", offset, (int)whence, position ? position : &unwanted);
}

/* ---- all other methods ---- */

saga_error saga_object_get_type(saga_object *object, char **type) { return call(object, "object.get_type", ">t", type); }

saga_error saga_set_attribute(saga_object *object, const char *name, const char *value)
{
    return call(object, "attributes.set_attribute", "tt", name, value);
}
saga_error saga_get_attribute(saga_object *object, const char *name, char **value)
{
    return call(object, "attributes.get_attribute", "t>t", name, value);
}
saga_error saga_set_vector_attribute(saga_object *object, const char *name, const char *const *values)
{
    return call(object, "attributes.set_vector_attribute", "tl", name, values);
}
saga_error saga_get_vector_attribute(saga_object *object, const char *name, char ***values)
{
    return call(object, "attributes.get_vector_attribute", "t>l", name, values);
}
saga_error saga_remove_attribute(saga_object *object, const char *name) { return call(object, "attributes.remove_attribute", "t", name); }
saga_error saga_list_attributes(saga_object *object, char ***names) { return call(object, "attributes.list_attributes", ">l", names); }
saga_error saga_find_attributes(saga_object *object, const char *const *patterns, char ***names)
{
    return call(object, "attributes.find_attributes", "l>l", patterns, names);
}
saga_error saga_attribute_exists(saga_object *object, const char *name, bool *exists)
{
    return call(object, "attributes.attribute_exists", "t>y", name, exists);
}
saga_error saga_attribute_is_vector(saga_object *object, const char *name, bool *is_vector)
{
    return call(object, "attributes.attribute_is_vector", "t>y", name, is_vector);
}
saga_error saga_attribute_is_readonly(saga_object *object, const char *name, bool *is_readonly)
{
    return call(object, "attributes.attribute_is_readonly", "t>y", name, is_readonly);
}

saga_error saga_session_create(bool is_default, saga_session **session) { return create("new.session", "i>o", is_default, session); }
saga_error saga_session_add_context(saga_session *session, saga_context *context) { return call(session, "session.add_context", "o", context); }
saga_error saga_session_remove_context(saga_session *session, saga_context *context) { return call(session, "session.remove_context", "o", context); }
saga_error saga_session_list_contexts(saga_session *session, saga_context ***contexts)
{
    return call(session, "session.list_contexts", ">L", contexts);
}
saga_error saga_session_close(saga_session *session) { return call(session, "session.close", ""); }

saga_error saga_context_create(const char *type, saga_context **context) { return create("new.context", "T>o", type, context); }
saga_error saga_context_set_defaults(saga_context *context) { return call(context, "context.set_defaults", ""); }

saga_error saga_task_run(saga_task *task) { return call(task, "task.run", ""); }
saga_error saga_task_cancel(saga_task *task, double timeout) { return call(task, "task.cancel", "d", timeout); }
saga_error saga_task_rethrow(saga_task *task) { return call(task, "task.rethrow", ""); }

saga_error saga_task_container_create(saga_task_container **container) { return create("new.container", ">o", container); }
saga_error saga_task_container_add(saga_task_container *container, saga_task *task) { return call(container, "container.add", "o", task); }
saga_error saga_task_container_remove(saga_task_container *container, saga_task *task) { return call(container, "container.remove", "o", task); }
saga_error saga_task_container_run(saga_task_container *container) { return call(container, "container.run", ""); }
saga_error saga_task_container_wait(saga_task_container *container, saga_wait_mode mode, double timeout, saga_task **ended)
{
    return call(container, "container.wait", "id>o", (int)mode, timeout, ended);
}
saga_error saga_task_container_cancel(saga_task_container *container, double timeout) { return call(container, "container.cancel", "d", timeout); }
saga_error saga_task_container_size(saga_task_container *container, int64_t *size) { return call(container, "container.size", ">n", size); }
saga_error saga_task_container_get_tasks(saga_task_container *container, saga_task ***tasks)
{
    return call(container, "container.get_tasks", ">L", tasks);
}

saga_error saga_job_description_create(saga_job_description **description) { return create("new.description", ">o", description); }
saga_error saga_job_description_clone(saga_job_description *description, saga_job_description **copy)
{
    return call(description, "description.clone", ">o", copy);
}

saga_error saga_job_service_create(saga_session *session, const char *url, saga_job_service **service)
{
    return create("new.service", "OT>o", session, url, service);
}
saga_error saga_job_service_create_job(saga_job_service *service, saga_job_description *description, saga_job **job)
{
    return call(service, "service.create_job", "o>o", description, job);
}
saga_error saga_job_service_run_job(saga_job_service *service, const char *command, const char *host, saga_job **job)
{
    return call(service, "service.run_job", "tT>o", command, host, job);
}
saga_error saga_job_service_list(saga_job_service *service, char ***ids) { return call(service, "service.list", ">l", ids); }
saga_error saga_job_service_get_job(saga_job_service *service, const char *id, saga_job **job)
{
    return call(service, "service.get_job", "t>o", id, job);
}
saga_error saga_job_service_get_self(saga_job_service *service, saga_job **job) { return call(service, "service.get_self", ">o", job); }
saga_error saga_job_service_get_url(saga_job_service *service, char **url) { return call(service, "service.get_url", ">t", url); }

saga_error saga_job_get_id(saga_job *job, char **id) { return call(job, "job.get_id", ">t", id); }
saga_error saga_job_get_description(saga_job *job, saga_job_description **copy) { return call(job, "job.get_description", ">o", copy); }
saga_error saga_job_get_state_detail(saga_job *job, char **detail) { return call(job, "job.get_state_detail", ">t", detail); }
saga_error saga_job_suspend(saga_job *job) { return call(job, "job.suspend", ""); }
saga_error saga_job_resume(saga_job *job) { return call(job, "job.resume", ""); }
saga_error saga_job_signal(saga_job *job, int number) { return call(job, "job.signal", "i", number); }
saga_error saga_job_checkpoint(saga_job *job, char **checkpoint) { return call(job, "job.checkpoint", ">t", checkpoint); }
saga_error saga_job_checkpoint_task(saga_job *job, saga_task **task) { return call(job, "job.checkpoint", "&>o", task); }

saga_error saga_job_service_restart(saga_job_service *service, const char *checkpoint, saga_job **job)
{
    return call(service, "service.restart", "t>o", checkpoint, job);
}

saga_error saga_job_migrate(saga_job *job, saga_job_description *description) { return call(job, "job.migrate", "O", description); }
saga_error saga_job_migrate_task(saga_job *job, saga_job_description *description, saga_task **task)
{
    return call(job, "job.migrate", "&O>o", description, task);
}
saga_error saga_job_get_stdin(saga_job *job, saga_pipe **pipe) { return call(job, "job.get_stdin", ">o", pipe); }
saga_error saga_job_get_stdout(saga_job *job, saga_pipe **pipe) { return call(job, "job.get_stdout", ">o", pipe); }
saga_error saga_job_get_stderr(saga_job *job, saga_pipe **pipe) { return call(job, "job.get_stderr", ">o", pipe); }

saga_error saga_pipe_read(saga_pipe *pipe, void *buffer, size_t size, size_t *count) { return read_some(pipe, "pipe.read", buffer, size, count); }
saga_error saga_pipe_write(saga_pipe *pipe, const void *data, size_t size) { return write_all(pipe, "pipe.write", data, size); }
saga_error saga_pipe_close(saga_pipe *pipe) { return call(pipe, "pipe.close", ""); }

saga_error saga_entry_get_url(saga_entry *entry, char **url) { return call(entry, "entry.get_url", ">t", url); }
saga_error saga_entry_get_cwd(saga_entry *entry, char **url) { return call(entry, "entry.get_cwd", ">t", url); }
saga_error saga_entry_get_name(saga_entry *entry, char **name) { return call(entry, "entry.get_name", ">t", name); }
saga_error saga_entry_is_dir(saga_entry *entry, bool *is_dir) { return call(entry, "entry.is_dir", "t>y", "", is_dir); }
saga_error saga_entry_is_entry(saga_entry *entry, bool *is_entry) { return call(entry, "entry.is_entry", "t>y", "", is_entry); }
saga_error saga_entry_is_link(saga_entry *entry, bool *is_link) { return call(entry, "entry.is_link", "t>y", "", is_link); }
saga_error saga_entry_read_link(saga_entry *entry, char **target) { return call(entry, "entry.read_link", "t>t", "", target); }
saga_error saga_entry_copy(saga_entry *entry, const char *target, int flags) { return call(entry, "entry.copy", "tti", "", target, flags); }
saga_error saga_entry_copy_task(saga_entry *entry, const char *target, int flags, saga_task **task)
{
    return call(entry, "entry.copy", "&tti>o", "", target, flags, task);
}
saga_error saga_entry_link(saga_entry *entry, const char *target, int flags) { return call(entry, "entry.link", "tti", "", target, flags); }
saga_error saga_entry_move(saga_entry *entry, const char *target, int flags) { return call(entry, "entry.move", "tti", "", target, flags); }
saga_error saga_entry_move_task(saga_entry *entry, const char *target, int flags, saga_task **task)
{
    return call(entry, "entry.move", "&tti>o", "", target, flags, task);
}
saga_error saga_entry_remove(saga_entry *entry, int flags) { return call(entry, "entry.remove", "ti", "", flags); }
saga_error saga_entry_remove_task(saga_entry *entry, int flags, saga_task **task) { return call(entry, "entry.remove", "&ti>o", "", flags, task); }
saga_error saga_entry_get_owner(saga_entry *entry, char **owner) { return call(entry, "entry.get_owner", ">t", owner); }
saga_error saga_entry_get_group(saga_entry *entry, char **group) { return call(entry, "entry.get_group", ">t", group); }
saga_error saga_entry_permissions_allow(saga_entry *entry, const char *who, int permissions, int flags)
{
    return call(entry, "entry.permissions_allow", "ttii", "", who, permissions, flags);
}
saga_error saga_entry_permissions_deny(saga_entry *entry, const char *who, int permissions, int flags)
{
    return call(entry, "entry.permissions_deny", "ttii", "", who, permissions, flags);
}
saga_error saga_entry_permissions_check(saga_entry *entry, const char *who, int permissions, bool *is_allowed)
{
    return call(entry, "entry.permissions_check", "ti>y", who, permissions, is_allowed);
}
saga_error saga_entry_close(saga_entry *entry) { return call(entry, "entry.close", ""); }

saga_error saga_directory_create(saga_session *session, const char *url, int flags, saga_directory **directory)
{
    return create("new.directory", "Oti>o", session, url, flags, directory);
}
saga_error saga_directory_change_dir(saga_directory *directory, const char *name) { return call(directory, "directory.change_dir", "t", name); }
saga_error saga_directory_list(saga_directory *directory, const char *pattern, int flags, char ***names)
{
    return call(directory, "directory.list", "Ti>l", pattern, flags, names);
}
saga_error saga_directory_find(saga_directory *directory, const char *pattern, int flags, char ***names)
{
    return call(directory, "directory.find", "ti>l", pattern, flags, names);
}
saga_error saga_directory_exists(saga_directory *directory, const char *name, bool *exists)
{
    return call(directory, "directory.exists", "t>y", name, exists);
}
saga_error saga_directory_is_dir(saga_directory *directory, const char *name, bool *is_dir)
{
    return call(directory, "entry.is_dir", "t>y", name, is_dir);
}
saga_error saga_directory_is_file(saga_directory *directory, const char *name, bool *is_file)
{
    return call(directory, "directory.is_file", "t>y", name, is_file);
}
saga_error saga_directory_is_link(saga_directory *directory, const char *name, bool *is_link)
{
    return call(directory, "entry.is_link", "t>y", name, is_link);
}
saga_error saga_directory_read_link(saga_directory *directory, const char *name, char **target)
{
    return call(directory, "entry.read_link", "t>t", name, target);
}
saga_error saga_directory_get_num_entries(saga_directory *directory, int64_t *count)
{
    return call(directory, "directory.get_num_entries", ">n", count);
}
saga_error saga_directory_get_entry(saga_directory *directory, int64_t number, char **name)
{
    return call(directory, "directory.get_entry", "n>t", number, name);
}
saga_error saga_directory_get_size(saga_directory *directory, const char *name, int64_t *size)
{
    return call(directory, "directory.get_size", "t>n", name, size);
}
saga_error saga_directory_copy(saga_directory *directory, const char *source, const char *target, int flags)
{
    return call(directory, "entry.copy", "tti", source, target, flags);
}
saga_error saga_directory_copy_task(saga_directory *directory, const char *source, const char *target, int flags, saga_task **task)
{
    return call(directory, "entry.copy", "&tti>o", source, target, flags, task);
}
saga_error saga_directory_link(saga_directory *directory, const char *source, const char *target, int flags)
{
    return call(directory, "entry.link", "tti", source, target, flags);
}
saga_error saga_directory_move(saga_directory *directory, const char *source, const char *target, int flags)
{
    return call(directory, "entry.move", "tti", source, target, flags);
}
saga_error saga_directory_move_task(saga_directory *directory, const char *source, const char *target, int flags, saga_task **task)
{
    return call(directory, "entry.move", "&tti>o", source, target, flags, task);
}
saga_error saga_directory_remove(saga_directory *directory, const char *name, int flags)
{
    return call(directory, "entry.remove", "ti", name, flags);
}
saga_error saga_directory_remove_task(saga_directory *directory, const char *name, int flags, saga_task **task)
{
    return call(directory, "entry.remove", "&ti>o", name, flags, task);
}
saga_error saga_directory_make_dir(saga_directory *directory, const char *name, int flags)
{
    return call(directory, "directory.make_dir", "ti", name, flags);
}
saga_error saga_directory_open(saga_directory *directory, const char *name, int flags, saga_file **file)
{
    return call(directory, "directory.open", "ti>o", name, flags, file);
}
saga_error saga_directory_open_dir(saga_directory *directory, const char *name, int flags, saga_directory **inner)
{
    return call(directory, "directory.open_dir", "ti>o", name, flags, inner);
}

saga_error saga_file_create(saga_session *session, const char *url, int flags, saga_file **file)
{
    return create("new.file", "Oti>o", session, url, flags, file);
}
saga_error saga_file_get_size(saga_file *file, int64_t *size) { return call(file, "file.get_size", ">n", size); }
saga_error saga_file_read(saga_file *file, void *buffer, size_t size, size_t *count) { return read_some(file, "file.read", buffer, size, count); }
saga_error saga_file_read_task(saga_file *file, size_t size, saga_task **task) { return call(file, "file.read", "&n>o", piece(size), task); }
saga_error saga_file_write(saga_file *file, const void *data, size_t size) { return write_all(file, "file.write", data, size); }
saga_error saga_file_write_task(saga_file *file, const void *data, size_t size, saga_task **task)
{
    return call(file, "file.write", "&b>o", data, size, task);
}
