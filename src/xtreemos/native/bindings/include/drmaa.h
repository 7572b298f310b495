/* DRMAA 1.0 (GFD.133) for C, as the libdrmaa of XtreemOS provides it.
 *
 *     export PKG_CONFIG_PATH=$(xos batch path c)
 *     cc program.c $(pkg-config --cflags --libs xtreemos-drmaa)
 *
 * Errors    A function returns DRMAA_ERRNO_SUCCESS or an error, whose reason it writes to `diagnosis`. That may be NULL.
 * Memory    Texts are copied to your buffers, and cut to their sizes. Delete each template, and release each list.
 * Threads   Any thread may call any function, and a call that waits blocks no other. A template or a list is for one thread at a time.
 * Process   A session has a helper process, which keeps the working directory and the environment of drmaa_init(). If it dies, calls fail with
 *           DRMAA_ERRNO_DRM_COMMUNICATION_FAILURE until drmaa_exit(). After fork(), the child has no session, and may begin its own.
 */
#ifndef XTREEMOS_DRMAA_H
#define XTREEMOS_DRMAA_H

#include <stddef.h>

#ifdef __cplusplus
extern "C" {
#endif

/* ---- sizes of buffers ---- */

#define DRMAA_ATTR_BUFFER 1024
#define DRMAA_CONTACT_BUFFER 1024
#define DRMAA_DRM_SYSTEM_BUFFER 1024
#define DRMAA_DRMAA_IMPLEMENTATION_BUFFER 1024
#define DRMAA_ERROR_STRING_BUFFER 1024
#define DRMAA_JOBNAME_BUFFER 1024
#define DRMAA_SIGNAL_BUFFER 32

/* ---- errors ---- */

enum {
    DRMAA_ERRNO_SUCCESS,
    DRMAA_ERRNO_INTERNAL_ERROR,
    DRMAA_ERRNO_DRM_COMMUNICATION_FAILURE,
    DRMAA_ERRNO_AUTH_FAILURE,
    DRMAA_ERRNO_INVALID_ARGUMENT,
    DRMAA_ERRNO_NO_ACTIVE_SESSION,
    DRMAA_ERRNO_NO_MEMORY,
    DRMAA_ERRNO_INVALID_CONTACT_STRING,
    DRMAA_ERRNO_DEFAULT_CONTACT_STRING_ERROR,
    DRMAA_ERRNO_NO_DEFAULT_CONTACT_STRING_SELECTED,
    DRMAA_ERRNO_DRMS_INIT_FAILED,
    DRMAA_ERRNO_ALREADY_ACTIVE_SESSION,
    DRMAA_ERRNO_DRMS_EXIT_ERROR,
    DRMAA_ERRNO_INVALID_ATTRIBUTE_FORMAT,
    DRMAA_ERRNO_INVALID_ATTRIBUTE_VALUE,
    DRMAA_ERRNO_CONFLICTING_ATTRIBUTE_VALUES,
    DRMAA_ERRNO_TRY_LATER,
    DRMAA_ERRNO_DENIED_BY_DRM,
    DRMAA_ERRNO_INVALID_JOB,
    DRMAA_ERRNO_RESUME_INCONSISTENT_STATE,
    DRMAA_ERRNO_SUSPEND_INCONSISTENT_STATE,
    DRMAA_ERRNO_HOLD_INCONSISTENT_STATE,
    DRMAA_ERRNO_RELEASE_INCONSISTENT_STATE,
    DRMAA_ERRNO_EXIT_TIMEOUT,
    DRMAA_ERRNO_NO_RUSAGE,
    DRMAA_ERRNO_NO_MORE_ELEMENTS
};

const char *drmaa_strerror(int code);

/* ---- sessions ---- */

/* `contact` is NULL, "xos" or "xos:VO". */
int drmaa_init(const char *contact, char *diagnosis, size_t diagnosis_size);
/* Jobs go on. Calls that wait fail with DRMAA_ERRNO_NO_ACTIVE_SESSION. */
int drmaa_exit(char *diagnosis, size_t diagnosis_size);
int drmaa_version(unsigned int *major, unsigned int *minor, char *diagnosis, size_t diagnosis_size);
int drmaa_get_contact(char *contact, size_t size, char *diagnosis, size_t diagnosis_size);
int drmaa_get_DRM_system(char *system, size_t size, char *diagnosis, size_t diagnosis_size);
int drmaa_get_DRMAA_implementation(char *implementation, size_t size, char *diagnosis, size_t diagnosis_size);

/* ---- lists. Behind the last element, `get_next` returns DRMAA_ERRNO_NO_MORE_ELEMENTS. ---- */

typedef struct drmaa_attr_names_s drmaa_attr_names_t;
typedef struct drmaa_attr_values_s drmaa_attr_values_t;
typedef struct drmaa_job_ids_s drmaa_job_ids_t;

int drmaa_get_next_attr_name(drmaa_attr_names_t *list, char *value, size_t size);
int drmaa_get_next_attr_value(drmaa_attr_values_t *list, char *value, size_t size);
int drmaa_get_next_job_id(drmaa_job_ids_t *list, char *value, size_t size);
int drmaa_get_num_attr_names(drmaa_attr_names_t *list, int *count);
int drmaa_get_num_attr_values(drmaa_attr_values_t *list, int *count);
int drmaa_get_num_job_ids(drmaa_job_ids_t *list, int *count);
void drmaa_release_attr_names(drmaa_attr_names_t *list);
void drmaa_release_attr_values(drmaa_attr_values_t *list);
void drmaa_release_job_ids(drmaa_job_ids_t *list);

/* ---- templates ---- */

#define DRMAA_REMOTE_COMMAND "drmaa_remote_command"
#define DRMAA_JOB_NAME "drmaa_job_name"
#define DRMAA_WD "drmaa_wd"
#define DRMAA_INPUT_PATH "drmaa_input_path"
#define DRMAA_OUTPUT_PATH "drmaa_output_path"
#define DRMAA_ERROR_PATH "drmaa_error_path"
#define DRMAA_JOIN_FILES "drmaa_join_files"
#define DRMAA_JS_STATE "drmaa_js_state"
#define DRMAA_NATIVE_SPECIFICATION "drmaa_native_specification" /* options of Grid Engine, or of Slurm if they begin with -- */
#define DRMAA_WCT_HLIMIT "drmaa_wct_hlimit"
#define DRMAA_DURATION_HLIMIT "drmaa_duration_hlimit"
#define DRMAA_V_ARGV "drmaa_v_argv"
#define DRMAA_V_ENV "drmaa_v_env"
/* A job with this one is refused. */
#define DRMAA_START_TIME "drmaa_start_time"
/* These have no effect. */
#define DRMAA_JOB_CATEGORY "drmaa_job_category"
#define DRMAA_BLOCK_EMAIL "drmaa_block_email"
#define DRMAA_TRANSFER_FILES "drmaa_transfer_files"
#define DRMAA_DEADLINE_TIME "drmaa_deadline_time"
#define DRMAA_WCT_SLIMIT "drmaa_wct_slimit"
#define DRMAA_DURATION_SLIMIT "drmaa_duration_slimit"
#define DRMAA_V_EMAIL "drmaa_v_email"

#define DRMAA_SUBMISSION_STATE_ACTIVE "drmaa_active"
#define DRMAA_SUBMISSION_STATE_HOLD "drmaa_hold"
#define DRMAA_PLACEHOLDER_HD "$drmaa_hd_ph$"
#define DRMAA_PLACEHOLDER_WD "$drmaa_wd_ph$"
#define DRMAA_PLACEHOLDER_INCR "$drmaa_incr_ph$"

typedef struct drmaa_job_template_s drmaa_job_template_t;

int drmaa_allocate_job_template(drmaa_job_template_t **jt, char *diagnosis, size_t diagnosis_size);
int drmaa_delete_job_template(drmaa_job_template_t *jt, char *diagnosis, size_t diagnosis_size);
int drmaa_set_attribute(drmaa_job_template_t *jt, const char *name, const char *value, char *diagnosis, size_t diagnosis_size);
int drmaa_get_attribute(drmaa_job_template_t *jt, const char *name, char *value, size_t size, char *diagnosis, size_t diagnosis_size);
/* `values` ends with NULL. */
int drmaa_set_vector_attribute(drmaa_job_template_t *jt, const char *name, const char *values[], char *diagnosis, size_t diagnosis_size);
int drmaa_get_vector_attribute(drmaa_job_template_t *jt, const char *name, drmaa_attr_values_t **values, char *diagnosis, size_t diagnosis_size);
int drmaa_get_attribute_names(drmaa_attr_names_t **names, char *diagnosis, size_t diagnosis_size);
int drmaa_get_vector_attribute_names(drmaa_attr_names_t **names, char *diagnosis, size_t diagnosis_size);

/* ---- jobs ---- */

#define DRMAA_JOB_IDS_SESSION_ALL "DRMAA_JOB_IDS_SESSION_ALL"
#define DRMAA_JOB_IDS_SESSION_ANY "DRMAA_JOB_IDS_SESSION_ANY"
#define DRMAA_TIMEOUT_WAIT_FOREVER (-1) /* timeouts are in seconds */
#define DRMAA_TIMEOUT_NO_WAIT 0

enum { DRMAA_CONTROL_SUSPEND, DRMAA_CONTROL_RESUME, DRMAA_CONTROL_HOLD, DRMAA_CONTROL_RELEASE, DRMAA_CONTROL_TERMINATE };
enum {
    DRMAA_PS_UNDETERMINED = 0x00,
    DRMAA_PS_QUEUED_ACTIVE = 0x10,
    DRMAA_PS_SYSTEM_ON_HOLD = 0x11,
    DRMAA_PS_USER_ON_HOLD = 0x12,
    DRMAA_PS_USER_SYSTEM_ON_HOLD = 0x13,
    DRMAA_PS_RUNNING = 0x20,
    DRMAA_PS_SYSTEM_SUSPENDED = 0x21,
    DRMAA_PS_USER_SUSPENDED = 0x22,
    DRMAA_PS_USER_SYSTEM_SUSPENDED = 0x23,
    DRMAA_PS_DONE = 0x30,
    DRMAA_PS_FAILED = 0x40 /* also after an exit code other than 0 */
};

int drmaa_run_job(char *job, size_t size, const drmaa_job_template_t *jt, char *diagnosis, size_t diagnosis_size);
int drmaa_run_bulk_jobs(drmaa_job_ids_t **jobs, const drmaa_job_template_t *jt, int start, int end, int step, char *diagnosis, size_t diagnosis_size);
int drmaa_control(const char *job, int action, char *diagnosis, size_t diagnosis_size);
int drmaa_job_ps(const char *job, int *state, char *diagnosis, size_t diagnosis_size);
/* `jobs` ends with NULL. With `dispose`, they cannot be waited for again. */
int drmaa_synchronize(const char *jobs[], signed long timeout, int dispose, char *diagnosis, size_t diagnosis_size);
/* Each job is reported once. `found`, `stat` and `usage` may be NULL. */
int drmaa_wait(const char *job, char *found, size_t size, int *stat, signed long timeout, drmaa_attr_values_t **usage, char *diagnosis,
               size_t diagnosis_size);

/* ---- how a job has ended, by the `stat` of drmaa_wait() ---- */

int drmaa_wifexited(int *has_exited, int stat, char *diagnosis, size_t diagnosis_size);
int drmaa_wexitstatus(int *exit_code, int stat, char *diagnosis, size_t diagnosis_size);
int drmaa_wifsignaled(int *was_signaled, int stat, char *diagnosis, size_t diagnosis_size);
int drmaa_wtermsig(char *signal, size_t size, int stat, char *diagnosis, size_t diagnosis_size);
int drmaa_wcoredump(int *has_dumped, int stat, char *diagnosis, size_t diagnosis_size);
int drmaa_wifaborted(int *was_aborted, int stat, char *diagnosis, size_t diagnosis_size);

#ifdef __cplusplus
}
#endif
#endif
