# Every routine of the project. `make help` lists them. All set-up is idempotent and shared: see tools/setup.sh.
SHELL := /bin/bash
PYTHON := .venv/bin/python
FSGRID := $(PYTHON) -m instruments.fsgrid
.DEFAULT_GOAL := help
.PHONY: help setup demo check test fresh package trial bench soak docs fmt clean distclean

help:  ## list the targets
	@sed -n 's/^\([a-z]*\):[^#]*## /  make \1	/p' Makefile | expand -t 20

setup:  ## install what is needed: system packages, .venv, native programs, crun with CRIU
	@tools/setup.sh

demo: setup  ## start a small grid on this machine, use it, take it down
	@$(PYTHON) -m xtreemos.lab.demo

check: setup  ## lint, types, house checks, pure tests: for while one works
	@tools/test.sh tests/test_house.py tests/t0_pure tests/t1_wire

test: setup  ## lint, types, pages, house checks, all test tiers
	@tools/test.sh

SUITES := $(shell . /etc/os-release; [ "$$ID" = debian ] && echo bookworm trixie || echo "$$VERSION_CODENAME")
fresh:  ## demo and tests in fresh minimal systems of their own: SUITES="bookworm trixie" (needs debootstrap)
	@for suite in $(SUITES); do tools/fresh.sh --suite $$suite || exit 1; done

package: setup  ## build/xtreemos_VERSION_ARCHITECTURE.deb, for Debian 12 and 13 and Ubuntu 24.04
	@tools/package.sh

trial: package  ## the package on machines with a real systemd: SUITES="bookworm trixie" (needs debootstrap, systemd-container)
	@for suite in $(SUITES); do tools/trial.sh --suite $$suite || exit 1; done

bench: setup  ## benchmarks side by side with peers, as ratios
	@$(PYTHON) bench/run.py
	@$(PYTHON) bench/fs.py
	@$(PYTHON) bench/released.py
	@$(PYTHON) bench/moves.py
	@$(PYTHON) bench/shell.py
	@$(PYTHON) bench/network.py

soak: setup  ## long runs with faults
	@XOS_EXPLORE=1 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t0_pure tests/t1_wire tests/t2_conformance
	@XOS_SIM_FIRST=$$(date +%y%j)00000 XOS_SIM_FS_SEEDS=40000 XOS_SIM_SEEDS=1000 XOS_SIM_PARTS=100000 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t4_simulation
	@tools/cpython-tests.sh && $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_futures_cpython.py
	@tools/batch-clients.sh && XOS_CLIENTS=1 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_batch_clients.py
	@XOS_STORY=1 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_shell_story.py
	@tools/parallel-clients.sh && XOS_ROUTERS=1 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_routers.py tests/t5_system/test_relay_dies.py tests/t5_system/test_long_line.py
	@$(PYTHON) tools/run_tutorial.py --routers
	@XOS_SERVICE_CUTS=20 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_service_faults.py
	@XOS_STARTS=2000 XOS_CARRIER_KILLS=1000 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_run_kills.py tests/t5_system/test_jobd_carrier.py
	@XOS_DEMOS=1 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_demos.py
	@XOS_EACH_YEAR=1 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_years.py
	@XOS_ALL_PROGRAMS=1 XOS_KEEP_ROUNDS=200 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_moved_programs.py tests/t5_system/test_kept_faults.py
	@XOS_PART_ROUNDS=20 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_parts_soak.py
	@XOS_DEATHS=1 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_flow_deaths.py
	@XOS_TREE_FAULTS=1 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_tree_faults.py
	@XOS_POWER_CUTS=1 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_power_cuts.py
	@$(PYTHON) bench/soak.py
	@$(FSGRID) -- $(PYTHON) -m instruments.posix {1} --strict
	@$(FSGRID) --ahead -- $(PYTHON) -m instruments.posix {1} --strict
	@$(FSGRID) --osds 3 --width 3 --object-kib 64 -- $(PYTHON) -m instruments.fsx {1} --ops 1000000
	@$(FSGRID) --mounts 3 --ahead -- $(PYTHON) -m instruments.fsx --clients {1} {2} {3} --ops 200000
	@$(FSGRID) --mounts 3 --ahead -- $(PYTHON) -m instruments.fscrowd {1} {2} {3} --rounds 60
	@truth=$$(mktemp -d) && for ahead in "" --ahead; do MAX_EXAMPLES=300 $(FSGRID) --mounts 3 $$ahead -- $(PYTHON) -m instruments.fsdiff $$truth {1} {2} {3} || exit 1; done && rmdir $$truth
	@XOS_EXPLORE=1 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t3_scenarios/test_groups.py tests/t3_scenarios/test_durable.py
	@XOS_SOAK_S=600 XOS_SIM_FIRST=$$(date +%y%j) $(PYTHON) -m pytest -q -p no:cacheprovider tests/t5_system/test_services_soak.py
	@XOS_CRASH_SEEDS=100 XOS_SIM_FIRST=$$(date +%y%j)000 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t3_scenarios/test_fs_ahead_crash.py
	@XOS_MOMENT_SEEDS=100 $(PYTHON) -m pytest -q -p no:cacheprovider tests/t3_scenarios/test_moments.py
	@$(FSGRID) --copies 2 -- $(PYTHON) -m instruments.posix {1} --strict
	@$(FSGRID) --copies 2 --mounts 3 -- $(PYTHON) -m instruments.fsx --clients {1} {2} {3} --ops 200000
	@$(FSGRID) --copies 2 --ahead --repairs -- $(PYTHON) -m instruments.posix {1} --strict
	@$(FSGRID) --copies 2 --ahead --repairs --mounts 3 -- $(PYTHON) -m instruments.fsx --clients {1} {2} {3} --ops 200000
	@for ahead in "" --ahead; do $(PYTHON) -m instruments.fsjepsen register append names elect locked files --faults all --seconds 60 --every 2 $$ahead || exit 1; done
	@$(PYTHON) -m instruments.fsjepsen register append names elect locked files --faults all --seconds 60 --every 2 --copies 2 --ahead
	@$(PYTHON) -m instruments.fstakeover --seconds 600
	@$(PYTHON) bench/fs_programs.py
	@$(PYTHON) -m instruments.fspower --programs --cuts 1000
	@$(PYTHON) bench/fs_many.py
	@$(PYTHON) bench/fs_soak.py

docs: setup  ## build the site into site/, warnings are errors
	@$(PYTHON) tools/reference.py
	@NO_MKDOCS_2_WARNING=1 $(PYTHON) -m mkdocs build --strict --quiet

fmt: setup  ## format and sort imports
	@.venv/bin/ruff format src instruments tests tools && .venv/bin/ruff check --fix-only --quiet src instruments tests tools

clean:  ## remove what builds and tests leave; keep .venv and build/tools
	@rm -rf site build/bin .pytest_cache .mypy_cache .ruff_cache .hypothesis

distclean: clean  ## remove .venv and build as well
	@rm -rf .venv build
