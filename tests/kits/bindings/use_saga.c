/* Uses libxossaga as programs do. The last scenarios need a grid. */
#include "check.h"

#include <xtreemos/saga.h>

#define LAST_ERROR saga_error_message()
#define OK(call) CHECK((call) == SAGA_OK)
#define TEXT(call, wanted) (OK(call), CHECK(!strcmp(text, wanted)), free(text))
#define LISTS(call, first) (OK(call), CHECK(!strcmp(texts[0], first)), free(texts))
#define SAYS(call, wanted) (yes = !(wanted), OK(call), CHECK(yes == (wanted)))
enum { THREADS = 8, NEW_FILE = SAGA_CREATE | SAGA_READ_WRITE };

static __thread char *text, **texts;
static __thread bool yes;
static __thread int64_t number;
static __thread size_t size;

static saga_file *open_file(const char *name, int flags)
{
    saga_file *file;
    OK(saga_file_create(NULL, name, flags, &file));
    return file;
}

static void finish(saga_task *task, const char *result)
{
    OK(saga_task_run(task));
    TEXT(saga_task_get_result(task, &text, NULL), result);
    saga_free(task);
}

static void large_file(void)
{
    size_t total = (33 << 20) + 1; /* more than one request holds */
    char *data = calloc(1, total), *copy = malloc(total);
    for (size_t i = 0; i < total; i += 4093)
        data[i] = (char)(i / 4093);
    saga_file *file = open_file("large", NEW_FILE);
    saga_task *task;
    OK(saga_file_write(file, data, total));
    CHECK(saga_file_write_task(file, data, 32 << 20, &task) == SAGA_BAD_PARAMETER && !task);
    OK(saga_file_seek(file, -(int64_t)total, SAGA_END, &number));
    CHECK(number == 0);
    for (size_t at = 0; at < total; at += size)
        CHECK(!saga_file_read(file, copy + at, total - at, &size) && size);
    CHECK(!memcmp(data, copy, total) && !saga_file_read(file, copy, 1, &size) && !size);
    CHECK(!saga_file_get_size(file, &number) && number == (int64_t)total);
    OK(saga_entry_remove(file, 0));
    OK(saga_entry_close(file));
    CHECK(saga_file_read(file, copy, 1, &size) == SAGA_INCORRECT_STATE);
    saga_free(file), free(data), free(copy);
}

static void names(void)
{
    saga_directory *top, *inner;
    saga_file *file;
    OK(saga_directory_create(NULL, "top", SAGA_CREATE, &top));
    OK(saga_directory_make_dir(top, "inner", 0));
    OK(saga_directory_open_dir(top, "inner", 0, &inner));
    OK(saga_directory_open(inner, "a\xff", NEW_FILE, &file));
    OK(saga_file_write(file, "abc", 3));
    TEXT(saga_entry_get_name(file, &text), "a\xff");
    TEXT(saga_object_get_type(file, &text), "file");
    OK(saga_entry_copy(file, "b", 0));
    CHECK(saga_entry_copy(file, "b", 0) == SAGA_ALREADY_EXISTS);
    OK(saga_entry_move(file, "c", 0));
    OK(saga_entry_link(file, "d", 0));
    OK(saga_directory_copy(inner, "b", "e", 0));
    OK(saga_directory_move(inner, "e", "f", 0));
    OK(saga_directory_link(inner, "f", "g", 0));
    OK(saga_directory_remove(inner, "b", 0));
    TEXT(saga_directory_read_link(inner, "d", &text), "c");
    TEXT(saga_directory_get_entry(inner, 3, &text), "g");
    LISTS(saga_directory_list(inner, NULL, 0, &texts), "c");
    LISTS(saga_directory_find(top, "f", SAGA_RECURSIVE, &texts), "inner/f");
    SAYS(saga_directory_exists(inner, "b", &yes), false);
    SAYS(saga_directory_is_link(inner, "g", &yes), true);
    SAYS(saga_directory_is_file(inner, "f", &yes), true);
    SAYS(saga_directory_is_dir(inner, "f", &yes), false);
    SAYS(saga_entry_is_dir(inner, &yes), true);
    SAYS(saga_entry_is_entry(file, &yes), true);
    SAYS(saga_entry_is_link(file, &yes), false);
    OK(saga_entry_permissions_allow(file, "*", SAGA_PERMISSION_EXEC, 0));
    SAYS(saga_entry_permissions_check(file, "*", SAGA_PERMISSION_EXEC, &yes), true);
    OK(saga_entry_permissions_deny(file, "*", SAGA_PERMISSION_EXEC, 0));
    SAYS(saga_entry_permissions_check(file, "*", SAGA_PERMISSION_EXEC, &yes), false);
    OK(saga_directory_change_dir(top, "inner"));
    CHECK(!saga_directory_get_num_entries(top, &number) && number == 4);
    CHECK(!saga_directory_get_size(top, "f", &number) && number == 3);
    saga_free(top), saga_free(inner), saga_free(file);
}

