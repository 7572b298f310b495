package xtreemos.saga;

import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;

/** Tasks and jobs that are run and awaited together. */
public final class TaskContainer extends SagaObject {
    /** The bridge cannot stop a wait, which takes a task out of the container. So each request waits only this long. */
    private static final double SLICE_S = 0.5;

    private final Map<String, Task<?>> byHandle = new ConcurrentHashMap<>();

    /** Makes an empty container. */
    public TaskContainer() throws SagaException {
        super(Handle.create("container"));
    }

    /** Adds a task or a job. */
    public void add(Task<?> task) throws SagaException {
        byHandle.put(task.handle.toString(), task);
        askInOrder(Values::none, "container.add", task);
    }

    /** Takes a task out, without cancelling it. */
    public void remove(Task<?> task) throws SagaException {
        askInOrder(Values::none, "container.remove", task);
        byHandle.remove(task.handle.toString());
    }

    /** Starts all tasks. */
    public void run() throws SagaException {
        call("container.run");
    }

    /** Cancels all tasks. Each job has so many seconds to end by itself. */
    public void cancel(double timeout) throws SagaException {
        call("container.cancel", timeout);
    }

    /** Waits without a timeout. */
    public Task<?> waitFor(WaitMode mode) throws SagaException {
        return waitFor(mode, -1);
    }

    /** Waits until all tasks have ended or any has, and takes one of those out. Throws Timeout. An interrupted wait takes none. */
    public Task<?> waitFor(WaitMode mode, double timeout) throws SagaException {
        long start = System.nanoTime();
        while (true) {
            double left = timeout < 0 ? Double.POSITIVE_INFINITY : Math.max(0, timeout - (System.nanoTime() - start) / 1e9);
            CompletableFuture<Task<?>> answer = send(this::known, "container.wait", mode.ordinal(), Math.min(left, SLICE_S));
            try {
                Task<?> ended = Bridge.await(answer);
                if (ended != null && byHandle.remove(ended.handle.toString()) != null) { // otherwise another thread has taken it
                    return ended;
                }
            } catch (SagaException.Interrupted error) {
                finishFirst(answer.thenCompose(ended -> Bridge.send(Values::none, handle, "container.add", ended)));
                throw error;
            } catch (SagaException.Timeout error) {
                if (left <= SLICE_S) {
                    throw new SagaException.Timeout("not ended within " + timeout + " s");
                }
            }
        }
    }

    /** Returns the number of tasks. */
    public int size() throws SagaException {
        return ask(Values::number, "container.size").intValue();
    }

    /** Returns the tasks, as the objects that were added. */
    public List<Task<?>> getTasks() throws SagaException {
        List<Task<?>> tasks = ask(answer -> answer.<Task<?>>each(this::known), "container.get_tasks");
        tasks.removeIf(Objects::isNull);
        return tasks;
    }

    /** Returns the tasks' states, in the order of {@link #getTasks}. */
    public List<State> getStates() throws SagaException {
        return ask(answer -> answer.each(Values::state), "container.get_states");
    }

    /** Returns the task of a handle, or null if another thread has just taken it out. */
    private Task<?> known(Values answer) {
        return byHandle.get(answer.handle().toString());
    }
}
