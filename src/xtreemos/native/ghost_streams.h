/*
 * ghost_streams.h: the ghost's end of its program's streams: its own descriptors 0, 1 and 2, and a line for each part of the program.
 * The ghost keeps all offsets, so nothing is lost or written twice whoever dies but itself, and with it the program dies.
 *
 * The danger: O_NONBLOCK and the offset of a file belong to the open file description, which the shell and the neighbours in a pipeline share. So
 * that flag is set only on what was opened anew (terminals, pipes), and a file is read and written as it came, as a local program would.
 *
 * The first bytes of a pipe are only lent to the program. In `seq 5 | while read n; do far-program; done` it reads nothing, and the next round
 * must find its line. So they are copied by tee(2), and taken when it has read them all; if it ends before, as many as it has read.
 */
#include "streams.h"

enum { LINES_MAX = 4094, LOAN_BYTES = 65536, BULK_BYTES = 16 << 20 };
enum { ANEW = 1, INPUT_BEGINS = 2, INPUT_GOES_BACK = 4, OUTPUT_ENDS = 8 }; /* how a line begins: README.md, D */

struct port { int fd; char is_open, is_terminal, is_pipe, is_socket, may_wait, is_full, is_broken, is_unconfirmed; uint64_t moved; };
struct sink { struct stream stream; struct ring ring; char is_first, is_anew; };
struct line { int fd; char output_ends, is_stuck; struct buffer in, out; struct sink sinks[3]; };

static struct port ports[3];
static struct line lines[LINES_MAX];
static int line_count;
static struct stream input;
static struct ring input_ring;
static size_t replay_bytes_max, lent_bytes;
static uint64_t needed; /* where the next attempt would begin to read */
static char is_loan_over, is_cooked; /* cooked: the far terminal ends its lines with CR LF, and ours adds a CR itself */
static char is_output_lost;
static int64_t answer_at_ms;

static void say(const char *text);
static void output_broke(int stream);

static void complain(const char *what, int why)
{
    char text[200];
    snprintf(text, sizeof text, "%s failed: %s", what, strerror(why));
    say(text);
}

static void make_ring(struct ring *ring, size_t size)
{
    if (!ring->bytes && !(ring->bytes = malloc(ring->size = size)))
        say("out of memory"), _exit(1);
}

/* ---- descriptors ---- */

static struct port *port_of(int number)
{
    struct port *port = &ports[number];
    struct stat st = {0};
    char path[32];
    if (port->is_open)
        return port;
    fstat(number, &st);
    snprintf(path, sizeof path, "/proc/self/fd/%d", number);
    *port = (struct port){-1, 1, (char)isatty(number), S_ISFIFO(st.st_mode), S_ISSOCK(st.st_mode), 0, 0, 0, 0, 0};
    if (port->is_terminal || (port->is_pipe && (fcntl(number, F_GETFL) & O_ACCMODE) != (number ? O_RDONLY : O_WRONLY)))
        port->fd = open(path, (number ? O_WRONLY : O_RDONLY) | O_NONBLOCK | O_NOCTTY | O_CLOEXEC);
    port->may_wait = port->fd < 0 && port->is_pipe; /* another user's */
    port->fd = port->fd < 0 ? number : port->fd;
    return port;
}

/* A pipe that carries much is made larger: its two sides wake each other less. Not all are, for a user has only so much room in pipes. */
static void count_moved(struct port *port, size_t count)
{
    if (port->is_pipe && port->moved < BULK_BYTES && (port->moved += count) >= BULK_BYTES && fcntl(port->fd, F_GETPIPE_SZ) < CHUNK_BYTES)
        fcntl(port->fd, F_SETPIPE_SZ, CHUNK_BYTES); /* refused: it works as it is */
}

/* A reader that has gone wants no more, so that is no loss. */
static void note_failure(int number, int why)
{
    if (why != EPIPE)
        complain(number == 1 ? "writing to standard output" : "writing to standard error", why);
    is_output_lost |= why != EPIPE && why != ECONNRESET;
}

