import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.InputStream;
import java.io.OutputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import java.util.OptionalInt;
import java.util.Random;
import java.util.concurrent.Callable;
import java.util.concurrent.FutureTask;
import xtreemos.saga.*;

/**
 * Programs that use SAGA for Java; the arguments name them. It prints "ok" if none has thrown.
 *
 * <p>The working directory has the named pipe "fifo". A read of it is a call that waits until the program writes.
 */
final class BindingChecks {
    private BindingChecks() {}

    interface Action {
        void run() throws Exception;
    }

    /** A thread whose outcome is its result or its exception. */
    static final class Caller {
        final FutureTask<Object> outcome;
        final Thread thread;
        volatile boolean wasInterrupted;

        Caller(Callable<?> call) {
            outcome = new FutureTask<>(() -> {
                try {
                    return call.call();
                } catch (SagaException error) {
                    wasInterrupted = Thread.currentThread().isInterrupted();
                    return error;
                }
            });
            thread = new Thread(outcome);
            thread.setDaemon(true);
            thread.start();
        }

        Caller waiting() throws Exception {
            until(() -> thread.getState() == Thread.State.WAITING || outcome.isDone());
            equal(false, outcome.isDone());
            return this;
        }

        void interrupt() throws Exception {
            thread.interrupt();
            equal(SagaException.Interrupted.class, outcome.get().getClass());
            equal(true, wasInterrupted);
        }
    }

    public static void main(String[] arguments) throws Exception {
        for (String name : arguments) {
            BindingChecks.class.getDeclaredMethod(name).invoke(null);
        }
        System.out.println("ok");
    }

    static void equal(Object expected, Object actual) {
        if (!Objects.deepEquals(expected, actual)) {
            throw new AssertionError("expected " + expected + ", not " + actual);
        }
    }

    static String fails(Class<? extends SagaException> kind, Action action) throws Exception {
        try {
            action.run();
        } catch (SagaException error) {
            equal(kind, error.getClass());
            return error.getMessage();
        }
        throw new AssertionError("expected " + kind);
    }

    static void until(Callable<Boolean> condition) throws Exception {
        while (!condition.call()) {
            Thread.sleep(10);
        }
    }

    static byte[] bytes(String text) {
        return text.getBytes(UTF_8);
    }

    static File fifo() throws SagaException {
        return new File("fifo", Flags.READWRITE);
    }

    static ProcessHandle bridge() {
        return ProcessHandle.current().children().findFirst().orElseThrow();
    }

    static void signalBridge(String name) throws Exception {
        equal(0, new ProcessBuilder("sh", "-c", "kill -" + name + " " + bridge().pid()).start().waitFor());
    }

    static void files() throws Exception {
        byte[] large = new byte[33 << 20]; // more than one request holds
        new Random(1).nextBytes(large);
        try (Directory folder = new Directory("a/b", Flags.CREATE, Flags.CREATEPARENTS)) {
            try (OutputStream output = folder.open("large", Flags.CREATE, Flags.WRITE).getOutputStream()) {
                output.write(large);
                output.write(0xff);
            }
            try (File file = folder.open("large")) {
                InputStream input = file.getInputStream();
                byte[] back = new byte[large.length];
                equal(large.length, input.readNBytes(back, 0, back.length));
                equal(large, back);
                equal(List.of(0xff, -1, -1), List.of(input.read(), input.read(), input.read()));
                equal(List.of(2L, 3L), List.of(file.seek(2, SeekMode.START), file.seek(1, SeekMode.CURRENT)));
                equal(Arrays.copyOfRange(large, 3, 8), file.read(5));
                equal(file.getSize() - 1, file.seek(-1, SeekMode.END));
            }
            folder.remove("large");
            equal(0, folder.getNumEntries());
        }
    }

