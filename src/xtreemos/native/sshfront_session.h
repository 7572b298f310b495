/*
 * sshfront_session.h: the front stands for the job of an ssh session, as a ghost does for one of `xos run`.
 *
 * Without a terminal the job gets our three descriptors themselves; we only wait. With one, it has a terminal of its own, and we move bytes between
 * sshd's, which is raw, and a link to the node's carrier. We keep the offsets: if xosd or the carrier is started anew, we connect again and go on.
 * A jobd of a version without a carrier, which has outlived an upgrade, gives no link. The same frames then go by the call.
 *
 * If the program leaves processes behind, the front exits with the program's status, and a fork of it follows the job to its end. That fork
 * discards the terminal's output, so that no process blocks on it.
 */
enum { AGAIN_S = 60, AGAIN_MS = 100 }; /* a restarting xosd is waited for as long as it lets jobs live without us */
enum { LINGER_AGAIN_S = 86400 };       /* the same wait when no user is connected */
enum { DRAIN_MS = 300 };               /* rounds of at most 1 ms for the last output of a program that has left processes */
enum { CERTIFICATE_BYTES_MAX = 16384 };

static char job[80];
static int64_t attempt;
static int has_tty, is_raw, is_attached, has_input = 1, is_disconnected, signals;
static struct buffer program_exit; /* the record of the event `left`, until it is passed on */
static struct termios cooked;
static int link_fd = -1;
static struct buffer came, to_go; /* frames of the streams */
static struct stream input, output;
static char input_bytes[CHUNK_BYTES], output_bytes[WINDOW_BYTES];
static const struct ring input_ring = {input_bytes, sizeof input_bytes}, output_ring = {output_bytes, sizeof output_bytes};

static void __attribute__((noreturn)) become_shell(char **argv);

static void restore_terminal(void)
{
    if (is_raw)
        tcsetattr(0, TCSADRAIN, &cooked);
    is_raw = 0;
}

static void prepare(void)
{
    sigset_t wanted;
    sigemptyset(&wanted);
    const int numbers[] = {SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM, SIGWINCH};
    for (size_t i = 0; i < sizeof numbers / sizeof *numbers; i++)
        sigaddset(&wanted, numbers[i]);
    sigprocmask(SIG_BLOCK, &wanted, NULL);
    signal(SIGPIPE, SIG_IGN);
    signal(SIGTTOU, SIG_IGN);
    signals = signalfd(-1, &wanted, SFD_CLOEXEC | SFD_NONBLOCK);
    prctl(PR_SET_PDEATHSIG, SIGHUP); /* the connection ended: sshd tells only those that have a terminal */
    has_tty = isatty(0) && isatty(1);
    if (has_tty && tcgetattr(0, &cooked) == 0) {
        struct termios raw = cooked;
        cfmakeraw(&raw);
        is_raw = tcsetattr(0, TCSANOW, &raw) == 0;
    }
}

/* ---- the streams ---- */

static void read_input(void)
{
    size_t count = source_room(&input, input_ring.size);
    char *place = place_of(&input_ring, input.end, &count);
    ssize_t n = TEMP_FAILURE_RETRY(read(0, place, count));
    input.end += n > 0 ? (size_t)n : 0;
    has_input = n > 0; /* else sshd's terminal is gone: the hang-up comes as a signal */
}

/* What a terminal that is gone does not take counts as written. */
static void write_output(void)
{
    for (size_t count; (count = output.end - output.base);) {
        const char *place = place_of(&output_ring, output.base, &count);
        ssize_t n = TEMP_FAILURE_RETRY(write(1, place, count));
        output.base += n > 0 ? (size_t)n : count;
    }
}

static int take_frame(const struct frame *f)
{
    if (f->head.kind == ACK)
        return source_hears(&input, f->head.offset);
    return f->head.stream != 1 || sink_takes(&output, &output_ring, f) > 0; /* a terminal has one output */
}

/* Do all that can be done now; tell whether something is left to be acknowledged, which `at_once` does. */
static int serve_streams(int at_once)
{
    struct frame f;
    int found;
    while ((found = peek_frame(&came, &f)) > 0 && take_frame(&f))
        pass_frame(&came, &f), write_output();
    if (found)
        die(EXIT_LOST, "the node has sent bytes that do not fit");
    if (!is_attached)
        return 0;
    while (source_sends(&input, &input_ring, &to_go, CHANNEL, 0))
        at_once = 1; /* the far side wakes once for both */
    int is_owed = sink_answers(&output, &to_go, CHANNEL, 1, at_once);
    send_all(link_fd >= 0 ? link_fd : node, &to_go, NULL, 0);
    return is_owed;
}