/* Network file systems report a failed write at close(2), and both exit and dup2(2) would discard that error. */
static void confirm_port(int number)
{
    int copy = ports[number].is_unconfirmed && !ports[number].is_broken ? dup(number) : -1;
    if (copy >= 0 && close(copy))
        note_failure(number, errno);
    ports[number].is_unconfirmed = 0;
}

/* Let go of it, so that a neighbour in a pipeline sees its end. The number stays taken. */
static void close_port(int number)
{
    struct port *port = &ports[number];
    int hole = isatty(number) ? -1 : open("/dev/null", O_RDWR);
    if (hole < 0)
        return;
    confirm_port(number);
    if (port->is_open && port->fd != number)
        close(port->fd);
    dup2(hole, number), close(hole);
    *port = (struct port){.fd = number, .is_open = 1};
}

static ssize_t write_once(struct port *port, const char *data, size_t count)
{
    sigset_t one;
    if (port->is_socket)
        return send(port->fd, data, count, MSG_DONTWAIT | MSG_NOSIGNAL);
    if (port->may_wait && !poll(&(struct pollfd){port->fd, POLLOUT, 0}, 1, 0))
        return errno = EAGAIN, -1;
    sigemptyset(&one), sigaddset(&one, SIGTTOU);
    if (port->is_terminal) /* `stty tostop` stops us as it would stop the program */
        sigprocmask(SIG_UNBLOCK, &one, NULL);
    ssize_t n = write(port->fd, data, port->may_wait ? least(count, PIPE_BUF) : count);
    int why = errno;
    if (port->is_terminal)
        sigprocmask(SIG_BLOCK, &one, NULL);
    if (n < 0 && (why == EPIPE || why == EFBIG)) { /* that signal is not for the program */
        sigemptyset(&one), sigaddset(&one, why == EPIPE ? SIGPIPE : SIGXFSZ);
        sigtimedwait(&one, NULL, &(struct timespec){0, 0});
    }
    return errno = why, n;
}

/* Write what goes now; return how much is done with. All is, once nobody reads any more. */
static size_t write_port(int number, const char *data, size_t count)
{
    struct port *port = port_of(number);
    size_t done = 0;
    while (done < count && !port->is_full && !port->is_broken) {
        const char *twice = is_cooked && port->is_terminal ? memmem(data + done, count - done, "\r\n", 2) : NULL;
        ssize_t n = twice == data + done ? 1 : write_once(port, data + done, (size_t)((twice ? twice : data + count) - (data + done)));
        done += n > 0 ? (size_t)n : 0;
        port->is_full = n < 0 && (errno == EAGAIN || errno == EINTR);
        port->is_broken = n < 0 && !port->is_full;
        if (port->is_broken && !port->is_terminal) { /* of a terminal that is gone the job hears by SIGHUP */
            note_failure(number, errno);
            output_broke(number);
        }
    }
    port->is_unconfirmed |= done && !port->is_terminal && !port->is_pipe && !port->is_socket;
    count_moved(port, done);
    return port->is_broken ? count : done;
}

/* ---- the input ---- */

static size_t input_room(void) { return lent_bytes ? 0 : least(source_room(&input, WINDOW_BYTES), CHUNK_BYTES); }

static int can_replay(void) { return input.end - needed <= replay_bytes_max; }

static void keep_input(const char *data, size_t count)
{
    make_ring(&input_ring, replay_bytes_max + 2 * WINDOW_BYTES);
    keep_bytes(&input, &input_ring, data, count);
}

static char lent[LOAN_BYTES];

/* Copy the first bytes of a pipe; as read(2). */
static ssize_t lend(const struct port *port)
{
    int copy[2], left = 0;
    struct pollfd hung_up = {port->fd, 0, 0};
    if (pipe(copy))
        return -1;
    ssize_t n = tee(port->fd, copy[1], sizeof lent, SPLICE_F_NONBLOCK);
    int why = errno;
    if (n > 0 && (n = read(copy[0], lent, (size_t)n)) > 0) {
        keep_input(lent, lent_bytes = (size_t)n);
        input.is_closed = poll(&hung_up, 1, 0) && !ioctl(port->fd, FIONREAD, &left) && left == n;
    }
    close(copy[0]), close(copy[1]);
    return errno = why, n;
}

