/* Uses libdrmaa through its header. The last scenario needs a grid. */
#include "check.h"

#include <drmaa.h>

#define LAST_ERROR why
#define WHY why, sizeof why
#define OK(call) CHECK((call) == DRMAA_ERRNO_SUCCESS)

static __thread char why[DRMAA_ERROR_STRING_BUFFER];

static void *ask_for_state(void *code)
{
    int state;
    *(int *)code = drmaa_job_ps("7", &state, WHY);
    return NULL;
}

/* The stand-in for `xos ps` reads the FIFO `held` if there is one. Return its other end once a call waits there. */
static int hold_a_call(pthread_t *thread, int *code)
{
    CHECK(!mkfifo("held", 0600) && !pthread_create(thread, NULL, ask_for_state, code));
    int fifo = open("held", O_WRONLY | O_CLOEXEC);
    CHECK(fifo >= 0 && !unlink("held"));
    return fifo;
}

static void sessions(void)
{
    pthread_t thread;
    int code, other;
    OK(drmaa_init(NULL, WHY));
    CHECK(drmaa_init(NULL, WHY) == DRMAA_ERRNO_ALREADY_ACTIVE_SESSION);
    pid_t child = fork();
    if (!child)
        _exit(drmaa_exit(WHY) != DRMAA_ERRNO_NO_ACTIVE_SESSION);
    CHECK(has_succeeded(child));

    int fifo = hold_a_call(&thread, &code);
    ask_for_state(&other);
    CHECK(other == DRMAA_ERRNO_INVALID_JOB);
    CHECK(!kill(bridge_pid(), SIGKILL) && !pthread_join(thread, NULL) && code == DRMAA_ERRNO_DRM_COMMUNICATION_FAILURE);
    CHECK(drmaa_control("7", DRMAA_CONTROL_HOLD, WHY) == DRMAA_ERRNO_DRM_COMMUNICATION_FAILURE && !close(fifo));
    OK(drmaa_exit(WHY));

    OK(drmaa_init("xos", WHY));
    CHECK(drmaa_control("7", 9, WHY) == DRMAA_ERRNO_INVALID_ARGUMENT);
    hold_a_call(&thread, &code); /* never released: the bridge ends the command */
    CHECK(!drmaa_exit(WHY) && !pthread_join(thread, NULL) && code == DRMAA_ERRNO_NO_ACTIVE_SESSION);
}

static void *wait_for_any(void *status)
{
    int stat;
    drmaa_attr_values_t *usage;
    OK(drmaa_wait(DRMAA_JOB_IDS_SESSION_ANY, NULL, 0, &stat, DRMAA_TIMEOUT_WAIT_FOREVER, &usage, WHY));
    OK(drmaa_wexitstatus(status, stat, WHY));
    CHECK(!drmaa_get_next_attr_value(usage, WHY) && strstr(why, "submission_time="));
    drmaa_release_attr_values(usage);
    return NULL;
}

static void jobs(void)
{
    drmaa_job_template_t *jt;
    drmaa_job_ids_t *ids;
    pthread_t thread;
    int count, first, second;
    CHECK(!drmaa_init(NULL, WHY) && !drmaa_allocate_job_template(&jt, WHY));
    OK(drmaa_set_attribute(jt, DRMAA_REMOTE_COMMAND, "sh", WHY));
    OK(drmaa_set_vector_attribute(jt, DRMAA_V_ARGV, LIST("-c", "exit $(mkdir first && echo 1 || echo 2)"), WHY));
    CHECK(!drmaa_run_bulk_jobs(&ids, jt, 1, 2, 1, WHY) && !drmaa_get_num_job_ids(ids, &count) && count == 2);
    CHECK(!pthread_create(&thread, NULL, wait_for_any, &first));
    wait_for_any(&second);
    CHECK(!pthread_join(thread, NULL) && first + second == 3); /* each job is reported once */
    drmaa_release_job_ids(ids);
    CHECK(!drmaa_delete_job_template(jt, WHY) && !drmaa_exit(WHY));
}

int main(int argc, char **argv)
{
    SCENARIO(sessions);
    SCENARIO(jobs);
    return 2;
}
