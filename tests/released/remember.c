/* The program whose checkpoint a kept grid has (x86-64). It reads the file `word`, prints "ready", waits for the file `go`, and
 * prints the word. `word` is removed before the checkpoint, so only a process that has its memory back can print the word.
 *
 * It uses no C library: the checkpoint then depends on no library of the machine, and the archive stays small.
 */
#include <sys/syscall.h>

static long call(long number, long a, long b, long c)
{
    long result;
    __asm__ volatile("syscall" : "=a"(result) : "a"(number), "D"(a), "S"(b), "d"(c) : "rcx", "r11", "memory");
    return result;
}

void _start(void)
{
    static char word[64];
    static const long pause[2] = {0, 100000000};
    long file = call(SYS_open, (long)"word", 0, 0);
    long length = call(SYS_read, file, (long)word, sizeof word);

    if (length <= 0)
        call(SYS_exit, 1, 0, 0);
    call(SYS_close, file, 0, 0);
    call(SYS_write, 1, (long)"ready\n", 6);
    while (call(SYS_access, (long)"go", 0, 0))
        call(SYS_nanosleep, (long)pause, 0, 0);
    call(SYS_write, 1, (long)word, length);
    call(SYS_exit, 0, 0, 0);
}
