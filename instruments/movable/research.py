"""45 programs of researchers' batch scripts, with their usual defaults. tests/kits/survival.py tries them.

The first 40 were chosen from general knowledge; the last five were chosen before any was tried, as the most frequent other
applications that Debian or conda-forge packages in 326 search hits for public Slurm and PBS scripts (a tie went by the alphabet).

Each program reads four numbers, and prints one line for each. It is saved while it waits for the next number, with its pools,
threads, servers and files open. tools/fetch/research-software.sh fetches the software, which jobs see in /opt.
"""

from __future__ import annotations

import shlex
import textwrap
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Workload:
    """A program with the script for bash that runs it. `is_usual`: it needs no fetched software."""

    name: str
    script: str
    is_usual: bool = False


def _file(name: str, text: str) -> str:
    return f"printf %s {shlex.quote(textwrap.dedent(text))} >{name}\n"


def _shell(name: str, software: str, script: str) -> Workload:
    return Workload(name, f"PATH=/opt/{software}/bin:$PATH\n{textwrap.dedent(script)}", is_usual=not software)


def _python(name: str, head: str, main: str, *, software: str = "science", launcher: str = "python3") -> Workload:
    """`head` is the top of the program. `main` is its main block, in which `numbers` yields the input."""
    body = textwrap.indent(textwrap.dedent(main), "    ")
    source = f"import sys\n{textwrap.dedent(head)}\nif __name__ == '__main__':\n    numbers = map(int, sys.stdin)\n{body}"
    return _shell(name, software, f"{_file('main.py', source)}PYTHONUNBUFFERED=1 {launcher} main.py")


def _r(name: str, head: str, step: str) -> Workload:
    loop = f'input <- file("stdin", "r"); while (length(n <- as.integer(readLines(input, 1)))) cat({step}, "\\n")'
    return _shell(name, "r", f"{_file('main.R', f'{head}; set.seed(1); {loop}')}Rscript main.R")


