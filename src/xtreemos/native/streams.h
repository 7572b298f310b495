/*
 * streams.h: byte streams that outlive their connection, and their frames. The one home of that arithmetic: the ghost has one end of each
 * stream of a program, the node's carrier the other. No I/O here. docs/protocols/rpc.md has the frames, README.md the story.
 *
 * A source keeps every byte until it is acknowledged, and has at most WINDOW_BYTES under way. On a new connection it sends again all that it
 * keeps; a sink skips what it has. So neither needs to know how far the other came. Little-endian machines only, as all that we run on.
 */
#pragma once
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

enum { DATA = 5, ACK, END };
enum { HEAD_BYTES = 18, CHUNK_BYTES = 256 * 1024, WINDOW_BYTES = 1024 * 1024, ACK_BYTES = WINDOW_BYTES / 8 };
enum { BULK_FRAME_BYTES = 16 * 1024 }; /* from this size on, a system call costs less than a copy */
enum { ACK_DELAY_MS = 20 }; /* an answer to each key would cost as much as its echo */

static inline uint64_t least(uint64_t a, uint64_t b) { return a < b ? a : b; }

static inline int64_t now_ms(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * 1000 + t.tv_nsec / 1000000;
}

/* ---- bytes that wait ---- */

struct buffer { char *bytes; size_t from, to, room; };

static inline size_t waiting(const struct buffer *b) { return b->to - b->from; }

/* Return where `count` more bytes fit; who puts them there adds to `to`. */
static inline char *room_for(struct buffer *b, size_t count)
{
    if (b->from && (b->to + count > b->room || waiting(b) <= HEAD_BYTES)) {
        memmove(b->bytes, b->bytes + b->from, waiting(b));
        b->to -= b->from, b->from = 0;
    }
    if (b->to + count > b->room && !(b->bytes = realloc(b->bytes, b->room = 2 * (b->to + count))))
        abort();
    return b->bytes + b->to;
}

static inline void append(struct buffer *b, const void *data, size_t count)
{
    memcpy(room_for(b, count), data, count);
    b->to += count;
}

static inline void release(struct buffer *b)
{
    free(b->bytes);
    *b = (struct buffer){0};
}

/* ---- frames ---- */

struct __attribute__((packed)) head { uint32_t length; uint8_t kind; uint32_t channel; uint8_t stream; uint64_t offset; };
struct frame { struct head head; const char *data; size_t count; };

/* 1: the buffer begins with this frame, which `pass_frame` takes out. 0: it is not whole yet. -1: that is no frame of a stream. */
static inline int peek_frame(const struct buffer *b, struct frame *f)
{
    if (waiting(b) < HEAD_BYTES)
        return 0;
    memcpy(&f->head, b->bytes + b->from, HEAD_BYTES);
    f->data = b->bytes + b->from + HEAD_BYTES;
    f->count = (size_t)f->head.length + 4 - HEAD_BYTES;
    if (f->head.kind < DATA || f->head.kind > END || f->head.stream > 2 || f->count > (f->head.kind == DATA ? WINDOW_BYTES : 0))
        return -1;
    return waiting(b) >= HEAD_BYTES + f->count;
}

/* How much to receive next. The rest of a large frame is taken with only the next head, so that `room_for` need not move half a frame. */
static inline size_t wanted_bytes(const struct buffer *b)
{
    struct frame f;
    int is_begun = waiting(b) >= HEAD_BYTES && !peek_frame(b, &f) && f.count >= BULK_FRAME_BYTES;
    return is_begun ? 2 * HEAD_BYTES + f.count - waiting(b) : CHUNK_BYTES;
}

static inline void pass_frame(struct buffer *b, const struct frame *f) { b->from += HEAD_BYTES + f->count; }

static inline void put_frame(struct buffer *b, int kind, uint32_t channel, int stream, uint64_t offset, const char *data, size_t count)
{
    struct head head = {(uint32_t)(HEAD_BYTES - 4 + count), (uint8_t)kind, channel, (uint8_t)stream, offset};
    append(b, &head, sizeof head);
    if (count)
        append(b, data, count);
}

/* ---- one end of a stream ---- */

