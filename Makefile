# Every routine of the project. `make help` lists them. All set-up is idempotent and shared: see tools/setup.sh.
SHELL := /bin/bash
PYTHON := .venv/bin/python
.DEFAULT_GOAL := help
.PHONY: help setup dev browser demo check test test-extended fresh package-tools package deb client trial vm vm-shell bench figures soak docs screenshots fmt clean distclean

help:  ## list the targets
	@sed -n 's/^\([a-z-]*\):[^#]*## /  make \1	/p' Makefile | expand -t 20

setup:  ## install what the product and the demo use: system packages, .venv, native programs, crun with CRIU
	@tools/setup.sh

dev:  ## set up, and install the tools of tests, checks, pages and packages
	@tools/setup.sh --dev

browser:  ## the same, and Chromium for the tests of the console
	@tools/setup.sh --browser

demo: setup  ## start a small grid on this machine, use it, take it down
	@$(PYTHON) -m xtreemos.lab.demo $(if $(filter-out 0,$(SHORT)),--short)

check: dev  ## lint, types, house checks, pure tests: for while one works
	@tools/test.sh tests/test_house.py tests/t0_pure tests/t1_wire

test: browser  ## lint, types, pages, pure tests, simulations, every guard, and one real story for each feature
	@tools/test.sh --level=basic $(TESTS)

test-extended: browser  ## the remaining tests of real servers and machines
	@tools/test.sh --level=extended $(TESTS)

SUITES := $(shell . /etc/os-release; [ "$$ID" = debian ] && echo bookworm trixie || echo "$$VERSION_CODENAME")
fresh:  ## demo and tests in fresh minimal systems of their own: SUITES="bookworm trixie" (needs debootstrap)
	@for suite in $(SUITES); do tools/machines/fresh.sh --suite $$suite || exit 1; done

package-tools:
	@tools/setup.sh --package

package: package-tools  ## the .deb, .rpm, tar file and wheel in build/ (needs micromamba); ARCH=arm64 for that processor, UPDATE=1 for the newest dependencies
	@tools/packaging/package.sh

deb: package-tools  ## only the .deb
	@tools/packaging/package.sh deb

client: package-tools  ## build/xtreemos-VERSION-py3-none-any.whl, which installs on any client without a C compiler or npm
	@tree=$$(mktemp -d) && trap 'rm -rf "$$tree"' EXIT && tools/packaging/sources.sh "$$tree" && \
		XOS_PORTABLE=1 $(PYTHON) -m pip -q --disable-pip-version-check wheel --no-deps --no-build-isolation -w build "$$tree"
	@ls build/xtreemos-*-any.whl

trial: dev deb  ## the package on machines with a real systemd: SUITES="bookworm trixie" (needs debootstrap, systemd-container)
	@for suite in $(SUITES); do tools/machines/trial.sh --suite $$suite || exit 1; done

SUITE ?= trixie
ifneq ($(and $(filter vm vm-shell,$(MAKECMDGOALS)),$(filter-out bookworm trixie,$(SUITE))),)
$(error SUITE must be bookworm or trixie, not '$(SUITE)')
endif
vm: dev deb  ## the package on a stock kernel with systemd, in qemu: SUITE=trixie or bookworm
	@XOS_SUITE=$(SUITE) $(PYTHON) -m pytest -v -p no:cacheprovider --repeat-failed -n $${WORKERS:-2} --dist loadgroup --no-loadscope-reorder \
		tests/t6_vm/test_package_files.py tests/t6_vm/test_package.py </dev/null

KIND ?= package
vm-shell: dev deb  ## a root shell in that virtual machine: KIND=package or checkout
	@$(PYTHON) -m kits.guest $(SUITE) $(KIND)

RUN_OPTIONS = $(if $(filter-out 0,$(SHORT) $(QUICK)),--short) $(addprefix --continue=,$(patsubst 1,latest,$(filter-out 0,$(CONTINUE)))) $(CASE)
bench: dev  ## the published benchmarks, about 50 minutes: CASE="a b" runs some, QUICK=1 tries them, CONTINUE=1 continues the latest run
	@exec $(PYTHON) bench/suite.py $(RUN_OPTIONS)

figures: dev  ## write docs/performance.md and the README's figures from the latest `make bench`, or from RUN=FOLDER
	@$(PYTHON) bench/figures.py $(RUN)

soak: browser  ## long runs with faults: CASE="a b" runs some, SHORT=1 fewer rounds, CONTINUE=1 continues the latest run
	@exec $(PYTHON) -m instruments.soak $(RUN_OPTIONS)

docs: dev  ## build the site into site/, warnings are errors
	@NO_MKDOCS_2_WARNING=1 $(PYTHON) -m mkdocs build --strict --quiet

screenshots: browser  ## make the picture of the console in docs/media anew
	@$(PYTHON) tools/manual/screenshots.py

fmt: dev  ## sort imports and format, except the files that ruff-unformatted.toml lists
	@.venv/bin/ruff check --fix-only --quiet src instruments tests tools bench examples && .venv/bin/ruff format

clean:  ## remove what builds and tests leave; keep .venv and build/tools
	@rm -rf site build/bin .pytest_cache .mypy_cache .ruff_cache .hypothesis

distclean: clean  ## remove .venv and build as well
	@rm -rf .venv build
