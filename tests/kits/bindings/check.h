/* What the two test programs share. Each runs the scenario that its argument names, and exits with 0 if all checks hold. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#define CHECK(condition) ((condition) ? (void)0 : (fprintf(stderr, "line %d: %s (%s)\n", __LINE__, #condition, LAST_ERROR), _exit(1)))
#define SCENARIO(name) if (argc == 2 && !strcmp(argv[1], #name)) return name(), 0
#define LIST(...) ((const char *[]){__VA_ARGS__, NULL})

/* The tests' stand-in for `xos` writes the process id of each bridge to this file. */
static inline pid_t bridge_pid(void)
{
    int pid = 0;
    FILE *file = fopen("bridge.pid", "r");
    if (!file || fscanf(file, "%d", &pid) != 1 || pid <= 1)
        abort();
    fclose(file);
    return pid;
}

static inline int has_succeeded(pid_t child)
{
    int status;
    return waitpid(child, &status, 0) == child && !status;
}
