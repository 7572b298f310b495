/*
 * node.c: the carrier of a node. It moves bytes between the terminals and pipes of jobs, their rings, and links. jobd decides and starts it.
 *
 * It may be killed at any moment. jobd has a copy of each descriptor, and rings and offsets lie in a memory file of jobd's for each job.
 * But a kill takes effect between a `read` or `write` and the note of how many bytes that has moved. So every byte goes through a pipe of jobd's, the
 * stage (descriptors 3 and 4), by splice(2), and the kernel's count of what is on the stage tells how far it came: `Carried.mend` in jobd/carried.py.
 *
 * Its own orders: J with the memory file and the streams that `channel` has bits for: carry for a job. R: its frames go by this channel of this link, or
 * nowhere. L: look at jobd's wishes. A: the same, and answer A when all is done that can be. F: forget it. News J: one of its streams has changed its state.
 */
#define _GNU_SOURCE
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/timerfd.h>

#include "links.h"

enum { STAGE_OUT = 3, STAGE_IN = 4, PAGE_BYTES = 4096, RING_BYTES = 2 * WINDOW_BYTES };
enum { BUCKETS = 1024, ANSWER_TURNS_MAX = 1024 };
enum { PACE_NS = 200 * 1000, SMALL_BYTES = 32 * 1024, STREAK_BYTES = 64 * 1024, STREAK_MS = 4 };

/* Only jobd writes these. `is_held`: the job stands still: it gets no input, and its output is taken beyond the window. `is_over`: an output ends when it is empty. */
struct wishes { uint8_t is_held, is_over, is_dropped[3]; };
struct shared { struct stream streams[3]; struct wishes wishes; };

struct end {
    struct watch watch;
    struct job *job;
    struct ring ring;
    size_t piece_bytes;
    size_t streak_bytes; /* of an output: see "pacing" */
    int64_t streak_at_ms;
    char is_paced, has_paused;
};

struct job {
    uint32_t number, channel, state;
    struct link *link;
    struct shared *shared;
    struct end ends[3];
    size_t backlog_bytes; /* how much of an output is taken while it has no link; its ring is larger by that. 0: a window */
    char is_due, owes_answer, is_forgotten, is_pausing;
    struct job *next, *next_routed, *next_due, *next_pausing;
};

static struct job *jobs[BUCKETS], *routed[BUCKETS], *due, *pausing;
static int64_t answer_at_ms; /* when small inputs are acknowledged; 0: none waits */

#define EACH(job) for (int bucket = 0; bucket < BUCKETS; bucket++) for (struct job *job = jobs[bucket]; job; job = job->next)
#define NOTE(field, value) __atomic_store_n(&(field), (value), __ATOMIC_SEQ_CST)

static void wake_job(struct job *job)
{
    if (!job->is_due)
        job->is_due = 1, job->next_due = due, due = job;
}

static void wake(struct watch *w) { wake_job(((struct end *)w)->job); }

/* ---- pacing ---- */

/*
 * Most programs write 4 or 8 KiB at a time, and each write would wake three processes for one small frame. So a pipe that gives STREAK_BYTES in small
 * pieces within STREAK_MS is paced: its writes wake nobody, and after a small piece it is left to fill for PACE_NS. A pause that gains less than a
 * page ends that. So do orders, and input, since the program may be answering requests. A terminal is never paced.
 */
static struct watch pacer = {.fd = -1};

static void set_paced(struct end *end, int is_paced)
{
    end->streak_bytes = 0, end->has_paused = 0;
    if (end->is_paced == is_paced)
        return;
    end->is_paced = (char)is_paced, end->watch.can_read = 1;
    if (end->watch.fd >= 0 && epoll_ctl(poller, EPOLL_CTL_MOD, end->watch.fd, &(struct epoll_event){(is_paced ? 0 : EPOLLIN) | EPOLLET, {&end->watch}}))
        die("epoll_ctl");
}

static void stop_pacing(struct job *job) { set_paced(&job->ends[1], 0), set_paced(&job->ends[2], 0); }

static void end_pauses(struct watch *timer)
{
    (void)timer; /* setting it again clears it */
    for (struct job *job; (job = pausing); wake_job(job)) {
        pausing = job->next_pausing, job->is_pausing = 0;
        for (struct end *end = job->ends + 1; end < job->ends + 3; end++)
            if (end->is_paced && !end->watch.can_read)
                end->watch.can_read = end->has_paused = 1;
    }
}

