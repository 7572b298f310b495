import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStreamWriter;
import java.io.Writer;
import java.util.List;
import xtreemos.saga.Directory;
import xtreemos.saga.Flags;
import xtreemos.saga.Job;
import xtreemos.saga.JobDescription;
import xtreemos.saga.JobService;
import xtreemos.saga.SagaException;

/**
 * Stages a file, runs a parallel job, migrates another job, and reads the results, as tour.py does.
 *
 * <p>Run it in your grid home, on a grid of at least two nodes: {@code java -cp "$(xos batch path java)" Tour.java}
 */
final class Tour {
    static final String SUM = "awk -v p=$XOS_PROCESS 'NR % 2 == p { sum += $1 } END { print sum }' input > sum.$XOS_PROCESS";
    static final String COUNT = "count=$(wc -l < numbers); touch ready; until [ -e go ]; do sleep 0.1; done; echo $count > count";

    static String read(Directory folder, String name) throws IOException {
        try (InputStream input = folder.open(name, Flags.READ).getInputStream()) {
            return new String(input.readAllBytes(), UTF_8);
        }
    }

    static JobDescription shellJob(String script, String folder) throws SagaException {
        JobDescription description = new JobDescription();
        description.setAttribute("Executable", "sh");
        description.setVectorAttribute("Arguments", "-c", script);
        description.setAttribute("WorkingDirectory", folder);
        return description;
    }

    public static void main(String[] arguments) throws IOException {
        String path = System.getProperty("user.dir") + "/saga-tour";
        try (Directory folder = new Directory(path, Flags.CREATE, Flags.EXCLUSIVE); JobService service = new JobService()) {
            try (Writer file = new OutputStreamWriter(folder.open("numbers", Flags.CREATE, Flags.WRITE).getOutputStream(), UTF_8)) {
                for (int number = 1; number <= 100; number++) {
                    file.write(number + "\n");
                }
            }
            System.out.println("wrote " + folder.getSize("numbers") + " bytes");

            // Two processes on two nodes each add up half of the staged file.
            JobDescription description = shellJob(SUM, path);
            description.setAttribute("NumberOfProcesses", "2");
            description.setVectorAttribute("FileTransfer", path + "/numbers > input");
            Job parallel = service.createJob(description);
            parallel.run();
            parallel.waitFor();
            System.out.println("parallel job: " + parallel.getState() + ", exit code " + parallel.getExitCode().orElseThrow());
            System.out.print("even lines: " + read(folder, "sum.0"));
            System.out.print("odd lines: " + read(folder, "sum.1"));

            // This job has its result only in memory while it moves.
            Job moving = service.createJob(shellJob(COUNT, path));
            moving.run();
            while (!folder.exists("ready")) {
                if (moving.waitFor(0.5)) {
                    throw new IOException("the job has ended too early");
                }
            }
            List<String> before = moving.getVectorAttribute("ExecutionHosts");
            moving.migrate();
            folder.open("go", Flags.CREATE, Flags.WRITE).close();
            moving.waitFor();
            String which = moving.getVectorAttribute("ExecutionHosts").equals(before) ? "the same" : "another";
            System.out.println("migrated job: " + moving.getState() + ", on " + which + " node");
            System.out.print("lines: " + read(folder, "count"));

            try {
                read(folder, "missing");
            } catch (SagaException.DoesNotExist error) {
                System.out.println("missing file: DoesNotExist");
            }
            folder.remove(Flags.RECURSIVE);
        }
    }
}
