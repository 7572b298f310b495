/*
 * sshfront_calls.h: the front's connection to its node (RUN/ssh.sock; frames of docs/protocols/rpc.md). It makes one call at a time, and blocks.
 */
#include "pack.h"

#define DEFAULT_DIR "/var/lib/xtreemos"
#define DEFAULT_SOCKET "/run/xtreemos/ssh.sock"
enum { CALL = 1, RESULT, ERROR, EVENT, ATTACHED = 0x80 };
enum { CHANNEL = 1, CALL_HEAD_BYTES = 9, ATTACHED_HEAD_BYTES = 5, FRAME_BYTES_MAX = 4 * 1024 * 1024 + 64, FDS_MAX = 4 };
enum { EXIT_LOST = 255 }; /* what ssh itself says when a session broke */

/* A frame of the call. One of a stream has its head, too. */
struct said { int kind; const uint8_t *body, *end; };

static char socket_path[108];
static int node = -1;
static int given_fd = -1; /* what came with a result */
static struct buffer from_node;

static void restore_terminal(void);

static void __attribute__((noreturn, format(printf, 2, 3))) die(int code, const char *format, ...)
{
    va_list arguments;
    restore_terminal();
    va_start(arguments, format);
    fputs("xos: ", stderr);
    vfprintf(stderr, format, arguments);
    fputc('\n', stderr);
    exit(code);
}

/* The node's folder is where this program lies (DIR/bin/xos-ssh); paths.py says where the socket is then. */
static void find_socket(void)
{
    char self[4096];
    ssize_t count = readlink("/proc/self/exe", self, sizeof self - 1);
    self[count < 0 ? 0 : count] = 0;
    for (int i = 0; i < 2; i++) {
        char *slash = strrchr(self, '/');
        if (slash)
            *slash = 0;
    }
    if (!strcmp(self, DEFAULT_DIR))
        strcpy(socket_path, DEFAULT_SOCKET);
    else if (snprintf(socket_path, sizeof socket_path, "%s/run/ssh.sock", self) >= (int)sizeof socket_path)
        die(1, "the path of the node's folder is too long");
}

static int connect_node(void)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    memcpy(address.sun_path, socket_path, sizeof address.sun_path);
    if (node >= 0)
        close(node);
    release(&from_node);
    node = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    return node >= 0 && !connect(node, (struct sockaddr *)&address, sizeof address);
}

/* Send all that waits, with descriptors beside the first byte; a broken socket shows when it is read. */
static void send_all(int sock, struct buffer *b, const int *fds, size_t fd_count)
{
    while (waiting(b)) {
        union { struct cmsghdr head; char room[CMSG_SPACE(FDS_MAX * sizeof(int))]; } control = {{CMSG_LEN(fd_count * sizeof(int)), SOL_SOCKET, SCM_RIGHTS}};
        struct msghdr m = {.msg_iov = &(struct iovec){b->bytes + b->from, waiting(b)}, .msg_iovlen = 1};
        if (fd_count) {
            memcpy(CMSG_DATA(&control.head), fds, fd_count * sizeof(int));
            m.msg_control = &control, m.msg_controllen = CMSG_SPACE(fd_count * sizeof(int));
        }
        ssize_t n = sendmsg(sock, &m, MSG_NOSIGNAL);
        if (n < 0 && errno == EINTR)
            continue;
        b->from = n < 0 ? b->to : b->from + (size_t)n;
        fd_count = 0;
    }
}

/* Receive once; 0: the other end is gone. */
static int receive(int sock, struct buffer *b)
{
    union { struct cmsghdr head; char room[CMSG_SPACE(sizeof(int))]; } control;
    struct msghdr m = {.msg_iov = &(struct iovec){room_for(b, CHUNK_BYTES), CHUNK_BYTES}, .msg_iovlen = 1, .msg_control = &control, .msg_controllen = sizeof control};
    ssize_t n = TEMP_FAILURE_RETRY(recvmsg(sock, &m, MSG_CMSG_CLOEXEC));
    if (n <= 0)
        return 0;
    if (CMSG_FIRSTHDR(&m))
        memcpy(&given_fd, CMSG_DATA(&control.head), sizeof given_fd);
    b->to += (size_t)n;
    return 1;
}

/* The body is used up. */
static void send_frame(int kind, struct buffer *body, const int *fds, size_t fd_count)
{
    struct buffer whole = {0};
    append(&whole, &(struct head){.length = (uint32_t)(CALL_HEAD_BYTES - 4 + waiting(body)), (uint8_t)kind, CHANNEL}, CALL_HEAD_BYTES);
    append(&whole, body->bytes, waiting(body));
    send_all(node, &whole, fds, fd_count);
    release(&whole), release(body);
}

/* Take the next whole frame out of what has come; 0: there is none yet. It is good until the next `receive`. */
static int next_said(struct said *said)
{
    struct head head;
    if (waiting(&from_node) < CALL_HEAD_BYTES)
        return 0;
    const uint8_t *begin = (const uint8_t *)from_node.bytes + from_node.from;
    memcpy(&head, begin, CALL_HEAD_BYTES);
    size_t count = (size_t)head.length + 4, head_bytes = CALL_HEAD_BYTES + (head.kind & ATTACHED ? ATTACHED_HEAD_BYTES : 0);
    if (count < head_bytes || count > FRAME_BYTES_MAX)
        die(EXIT_LOST, "the node sent no frame");
    if (waiting(&from_node) < count)
        return 0;
    *said = (struct said){head.kind & ~ATTACHED, begin + (head.kind >= DATA && head.kind <= END ? 0 : head_bytes), begin + count};
    from_node.from += count;
    return 1;
}

/* Wait for the next frame; 0: the node is gone. */
static int wait_said(struct said *said)
{
    while (!next_said(said))
        if (!receive(node, &from_node))
            return 0;
    return 1;
}

/* So many pairs of a name and a value are to follow. */
static struct buffer begin_call(const char *method, size_t fd_count, size_t pairs)
{
    struct buffer body = {0};
    put_map(&body, 3);
    put_string(&body, "fds"), put_uint(&body, fd_count);
    put_string(&body, "method"), put_string(&body, method);
    put_string(&body, "params"), put_map(&body, pairs);
    return body;
}

static void __attribute__((noreturn)) end_with_error(const struct said *said)
{
    char message[2000] = "the node refused", hint[1000] = "";
    text_in(said->body, said->end, "message", message, sizeof message);
    text_in(said->body, said->end, "hint", hint, sizeof hint);
    die((int)integer_in(said->body, said->end, "exit_code", 1), "%s%s%s", message, *hint ? "; " : "", hint);
}

/* Connect, send a call, and return its end. */
static struct said ask_node(struct buffer *body)
{
    struct said said;
    if (!connect_node())
        die(1, "the node's software is not running");
    send_frame(CALL, body, NULL, 0);
    if (!wait_said(&said))
        die(1, "the node ended before it answered");
    return said;
}