static void begin_pause(struct end *end)
{
    struct job *job = end->job;
    end->watch.can_read = 0;
    if (!pausing && timerfd_settime(pacer.fd, 0, &(struct itimerspec){.it_value.tv_nsec = PACE_NS}, NULL))
        die("timerfd_settime");
    if (!job->is_pausing)
        job->is_pausing = 1, job->next_pausing = pausing, pausing = job;
}

static int has_pacer(void)
{
    int fd = pacer.fd < 0 ? timerfd_create(CLOCK_MONOTONIC, 0) : -1;
    if (fd >= 0)
        watch(&pacer, fd, EPOLLIN, end_pauses);
    return pacer.fd >= 0;
}

/* An output has given `count` bytes. A small pipe would stop its writer during a pause. */
static void pace(struct end *end, size_t count)
{
    int has_paused = end->has_paused;
    end->has_paused = 0;
    if (end->is_paced && has_paused && count < PAGE_BYTES)
        set_paced(end, 0), wake_job(end->job);
    else if (end->is_paced && count < SMALL_BYTES)
        begin_pause(end);
    else if (!end->is_paced && count && count < SMALL_BYTES) {
        int64_t now = now_ms();
        if (now > end->streak_at_ms + STREAK_MS)
            end->streak_at_ms = now, end->streak_bytes = 0;
        if ((end->streak_bytes += count) >= STREAK_BYTES)
            set_paced(end, fcntl(end->watch.fd, F_GETPIPE_SZ) >= CHUNK_BYTES && has_pacer());
    }
}

/* ---- bytes ---- */

/* Read a piece of an output into its ring; as read(2). */
static ssize_t take_piece(struct end *end, struct stream *s, size_t count)
{
    count = least(count, end->piece_bytes);
    char *place = place_of(&end->ring, s->end, &count);
    NOTE(s->staged, s->end), NOTE(s->is_staging, 1);
    ssize_t n = splice(end->watch.fd, NULL, STAGE_IN, NULL, count, SPLICE_F_NONBLOCK);
    if (n > 0 && (NOTE(s->staged, s->end + (size_t)n), read(STAGE_OUT, place, (size_t)n) != n))
        die("stage");
    if (n < 0 && errno == EINVAL) /* a kernel before 5.11 splices no terminal */
        n = read(end->watch.fd, place, count);
    if (n > 0)
        NOTE(s->end, s->end + (size_t)n);
    NOTE(s->is_staging, 0);
    return n;
}

/* Write a piece of the input; as write(2). */
static ssize_t give_piece(struct end *end, struct stream *s)
{
    static char rest[CHUNK_BYTES];
    size_t count = least(s->end - s->base, end->piece_bytes);
    const char *place = place_of(&end->ring, s->base, &count);
    NOTE(s->staged, s->base), NOTE(s->is_staging, 1);
    ssize_t staged = write(STAGE_IN, place, count);
    if (staged <= 0)
        die("stage");
    NOTE(s->staged, s->base + (size_t)staged);
    ssize_t n = splice(STAGE_OUT, NULL, end->watch.fd, NULL, (size_t)staged, SPLICE_F_NONBLOCK), moved = n > 0 ? n : 0;
    int why = errno;
    NOTE(s->base, s->base + (size_t)moved), NOTE(s->staged, s->base);
    if (moved < staged && read(STAGE_OUT, rest, sizeof rest) != staged - moved)
        die("stage");
    NOTE(s->is_staging, 0);
    end->piece_bytes = least(2 * (size_t)moved + PAGE_BYTES, CHUNK_BYTES); /* what a slow reader leaves was copied in vain */
    if (n >= 0 || (errno = why) != EINVAL)
        return n;
    if ((n = write(end->watch.fd, place, count)) > 0)
        s->base += (size_t)n;
    return n;
}

