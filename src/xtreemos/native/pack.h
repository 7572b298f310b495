/*
 * pack.h: as much of MessagePack as the ghost and the front of ssh need: a writer into a buffer, and a reader that finds the keys of maps.
 */
#include <stdio.h>

#include "streams.h"

/* ---- writing ---- */

static inline void put_head(struct buffer *b, uint8_t tag, uint64_t value, int width)
{
    uint8_t bytes[9] = {tag};
    for (int i = 0; i < width; i++)
        bytes[1 + i] = (uint8_t)(value >> (8 * (width - 1 - i)));
    append(b, bytes, (size_t)width + 1);
}

static inline void put_nil(struct buffer *b) { put_head(b, 0xc0, 0, 0); }
static inline void put_bool(struct buffer *b, int value) { put_head(b, value ? 0xc3 : 0xc2, 0, 0); }
static inline void put_uint(struct buffer *b, uint64_t value) { put_head(b, 0xcf, value, 8); }
static inline void put_int(struct buffer *b, int64_t value) { put_head(b, 0xd3, (uint64_t)value, 8); }
static inline void put_array(struct buffer *b, size_t count) { put_head(b, 0xdd, count, 4); }
static inline void put_map(struct buffer *b, size_t pairs) { put_head(b, 0xdf, pairs, 4); }
static inline void put_bytes(struct buffer *b, const char *text) { put_head(b, 0xc6, strlen(text), 4), append(b, text, strlen(text)); }

/* As text if it is ASCII, else as bytes: nobody promised UTF-8. */
static inline void put_text(struct buffer *b, const char *text, size_t count)
{
    size_t ascii = 0;
    while (ascii < count && !(text[ascii] & 0x80))
        ascii++;
    put_head(b, ascii == count ? 0xdb : 0xc6, count, 4), append(b, text, count);
}

static inline void put_string(struct buffer *b, const char *text) { put_text(b, text, strlen(text)); }

/* ---- reading ---- */

static inline uint64_t big_endian(const uint8_t *p, int bytes)
{
    uint64_t value = 0;
    while (bytes--)
        value = value << 8 | *p++;
    return value;
}

struct value {
    char kind; /* i integer, s string or bytes, m map, a array, n nil, b boolean, f float */
    int64_t number; /* of an integer or boolean; count of the others */
    const uint8_t *data; /* behind the head */
};

/* Read one head; returns 0 at the end or for what no MessagePack has. */
static inline int read_value(const uint8_t *p, const uint8_t *end, struct value *v)
{
    if (p >= end)
        return 0;
    uint8_t tag = *p++;
    int size = 0;
    *v = (struct value){.data = p};
    if (tag < 0x80 || tag >= 0xe0)
        *v = (struct value){'i', (int8_t)tag, p};
    else if (tag < 0x90)
        *v = (struct value){'m', tag & 15, p};
    else if (tag < 0xa0)
        *v = (struct value){'a', tag & 15, p};
    else if (tag < 0xc0)
        *v = (struct value){'s', tag & 31, p};
    else if (tag == 0xc0)
        v->kind = 'n';
    else if (tag == 0xc2 || tag == 0xc3)
        *v = (struct value){'b', tag & 1, p};
    else if (tag >= 0xc4 && tag <= 0xc6)
        v->kind = 's', size = 1 << (tag - 0xc4);
    else if (tag == 0xca || tag == 0xcb)
        *v = (struct value){'f', tag == 0xca ? 4 : 8, p};
    else if (tag >= 0xcc && tag <= 0xcf)
        v->kind = 'i', size = 1 << (tag - 0xcc);
    else if (tag >= 0xd0 && tag <= 0xd3)
        v->kind = 'i', size = 1 << (tag - 0xd0);
    else if (tag >= 0xd9 && tag <= 0xdb)
        v->kind = 's', size = 1 << (tag - 0xd9);
    else if (tag == 0xdc || tag == 0xdd)
        v->kind = 'a', size = 2 << (tag - 0xdc);
    else if (tag == 0xde || tag == 0xdf)
        v->kind = 'm', size = 2 << (tag - 0xde);
    else
        return 0;
    if (size) {
        if (end - p < size)
            return 0;
        v->number = (int64_t)big_endian(p, size);
        if (tag == 0xd0)
            v->number = (int8_t)v->number;
        v->data = p + size;
    }
    if ((v->kind == 's' || v->kind == 'f') && end - v->data < v->number)
        return 0;
    return 1;
}

static inline const uint8_t *skip(const uint8_t *p, const uint8_t *end)
{
    int64_t left = 1;
    struct value v;
    while (left--) {
        if (!read_value(p, end, &v))
            return NULL;
        p = v.data + (v.kind == 's' || v.kind == 'f' ? v.number : 0);
        left += v.kind == 'm' ? 2 * v.number : v.kind == 'a' ? v.number : 0;
    }
    return p;
}

/* Find `name` in the map at `p`; returns where its value begins, NULL if it is not there. */
static inline const uint8_t *find(const uint8_t *p, const uint8_t *end, const char *name)
{
    struct value map, key;
    if (!p || !read_value(p, end, &map) || map.kind != 'm')
        return NULL;
    p = map.data;
    for (int64_t i = 0; i < map.number; i++) {
        if (!read_value(p, end, &key))
            return NULL;
        const uint8_t *at = skip(p, end);
        if (at && key.kind == 's' && (size_t)key.number == strlen(name) && !memcmp(key.data, name, key.number))
            return at;
        if (!at || !(p = skip(at, end)))
            return NULL;
    }
    return NULL;
}

static inline int64_t integer_in(const uint8_t *p, const uint8_t *end, const char *name, int64_t otherwise)
{
    struct value v;
    const uint8_t *at = find(p, end, name);
    return at && read_value(at, end, &v) && v.kind == 'i' ? v.number : otherwise;
}

static inline int text_in(const uint8_t *p, const uint8_t *end, const char *name, char *out, size_t room)
{
    struct value v;
    const uint8_t *at = find(p, end, name);
    if (!at || !read_value(at, end, &v) || v.kind != 's')
        return 0;
    snprintf(out, room, "%.*s", (int)v.number, (const char *)v.data);
    return 1;
}
