package xtreemos.saga;

import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/** An object that lives in the bridge. Two instances are equal if they stand for the same one. */
public abstract class SagaObject {
    final Handle handle;

    /** The interrupted calls that later calls must not overtake, since the bridge runs all requests at once. It never fails. */
    private volatile CompletableFuture<?> earlier = CompletableFuture.completedFuture(null);

    SagaObject(Handle handle) {
        this.handle = handle;
    }

    /** Returns the argument for an object that may be null. */
    static Object optional(SagaObject object) {
        return object == null ? "" : object;
    }

    final <T> CompletableFuture<T> send(Function<Values, T> decoder, String method, Object... arguments) throws SagaException {
        Bridge.checkInterrupt();
        Bridge.await(earlier);
        return Bridge.send(decoder, handle, method, arguments);
    }

    final <T> T ask(Function<Values, T> decoder, String method, Object... arguments) throws SagaException {
        return Bridge.await(send(decoder, method, arguments));
    }

    final void call(String method, Object... arguments) throws SagaException {
        ask(Values::none, method, arguments);
    }

    /** As {@link #ask}, but if the call is interrupted, the object's later calls wait for its end. */
    final <T> T askInOrder(Function<Values, T> decoder, String method, Object... arguments) throws SagaException {
        CompletableFuture<T> answer = send(decoder, method, arguments);
        try {
            return Bridge.await(answer);
        } catch (SagaException.Interrupted error) {
            finishFirst(answer);
            throw error;
        }
    }

    final synchronized void finishFirst(CompletableFuture<?> abandoned) {
        earlier = CompletableFuture.allOf(earlier, abandoned).exceptionally(error -> null); // its caller has got Interrupted
    }

    /** Closes the object, also for an interrupted thread, which does not wait for the outcome. */
    final void closeBy(String method) throws SagaException {
        Bridge.await(earlier.thenCompose(done -> Bridge.send(Values::none, handle, method)));
    }

    final <T> Task<T> task(TaskMode mode, Function<Values, T> decoder, String method, Object... arguments) throws SagaException {
        boolean starts = !mode.equals(TaskMode.TASK);
        Task<T> task = new Task<>(ask(Values::handle, "bridge.task", method, arguments), decoder);
        if (starts) {
            task.run();
        }
        if (mode == TaskMode.SYNC) {
            task.waitFor();
        }
        return task;
    }

    @Override
    public final boolean equals(Object other) {
        return other instanceof SagaObject && handle.toString().equals(((SagaObject) other).handle.toString());
    }

    @Override
    public final int hashCode() {
        return handle.toString().hashCode();
    }
}