_POOL = (
    "from concurrent.futures import ProcessPoolExecutor",
    """
    with ProcessPoolExecutor(2) as pool:
        for n in numbers: print(sum(pool.map(abs, range(-n * 50, 0))))
    """,
)
_FOREST = (
    "from sklearn import datasets, ensemble, model_selection",
    """
    data = datasets.load_digits(return_X_y=True)
    for n in numbers:
        print(model_selection.cross_val_score(ensemble.RandomForestClassifier(n, random_state=1), *data, n_jobs=2).mean())
    """,
)
_DASK = (
    "import dask.array, distributed",
    """
    with distributed.Client(n_workers=2):
        values = dask.array.arange(100_000, chunks=10_000).persist()
        for n in numbers: print((values * n).sum().compute())
    """,
)
_TORCH = """
    import os, torch
    torch.manual_seed(1)
    samples = torch.utils.data.TensorDataset(inputs := torch.randn(256, 8), inputs.sum(1, keepdim=True))
    def train(model, batches):
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        for x, y in batches:
            optimizer.zero_grad(); (loss := (model(x) - y).square().mean()).backward(); optimizer.step()
        return round(loss.item(), 5)
"""
_TABLE = "import numpy\nrandom = numpy.random.default_rng(1)\nx = random.random((2000, 8)); y = x.sum(1)\n"
_GENOME = r"""
    PATH=/opt/debian/usr/bin:$PATH; export LD_LIBRARY_PATH=/opt/debian/usr/lib/x86_64-linux-gnu
    awk 'BEGIN { srand(1); print ">g"; for (i = 0; i < 50000; i++) printf substr("ACGT", 1 + int(rand() * 4), 1); print "" }' >genome.fa
    exec 3>&1
    reads() { # the last line is printed when the pipeline has ended
        for part in 1 2 3 4; do
            read n
            awk -v n=$n 'NR == 2 { for (i = 1; i <= 3000; i++) print ">r" n "." i "\n" substr($0, i * n, 150) }' genome.fa
            [ $part = 4 ] || echo sent >&3
        done
    }
"""
_WATER = r"""
    printf '#include "oplsaa.ff/forcefield.itp"\n#include "oplsaa.ff/spce.itp"\n[ system ]\nwater\n[ molecules ]\nSOL 216\n' >topol.top
    printf 'nsteps = 3000\ndt = 0.001\ncoulombtype = PME\nrcoulomb = 0.8\nrvdw = 0.8\nnstxout-compressed = 100\n' >grompp.mdp
    gmx grompp -c /opt/tools/share/gromacs/top/spc216.gro -maxwarn 2 >grompp.log 2>&1
    # mdrun waits whenever nobody reads its report of progress.
    gmx mdrun -nt 2 -reprod -v -stepout 1 2>&1 | { for part in 1 2 3; do read -u 4; head -c 20000 >/dev/null; echo read; done; read -u 4; cat >/dev/null; }
    cat confout.gro traj_comp.xtc | cksum
"""
_LAMMPS = r"""
    { printf '%s\n' 'lattice fcc 0.8442' 'region box block 0 6 0 6 0 6' 'create_box 1 box' 'create_atoms 1 box' 'mass 1 1' \
        'velocity all create 3 87287' 'pair_style lj/cut 2.5' 'pair_coeff 1 1 1 1' 'fix 1 all nve' 'dump 1 all atom 50 dump.melt'
      while read n; do printf 'run %d00\nprint "$(pe)" append energies screen no\nshell "tail -n 1 energies"\n#%8000s\n' $n; done
    } | lmp -screen none
"""
_KRAKEN = r"""
    mkdir -p db/taxonomy; printf '%s\t|\t%s\t|\t%s\t|\n' 1 1 'no rank' 2 1 species >db/taxonomy/nodes.dmp
    printf '%s\t|\t%s\t|\t\t|\tscientific name\t|\n' 1 root 2 sample >db/taxonomy/names.dmp
    sed '1s/$/|kraken:taxid|2/' genome.fa >library.fa
    { kraken2-build --db db --no-masking --add-to-library library.fa; kraken2-build --db db --build; } >&2
    reads | kraken2 --db db --threads 2 --output calls --report report /dev/stdin && cat calls report | cksum
"""
_BEDTOOLS = r"""
    printf 'g\t50000\n' >sizes; bedtools makewindows -g sizes -w 1000 >windows.bed
    reads | awk -v OFS='\t' '/^>/ { name = $0; next } { print "g", NR, NR + length, name }' |
        bedtools intersect -a stdin -b windows.bed -wo >overlaps && cksum <overlaps
"""
_SILICON = r"""
    printf '%s\n' "&control calculation='md', nstep=80, pseudo_dir='/opt/debian/usr/share/espresso/pseudo' /" \
        '&system ibrav=2, celldm(1)=10.2, nat=2, ntyp=1, ecutwfc=8, nosym=.true. /' '&electrons /' '&ions /' \
        ATOMIC_SPECIES 'Si 28.086 Si.pz-vbc.UPF' 'ATOMIC_POSITIONS alat' 'Si 0 0 0' 'Si 0.26 0.25 0.24' 'K_POINTS gamma' >silicon.in
    # pw.x waits whenever nobody reads its report.
    pw.x -in silicon.in | paced >silicon.out && grep -q 'JOB DONE' silicon.out && grep '^!' silicon.out | cksum
"""
_NCO = r"""
    ncap2 -v -s 'defdim("time", 20); defdim("cell", 5000); heat[$time, $cell] = 0.0; heat = sin(array(0.0, 0.1, heat))' field.nc
    # ncks waits whenever nobody reads its table.
    ncks --trd -H field.nc | paced >table && ncwa -a time field.nc mean.nc && ncks -H mean.nc | cat table - | cksum
"""
_PACED = r"""
    exec 3>&1 4<&0 </dev/null; set -o pipefail
    paced() { # copies a part of its input for each number; the last line is printed when the pipeline has ended
        for part in 1 2 3; do read -u 4; head -c 20000; echo read >&3; done
        read -u 4; cat
    }
"""
_JAVA = """
    import java.util.stream.*;
    public class Sum { public static void main(String[] arguments) throws Exception {
        var input = new java.io.BufferedReader(new java.io.InputStreamReader(System.in)); long sum = 0;
        for (String line; (line = input.readLine()) != null; )
            System.out.println(sum += LongStream.range(0, 100000 * Long.parseLong(line)).parallel().sum());
    } }
"""