static void attributes(void)
{
    saga_job_description *first, *second;
    OK(saga_job_description_create(&first));
    OK(saga_set_attribute(first, "WallTimeLimit", "60"));
    OK(saga_set_vector_attribute(first, "Arguments", LIST("", "two words")));
    OK(saga_job_description_clone(first, &second));
    OK(saga_remove_attribute(first, "WallTimeLimit"));
    SAYS(saga_attribute_exists(first, "WallTimeLimit", &yes), false);
    SAYS(saga_attribute_is_vector(first, "Arguments", &yes), true);
    SAYS(saga_attribute_is_readonly(first, "Arguments", &yes), false);
    TEXT(saga_get_attribute(second, "WallTimeLimit", &text), "60");
    LISTS(saga_list_attributes(second, &texts), "Arguments");
    LISTS(saga_find_attributes(second, LIST("W*=6*"), &texts), "WallTimeLimit");
    OK(saga_get_vector_attribute(second, "Arguments", &texts));
    CHECK(!*texts[0] && !strcmp(texts[1], "two words") && !texts[2]);
    free(texts), saga_free(first), saga_free(second);
}

static void errors(void)
{
    saga_file *file = open_file("a", NEW_FILE), *other = file;
    CHECK(saga_file_create(NULL, "missing", SAGA_READ, &other) == SAGA_DOES_NOT_EXIST && !other);
    CHECK(strstr(saga_error_message(), "missing"));
    CHECK(saga_file_create(NULL, "ftp://a/b", 0, &other) == SAGA_INCORRECT_URL);
    CHECK(saga_context_create("x509", &other) == SAGA_NOT_IMPLEMENTED);
    CHECK(saga_task_run(file) == SAGA_BAD_PARAMETER);
    CHECK(saga_file_seek(file, 0, (saga_seek_mode)9, NULL) == SAGA_BAD_PARAMETER);
    text = "set";
    CHECK(saga_entry_get_name(NULL, &text) == SAGA_BAD_PARAMETER && !text);
    CHECK(saga_entry_get_name(file, NULL) == SAGA_BAD_PARAMETER);
    CHECK(saga_directory_remove(file, NULL, 0) == SAGA_BAD_PARAMETER && !access("a", F_OK));
    CHECK(saga_file_write(file, NULL, 1) == SAGA_BAD_PARAMETER && !saga_file_write(file, NULL, 0));
    CHECK(saga_file_read(file, NULL, 1, &size) == SAGA_BAD_PARAMETER);
    CHECK(!strcmp(saga_error_name((saga_error)99), "NoSuccess") && !strcmp(saga_error_name(SAGA_TIMEOUT), "Timeout"));
    saga_free(file), saga_free(NULL), saga_free_all(NULL);
}