    static void names() throws Exception {
        String odd = "ä \n😀";
        Directory folder = new Directory(new Session(), "top", Flags.CREATE);
        try (File file = folder.open(odd, Flags.CREATE, Flags.WRITE)) {
            file.write(bytes("text"));
            file.copy("copy");
            file.link("link");
            file.move("moved");
            equal(List.of("moved", folder.getURL()), List.of(file.getName(), file.getCWD()));
            equal(List.of(false, true, false), List.of(file.isDir(), file.isEntry(), file.isLink()));
            file.permissionsAllow("*", Permission.WRITE, Permission.EXEC);
            file.permissionsDeny("*", Permission.WRITE);
            equal(true, file.permissionsCheck("*", Permission.EXEC) && !file.permissionsCheck("*", Permission.WRITE));
            folder.permissionsDeny("moved", file.getOwner(), Permission.EXEC);
            folder.permissionsAllow("moved", "*", Permission.WRITE);
            equal(true, file.permissionsCheck("*", Permission.WRITE) && !file.permissionsCheck(file.getOwner(), Permission.EXEC));
        }
        equal(List.of("copy", "link", "moved"), folder.list());
        equal(true, folder.isLink("link") && folder.isFile("copy") && folder.isEntry("copy") && !folder.exists(odd));
        folder.makeDir("below");
        folder.copy("co*", "below");
        folder.move("copy", "below/" + odd);
        equal(List.of(4L, "below"), List.of(folder.getSize("below/" + odd), folder.getEntry(0)));
        equal(List.of(List.of("below/copy"), List.of()), List.of(folder.find("copy"), folder.find("copy", Flags.DEREFERENCE)));
        folder.link("moved", "second");
        equal(true, folder.readLink("second").equals("moved") && folder.isDir("below"));
        folder.changeDir("below");
        equal(2, folder.list().size());
        folder.openDir("..").remove(Flags.RECURSIVE);
        equal(false, Files.exists(Path.of("top")));
    }

    static void attributes() throws Exception {
        JobDescription description = new JobDescription();
        description.setAttribute("Executable", "ä 😀");
        description.setVectorAttribute("Arguments", "", "a b", "$c\n");
        JobDescription copy = description.copy();
        description.removeAttribute("Arguments");
        equal(List.of("", "a b", "$c\n"), copy.getVectorAttribute("Arguments"));
        equal(List.of("Arguments", "Executable"), List.of(copy.findAttributes("X", "Arg*").get(0), copy.listAttributes().get(0)));
        equal(List.of(false, true), List.of(description.attributeExists("Arguments"), copy.attributeIsVector("Arguments")));
        try (JobService service = new JobService(null, "xos://physics/jobs")) {
            Job job = service.createJob(copy);
            equal(List.of(State.NEW, "", "xos://physics/jobs"), List.of(job.getState(), job.getJobId(), service.getURL()));
            equal("ä 😀", job.getJobDescription().getAttribute("Executable"));
            equal(false, copy.attributeIsReadonly("Executable"));
            fails(SagaException.IncorrectState.class, job::waitFor);
        }
    }

    static void errors() throws Exception {
        Directory here = new Directory(".");
        equal(true, fails(SagaException.DoesNotExist.class, () -> new File("missing")).contains("missing"));
        fails(SagaException.AlreadyExists.class, () -> new Directory(".", Flags.CREATE, Flags.EXCLUSIVE));
        fails(SagaException.IncorrectURL.class, () -> new File("unknown://localhost/file"));
        fails(SagaException.NotImplemented.class, () -> new Context("x509"));
        File file = here.open("x", Flags.CREATE, Flags.WRITE);
        for (String name : new String[] {"x\0", "\ud800", null, "x".repeat(32 << 20)}) {
            fails(SagaException.BadParameter.class, () -> here.remove(name));
        }
        fails(SagaException.BadParameter.class, () -> new JobDescription().setVectorAttribute("Arguments", "a,".repeat(1 << 20).split(",")));
        equal(true, here.exists("x"));
        file.close();
        file.close();
        fails(SagaException.IncorrectState.class, () -> file.getOutputStream().write(1));
    }

    static void tasks() throws Exception {
        File file = new File("data", Flags.CREATE, Flags.READWRITE);
        Task<Long> written = file.write(TaskMode.SYNC, bytes("abc"));
        equal(List.of(State.DONE, 3L), List.of(written.getState(), written.getResult()));
        Task<byte[]> reading = fifo().read(TaskMode.TASK, 1);
        Task<Void> copying = file.copy(TaskMode.TASK, "copy");
        TaskContainer container = new TaskContainer();
        container.add(reading);
        container.add(copying);
        equal(List.of(State.NEW, State.NEW), container.getStates());
        equal(List.of(reading, copying), container.getTasks());
        container.run();
        equal(true, container.waitFor(WaitMode.ANY) == copying);
        equal("abc", Files.readString(Path.of("copy")));
        equal("not ended within 0.6 s", fails(SagaException.Timeout.class, () -> container.waitFor(WaitMode.ALL, 0.6)));
        equal(false, reading.waitFor(0));
        container.cancel(0);
        container.remove(reading);
        equal(List.of(State.CANCELED, 0), List.of(reading.getState(), container.size()));
        Task<Void> failed = file.copy(TaskMode.ASYNC, "copy");
        fails(SagaException.AlreadyExists.class, failed::getResult);
        fails(SagaException.AlreadyExists.class, failed::rethrow);
    }