/* Take so many of the lent bytes for real. If somebody here was quicker they are others, which the program has yet to get. */
static void end_loan(size_t count)
{
    static char taken[LOAN_BYTES];
    ssize_t n = (count = least(count, lent_bytes)) ? read(ports[0].fd, taken, count) : 0;
    if (n > 0 && !input.is_closed && ((size_t)n != count || memcmp(taken, lent, count)))
        keep_input(taken, (size_t)n);
    lent_bytes = 0, is_loan_over = 1;
}

/* Of what is no terminal. */
static void read_input(void)
{
    struct port *port = port_of(0);
    size_t count = input_room();
    ssize_t n;
    make_ring(&input_ring, replay_bytes_max + 2 * WINDOW_BYTES);
    char *place = place_of(&input_ring, input.end, &count);
    if (port->is_pipe && port->fd && !is_loan_over)
        n = lend(port);
    else if ((n = port->is_socket ? recv(port->fd, place, count, MSG_DONTWAIT) : read(port->fd, place, count)) > 0)
        input.end += (size_t)n, count_moved(port, (size_t)n);
    if (n > 0 || (n < 0 && (errno == EAGAIN || errno == EINTR)))
        return;
    if (n && errno != EBADF) /* opened for writing only: the program finds it empty */
        complain("reading standard input", errno);
    input.is_closed = 1;
}

/* The program reads no more, and has read so much. With `is_last` a file's offset goes back to there, as after a local program. */
static void stop_input(uint64_t read_bytes, int is_last)
{
    uint64_t taken = least(read_bytes > input.shift ? read_bytes - input.shift : 0, input.end);
    input.is_closed = 1;
    end_loan(taken);
    if (is_last && taken < input.end && !ports[0].is_terminal)
        lseek(0, -(off_t)(input.end - taken), SEEK_CUR);
    if (lseek(0, 0, SEEK_CUR) < 0)
        close_port(0);
}

/* ---- lines ---- */

static void end_line(struct line *line)
{
    if (line->fd >= 0)
        close(line->fd);
    line->fd = -1, line->is_stuck = 0;
    release(&line->in), release(&line->out);
}

/* A part's streams go by `fd` from now on, and its node has `offset` bytes of input. 0: it wants some that are not kept. */
static int begin_line(int index, int how, uint64_t offset, int fd)
{
    while (line_count <= index)
        lines[line_count++].fd = -1;
    struct line *line = &lines[index];
    end_line(line);
    line->fd = fd, line->output_ends = !!(how & OUTPUT_ENDS);
    for (struct sink *sink = line->sinks + 1; sink < line->sinks + 3; sink++) {
        sink_begins_again(&sink->stream);
        sink->stream.is_closed = 0, sink->is_first = 1, sink->is_anew |= !!(how & ANEW);
    }
    if (index)
        return put_frame(&line->out, END, 0, 0, offset, NULL, 0), 1;
    if (how & INPUT_GOES_BACK) {
        input.base = offset - input.shift;
        if ((int64_t)(input.base - input.end) > 0 && lseek(0, (off_t)(input.base - input.end), SEEK_CUR) >= 0)
            input.end = needed = input.base; /* an earlier ghost has sent that much of the same file */
        if (input.base > input.end || input.end - input.base > input_ring.size)
            return 0;
    } else if (how & INPUT_BEGINS || (int64_t)(offset - input.shift - input.end) > 0) {
        input.base = needed = input.here;
        input.shift = offset - input.here;
    }
    source_begins_again(&input);
    return 1;
}