/* Its ring has the bytes from `base` to `end`. On the node this lies in memory that outlives the carrier: foundation/jobd/carried.py knows the layout. */
struct stream {
    uint64_t base;   /* a source: acknowledged; a sink: written */
    uint64_t end;    /* a source: read; a sink: received */
    uint64_t here;   /* how far it has come on this connection */
    uint64_t told;   /* a sink: what it has acknowledged on this connection */
    uint64_t shift;  /* what the other end calls our offset 0 */
    uint64_t staged; /* see carrier/node.c */
    uint8_t is_staging;
    uint8_t is_closed;   /* `end` is the last one */
    uint8_t is_end_sent; /* on this connection */
    uint8_t is_dropped;  /* nobody wants its bytes */
};
struct ring { char *bytes; size_t size; };

/* Return the place of an offset; `count` is cut to what lies there in one piece. */
static inline char *place_of(const struct ring *ring, uint64_t offset, size_t *count)
{
    *count = least(*count, ring->size - offset % ring->size);
    return ring->bytes + offset % ring->size;
}

static inline void keep_bytes(struct stream *s, const struct ring *ring, const char *data, size_t count)
{
    for (size_t done = 0, piece; done < count; done += piece) {
        piece = count - done;
        char *place = place_of(ring, s->end + done, &piece);
        memcpy(place, data + done, piece);
    }
    __atomic_store_n(&s->end, s->end + count, __ATOMIC_RELEASE); /* after the bytes: we may be killed between the two */
}

static inline size_t source_room(const struct stream *s, size_t bound) { return s->is_closed ? 0 : bound - least(bound, s->end - s->base); }

static inline void source_begins_again(struct stream *s) { s->here = s->base, s->is_end_sent = 0; }

/* Put out the next piece, or the end; tell whether there was one. */
static inline int source_sends(struct stream *s, const struct ring *ring, struct buffer *out, uint32_t channel, int number)
{
    size_t count = least(least(s->end, s->base + WINDOW_BYTES) - s->here, CHUNK_BYTES);
    if (s->is_dropped || s->is_end_sent || (!count && (!s->is_closed || s->here < s->end)))
        return 0;
    const char *place = count ? place_of(ring, s->here, &count) : NULL;
    put_frame(out, count ? DATA : END, channel, number, s->here + s->shift, place, count);
    s->here += count;
    s->is_end_sent = !count;
    return 1;
}

/* Take an acknowledgement; 0: it is of bytes that never were. */
static inline int source_hears(struct stream *s, uint64_t offset)
{
    int64_t more = (int64_t)(offset - s->shift - s->base);
    if (more > (int64_t)(s->end - s->base))
        return 0;
    s->base += more > 0 ? (uint64_t)more : 0;
    s->here = s->here > s->base ? s->here : s->base;
    return 1;
}

/* Take DATA or END. 1: done. 0: the ring has no room for it. -1: bytes before it are missing. */
static inline int sink_takes(struct stream *s, const struct ring *ring, const struct frame *f)
{
    uint64_t at = f->head.offset - s->shift;
    if (at > s->end)
        return -1;
    size_t known = least(s->end - at, f->count), fresh = f->count - known;
    if (s->is_dropped)
        s->end += fresh;
    else if (s->end + fresh - s->base > ring->size)
        return 0;
    else
        keep_bytes(s, ring, f->data + known, fresh);
    s->told = s->here ? s->told : at;
    s->here = at + f->count;
    s->is_closed |= f->head.kind == END;
    return 1;
}

static inline void sink_begins_again(struct stream *s) { s->here = s->told = 0; }

/* Acknowledge what is safe, if that is much or all, or `at_once`; tell whether some is left for later. Never more than came on this connection. */
static inline int sink_answers(struct stream *s, struct buffer *out, uint32_t channel, int number, int at_once)
{
    uint64_t safe = least(s->is_dropped ? s->end : s->base, s->here);
    if (safe <= s->told)
        return 0;
    if (!at_once && safe - s->told < ACK_BYTES && !(s->is_closed && safe == s->here))
        return 1;
    put_frame(out, ACK, channel, number, (s->told = safe) + s->shift, NULL, 0);
    return 0;
}