    static void threads() throws Exception {
        File fifo = fifo();
        Caller blocked = new Caller(() -> fifo.read(1)).waiting();
        List<Caller> callers = new ArrayList<>();
        for (int number = 0; number < 16; number++) {
            String name = "thread" + number;
            callers.add(new Caller(() -> {
                try (File file = new File(name, Flags.CREATE, Flags.READWRITE)) {
                    for (int round = 0; round < 20; round++) {
                        byte[] data = bytes((name + round).repeat(round * 500 + 1));
                        file.write(data);
                        file.seek(-data.length, SeekMode.CURRENT);
                        equal(data, file.read(data.length));
                    }
                    return file.getName();
                }
            }));
        }
        for (int number = 0; number < 16; number++) {
            equal("thread" + number, callers.get(number).outcome.get());
        }
        equal(false, blocked.outcome.isDone());
        fifo.write(bytes("!"));
        equal(bytes("!"), blocked.outcome.get());
    }

    static void interruptedRead() throws Exception {
        InputStream input = fifo().getInputStream();
        Caller first = new Caller(() -> input.read(new byte[9])).waiting();
        new Caller(input::read).waiting().interrupt();
        first.interrupt();
        fifo().write(bytes("ab"));
        equal(List.of((int) 'a', (int) 'b'), List.of(input.read(), input.read()));
        Thread.currentThread().interrupt();
        fails(SagaException.Interrupted.class, () -> new Directory("never", Flags.CREATE));
        equal(true, Thread.interrupted());
        equal(false, new Directory(".").exists("never"));
    }

    static void interruptedWait() throws Exception {
        Task<byte[]> reading = fifo().read(TaskMode.ASYNC, 1);
        TaskContainer container = new TaskContainer();
        container.add(reading);
        new Caller(reading::getResult).waiting().interrupt();
        new Caller(() -> container.waitFor(WaitMode.ANY)).waiting().interrupt();
        fifo().write(bytes("!"));
        equal(bytes("!"), reading.getResult());
        Thread.currentThread().getThreadGroup().interrupt(); // reaches the library's own threads, too
        Thread.interrupted();
        equal(1, container.size());
        signalBridge("STOP"); // the next wait gets its task only after its caller has left
        new Caller(() -> container.waitFor(WaitMode.ANY)).waiting().interrupt();
        signalBridge("CONT");
        equal(true, container.waitFor(WaitMode.ANY, 0) == reading);
    }

    static void interruptedWrite() throws Exception {
        File file = new File("data", Flags.CREATE, Flags.WRITE);
        signalBridge("STOP");
        Caller writer = new Caller(() -> {
            try (OutputStream output = file.getOutputStream()) {
                output.write(new byte[1 << 20]); // more than the pipe to the bridge holds
            }
            return null;
        });
        writer.waiting().interrupt();
        signalBridge("CONT");
        until(() -> !bridgeHasOpen("data"));
        equal(1L << 20, Files.size(Path.of("data")));
        fails(SagaException.IncorrectState.class, file::getSize);
    }

    static boolean bridgeHasOpen(String name) throws Exception {
        String wanted = Path.of(name).toRealPath().toString();
        for (java.io.File link : new java.io.File("/proc/" + bridge().pid() + "/fd").listFiles()) {
            if (link.getCanonicalPath().equals(wanted)) {
                return true;
            }
        }
        return false;
    }

    static void collected() throws Exception {
        File kept = new File("kept", Flags.CREATE, Flags.WRITE);
        List<File> forgotten = new ArrayList<>(List.of(new File("forgotten", Flags.CREATE, Flags.WRITE)));
        equal(true, bridgeHasOpen("forgotten"));
        forgotten.clear();
        until(() -> {
            System.gc();
            return !bridgeHasOpen("forgotten");
        });
        equal(0L, kept.getSize());
    }

