/* The program whose checkpoint a kept grid has (x86-64). It reads the file `word`, prints "ready", waits for the file `go`, and
 * prints the word. `word` is removed before the checkpoint, so only a process that has its memory back can print the word.
 *
 * With -DPAGES=N, the word lies in a mapping of N marked pages, which a checkpoint stores as layers. The program waits for `word`,
 * so that the marks are in the first layer and the word in a later one. It exits with 2 if a mark is lost.
 *
 * It uses no C library: the checkpoint then depends on no library of the machine, and the archive stays small.
 */
#include <sys/mman.h>
#include <sys/syscall.h>

#ifndef PAGES
#define PAGES 1
#endif

struct page { char word[64], mark, rest[4031]; };

static long call(long number, long a, long b, long c)
{
    register long flags __asm__("r10") = MAP_PRIVATE | MAP_ANONYMOUS, file __asm__("r8") = -1, offset __asm__("r9") = 0; /* of mmap */
    long result;
    __asm__ volatile("syscall" : "=a"(result) : "a"(number), "D"(a), "S"(b), "d"(c), "r"(flags), "r"(file), "r"(offset) : "rcx", "r11", "memory");
    return result;
}

static void wait_for(const char *name)
{
    static const long pause[2] = {0, 100000000};
    while (call(SYS_access, (long)name, 0, 0))
        call(SYS_nanosleep, (long)pause, 0, 0);
}

void _start(void)
{
    struct page *pages = (struct page *)call(SYS_mmap, 0, PAGES * sizeof *pages, PROT_READ | PROT_WRITE);
    for (long at = 0; at < PAGES; at++)
        pages[at].mark = 1 + at % 7;

    wait_for("word");
    long file = call(SYS_open, (long)"word", 0, 0);
    long length = call(SYS_read, file, (long)pages[PAGES / 2].word, sizeof pages->word);
    if (length <= 0)
        call(SYS_exit, 1, 0, 0);
    call(SYS_close, file, 0, 0);
    call(SYS_write, 1, (long)"ready\n", 6);

    wait_for("go");
    for (long at = 0; at < PAGES; at++)
        if (pages[at].mark != 1 + at % 7)
            call(SYS_exit, 2, 0, 0);
    call(SYS_write, 1, (long)pages[PAGES / 2].word, length);
    call(SYS_exit, 0, 0, 0);
}
