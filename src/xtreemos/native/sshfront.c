/* sshfront: what a node's stock sshd runs in place of the account's shell, and the helpers that sshd asks about a log-in.
 *
 *   sshfront principals USER TYPE CERTIFICATE   AuthorizedPrincipalsCommand: prints the principal if the node admits the certificate
 *   sshfront keys USER TYPE KEY                 AuthorizedKeysCommand: prints nothing, ever; a certificate that sshd did not trust
 *                                               is shown to the node so that the refusal stands in the audit
 *   sshfront gate NETNS|new NAME PROGRAM ARG... enters (or makes) a network, takes the host name that jobs see (X11 cookies are
 *                                               filed under it) and becomes PROGRAM; started by xosd as root
 *   pam [session]                               asked by PAM (pam_exec, packaging/pam-config): may this grid user sit down here?
 *                                               The password comes on standard input; `session`: without one, as `xos shell` said
 *   -c OURSELVES                                the forced command of the node's own sshd: starts the user's command as a job in
 *                                               their sandbox and stays as its front
 *   anything else (`-c COMMAND`, log-in shell)  the user sits down here: becomes bash if the machine's owner lets them
 *
 * A shell would run here *outside* any sandbox (bash even reads ~/.bashrc when sshd starts it), so the shell of a grid user is
 * this program. It reads no file of the user but the certificate that sshd notes (ExposeAuthInfo), and decides nothing: the node
 * (RUN/ssh.sock, frames of docs/protocols/rpc.md) knows by the kernel whose process we are.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/keyctl.h>
#include <net/if.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <termios.h>
#include <time.h>
#include <unistd.h>

#include "sshfront_calls.h"
#include "sshfront_session.h"

#define SHELL "/bin/bash"
enum { PASSWORD_MAX = 1024, JUDGED_S = 15, LOGIN_S = 50 }; /* login(1) itself gives up after 60 */

/* ---- questions of sshd ---- */

static int ask(char **words, const char *method)
{
    struct value list, line;
    struct buffer body = begin_call(method, 0, 4);
    const char *const names[] = {"user", "type", "key"};
    for (int i = 0; i < 3; i++) {
        put_string(&body, names[i]);
        put_string(&body, words[i]);
    }
    put_string(&body, "pid");
    put_int(&body, getppid());
    struct said said = ask_node(&body);
    const uint8_t *at = said.kind == RESULT ? find(said.body, said.end, "lines") : NULL;
    if (!at || !read_value(at, said.end, &list) || list.kind != 'a')
        return 1;
    at = list.data;
    for (int64_t i = 0; i < list.number && at && read_value(at, said.end, &line) && line.kind == 's'; i++) {
        printf("%.*s\n", (int)line.number, (const char *)line.data);
        at = skip(at, said.end);
    }
    return 0;
}

static int gate(char **words)
{
    if (!strcmp(words[0], "new")) {
        struct ifreq request = {.ifr_name = "lo"};
        int probe;
        if (unshare(CLONE_NEWNET) || (probe = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0)) < 0)
            die(1, "cannot make a network: %s", strerror(errno));
        request.ifr_flags = IFF_UP | IFF_RUNNING;
        if (ioctl(probe, SIOCSIFFLAGS, &request))
            die(1, "cannot switch the loopback on: %s", strerror(errno));
        close(probe);
    } else {
        int fd = open(words[0], O_RDONLY | O_CLOEXEC);
        if (fd < 0 || setns(fd, CLONE_NEWNET))
            die(1, "cannot enter network %s: %s", words[0], strerror(errno));
    }
    if (unshare(CLONE_NEWUTS) || sethostname(words[1], strlen(words[1])))
        die(1, "cannot take the name %s: %s", words[1], strerror(errno));
    execv(words[2], words + 2);
    die(1, "cannot start %s: %s", words[2], strerror(errno));
}

/* ---- sitting down ---- */

/* Answer PAM by our exit code; what we say is shown to the person. PAM_USER and the like come from pam_exec. */
static int pam(int by_session)
{
    static const char *const told[][2] = {{"user", "PAM_USER"}, {"service", "PAM_SERVICE"}, {"address", "PAM_RHOST"}, {"by", "PAM_RUSER"}};
    const char *type = getenv("PAM_TYPE");
    int is_login = type && !strcmp(type, "auth");
    char password[PASSWORD_MAX];
    size_t count = 0;
    ssize_t got;
    alarm(is_login && !by_session ? LOGIN_S : JUDGED_S);
    if (!is_login && (!type || strcmp(type, "account")))
        return 1;
    while (is_login && !by_session && count < sizeof password && (got = read(0, password + count, sizeof password - count)) > 0)
        count += got;
    struct buffer body = begin_call(!is_login ? "seat.account" : by_session ? "seat.pass" : "seat.login", 0, 5);
    for (size_t i = 0; i < sizeof told / sizeof *told; i++) {
        const char *value = getenv(told[i][1]);
        put_string(&body, told[i][0]);
        put_string(&body, value ? value : "");
    }
    put_string(&body, "password");
    put_text(&body, password, strnlen(password, count));
    struct said said = ask_node(&body);
    if (said.kind == ERROR && !by_session)
        end_with_error(&said);
    return said.kind != RESULT;
}

/* Become the person's shell. A session keyring crosses `su`: root's keys are not for them. */
static void __attribute__((noreturn)) become_shell(char **argv)
{
    sigset_t none;
    restore_terminal();
    signal(SIGPIPE, SIG_DFL);
    signal(SIGTTOU, SIG_DFL);
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
    syscall(SYS_keyctl, KEYCTL_JOIN_SESSION_KEYRING, NULL);
    setenv("SHELL", SHELL, 1);
    execv(SHELL, argv);
    die(126, "cannot start %s: %s", SHELL, strerror(errno));
}

static void __attribute__((noreturn)) sit_down(char **argv)
{
    struct buffer body = begin_call("seat.shell", 0, 0);
    struct said said = ask_node(&body);
    if (said.kind != RESULT)
        end_with_error(&said);
    argv[0] = argv[0][0] == '-' ? "-bash" : "bash";
    become_shell(argv);
}

int main(int argc, char **argv)
{
    find_socket();
    if (argc == 5 && !strcmp(argv[1], "principals"))
        return ask(argv + 2, "ssh.principals");
    if (argc == 5 && !strcmp(argv[1], "keys"))
        return ask(argv + 2, "ssh.keys");
    if (argc >= 5 && !strcmp(argv[1], "gate"))
        return gate(argv + 2);
    if (argc >= 2 && !strcmp(argv[1], "pam"))
        return pam(argc > 2);
    const char *forced = argc == 3 && !strcmp(argv[1], "-c") ? strrchr(argv[2], '/') : NULL;
    if (!forced || strcmp(forced, "/xos-ssh"))
        sit_down(argv);
    const char *command = getenv("SSH_ORIGINAL_COMMAND");
    prepare();
    start(command ? command : "");
    follow();
}
