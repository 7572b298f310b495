package xtreemos.saga;

/** The state in which a method returns its task. */
public enum TaskMode {
    /** The task has ended. */
    SYNC,
    /** The task has been started. */
    ASYNC,
    /** The task is new. */
    TASK
}