/* Each of these tells whether there may be more to do at once. */
static int serve_input(struct job *job)
{
    struct end *end = &job->ends[0];
    struct stream *s = &job->shared->streams[0];
    ssize_t n = 0;
    if (end->watch.fd >= 0 && end->watch.can_write && s->base < s->end && !job->shared->wishes.is_held && !s->is_dropped) {
        end->watch.can_write = (n = give_piece(end, s)) > 0;
        end->watch.is_gone |= n < 0 && errno != EAGAIN;
        stop_pacing(job);
    }
    s->is_dropped |= job->shared->wishes.is_dropped[0] || (end->watch.fd >= 0 && end->watch.is_gone);
    if (s->is_dropped || (s->is_closed && s->base == s->end))
        unwatch(&end->watch);
    if (job->link && (job->owes_answer = (char)sink_answers(s, &job->link->out, job->channel, 0, 0)) && !answer_at_ms)
        answer_at_ms = now_ms() + ACK_DELAY_MS;
    return n > 0 && s->base < s->end;
}

static int serve_output(struct job *job, int number)
{
    struct end *end = &job->ends[number];
    struct stream *s = &job->shared->streams[number];
    const struct wishes *wishes = &job->shared->wishes;
    size_t room = source_room(s, wishes->is_held ? RING_BYTES : !job->link && job->backlog_bytes ? job->backlog_bytes : WINDOW_BYTES);
    ssize_t n = 0;
    if (wishes->is_dropped[number])
        s->is_dropped = s->is_closed = 1;
    else if (room && end->watch.can_read) {
        if (!(end->watch.can_read = (n = take_piece(end, s, room)) > 0))
            s->is_closed = !n || errno != EAGAIN || wishes->is_over; /* EIO: no process has the terminal any more */
        if (!s->is_closed)
            pace(end, n > 0 ? (size_t)n : 0);
    }
    if (s->is_closed)
        unwatch(&end->watch);
    return (job->link && !is_full(job->link) && source_sends(s, &end->ring, &job->link->out, job->channel, number)) | (n > 0);
}

/* What jobd wants to hear of. Not the bytes: only that the first ones of the input were written. */
static uint32_t state_of(const struct stream *s)
{
    return (uint32_t)(s->is_closed && s->base == s->end) | (uint32_t)s->is_dropped << 1 | (uint32_t)s->is_end_sent << 2;
}

static int serve_job(struct job *job)
{
    const struct stream *s = job->shared->streams;
    int has_more = serve_input(job) | serve_output(job, 1) | serve_output(job, 2);
    uint32_t state = state_of(s) | state_of(s + 1) << 4 | state_of(s + 2) << 8 | (uint32_t)(s->base > 0) << 3;
    if (state != job->state)
        tell('J', job->number);
    job->state = state;
    return has_more;
}

static void forget(struct job *job)
{
    struct job **place = &jobs[job->number % BUCKETS];
    while (*place != job)
        place = &(*place)->next;
    *place = job->next;
    for (place = &pausing; *place && *place != job;)
        place = &(*place)->next_pausing;
    if (*place)
        *place = job->next_pausing;
    munmap(job->shared, PAGE_BYTES + 3 * (RING_BYTES + job->backlog_bytes));
    free(job);
}

static int serve(void)
{
    struct job *next = due;
    due = NULL;
    for (struct job *job; (job = next);) {
        next = job->next_due, job->is_due = 0;
        if (job->is_forgotten)
            forget(job);
        else if (serve_job(job))
            wake_job(job);
    }
    if (answer_at_ms && answer_at_ms <= now_ms()) {
        answer_at_ms = 0;
        EACH(job)
            if (job->owes_answer && job->link)
                job->owes_answer = (char)sink_answers(job->shared->streams, &job->link->out, job->channel, 0, 1);
    }
    return due ? 0 : answer_at_ms ? ACK_DELAY_MS : -1;
}

/* ---- links and orders ---- */

static struct job *job_on(const struct link *link, uint32_t channel)
{
    struct job *job = routed[channel % BUCKETS];
    while (job && (job->link != link || job->channel != channel))
        job = job->next_routed;
    return job;
}

static void route(struct job *job, struct link *link, uint32_t channel)
{
    struct job **place = &routed[job->channel % BUCKETS];
    while (job->link && *place != job)
        place = &(*place)->next_routed;
    if (job->link)
        *place = job->next_routed;
    job->link = link, job->channel = channel;
    if (link)
        job->next_routed = routed[channel % BUCKETS], routed[channel % BUCKETS] = job;
    sink_begins_again(job->shared->streams);
    source_begins_again(job->shared->streams + 1), source_begins_again(job->shared->streams + 2);
    job->state = 0;
}