static void tasks(void)
{
    CHECK(!mkfifo("fifo", 0600));
    saga_file *fifo = open_file("fifo", SAGA_READ_WRITE), *file = open_file("a", NEW_FILE);
    saga_task *reading, *copying, *task, **all;
    saga_task_container *container;
    saga_state state;
    OK(saga_file_read_task(fifo, 9, &reading));
    OK(saga_entry_copy_task(file, "no/folder", 0, &copying));
    CHECK(!saga_task_get_state(reading, &state) && state == SAGA_NEW);
    OK(saga_task_container_create(&container));
    OK(saga_task_container_add(container, reading));
    OK(saga_task_container_add(container, copying));
    OK(saga_task_container_run(container));
    OK(saga_task_container_wait(container, SAGA_ANY, SAGA_FOREVER, &task));
    CHECK(saga_is_same(task, copying) && !saga_is_same(task, reading));
    saga_free(task);
    CHECK(saga_task_rethrow(copying) == SAGA_DOES_NOT_EXIST && !saga_task_get_state(copying, &state) && state == SAGA_FAILED);
    CHECK(saga_task_container_wait(container, SAGA_ALL, 0.01, &task) == SAGA_TIMEOUT);
    SAYS(saga_task_wait(reading, 0.01, &yes), false);
    CHECK(!saga_task_container_get_tasks(container, &all) && saga_is_same(all[0], reading) && !all[1]);
    OK(saga_file_write_task(fifo, "a\0b", 3, &task));
    finish(task, "3");
    CHECK(!saga_task_get_result(reading, &text, &size) && size == 3 && !memcmp(text, "a\0b", 4));
    free(text);
    OK(saga_task_container_remove(container, reading));
    CHECK(!saga_task_container_size(container, &number) && number == 0);
    OK(saga_entry_move_task(file, "b", 0, &task));
    finish(task, "");
    CHECK(!access("b", F_OK) && !saga_entry_remove_task(file, 0, &task));
    finish(task, "");
    CHECK(access("b", F_OK));
    saga_free_all(all), saga_free(container), saga_free(reading), saga_free(copying), saga_free(fifo), saga_free(file);
}

static void *read_fifo(void *fifo)
{
    char byte;
    return (void *)(intptr_t)saga_file_read(fifo, &byte, 1, &size);
}

static void *use_own_file(void *name)
{
    char own[32], found[32];
    snprintf(own, sizeof own, "file-%p", name);
    saga_file *file = open_file(own, NEW_FILE);
    for (int round = 0; round < 20; round++) {
        CHECK(!saga_file_write(file, own, strlen(own)) && !saga_file_seek(file, 0, SAGA_START, NULL));
        CHECK(!saga_file_read(file, found, sizeof found, &size) && size == strlen(own) && !memcmp(own, found, size));
        OK(saga_file_seek(file, 0, SAGA_START, NULL));
    }
    saga_free(file);
    return NULL;
}

static void start_all(pthread_t *all, void *(*work)(void *), void *argument)
{
    for (int i = 0; i < THREADS; i++)
        CHECK(!pthread_create(&all[i], NULL, work, argument ? argument : &all[i]));
}

static void join_all(pthread_t *all, saga_error wanted)
{
    void *result;
    for (int i = 0; i < THREADS; i++)
        CHECK(!pthread_join(all[i], &result) && (intptr_t)result == wanted);
}

/* Leave threads waiting for a FIFO, and work in as many others meanwhile. */
static saga_file *keep_waiting(pthread_t *waiting)
{
    pthread_t working[THREADS];
    mkfifo("fifo", 0600);
    saga_file *fifo = open_file("fifo", SAGA_READ_WRITE);
    start_all(waiting, read_fifo, fifo);
    start_all(working, use_own_file, NULL);
    join_all(working, SAGA_OK);
    return fifo;
}

