package xtreemos.saga;

/** Options for opening, copying, moving and removing entries. */
public enum Flags {
    /** Replaces an existing target. */
    OVERWRITE(1),
    /** Includes the contents of directories. */
    RECURSIVE(2),
    /** Follows symbolic links. */
    DEREFERENCE(4),
    /** Creates a missing entry. */
    CREATE(8),
    /** With CREATE, fails if the entry exists. */
    EXCLUSIVE(16),
    /** Locks the open file. */
    LOCK(32),
    /** Creates missing parent directories. */
    CREATEPARENTS(64),
    /** Empties the file. */
    TRUNCATE(128),
    /** Writes at the end of the file. */
    APPEND(256),
    /** Opens for reading, which is the default. */
    READ(512),
    /** Opens for writing. */
    WRITE(1024),
    /** Opens for reading and writing. */
    READWRITE(1536),
    /** Has no effect on Linux. */
    BINARY(2048);

    private final int bits;

    Flags(int bits) {
        this.bits = bits;
    }

    static int sum(Flags[] all) {
        int sum = 0;
        for (Flags one : all) {
            sum |= one.bits;
        }
        return sum;
    }
}