static void drop_link(void)
{
    if (link_fd >= 0)
        close(link_fd);
    link_fd = -1, is_attached = 0;
    release(&came);
}

/* Connect, for a terminal with a link if the node has one to give; 0: its software is not there. */
static int connect_session(void)
{
    struct said said;
    drop_link();
    source_begins_again(&input), sink_begins_again(&output);
    if (!connect_node())
        return 0;
    if (!has_tty)
        return 1;
    struct buffer body = begin_call("ssh.carry", 0, 0);
    send_frame(CALL, &body, NULL, 0);
    if (!wait_said(&said))
        return 0;
    if (said.kind == ERROR)
        end_with_error(&said);
    link_fd = given_fd, given_fd = -1;
    return 1;
}

/* ---- the call ---- */

static void put_environment(struct buffer *body)
{
    static const char *const carried[] = {"TERM=", "LANG=", "LC_", "LANGUAGE=", "COLORTERM=", "TZ=", "DISPLAY=", "SSH_CONNECTION=",
                                          "XOS_CLUSTER="};
    extern char **environ;
    struct buffer rows = {0};
    uint32_t count = 0;
    for (char **row = environ; *row; row++)
        for (size_t i = 0; i < sizeof carried / sizeof *carried; i++)
            if (!strncmp(*row, carried[i], strlen(carried[i])) && strchr(*row, '=')) {
                char *equals = strchr(*row, '=');
                put_text(&rows, *row, equals - *row);
                put_string(&rows, equals + 1);
                count++;
                break;
            }
    put_map(body, count);
    if (count)
        append(body, rows.bytes, waiting(&rows));
    release(&rows);
}

/* What sshd noted of the log-in: a line `publickey CERTIFICATE`. */
static void put_certificate(struct buffer *body)
{
    char noted[CERTIFICATE_BYTES_MAX];
    const char *path = getenv("SSH_USER_AUTH");
    int fd = path ? open(path, O_RDONLY | O_CLOEXEC | O_NOFOLLOW) : -1;
    if (fd < 0)
        die(1, "this account is for log-ins by ssh with a session's certificate");
    ssize_t count = read(fd, noted, sizeof noted - 1);
    close(fd);
    put_text(body, noted, count < 0 ? 0 : count);
}

static void start(const char *command)
{
    struct winsize size = {0};
    int network = open("/proc/self/ns/net", O_RDONLY | O_CLOEXEC), fds[] = {0, 1, 2, network};
    size_t fd_count = has_tty ? 1 : 4;
    if (network < 0)
        die(1, "no network: %s", strerror(errno));
    if (!connect_session())
        die(EXIT_LOST, "the node's software is not running");
    if (has_tty)
        ioctl(0, TIOCGWINSZ, &size);
    struct buffer body = begin_call("ssh.start", fd_count, 6);
    put_string(&body, "auth"), put_certificate(&body);
    put_string(&body, "command"), put_string(&body, command);
    put_string(&body, "tty"), put_int(&body, has_tty);
    put_string(&body, "rows"), put_int(&body, size.ws_row ? size.ws_row : 24);
    put_string(&body, "cols"), put_int(&body, size.ws_col ? size.ws_col : 80);
    put_string(&body, "env"), put_environment(&body);
    send_frame(CALL, &body, fds + 4 - fd_count, fd_count);
    close(network);
}

/* The connection has ended; the job has not. Wait for xosd and go on where we were. */
static void again(void)
{
    if (!*job)
        die(EXIT_LOST, "the node's software ended while the program was started");
    for (int tries = (is_disconnected ? LINGER_AGAIN_S : AGAIN_S) * 1000 / AGAIN_MS; !connect_session(); tries--) {
        if (!tries)
            die(EXIT_LOST, "the node's software is gone; job %s may still run", job);
        poll(NULL, 0, AGAIN_MS);
    }
    struct buffer body = begin_call("ssh.again", 0, 4);
    put_string(&body, "job"), put_string(&body, job);
    put_string(&body, "attempt"), put_int(&body, attempt);
    put_string(&body, "tty"), put_int(&body, has_tty);
    put_string(&body, "output"), put_uint(&body, output.end);
    send_frame(CALL, &body, NULL, 0);
}

static void __attribute__((noreturn)) end_as(const uint8_t *record, const uint8_t *end)
{
    char reason[200];
    int number = (int)integer_in(record, end, "signal", 0);
    int code = (int)integer_in(record, end, "code", EXIT_LOST);
    restore_terminal();
    if (text_in(record, end, "reason", reason, sizeof reason))
        fprintf(stderr, "xos: %s\n", reason);
    if (number > 0 && number <= 64) { /* sshd tells the client `exit-signal` */
        struct rlimit none = {0, 0};
        sigset_t all;
        setrlimit(RLIMIT_CORE, &none);
        signal(number, SIG_DFL);
        sigfillset(&all);
        sigprocmask(SIG_UNBLOCK, &all, NULL);
        raise(number);
        code = 128 + number;
    }
    exit(code & 255);
}

