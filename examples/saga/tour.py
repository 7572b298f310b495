"""Stage a file, run a parallel job, migrate another job, and read the results. The programs beside this one do the same in other languages.

Run it in your grid home, on a grid of at least two nodes: python3 tour.py
"""

import os
import sys

from xtreemos import saga

SUM = "awk -v p=$XOS_PROCESS 'NR % 2 == p { sum += $1 } END { print sum }' input > sum.$XOS_PROCESS"
COUNT = "count=$(wc -l < numbers); touch ready; until [ -e go ]; do sleep 0.1; done; echo $count > count"


def read(folder: saga.filesystem.Directory, name: str) -> str:
    with folder.open(name, saga.READ) as file:
        return file.read().decode()


def shell_job(script: str, folder: str) -> saga.job.Description:
    return saga.job.Description(executable="sh", arguments=["-c", script], working_directory=folder)


def main() -> None:
    path = f"{os.getcwd()}/saga-tour"
    folder = saga.filesystem.Directory(path, saga.CREATE | saga.EXCLUSIVE)
    with folder.open("numbers", saga.CREATE | saga.WRITE) as file:
        file.write("".join(f"{number}\n" for number in range(1, 101)))
    print(f"wrote {folder.get_size('numbers')} bytes")

    # Two processes on two nodes each add up half of the staged file.
    service = saga.job.Service()
    description = shell_job(SUM, path)
    description.number_of_processes = 2
    description.file_transfer = [f"{path}/numbers > input"]
    parallel = service.create_job(description)
    parallel.run()
    parallel.wait()
    print(f"parallel job: {parallel.state}, exit code {parallel.exit_code}")
    print(f"even lines: {read(folder, 'sum.0')}", end="")
    print(f"odd lines: {read(folder, 'sum.1')}", end="")

    # This job has its result only in memory while it moves.
    moving = service.create_job(shell_job(COUNT, path))
    moving.run()
    while not folder.exists("ready"):
        if moving.wait(0.5):
            sys.exit("the job has ended too early")
    before = moving.execution_hosts
    moving.migrate()
    folder.open("go", saga.CREATE | saga.WRITE).close()
    moving.wait()
    print(f"migrated job: {moving.state}, on {'the same' if moving.execution_hosts == before else 'another'} node")
    print(f"lines: {read(folder, 'count')}", end="")

    try:
        read(folder, "missing")
    except saga.DoesNotExist:
        print("missing file: DoesNotExist")
    folder.remove(saga.RECURSIVE)


if __name__ == "__main__":
    main()