static void threads(void)
{
    pthread_t all[THREADS];
    start_all(all, use_own_file, NULL); /* they race to start the bridge */
    join_all(all, SAGA_OK);
    saga_file *fifo = keep_waiting(all);
    pthread_cancel(all[0]);
    OK(saga_file_write(fifo, "12345678", THREADS));
    join_all(all, SAGA_OK);
    saga_free(fifo);
}

static void death(void)
{
    pthread_t all[THREADS];
    saga_file *fifo = keep_waiting(all), *other;
    CHECK(!kill(bridge_pid(), SIGKILL));
    join_all(all, SAGA_NO_SUCCESS);
    CHECK(saga_file_write(fifo, "a", 1) == SAGA_NO_SUCCESS && strstr(saga_error_message(), "has died"));
    CHECK(saga_file_create(NULL, "a", NEW_FILE, &other) == SAGA_NO_SUCCESS);
    saga_shutdown();
    other = keep_waiting(all);
    CHECK(saga_file_write(fifo, "a", 1) == SAGA_NO_SUCCESS); /* the new bridge has another object under this handle */
    CHECK(saga_task_container_add(other, fifo) == SAGA_INCORRECT_STATE);
    saga_shutdown();
    join_all(all, SAGA_INCORRECT_STATE);
    saga_free(fifo), saga_free(other);
}

static pthread_mutex_t own_lock = PTHREAD_MUTEX_INITIALIZER;

static void take_own_lock(void)
{
    CHECK(!pthread_mutex_trylock(&own_lock)); /* a real handler would wait for ever */
}

/* The start of the bridge needs no lock that a fork of the program takes. */
static void fork_handlers(void)
{
    CHECK(!pthread_atfork(take_own_lock, NULL, NULL) && !pthread_mutex_lock(&own_lock));
    saga_free(open_file("a", NEW_FILE));
}

static void forks(void)
{
    saga_file *file = open_file("a", NEW_FILE);
    CHECK(wait(NULL) < 0); /* the bridge is no child of ours */
    pid_t child = fork();
    if (!child) {
        CHECK(saga_file_write(file, "child", 5) == SAGA_INCORRECT_STATE && strstr(saga_error_message(), "forked"));
        saga_free(file);
        use_own_file(NULL);
        saga_shutdown();
        _exit(0);
    }
    CHECK(has_succeeded(child) && !saga_file_get_size(file, &number) && number == 0);
    saga_free(file);
}

/* The bridge keeps none of the program's files open, and its socket does not take the place of a closed standard stream. */
static void descriptors(void)
{
    int ends[2];
    char byte;
    CHECK(!pipe(ends) && !close(0) && !close(1));
    saga_file *file = open_file("a", NEW_FILE);
    CHECK(!close(ends[1]) && read(ends[0], &byte, 1) == 0 && write(1, "a", 1) < 0);
    OK(saga_file_write(file, "a", 1));
    saga_free(file);
}

/* The parent dies while its child lives on, until the test closes the standard input. */
static void orphan(void)
{
    char byte;
    open_file("a", NEW_FILE);
    if (!fork())
        _exit(close(2) || read(0, &byte, 1));
    raise(SIGKILL);
}

static void absent(void)
{
    saga_session *session;
    CHECK(saga_session_create(true, &session) == SAGA_NO_SUCCESS && !session && strstr(saga_error_message(), "cannot start"));
}

static void logged_out(void)
{
    saga_session *session;
    saga_context **contexts;
    signal(SIGCHLD, SIG_IGN); /* the bridge must still see that a command fails */
    OK(saga_session_create(true, &session));
    CHECK(saga_session_list_contexts(session, &contexts) == SAGA_AUTHENTICATION_FAILED && !contexts);
    saga_free(session);
}

static void reads(saga_error (*stream)(saga_job *, saga_pipe **), saga_job *job, const char *wanted)
{
    saga_pipe *pipe;
    char found[64];
    OK(stream(job, &pipe));
    CHECK(!saga_pipe_read(pipe, found, sizeof found, &size) && size == strlen(wanted) && !memcmp(found, wanted, size));
    saga_free(pipe);
}

