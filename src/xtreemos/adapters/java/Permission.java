package xtreemos.saga;

/** A permission on an entry. */
public enum Permission {
    /** Has no bit in a file's mode. */
    QUERY(1),
    /** The permission to read. */
    READ(2),
    /** The permission to write. */
    WRITE(4),
    /** The permission to execute. */
    EXEC(8),
    /** Has no bit in a file's mode. */
    OWNER(16),
    /** All permissions. */
    ALL(31);

    private final int bits;

    Permission(int bits) {
        this.bits = bits;
    }

    static int sum(Permission[] all) {
        int sum = 0;
        for (Permission one : all) {
            sum |= one.bits;
        }
        return sum;
    }
}