static void leave_job_behind(void)
{
    restore_terminal();
    pid_t follower = fork();
    if (follower < 0)
        die(EXIT_LOST, "the background processes of job %s cannot be kept: %s", job, strerror(errno));
    if (follower) {
        const uint8_t *record = (const uint8_t *)program_exit.bytes;
        if (has_tty)
            fprintf(stderr, "xos: your background processes continue as job %s\n", job);
        end_as(record, record + waiting(&program_exit));
    }
    int null = open("/dev/null", O_RDWR | O_CLOEXEC);
    setsid();
    dup2(null, 0), dup2(null, 1), dup2(null, 2), close(null);
    is_disconnected = 1, has_input = 0;
}

static void on_event(const struct said *said)
{
    char type[40] = "";
    text_in(said->body, said->end, "type", type, sizeof type);
    is_attached |= !strcmp(type, "attached");
    const uint8_t *record = strcmp(type, "left") ? NULL : find(said->body, said->end, "exit");
    if (record && !waiting(&program_exit))
        append(&program_exit, record, (size_t)(said->end - record));
    if (strcmp(type, "started"))
        return;
    text_in(said->body, said->end, "job", job, sizeof job);
    attempt = integer_in(said->body, said->end, "attempt", 1);
    if (!has_tty) { /* the job has them now; our copies would hide its closing them */
        int null = open("/dev/null", O_RDWR | O_CLOEXEC);
        dup2(null, 0), dup2(null, 1), close(null);
    }
}

static void on_said(const struct said *said)
{
    char *command = getenv("SSH_ORIGINAL_COMMAND");
    switch (said->kind) {
    case DATA ... END: append(&came, said->body, (size_t)(said->end - said->body)), serve_streams(0); break;
    case EVENT: on_event(said); break;
    case ERROR: end_with_error(said);
    case RESULT:
        if (integer_in(said->body, said->end, "sit", 0)) /* the owner lets people sit down: no job, but a shell as at the console */
            become_shell(command ? (char *[]){"bash", "-c", command, NULL} : (char *[]){"-bash", NULL});
        end_as(find(said->body, said->end, "exit"), said->end);
    }
}

static void send_event(const char *type, const char *name, int value, const char *other_name, int other_value)
{
    struct buffer body = {0};
    put_map(&body, 3);
    put_string(&body, "type"), put_string(&body, type);
    put_string(&body, name), put_int(&body, value);
    put_string(&body, other_name), put_int(&body, other_value);
    send_frame(EVENT, &body, NULL, 0);
}

static void read_signals(void)
{
    struct signalfd_siginfo one;
    struct winsize size;
    while (read(signals, &one, sizeof one) == sizeof one)
        if (one.ssi_signo == SIGHUP) /* a jobd that does not know `hangup` signals all processes */
            is_disconnected = 1, send_event("signal", "signal", SIGHUP, "hangup", 1);
        else if (one.ssi_signo != SIGWINCH)
            send_event("signal", "signal", (int)one.ssi_signo, "tree", 0);
        else if (has_tty && !ioctl(0, TIOCGWINSZ, &size))
            send_event("winsize", "rows", size.ws_row, "cols", size.ws_col);
}

static void __attribute__((noreturn)) follow(void)
{
    struct said said;
    for (int count = 1, drain_ms = has_tty ? DRAIN_MS : 0;;) {
        int drains = waiting(&program_exit) && !is_disconnected;
        if (drains && drain_ms-- <= 0)
            leave_job_behind();
        int is_owed = serve_streams(!count), reads = has_tty && is_attached && has_input && source_room(&input, input_ring.size);
        struct pollfd ready[] = {{signals, POLLIN, 0}, {reads ? 0 : -1, POLLIN, 0}, {link_fd, POLLIN, 0}, {node, POLLIN, 0}};
        if ((count = poll(ready, 4, drains ? 1 : is_owed ? ACK_DELAY_MS : -1)) < 0 && errno != EINTR)
            die(1, "poll: %s", strerror(errno));
        if (ready[0].revents)
            read_signals();
        if (ready[1].revents)
            read_input();
        if (ready[2].revents && !receive(link_fd, &came))
            drop_link(); /* xosd hears of it, too, and ends the connection */
        if (ready[3].revents && !receive(node, &from_node))
            again();
        while (next_said(&said))
            on_said(&said);
    }
}
