package xtreemos.saga;

import java.util.Locale;

/** The state of a task or a job. */
public enum State {
    /** It has not been started. */
    NEW,
    /** It runs, or it is a job that waits in the queue. */
    RUNNING,
    /** The job's processes are stopped. */
    SUSPENDED,
    /** It has succeeded. */
    DONE,
    /** It was cancelled. */
    CANCELED,
    /** The call has thrown an exception, or the job has not ended with exit code 0. */
    FAILED;

    /** Returns the standard's name, such as "Done". */
    @Override
    public String toString() {
        return name().charAt(0) + name().substring(1).toLowerCase(Locale.ROOT);
    }
}
