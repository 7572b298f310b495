/* part.c for a job of more than 254 parts: its network is a /20, and its parts meet along a tree, so that no node is called by all.
 * It is a program of its own for the same reason as part_ranged.c. */
#define PARTS_MAX 4094
#define NETWORK_MASK 0xFFFFF000u
#define MEETS_IN_TREE
static void meet(int index, int count);
#include "part_ranged-0.3.c"

enum { CHILDREN_MAX = 16 };

/* Return when all parts serve remote shells. A part calls its parent when all its children have called, and passes the answer down. */
static void meet(int index, int count)
{
    int lines[CHILDREN_MAX], line, children = count - 1 - index * CHILDREN_MAX;
    char go = 1;
    children = children < CHILDREN_MAX ? children : CHILDREN_MAX;
    if ((line = socket_at(index, MEETING_PORT, 1)) < 0)
        die(EXIT_TRY_LATER, "the job has no network of its own");
    for (int i = 0; i < children; i++)
        if ((lines[i] = accept4(line, NULL, NULL, SOCK_CLOEXEC)) < 0)
            die(EXIT_TRY_LATER, "the parts cannot meet");
    close(line);
    if (index) {
        while ((line = socket_at((index - 1) / CHILDREN_MAX, MEETING_PORT, 0)) < 0)
            usleep(AGAIN_US);
        if (read(line, &go, 1) != 1)
            die(EXIT_TRY_LATER, "another part has gone");
        close(line);
    }
    for (int i = 0; i < children; i++)
        send(lines[i], &go, 1, MSG_NOSIGNAL), close(lines[i]);
}