static void *read_answer(void *job)
{
    reads(saga_job_get_stdout, job, "ABC");
    return NULL;
}

static void interactive(void)
{
    saga_job_service *service;
    saga_job_description *description;
    saga_job *job;
    saga_pipe *input;
    pthread_t reader;
    CHECK(!saga_job_service_create(NULL, NULL, &service) && !saga_job_description_create(&description));
    CHECK(!saga_set_attribute(description, "Executable", "tr") && !saga_set_attribute(description, "Interactive", "True"));
    OK(saga_set_vector_attribute(description, "Arguments", LIST("a-z", "A-Z")));
    CHECK(!saga_job_service_create_job(service, description, &job) && !saga_task_run(job));
    CHECK(!pthread_create(&reader, NULL, read_answer, job));
    CHECK(!saga_job_get_stdin(job, &input) && !saga_pipe_write(input, "abc", 3) && !saga_pipe_close(input));
    CHECK(saga_pipe_write(input, "d", 1) == SAGA_INCORRECT_STATE && !pthread_join(reader, NULL));
    reads(saga_job_get_stdout, job, "");
    saga_free(input), saga_free(job), saga_free(description), saga_free(service);
}

/* ---- on a grid ---- */

static void jobs(void)
{
    saga_session *session;
    saga_context *context;
    saga_job_service *service;
    saga_job *job, *again;
    char *checkpoint;
    int code;
    CHECK(!saga_session_create(false, &session) && !saga_context_create(NULL, &context) && !saga_session_add_context(session, context));
    TEXT(saga_get_attribute(context, "UserVO", &text), "demo");
    OK(saga_job_service_create(session, NULL, &service));
    OK(saga_job_service_run_job(service, "sh -c 'touch ready; until [ -e go ]; do sleep 0.1; done; echo out; exit 3'", "n1", &job));
    for (yes = false; access("ready", F_OK); CHECK(!yes))
        OK(saga_task_wait(job, 0.2, &yes));
    CHECK(!saga_job_get_exit_code(job, &code) && code == -1);
    OK(saga_job_checkpoint(job, &checkpoint));
    CHECK(!saga_job_get_id(job, &text) && !saga_job_service_get_job(service, text, &again));
    OK(saga_task_cancel(again, 5));
    free(text), saga_free(again);
    saga_free(open_file("go", NEW_FILE));
    OK(saga_job_service_restart(service, checkpoint, &again));
    SAYS(saga_task_wait(again, 60, &yes), true);
    CHECK(!saga_job_get_exit_code(again, &code) && code == 3);
    reads(saga_job_get_stdout, again, "out\n");
    free(checkpoint), saga_free(again), saga_free(job), saga_free(service), saga_free(context), saga_free(session);
}

static void in_a_job(void)
{
    saga_job_service *service;
    saga_job *child;
    OK(saga_job_service_create(NULL, NULL, &service));
    OK(saga_job_service_run_job(service, "echo child", NULL, &child));
    OK(saga_task_wait(child, SAGA_FOREVER, NULL));
    reads(saga_job_get_stdout, child, "child\n");
    saga_free(child), saga_free(service);
}

int main(int argc, char **argv)
{
    SCENARIO(large_file);
    SCENARIO(names);
    SCENARIO(attributes);
    SCENARIO(errors);
    SCENARIO(tasks);
    SCENARIO(threads);
    SCENARIO(death);
    SCENARIO(forks);
    SCENARIO(fork_handlers);
    SCENARIO(descriptors);
    SCENARIO(orphan);
    SCENARIO(absent);
    SCENARIO(logged_out);
    SCENARIO(interactive);
    SCENARIO(jobs);
    SCENARIO(in_a_job);
    return 2;
}
