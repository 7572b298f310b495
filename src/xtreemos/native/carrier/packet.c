/*
 * packet.c: the carrier of one part of a parallel job. It moves IPv4 packets, one to a frame, between the part's tun device and links to the
 * carriers of other parts. A packet for which there is no link goes to xosd. It keeps no state that matters: TCP in the job repeats what is lost.
 *
 * The first order is T: `job` is the address of part 0, `channel` the number of our part; the descriptors are the device and the socket to xosd.
 * A link's number modulo PARTS is the part at its other end. node/parts/process.py gives the orders.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <grp.h>

#include "links.h"

enum { PARTS = 4096, HEADER_BYTES = 20, SOURCE_AT = 12, TARGET_AT = 16, PACKET_BYTES_MAX = 65535, READS_MAX = 64 };
enum { UNSENT_BYTES_MAX = 1 << 20 }; /* of one link. More is dropped: to stop reading the device would stall the other links */
enum { NOBODY = 65534 };

static struct watch tun = {.fd = -1};
static int to_xosd = -1;
static uint32_t first_address, own_part;

static uint32_t part_at(const char *address)
{
    uint32_t number;
    memcpy(&number, address, sizeof number);
    return ntohl(number) - first_address;
}

static int goes(const char *packet, size_t count, uint32_t from, uint32_t to)
{
    return count >= HEADER_BYTES && (packet[0] & 0xF0) == 0x40 && part_at(packet + SOURCE_AT) == from && part_at(packet + TARGET_AT) == to;
}

/* We parse what members send, and need only our descriptors. A change of user resets PR_SET_DUMPABLE and PR_SET_PDEATHSIG. */
static void drop_root(void)
{
    tls_context(); /* perhaps only root can read the library */
    if (!geteuid() && (setgroups(0, NULL) || setgid(NOBODY) || setuid(NOBODY)))
        die("cannot drop root");
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    prctl(PR_SET_DUMPABLE, 0);
}

static void take_order(const struct order *order, const int *fds)
{
    if (order->what != 'T' || tun.fd >= 0)
        errno = EINVAL, die("order");
    drop_root();
    prctl(PR_SET_PDEATHSIG, SIGKILL); /* the next xosd cannot open the device while we have it */
    first_address = order->job, own_part = order->channel, to_xosd = fds[1];
    watch(&tun, fds[0], EPOLLIN, NULL);
}

static int take_frame(struct link *link, const struct frame *frame)
{
    if (!goes(frame->data, frame->count, link->number % PARTS, own_part))
        return 0;
    (void)!write(tun.fd, frame->data, frame->count); /* if the kernel refuses it, it is lost as on a wire */
    return 1;
}

static void link_has_room(struct link *link) { (void)link; }

static void link_ends(struct link *link) { (void)link; }

static void route(const char *packet, size_t count)
{
    struct link *link = links;
    while (link && !(link->is_up && !link->is_broken && goes(packet, count, own_part, link->number % PARTS)))
        link = link->next;
    if (!link)
        send(to_xosd, packet, count, MSG_DONTWAIT);
    else if (waiting(&link->out) + waiting(&link->sealed) < UNSENT_BYTES_MAX)
        put_frame(&link->out, DATA, 0, 0, 0, packet, count);
}

static int serve(void)
{
    static char packet[PACKET_BYTES_MAX];
    for (size_t reads = 0, bytes = 0; tun.can_read && reads < READS_MAX && bytes < CHUNK_BYTES; reads++) {
        ssize_t n = read(tun.fd, packet, sizeof packet);
        if ((tun.can_read = n > 0))
            route(packet, (size_t)n), bytes += (size_t)n;
    }
    return tun.can_read ? 0 : -1;
}
