/* Stage a file, run a parallel job, migrate another job, and read the results. The programs beside this one do the same in other languages.
 *
 * Run it in your grid home, on a grid of at least two nodes:
 *
 *     export PKG_CONFIG_PATH=$(xos batch path c)
 *     cc tour.c -o tour $(pkg-config --cflags --libs xtreemos-saga) && ./tour
 */
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include <xtreemos/saga.h>

#define SUM "awk -v p=$XOS_PROCESS 'NR % 2 == p { sum += $1 } END { print sum }' input > sum.$XOS_PROCESS"
#define COUNT "count=$(wc -l < numbers); touch ready; until [ -e go ]; do sleep 0.1; done; echo $count > count"

static void check(saga_error error)
{
    if (error) {
        fprintf(stderr, "%s: %s\n", saga_error_name(error), saga_error_message());
        exit(1);
    }
}

static void write_file(saga_directory *folder, const char *name, const char *text)
{
    saga_file *file;
    check(saga_directory_open(folder, name, SAGA_CREATE | SAGA_WRITE, &file));
    check(saga_file_write(file, text, strlen(text)));
    check(saga_entry_close(file));
    saga_free(file);
}

static void print_file(const char *label, saga_directory *folder, const char *name)
{
    saga_file *file;
    char text[64];
    size_t size;
    check(saga_directory_open(folder, name, SAGA_READ, &file));
    check(saga_file_read(file, text, sizeof text, &size));
    printf("%s: %.*s", label, (int)size, text);
    saga_free(file);
}

static saga_job_description *shell_job(const char *script, const char *path)
{
    saga_job_description *description;
    check(saga_job_description_create(&description));
    check(saga_set_attribute(description, "Executable", "sh"));
    check(saga_set_vector_attribute(description, "Arguments", (const char *[]){"-c", script, NULL}));
    check(saga_set_attribute(description, "WorkingDirectory", path));
    return description;
}

/* Frees the description. */
static saga_job *submit(saga_job_service *service, saga_job_description *description)
{
    saga_job *job;
    check(saga_job_service_create_job(service, description, &job));
    saga_free(description);
    check(saga_task_run(job));
    return job;
}

static const char *wait_for(saga_job *job)
{
    saga_state state;
    check(saga_task_wait(job, SAGA_FOREVER, NULL));
    check(saga_task_get_state(job, &state));
    return saga_state_name(state);
}

/* Two processes on two nodes each add up half of the staged file. */
static void run_parallel_job(saga_job_service *service, saga_directory *folder, const char *path)
{
    char transfer[PATH_MAX + 64];
    int code;
    snprintf(transfer, sizeof transfer, "%s/numbers > input", path);
    saga_job_description *description = shell_job(SUM, path);
    check(saga_set_attribute(description, "NumberOfProcesses", "2"));
    check(saga_set_vector_attribute(description, "FileTransfer", (const char *[]){transfer, NULL}));
    saga_job *job = submit(service, description);
    const char *state = wait_for(job);
    check(saga_job_get_exit_code(job, &code));
    printf("parallel job: %s, exit code %d\n", state, code);
    print_file("even lines", folder, "sum.0");
    print_file("odd lines", folder, "sum.1");
    saga_free(job);
}

/* This job has its result only in memory while it moves. */
static void migrate_job(saga_job_service *service, saga_directory *folder, const char *path)
{
    saga_job *job = submit(service, shell_job(COUNT, path));
    char **before, **after;
    for (bool is_ready, has_ended;;) {
        check(saga_directory_exists(folder, "ready", &is_ready));
        if (is_ready)
            break;
        check(saga_task_wait(job, 0.5, &has_ended));
        if (has_ended) {
            fputs("the job has ended too early\n", stderr);
            exit(1);
        }
    }
    check(saga_get_vector_attribute(job, "ExecutionHosts", &before));
    check(saga_job_migrate(job, NULL));
    write_file(folder, "go", "");
    const char *state = wait_for(job);
    check(saga_get_vector_attribute(job, "ExecutionHosts", &after));
    printf("migrated job: %s, on %s node\n", state, before[0] && after[0] && strcmp(before[0], after[0]) ? "another" : "the same");
    print_file("lines", folder, "count");
    free(before);
    free(after);
    saga_free(job);
}

int main(void)
{
    char path[PATH_MAX + 16], numbers[512];
    saga_directory *folder;
    saga_job_service *service;
    saga_file *missing;
    int64_t size;

    if (!getcwd(path, PATH_MAX)) {
        perror("getcwd");
        return 1;
    }
    check(saga_directory_create(NULL, strcat(path, "/saga-tour"), SAGA_CREATE | SAGA_EXCLUSIVE, &folder));
    for (int number = 1, at = 0; number <= 100; number++)
        at += sprintf(numbers + at, "%d\n", number);
    write_file(folder, "numbers", numbers);
    check(saga_directory_get_size(folder, "numbers", &size));
    printf("wrote %lld bytes\n", (long long)size);

    check(saga_job_service_create(NULL, NULL, &service));
    run_parallel_job(service, folder, path);
    migrate_job(service, folder, path);

    printf("missing file: %s\n", saga_error_name(saga_directory_open(folder, "missing", SAGA_READ, &missing)));
    check(saga_entry_remove(folder, SAGA_RECURSIVE));
    saga_free(service);
    saga_free(folder);
    return 0;
}
