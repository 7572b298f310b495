package xtreemos.saga;

/** The origin of a seek. The order is that of the standard's numbers. */
public enum SeekMode {
    /** The start of the file. */
    START,
    /** The current position. */
    CURRENT,
    /** The end of the file. */
    END
}
