package xtreemos.saga;

/** What a container waits for. The order is that of the standard's numbers. */
public enum WaitMode {
    /** The end of all tasks. */
    ALL,
    /** The end of one task. */
    ANY
}