/* A ring with a backlog gives back each window that is acknowledged whole. It is never so full that newer bytes lie there. */
static int take_ack(struct job *job, int number, uint64_t offset)
{
    struct stream *s = job->shared->streams + number;
    const struct ring *ring = &job->ends[number].ring;
    uint64_t at = s->base - s->base % WINDOW_BYTES;
    int is_good = source_hears(s, offset);
    for (; job->backlog_bytes && at + WINDOW_BYTES <= s->base; at += WINDOW_BYTES) {
        char *from = ring->bytes + at % ring->size;
        size_t page = (size_t)getpagesize(), skipped = -(uintptr_t)from % page; /* pages may be larger than PAGE_BYTES */
        madvise(from + skipped, (WINDOW_BYTES - skipped) / page * page, MADV_REMOVE);
    }
    return is_good;
}

static int take_frame(struct link *link, const struct frame *f)
{
    struct job *job = job_on(link, f->head.channel);
    if (!job && (take_orders(), !(job = job_on(link, f->head.channel))))
        return 1; /* it has ended, or somebody else has it */
    struct stream *s = job->shared->streams + f->head.stream;
    wake_job(job);
    if (f->head.kind == ACK)
        return !f->head.stream || s->is_dropped || take_ack(job, f->head.stream, f->head.offset);
    s->is_dropped |= !f->head.stream && s->is_closed && f->head.offset + f->count > s->end; /* of a second caller, behind the first one's end */
    return f->head.stream || sink_takes(s, &job->ends[0].ring, f) > 0;
}

static void link_has_room(struct link *link)
{
    EACH(job)
        if (job->link == link)
            wake_job(job);
}

static void link_ends(struct link *link)
{
    EACH(job)
        if (job->link == link)
            route(job, NULL, 0);
}

static struct job *add_job(const struct order *order, const int *fds)
{
    struct job *job = made(sizeof *job), **bucket = &jobs[order->job % BUCKETS];
    job->number = order->job, job->next = *bucket, *bucket = job;
    struct stat file;
    if (fstat(*fds, &file))
        die("fstat");
    size_t ring_bytes = ((size_t)file.st_size - PAGE_BYTES) / 3;
    job->backlog_bytes = ring_bytes - RING_BYTES;
    if ((job->shared = mmap(NULL, (size_t)file.st_size, PROT_READ | PROT_WRITE, MAP_SHARED, *fds, 0)) == MAP_FAILED)
        die("mmap");
    close(*fds++);
    for (int number = 0; number < 3; number++) {
        struct end *end = &job->ends[number];
        *end = (struct end){.watch.fd = -1, .job = job, .piece_bytes = CHUNK_BYTES};
        end->ring = (struct ring){(char *)job->shared + PAGE_BYTES + (size_t)number * ring_bytes, number ? ring_bytes : RING_BYTES};
        if (order->channel >> number & 1)
            watch(&end->watch, *fds++, number ? EPOLLIN : EPOLLOUT, wake);
        if (end->watch.fd >= 0 && isatty(end->watch.fd))
            end->piece_bytes = PAGE_BYTES; /* it gives no more at once, and splice makes pages for all that is asked for */
    }
    return job;
}

static void take_order(const struct order *order, const int *fds)
{
    struct job *job = order->what == 'J' ? add_job(order, fds) : jobs[order->job % BUCKETS];
    while (job->number != order->job)
        job = job->next;
    wake_job(job);
    stop_pacing(job);
    job->ends[1].watch.can_read = job->ends[2].watch.can_read = 1;
    if (order->what == 'R' || order->what == 'F')
        route(job, link_of(order->link), order->channel);
    for (int number = 0; order->what == 'F' && number < 3; number++)
        job->is_forgotten = 1, unwatch(&job->ends[number].watch);
    for (int turns = 0; order->what == 'A' && turns < ANSWER_TURNS_MAX && serve_job(job); turns++)
        stop_pacing(job);
    if (order->what == 'A')
        tell('A', job->number);
}
