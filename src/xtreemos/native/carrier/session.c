/*
 * session.c: the carrier of a log-in. It passes frames between ghosts, each on a socket of its own, and channels of one warm link to each node.
 * It keeps nothing that matters: the ghost and the node's carrier send again what dies with it.
 *
 * Its own order: G with a socket: that is a ghost's line, for this channel of this link. It is closed with the link.
 */
#define _GNU_SOURCE
#include "links.h"

enum { BUCKETS = 1024, WAITING_BYTES_MAX = 64 * WINDOW_BYTES }; /* a node that keeps to its windows stays below that with frames of one byte */

struct ghost {
    struct watch watch;
    struct link *link; /* NULL: it is over */
    uint32_t channel;
    struct buffer in, out;
    char is_due;
    struct ghost *next, *next_due;
};

static struct ghost *ghosts[BUCKETS], *due;

static void wake(struct watch *w)
{
    struct ghost *ghost = (struct ghost *)w;
    if (!ghost->is_due)
        ghost->is_due = 1, ghost->next_due = due, due = ghost;
}

static struct ghost *ghost_of(const struct link *link, uint32_t channel)
{
    struct ghost *ghost = ghosts[channel % BUCKETS];
    while (ghost && (ghost->link != link || ghost->channel != channel))
        ghost = ghost->next;
    return ghost;
}

static void take_order(const struct order *order, const int *fds)
{
    struct ghost *ghost = made(sizeof *ghost), **bucket = &ghosts[order->channel % BUCKETS];
    setsockopt(fds[0], SOL_SOCKET, SO_SNDBUF, &(int){WINDOW_BYTES}, sizeof(int)); /* for whole frames; the kernel may grant less */
    watch(&ghost->watch, fds[0], EPOLLIN | EPOLLOUT | EPOLLRDHUP, wake);
    ghost->link = link_of(order->link), ghost->channel = order->channel, ghost->next = *bucket, *bucket = ghost;
    wake(&ghost->watch);
}

static int take_frame(struct link *link, const struct frame *f)
{
    struct ghost *ghost = ghost_of(link, f->head.channel);
    if (!ghost && (take_orders(), !(ghost = ghost_of(link, f->head.channel))))
        return 1; /* it has gone */
    struct buffer rest = {(char *)f->data - HEAD_BYTES, 0, HEAD_BYTES + f->count, 0};
    if (f->count >= BULK_FRAME_BYTES && !waiting(&ghost->out))
        flush(&ghost->watch, &rest); /* `serve` meets a failure again */
    append(&ghost->out, rest.bytes + rest.from, waiting(&rest));
    wake(&ghost->watch);
    return waiting(&ghost->out) < WAITING_BYTES_MAX;
}

static void wake_all_of(const struct link *link, int is_over)
{
    for (int bucket = 0; bucket < BUCKETS; bucket++)
        for (struct ghost *ghost = ghosts[bucket]; ghost; ghost = ghost->next)
            if (ghost->link == link && (is_over || ghost->watch.can_read)) {
                wake(&ghost->watch);
                if (is_over)
                    flush(&ghost->watch, &ghost->out), unwatch(&ghost->watch), ghost->link = NULL;
            }
}

static void link_has_room(struct link *link) { wake_all_of(link, 0); }
static void link_ends(struct link *link) { wake_all_of(link, 1); }

/* Pass on what a ghost has said, on its own channel whatever it names; 0: it has ended, or speaks nonsense. */
static int read_ghost(struct ghost *ghost)
{
    struct frame f;
    int found, is_open = receive(&ghost->watch, &ghost->in);
    for (; (found = peek_frame(&ghost->in, &f)) > 0; pass_frame(&ghost->in, &f))
        put_frame(&ghost->link->out, f.head.kind, ghost->channel, f.head.stream, f.head.offset, f.data, f.count);
    if (is_open && ghost->watch.can_read)
        wake(&ghost->watch);
    return is_open && !found;
}

static void forget(struct ghost *ghost)
{
    struct ghost **place = &ghosts[ghost->channel % BUCKETS];
    while (*place != ghost)
        place = &(*place)->next;
    *place = ghost->next;
    unwatch(&ghost->watch);
    release(&ghost->in), release(&ghost->out);
    free(ghost);
}

static int serve(void)
{
    struct ghost *next = due;
    due = NULL;
    for (struct ghost *ghost; (ghost = next);) {
        next = ghost->next_due, ghost->is_due = 0;
        int is_open = ghost->link && flush(&ghost->watch, &ghost->out) && (!ghost->watch.can_read || is_full(ghost->link) || read_ghost(ghost));
        if (!is_open && ghost->is_due)
            ghost->link = NULL;
        else if (!is_open)
            forget(ghost);
    }
    return due ? 0 : -1;
}
