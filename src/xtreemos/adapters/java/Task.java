package xtreemos.saga;

import java.util.function.Function;

/** An asynchronous call with a result of the type T, or a job. */
public class Task<T> extends SagaObject {
    private final Function<Values, T> decoder;

    Task(Handle handle, Function<Values, T> decoder) {
        super(handle);
        this.decoder = decoder;
    }

    /** Starts it. Throws IncorrectState unless it is NEW. */
    public void run() throws SagaException {
        call("task.run");
    }

    /** Waits until it has ended. */
    public void waitFor() throws SagaException {
        waitFor(-1);
    }

    /** Waits for at most so many seconds, and tells whether it has ended. */
    public boolean waitFor(double timeout) throws SagaException {
        return ask(Values::bool, "task.wait", timeout);
    }

    /** Cancels it. A job has 5 seconds to end by itself. */
    public void cancel() throws SagaException {
        cancel(5);
    }

    /** Cancels it. A job has so many seconds to end by itself. A call runs to its end, but its result is dropped. */
    public void cancel(double timeout) throws SagaException {
        call("task.cancel", timeout);
    }

    /** Returns its state. */
    public State getState() throws SagaException {
        return ask(Values::state, "task.get_state");
    }

    /** Throws the reason of its failure, if it has failed. */
    public void rethrow() throws SagaException {
        call("task.rethrow");
    }

    /** Waits for the call, and returns its result or throws its exception. A job has no result. */
    public T getResult() throws SagaException {
        return ask(decoder, "task.get_result");
    }
}