    static void deadBridge() throws Exception {
        File fifo = fifo();
        Task<byte[]> task = fifo.read(TaskMode.ASYNC, 1);
        TaskContainer container = new TaskContainer();
        container.add(task);
        signalBridge("STOP");
        List<Caller> callers = List.of(
            new Caller(() -> fifo.getInputStream().read()).waiting(),
            new Caller(task::getResult).waiting(),
            new Caller(() -> container.waitFor(WaitMode.ALL)).waiting(),
            new Caller(() -> fifo.write(TaskMode.SYNC, new byte[1 << 20])).waiting());
        signalBridge("KILL");
        for (Caller caller : callers) {
            equal(SagaException.NoSuccess.class, caller.outcome.get().getClass());
        }
        for (Action later : List.<Action>of(fifo::getSize, fifo::close, Session::new)) {
            equal("the bridge, `xos batch bridge`, has ended (exit code 137)", fails(SagaException.NoSuccess.class, later));
        }
    }

    /** Needs a login, and a working directory that the nodes see. */
    static void jobs() throws Exception {
        Session session = new Session(false);
        Context context = new Context();
        context.setDefaults();
        session.addContext(context);
        equal(List.of(context), session.listContexts());
        JobService service = new JobService(session, "");
        session.removeContext(context);
        equal("xos://" + context.getAttribute("UserVO") + "/jobs", service.getURL());
        Job job = service.runJob("sh -c 'echo out; echo err >&2; touch ready; until [ -e go ]; do sleep 0.1; done; exit 3'");
        Caller waiter = new Caller(() -> job.waitFor(-1)).waiting();
        until(() -> Files.exists(Path.of("ready")));
        equal(List.of(job.getJobId(), OptionalInt.empty()), List.of(service.getJob(job.getJobId()).getJobId(), job.getExitCode()));
        equal(true, service.list().contains(job.getJobId()));
        equal(List.of("out\n", "err\n"), List.of(text(job.getStdout()), text(job.getStderr())));
        job.suspend();
        until(() -> job.getState() == State.SUSPENDED);
        job.resume();
        until(() -> job.getState() == State.RUNNING);
        String checkpoint = job.checkpoint(TaskMode.ASYNC).getResult();
        job.signal(9);
        equal(true, waiter.outcome.get());
        Job restored = service.restart(checkpoint);
        TaskContainer container = new TaskContainer();
        container.add(restored);
        Files.createFile(Path.of("go"));
        equal(true, container.waitFor(WaitMode.ALL) == restored);
        equal(List.of(State.FAILED, OptionalInt.of(3)), List.of(restored.getState(), restored.getExitCode()));
        fails(SagaException.DoesNotExist.class, service::getSelf);
    }

    /** Needs a login, or a bridge whose jobs are local processes. */
    static void interactive() throws Exception {
        JobDescription description = new JobDescription();
        description.setAttribute("Executable", "cat");
        description.setAttribute("Interactive", "True");
        Job job = new JobService().createJob(description);
        job.run();
        InputStream output = job.getStdout();
        InputStream errors = job.getStderr();
        Caller reader = new Caller(errors::read).waiting();
        errors.close();
        equal(SagaException.IncorrectState.class, reader.outcome.get().getClass());
        new Caller(output::read).waiting().interrupt();
        try (OutputStream input = job.getStdin()) {
            input.write(bytes("a"));
            equal((int) 'a', output.read());
            input.write(bytes("ä\0\n"));
        }
        equal("ä\0\n", text(output));
        job.waitFor();
        equal(State.DONE, job.getState());
    }

    static String text(InputStream input) throws Exception {
        try (input) {
            return new String(input.readAllBytes(), UTF_8);
        }
    }

    static void noBridge() throws Exception {
        System.out.println(fails(SagaException.NoSuccess.class, Session::new));
        fails(SagaException.NoSuccess.class, Session::new);
    }

    /** Starts the bridge in a thread that ends, leaves a call waiting, prints the bridge's pid, and reads its input to the end. */
    static void lifetime() throws Exception {
        FutureTask<File> opening = new FutureTask<>(BindingChecks::fifo);
        Thread starter = new Thread(opening); // no daemon, since the library's threads would inherit that
        starter.start();
        starter.join();
        File fifo = opening.get();
        new Caller(() -> fifo.read(1)).waiting();
        equal("fifo", fifo.getName());
        System.out.println(bridge().pid());
        System.in.readAllBytes();
    }
}