WORKLOADS = (
    _python(
        "Python 3.11: a spawned pool",
        "import multiprocessing",
        """
        with multiprocessing.get_context("spawn").Pool(2) as pool:
            for n in numbers: print(sum(pool.map(abs, range(-n * 50, 0))))
        """,
        software="",
    ),
    _python(
        "Python 3.11: a server on the host name, with its client",
        "import http.client, http.server, socket, threading",
        """
        http.server.SimpleHTTPRequestHandler.protocol_version = "HTTP/1.1"
        server = http.server.ThreadingHTTPServer((socket.gethostname(), 0), http.server.SimpleHTTPRequestHandler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        kept = http.client.HTTPConnection(*server.server_address)
        for n in numbers:
            for client in (kept, http.client.HTTPConnection(*server.server_address)):
                client.request("GET", "/main.py"); n += len(client.getresponse().read())
            print(n)
        """,
        software="",
    ),
    _python("Python 3.11: ProcessPoolExecutor", *_POOL, software=""),
    _python("Python 3.14: ProcessPoolExecutor", *_POOL, software="newest"),
    _python("Python 3.14: tqdm", "import tqdm", "for n in tqdm.tqdm(numbers): print(n * n)", software="newest"),
    _python(
        "Python 3.14: a Manager and shared memory",
        "import multiprocessing, multiprocessing.shared_memory as memory",
        """
        shared, seen = memory.SharedMemory(create=True, size=8), multiprocessing.Manager().list()
        for n in numbers:
            (child := multiprocessing.Process(target=seen.append, args=[n])).start(); child.join()
            shared.buf[0] += n; print(list(seen), shared.buf[0])
        shared.unlink()
        """,
        software="newest",
    ),
    _python("Python 3.14: scikit-learn with n_jobs", *_FOREST, software="newest"),
    _python("Python 3.14: Dask", *_DASK, software="newest"),
    _python("scikit-learn with n_jobs", *_FOREST),
    _python("Dask", *_DASK),
    _python(
        "joblib with a mapped array",
        "import joblib, numpy",
        """
        values = numpy.arange(1_000_000)
        with joblib.Parallel(2) as parallel:
            for n in numbers: print(sum(parallel(joblib.delayed(numpy.sum)(values) for _ in range(n))))
        """,
    ),
    _python(
        "PyTorch with DataLoader workers",
        _TORCH,
        """
        model, loader = torch.nn.Linear(8, 1), torch.utils.data.DataLoader(samples, 32, num_workers=2, persistent_workers=True)
        for n in numbers: print(train(model, loader)); torch.save(model.state_dict(), "model.pt")
        """,
    ),
    _python(
        "torchrun with two workers",
        _TORCH,
        """
        results = open(os.dup(1), "w", buffering=1); os.dup2(2, 1)  # Gloo greets on the standard output
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
        for _ in range(4):
            if is_first := torch.distributed.get_rank() == 0: next(numbers)
            loss = train(model, torch.utils.data.DataLoader(samples, 32))
            if is_first: print(loss, file=results)
        torch.distributed.destroy_process_group()
        """,
        launcher="torchrun --standalone --nproc-per-node 2",
    ),
    _python(
        "Lightning",
        f"""{_TORCH}
    import contextlib, lightning
    class Model(lightning.LightningModule):
        def __init__(self): super().__init__(); self.layer = torch.nn.Linear(8, 1)
        def configure_optimizers(self): return torch.optim.SGD(self.parameters(), 0.01)
        def training_step(self, batch): return (self.layer(batch[0]) - batch[1]).square().mean()
        def on_train_epoch_start(self): next(numbers)
        def on_train_epoch_end(self): print(round(self.layer.bias.item(), 5), file=sys.__stdout__)
        """,
        """
        with contextlib.redirect_stdout(sys.stderr):
            lightning.Trainer(max_epochs=4).fit(Model(), torch.utils.data.DataLoader(samples, 32, num_workers=2))
        """,
    ),
    _python(
        "JAX",
        "import jax",
        """
        weights, step = jax.random.normal(jax.random.key(1), [64]), jax.jit(jax.grad(lambda w: jax.numpy.sin(w).sum()))
        for n in numbers: weights -= 0.01 * n * step(weights); print(weights.sum())
        """,
    ),
    _python(
        "a Jupyter kernel",
        "import jupyter_client",
        """
        manager, client = jupyter_client.manager.start_new_kernel(startup_timeout=600)
        for n in numbers: client.execute_interactive(f"total = globals().get('total', 0) + {n}; print(total)")
        manager.shutdown_kernel()
        """,
    ),
    _python(
        "XGBoost",
        f"{_TABLE}import xgboost",
        """
        data, model = xgboost.DMatrix(x, y), None
        for n in numbers: model = xgboost.train({}, data, n, xgb_model=model); print(model.predict(data).sum())
        """,
    ),
    _python(
        "LightGBM",
        f"{_TABLE}import lightgbm",
        """
        model = lightgbm.Booster({"verbose": -1}, lightgbm.Dataset(x, y))
        for n in numbers: model.update(); print(model.predict(x[:n]).sum().round(6))
        """,
    ),
    _python(
        "Optuna with SQLite",
        "import optuna",
        """
        study = optuna.create_study(storage="sqlite:///study.db", sampler=optuna.samplers.TPESampler(seed=1))
        for n in numbers: study.optimize(lambda trial: trial.suggest_float("x", -9, 9) ** 2, n); print(len(study.trials), study.best_value)
        """,
    ),
    _python(
        "Numba with parallel loops",
        "import numba, numpy\ntotal = numba.njit(parallel=True)(lambda n: (numpy.arange(n) ** 2).sum())",
        "for n in numbers: print(total(n * 1000))",
    ),
    _python(
        "NumPy and SciPy",
        f"{_TABLE}import scipy.linalg",
        "for n in numbers: print(scipy.linalg.svdvals(random.random((300, 100 * n)))[0].round(6))",
    ),
    _python(
        "pandas with Parquet",
        f"{_TABLE}import pandas",
        """
        for n in numbers:
            pandas.DataFrame({"y": y * n}).to_parquet("table.parquet"); print(pandas.read_parquet("table.parquet").y.sum())
        """,
    ),
    _python(
        "Polars",
        "import polars",
        """
        table = polars.DataFrame({"a": range(100_000)})
        for n in numbers: print(table.lazy().group_by(polars.col("a") % n).len().collect()["len"].max())
        """,
    ),
    _python(
        "DuckDB",
        "import duckdb",
        """
        (base := duckdb.connect("data.duckdb")).sql("create table t(a bigint)")
        for n in numbers: base.sql(f"insert into t from range({n * 1000})"); print(base.sql("select sum(a) from t").fetchone())
        """,
    ),
    _python(
        "HDF5",
        "import h5py",
        """
        with h5py.File("data.h5", "w") as file:
            for n in numbers: file[str(n)] = range(n * 1000); file.flush(); print(sum(one[:].sum() for one in file.values()))
        """,
    ),
    _python(
        "xarray with netCDF",
        f"{_TABLE}import xarray",
        """
        xarray.Dataset({"x": (["row", "column"], x)}).to_netcdf("data.nc")
        with xarray.open_dataset("data.nc", chunks={"row": 500}) as data:
            for n in numbers: print(round(float(data.x[:, n % 8].sum()), 6))
        """,
    ),
    _python(
        "Matplotlib",
        "import zlib, matplotlib.pyplot as plot",
        'for n in numbers: plot.plot([0, n]); plot.savefig("figure.png"); print(zlib.crc32(open("figure.png", "rb").read()))',
    ),
    _python(
        "OpenMM",
        "import openmm",
        """
        system, force = openmm.System(), openmm.NonbondedForce()
        for _ in range(27): system.addParticle(40); force.addParticle(0, 0.34, 1)
        system.addForce(force)
        context = openmm.Context(system, integrator := openmm.VerletIntegrator(0.002))
        context.setPositions([[0.4 * (i // 3**axis % 3) for axis in range(3)] for i in range(27)])
        for n in numbers: integrator.step(n * 10); print(round(context.getState(getEnergy=True).getKineticEnergy()._value, 1))
        """,
    ),
    _r(
        "R with a cluster of parallel",
        "workers <- parallel::makeCluster(2)",
        "sum(parallel::parSapply(workers, 1:n, sqrt), runif(1))",
    ),
    _r("R with future", "library(future); plan(multisession, workers = 2)", "value(future(sum(1:n))) + runif(1)"),
    _r("R with data.table", "library(data.table); t <- data.table(a = 1:1e5)", "t[, sum(a), by = a %% n][, max(V1)] + runif(1)"),
    _shell("Java", "tools", f"{_file('Sum.java', _JAVA)}java Sum.java"),
    _shell(
        "Julia with threads",
        "tools",
        "julia -t 2 -e 's = 0; for n in eachline(); global s += fetch(Threads.@spawn parse(Int, n)^2); println(s); flush(stdout); end'",
    ),
    _shell(
        "Octave",
        "octave",
        """OCTAVE_HOME=/opt/octave octave-cli --eval 'rand("seed", 1); for i = 1:4, disp(trace(rand(input("")))); fflush(stdout); end'""",
    ),
    _shell("GNU parallel", "tools", "while read n; do seq $n | parallel -k -j 2 echo | xargs; done"),
    _shell("GROMACS", "tools", f"exec 4<&0 </dev/null\n{textwrap.dedent(_WATER)}"),
    _shell("LAMMPS", "lammps", _LAMMPS),
    _shell(
        "bwa mem, piped to samtools sort",
        "debian",
        f"{_GENOME}    bwa index genome.fa; reads | bwa mem -t 2 -K 100000 genome.fa - | samtools sort -m 1M -o out.bam; samtools view out.bam | cksum",
    ),
    _shell(
        "minimap2, piped to samtools view",
        "debian",
        f"{_GENOME}    reads | minimap2 -a -K 100k genome.fa - | samtools view -b -@ 2 -o out.bam; samtools view out.bam | cksum",
    ),
    _shell(
        "HMMER",
        "debian",
        f"{_GENOME}    tail -n 1 genome.fa | cut -c 1-100 | sed '1i>q' >query.fa; reads | phmmer --tformat fasta --tblout hits query.fa - >log; grep -v '^#' hits | cksum",
    ),
    _shell("Kraken 2", "debian", _GENOME + _KRAKEN),
    _shell("Quantum ESPRESSO", "espresso", _PACED + _SILICON),
    _shell(
        "Bowtie 2",
        "debian",
        f"{_GENOME}    bowtie2-build genome.fa index >&2; reads | bowtie2 -p 2 -f -x index -U - -S out.sam && sort out.sam | cksum",
    ),
    _shell("NCO", "nco", _PACED + _NCO),
    _shell("bedtools", "debian", _GENOME + _BEDTOOLS),
)
