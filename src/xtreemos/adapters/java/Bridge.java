package xtreemos.saga;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.DataInputStream;
import java.io.DataOutputStream;
import java.io.EOFException;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;

/**
 * The connection to this program's bridge; docs/protocols/bridge.md has the protocol.
 *
 * <p>Only two daemon threads touch the pipes, because a read or write of a pipe ignores interrupts. Callers wait for futures.
 * The bridge ends when its input does, so the end of the JVM needs no hook, and the thread that started it may end earlier.
 */
final class Bridge {
    private static final int FIELDS_MAX = 1 << 20;
    private static final int REQUEST_BYTES_MAX = 32 << 20;
    private static final int ANSWER_FIELDS_MAX = 1 << 24; // below any count that text would be mistaken for
    private static final String XOS_IN_JOBS = "/run/xos/app/bin/xos";
    private static Bridge shared;

    private final Process process;
    private final BlockingQueue<List<byte[]>> requests = new LinkedBlockingQueue<>();
    private final Map<String, Call<?>> waiting = new HashMap<>(); // this field and the next two are guarded by `this`
    private long lastId;
    private String death;

    /** A request that has no answer yet. */
    private static final class Call<T> {
        final CompletableFuture<T> result = new CompletableFuture<>();
        final Function<Values, T> decoder;
        final Object[] request; // keeps its handles from being freed: a later request may overtake this one

        Call(Function<Values, T> decoder, Object[] request) {
            this.decoder = decoder;
            this.request = request;
        }

        // The answer is decoded even if the caller has left, so that the garbage collector frees the handles in it.
        void finish(List<byte[]> answer) {
            if (answer.get(1).length == 0) {
                result.complete(decoder.apply(new Values(answer.subList(3, answer.size()))));
            } else {
                result.completeExceptionally(SagaException.of(new String(answer.get(1), UTF_8), new String(answer.get(2), UTF_8)));
            }
        }
    }

    private Bridge(Process process) {
        this.process = process;
    }

    /** Sends {@code handle, method, arguments...}. It never blocks: every failure is reported by the future. */
    static <T> CompletableFuture<T> send(Function<Values, T> decoder, Object... request) {
        try {
            List<byte[]> fields = Values.encode(request);
            long bytes = fields.stream().mapToLong(field -> field.length).sum();
            if (fields.size() >= FIELDS_MAX || bytes > REQUEST_BYTES_MAX - Long.toString(Long.MAX_VALUE).length()) {
                throw new SagaException.BadParameter("a call takes at most 32 MiB and a million values");
            }
            return shared().enqueue(new Call<>(decoder, request), fields);
        } catch (SagaException error) {
            return CompletableFuture.failedFuture(error);
        }
    }

    /** Waits for an answer. */
    static <T> T await(CompletableFuture<T> answer) throws SagaException {
        try {
            return answer.get();
        } catch (InterruptedException error) {
            Thread.currentThread().interrupt();
            throw new SagaException.Interrupted("the thread was interrupted; the call goes on");
        } catch (ExecutionException error) {
            throw (SagaException) error.getCause().fillInStackTrace(); // the caller's stack, not the reader's
        }
    }

    /** Keeps an interrupted thread from beginning a call whose outcome it would not learn. */
    static void checkInterrupt() throws SagaException {
        if (Thread.currentThread().isInterrupted()) {
            throw new SagaException.Interrupted("the thread was interrupted; the call was not made");
        }
    }

    private static synchronized Bridge shared() throws SagaException {
        if (shared == null) {
            ProcessBuilder builder = new ProcessBuilder(command(), "batch", "bridge");
            try {
                shared = new Bridge(builder.redirectError(ProcessBuilder.Redirect.INHERIT).start());
            } catch (IOException error) {
                throw new SagaException.NoSuccess(error.getMessage() + "; put xos on the PATH, or name it in XOS_COMMAND");
            }
            startDaemon("SAGA requests", shared::writeRequests);
            startDaemon("SAGA answers", shared::readAnswers);
        }
        return shared;
    }

    private static String command() {
        String named = System.getenv().getOrDefault("XOS_COMMAND", "");
        if (!named.isEmpty()) {
            return named;
        }
        for (String folder : System.getenv().getOrDefault("PATH", "").split(":")) {
            java.io.File xos = new java.io.File(folder, "xos");
            if (xos.isFile() && xos.canExecute()) {
                return xos.getPath();
            }
        }
        return Files.isExecutable(Path.of(XOS_IN_JOBS)) ? XOS_IN_JOBS : "xos";
    }

    private static void startDaemon(String name, Runnable work) {
        Thread thread = new Thread(work, name);
        thread.setDaemon(true);
        thread.start();
    }

    private synchronized <T> CompletableFuture<T> enqueue(Call<T> call, List<byte[]> fields) throws SagaException {
        if (death != null) {
            throw new SagaException.NoSuccess(death);
        }
        String id = Long.toString(++lastId);
        fields.add(0, id.getBytes(UTF_8));
        waiting.put(id, call);
        requests.add(fields);
        return call.result;
    }

    private void writeRequests() {
        try (DataOutputStream output = new DataOutputStream(process.getOutputStream())) {
            for (List<byte[]> fields = nextRequest(); !fields.isEmpty(); fields = nextRequest()) {
                output.writeInt(fields.size());
                for (byte[] field : fields) {
                    output.writeInt(field.length);
                    output.write(field);
                }
                output.flush();
            }
        } catch (IOException error) {
            die(error);
        }
    }

    private List<byte[]> nextRequest() {
        while (true) {
            try {
                return requests.take();
            } catch (InterruptedException error) {
                continue; // the program has interrupted a whole group of threads, but other threads still need this one
            }
        }
    }

    private void readAnswers() {
        try (DataInputStream input = new DataInputStream(process.getInputStream())) {
            while (true) {
                List<byte[]> answer = readAnswer(input);
                String id = new String(answer.get(0), UTF_8);
                Call<?> call;
                synchronized (this) {
                    call = waiting.get(id);
                }
                if (call == null) {
                    throw new IOException("it has answered an unknown request");
                }
                call.finish(answer); // before the removal, so that `die` finds the call if this fails
                synchronized (this) {
                    waiting.remove(id);
                }
            }
        } catch (IOException | RuntimeException | OutOfMemoryError error) {
            die(error);
        }
    }

    private static List<byte[]> readAnswer(DataInputStream input) throws IOException {
        int count = input.readInt();
        if (count < 3 || count > ANSWER_FIELDS_MAX) {
            throw new IOException("its output is no answer");
        }
        List<byte[]> fields = new ArrayList<>();
        while (fields.size() < count) {
            byte[] field = new byte[input.readInt()];
            input.readFully(field);
            fields.add(field);
        }
        return fields;
    }

    /** Fails every waiting and every later call. A new bridge would not know this one's handles. */
    private void die(Throwable cause) {
        String why = cause instanceof EOFException ? "its output has ended" : cause.toString();
        if (process.onExit().completeOnTimeout(null, 1, TimeUnit.SECONDS).join() != null) {
            why = "exit code " + process.exitValue();
        }
        List<Call<?>> lost;
        synchronized (this) {
            if (death != null) {
                return;
            }
            death = "the bridge, `xos batch bridge`, has ended (" + why + ")";
            lost = new ArrayList<>(waiting.values());
            waiting.clear();
            requests.clear();
            requests.add(List.of()); // the writer closes the bridge's input and ends
        }
        lost.forEach(call -> call.result.completeExceptionally(new SagaException.NoSuccess(death)));
    }
}