/* As `sink_takes`. The first frame of a line may leave a gap: another terminal has had the program meanwhile. */
static int take_frame(struct line *line, const struct frame *f)
{
    struct sink *sink = &line->sinks[f->head.stream];
    if (!f->head.stream)
        return f->head.kind == ACK && (line != lines || source_hears(&input, f->head.offset)) ? 1 : -1;
    if (sink->is_first && (sink->is_anew || (int64_t)(f->head.offset - sink->stream.shift - sink->stream.end) > 0))
        sink->stream.shift = f->head.offset - sink->stream.end;
    sink->is_first = sink->is_anew = 0;
    if (f->head.kind == ACK)
        return -1;
    struct stream *s = &sink->stream;
    if (f->count && s->base == s->end && f->head.offset - s->shift == s->end) /* `sink_takes` skips what is written here */
        s->base = s->end += write_port(f->head.stream, f->data, f->count);
    if (f->count)
        make_ring(&sink->ring, WINDOW_BYTES);
    return sink_takes(s, &sink->ring, f);
}

static void read_line(struct line *line)
{
    size_t count = wanted_bytes(&line->in);
    ssize_t n = recv(line->fd, room_for(&line->in, count), count, MSG_DONTWAIT);
    if (n > 0)
        line->in.to += (size_t)n;
    else if (!n || (errno != EAGAIN && errno != EINTR))
        end_line(line); /* the agent hears of it, too, and brings the next */
}

static void write_sinks(struct line *line)
{
    for (int number = 1; number < 3; number++) {
        struct sink *sink = &line->sinks[number];
        for (size_t count; (count = sink->stream.end - sink->stream.base) && !ports[number].is_full;) {
            const char *place = place_of(&sink->ring, sink->stream.base, &count);
            sink->stream.base += write_port(number, place, count);
        }
    }
    const struct stream *first = &line->sinks[1].stream;
    if (line->output_ends && first->is_closed && first->base == first->end) /* 2 stays open: how the program ended may be said there */
        line->output_ends = 0, close_port(1);
}

/* Do all that can be done now. With `at_once` nothing is left to be acknowledged later. 0: the far end makes no sense. */
static int serve_line(struct line *line, int at_once)
{
    struct frame frame;
    int found, taken = 1;
    write_sinks(line);
    while ((found = peek_frame(&line->in, &frame)) > 0 && (taken = take_frame(line, &frame)) > 0)
        pass_frame(&line->in, &frame), write_sinks(line);
    line->is_stuck = !taken;
    if (line->fd < 0)
        return 1;
    while (line == lines && waiting(&line->out) < CHUNK_BYTES && source_sends(&input, &input_ring, &line->out, 0, 0))
        at_once = 1; /* the far side wakes once for both */
    for (int number = 1; number < 3; number++)
        if (sink_answers(&line->sinks[number].stream, &line->out, 0, number, at_once) && !answer_at_ms)
            answer_at_ms = now_ms() + ACK_DELAY_MS;
    ssize_t n = waiting(&line->out) ? send(line->fd, line->out.bytes + line->out.from, waiting(&line->out), MSG_DONTWAIT | MSG_NOSIGNAL) : 0;
    line->out.from = n >= 0 ? line->out.from + (size_t)n : errno == EAGAIN ? line->out.from : line->out.to;
    return found >= 0 && taken >= 0;
}

static int has_more_to_send(const struct line *line)
{
    int is_due = input.here < least(input.end, input.base + WINDOW_BYTES) || (input.is_closed && input.here == input.end && !input.is_end_sent);
    return waiting(&line->out) || (line == lines && is_due);
}

/* Tell whether all that has come is written: everywhere, or to terminals. */
static int is_written(int terminals_only)
{
    for (struct line *line = lines; line < lines + line_count; line++)
        for (int number = 1; number < 3; number++)
            if (line->sinks[number].stream.base < line->sinks[number].stream.end && (!terminals_only || ports[number].is_terminal))
                return 0;
    return 1;
}

/* Tell whether the first part's outputs have come up to these offsets. */
static int has_come(const uint64_t *offsets)
{
    for (int number = 1; number < 3 && line_count && lines->fd >= 0; number++)
        if ((int64_t)(offsets[number - 1] - lines->sinks[number].stream.shift - lines->sinks[number].stream.end) > 0 && port_of(number)->is_terminal)
            return 0;
    return 1;
}
