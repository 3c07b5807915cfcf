# Each target runs the setup that it needs. VENV=DIR shares an environment between checkouts.

VENV ?= .venv
# Arguments for demo, doctor, run and the targets for GPUs: make demo ARGS="--steps 20 --device cuda"
ARGS ?=

VENV_DIR := $(if $(filter /%,$(VENV)),$(VENV),$(CURDIR)/$(VENV))
PY := "$(VENV_DIR)/bin/python"
# $(STAGE) NAME COMMAND ... runs the command and prints its time.
STAGE := tools/stage

# This checkout's package takes precedence over an installed one.
export PYTHONPATH := $(CURDIR)/python$(if $(PYTHONPATH),:$(PYTHONPATH))
# Always cache the environment's bytecode.
unexport PYTHONDONTWRITEBYTECODE
# tools/backend wraps maturin.
export MATURIN_NO_MISSING_BUILD_BACKEND_WARNING := 1
# Changing the interpreter between cargo calls would rebuild the bindings.
export PYO3_PYTHON := $(VENV_DIR)/bin/python

.DEFAULT_GOAL := help
# Targets share cargo's build directory, and each already uses all cores.
.NOTPARALLEL:
.PHONY: help setup ready packages demo doctor run test test-long test-all test-latest lint lint-all test-rust test-benches test-python test-peft test-deepspeed test-kernels verify-ptx test-stand-in gpu-coverage test-matrix test-aarch64 check-macos bench fuzz mutants gpu gpu-pack gpu-rehearsal stamp wheel wheel-windows wheel-python test-windows release-check docs clean

help:
	@echo "make demo          fine-tune a small model with and without tsugi-kpool, and compare speed, memory and loss"
	@echo "make test          lints and the short tests, in 6 to 17 minutes on two cores once set up"
	@echo "make test-long     the rest of CI: the long tests, the CUDA kernels, the site, and a sample of PEFT's LoRA suite"
	@echo "make test-all      both, with every case of the sweeps, a small run of each benchmark, and the fuzzers"
	@echo "make test-latest   the manual's recipes on the newest torch, transformers, PEFT and TRL (downloads about 3 GB)"
	@echo "make lint          formatting, lints and type checks"
	@echo "make bench         time every operator, the Rust kernels and a LoRA layer, against plain torch and PEFT"
	@echo "make fuzz          fuzz the message parsers for FUZZ_SECONDS=60 per target"
	@echo "make mutants       mutation testing of the sideband crate, or of FILES=\"src/pool/trigger.rs ...\" (needs cargo-mutants)"
	@echo "make gpu           check the CUDA kernels on this machine's GPU, and time whole steps beside Unsloth and PEFT"
	@echo "make gpu-pack      pack what make gpu needs for a machine without a network: ARGS=\"--python 3.12\""
	@echo "make gpu-rehearsal run make gpu with tiny models on a stand-in GPU"
	@echo "make doctor        check the installation and each device"
	@echo "make run           run a tsugi-kpool command: make run ARGS=\"bench --help\""
	@echo "make wheel         build this platform's native wheel into dist/"
	@echo "make wheel-windows cross-build the Windows wheel into dist/ (needs MinGW-w64)"
	@echo "make wheel-python  build the pure Python wheel into dist/ (needs no compiler)"
	@echo "make docs          build the documentation site into build/site"
	@echo "make release-check audit both wheels and the source distribution (builds twice)"
	@echo "make test-kernels  test the CUDA kernels on a CPU"
	@echo "make verify-ptx    prove small launches of the CUDA kernels with SentryWard, an independent verifier"
	@echo "make test-stand-in compare whole CUDA steps with PEFT's on a stand-in GPU, as sm_75, sm_80 and sm_90"
	@echo "make gpu-coverage  list the lines for GPUs that those comparisons do not reach"
	@echo "make test-deepspeed compare steps under ZeRO with PEFT's, in 2 and 4 processes"
	@echo "make test-matrix   test one wheel on several versions of torch, Python and PEFT (downloads about 5 GB)"
	@echo "make test-windows  build the Windows wheel, and test it under Wine"
	@echo "make test-aarch64  cross-compile the Rust tests, including NEON, and run them under QEMU"
	@echo "make check-macos   type-check the Rust crates for macOS"
	@echo "make clean         remove build outputs, but keep the environment"
	@echo "VENV=DIR make ...  use or create the environment in DIR instead of .venv"

setup:
	@$(STAGE) setup sh tools/python tools/setup.py --venv "$(VENV_DIR)"

# Like setup, but skips compiling the CUDA kernels if there is no NVIDIA GPU.
ready:
	@sh tools/python tools/setup.py --venv "$(VENV_DIR)" --no-idle-kernels

packages:
	@sh tools/python tools/setup.py --venv "$(VENV_DIR)" --no-native

demo: ready
	@$(PY) -m tsugi_kpool demo --compact --steps 6 --pool-adapters 4 $(ARGS)

doctor: ready
	@$(PY) -m tsugi_kpool $@ $(ARGS)

run: ready
	@$(PY) -m tsugi_kpool $(ARGS)

# cargo has no time limit for a test. This one only detects a hang.
CARGO_TEST := timeout --foreground 3600 cargo test --quiet
FEATURES := --features executor,cuda
KERNEL_TESTS := tools/kernel-tests $(CARGO_TEST) $(FEATURES) --workspace --lib
EXHAUSTIVE := $(filter 1,$(TSUGI_TEST_ALL))
PYTEST := $(PY) -m pytest -q --dist loadfile --no-loadscope-reorder --durations 15
# The layers of the tests are too small for threads to help, and idle OpenMP threads must not spin.
test test-long test-latest test-python test-peft test-deepspeed test-stand-in gpu-coverage test-windows: export OMP_NUM_THREADS ?= 1
test test-long test-latest test-python test-peft test-deepspeed test-stand-in gpu-coverage test-windows: export OMP_WAIT_POLICY ?= passive
test-long test-rust: export SIDEBAND_NETWORKS ?= $(if $(EXHAUSTIVE),10000,1000)
# $(call on-stand-ins,GPUS,OPTIONS) runs tests/gpu as each GPU, with these options of Python.
# The time limit of a test allows for the low priority that it has in test-long.
on-stand-ins = $(foreach gpu,$(1),$(STAGE) "steps as sm_$(gpu)" \
	env PYTHONPATH="$$PYTHONPATH:tests:build/coverage" $(PY) -m support.stand_in $(gpu) $(2) -m pytest -q --timeout 3600 tests/gpu &&) true
# Beside sm_80, test-long runs sm_75 with an odd seed and sm_90 with an even one.
SAMPLED_GPU := $(if $(filter %1 %3 %5 %7 %9,$(TSUGI_TEST_SEED)),75,90)
SERVERS := build/seaweedfs build/llama.cpp build/ollama build/ray

test: lint
	$(STAGE) "Rust unit tests" $(CARGO_TEST) $(FEATURES) --workspace --lib -- --skip kernel_tests::
	$(STAGE) "short Python tests" $(PYTEST) -n auto --maxprocesses 8 -m "not long"

# What `make test` leaves out. Beside the tests that often wait, others compute at low priority.
test-long: lint-all $(SERVERS)
	tools/beside '$(STAGE) "CUDA kernels, in the background" $(KERNEL_TESTS)' \
		tools/beside '$(STAGE) "PEFT suite, in the background" $(PY) tests/peft_suite/run.py --every $(if $(EXHAUSTIVE),1,34)' \
		tools/beside '$(STAGE) "the site, in the background" $(MAKE) --no-print-directory docs' \
		tools/beside '$(call on-stand-ins,80)' \
		tools/beside '$(call on-stand-ins,$(SAMPLED_GPU))' \
		sh -c '$(STAGE) "sideband tests" $(CARGO_TEST) $(FEATURES) --workspace --test "*" -- --include-ignored && \
			$(STAGE) "long Python tests" $(PYTEST) -n 3 -m long'

# The stages run in turn. At low priority beside all Python tests, the others would exceed their time limits.
test-all: build/tokenizers
	TSUGI_TEST_ALL=1 $(MAKE) --no-print-directory --keep-going lint-all docs test-python test-rust test-benches test-peft test-deepspeed test-stand-in fuzz

# The checkout's native library works with every torch, so only the other packages need an environment of their own.
LATEST := torch transformers peft trl accelerate datasets sentence-transformers cryptography gguf pytest pytest-timeout
OLDEST_TRL := trl==1.20.0
test-latest: ready
	test -x build/latest/bin/python || sh tools/python -m venv build/latest
	build/latest/bin/python -m pip install --quiet --disable-pip-version-check --upgrade --upgrade-strategy eager $(LATEST)
	@build/latest/bin/python -m pip freeze | grep -E '^(torch|transformers|peft|trl)=='
	build/latest/bin/python -m pytest -q $(patsubst %,tests/backend/test_%.py,recipes replay trainers unknown_callers trl every_architecture)
	build/latest/bin/python -m pip install --quiet --disable-pip-version-check --no-deps $(OLDEST_TRL)
	build/latest/bin/python -m pytest -q tests/backend/test_recipes.py tests/backend/test_trl.py -k trl
	build/latest/bin/python -m pip install --quiet --disable-pip-version-check --upgrade gptqmodel optimum
	build/latest/bin/python -m pytest -q tests/backend/test_gptqmodel.py

lint: setup
	@cargo fmt --version >/dev/null && cargo clippy --version >/dev/null || \
		{ echo "cargo fmt or cargo clippy is missing: install both (rustup component add rustfmt clippy)." >&2; exit 1; }
	cargo fmt --all --check
	$(PY) -m ruff check
	$(PY) -m ruff format --check --quiet python tests benches tools examples
	$(STAGE) "clippy and mypy" tools/beside '$(PY) -m mypy' \
		cargo clippy --quiet --release --workspace --all-targets --all-features -- -D warnings

# Also checks the format of C, C++ and CUDA, the workflows, and the links of the Rust documentation.
# actionlint would also run whichever version of shellcheck the machine has.
lint-all: lint build/clang-format build/actionlint
	build/actionlint/bin/actionlint -shellcheck= .github/workflows/*.yml
	find benches cpp kernels src tests tools -regex '.*\.\(c\|cpp\|cu\|cuh\|h\)' -exec build/clang-format/bin/clang-format --dry-run --Werror {} +
	RUSTDOCFLAGS="-D warnings" $(STAGE) rustdoc cargo doc --quiet --release --features extension,cuda --workspace --no-deps --document-private-items

# Includes the CUDA kernels, which run on the CPU under the host executor and sanitizers.
test-rust: setup
	$(CARGO_TEST) $(FEATURES) --workspace -- --include-ignored

# One checked iteration of each Rust benchmark that needs no GPU. Those in Python are part of test-python.
test-benches: setup
	cargo bench --quiet $(addprefix --bench ,decoder frozen gradient_buffer integer products sideband_node) -- --test

test-python: setup $(SERVERS)
	$(PYTEST) -n 3

# The S3 store and the inference servers of the long tests, the tools of `make lint-all`, and the interpreter of CI.
build/seaweedfs build/llama.cpp build/ollama build/actionlint build/clang-format build/python: tools/requirements-conda.txt
	@command -v micromamba >/dev/null || \
		{ echo "micromamba is missing: put it on PATH to install $(@F) (https://mamba.readthedocs.io)." >&2; exit 1; }
	rm -rf $@ && mkdir -p build
	micromamba create --yes --quiet --prefix "$(CURDIR)/$@" --override-channels --channel conda-forge "$$(grep '^$(@F)=' $<)" || { rm -rf $@; exit 1; }

# These stay out of the environment: only Ray's isolated test may start it, transformers would use DeepSpeed and the
# tokenizers' packages, and Unsloth needs older libraries.
build/coverage build/deepspeed build/ray build/tokenizers build/unsloth build/verifier: build/%: tools/requirements-%.txt | packages
	rm -rf $@ && mkdir -p $@
	$(PY) -m pip install --quiet --disable-pip-version-check --no-deps --no-compile --target $@ -r $< || { rm -rf $@; exit 1; }

test-peft: setup
	$(PY) tests/peft_suite/run.py

test-deepspeed: setup build/deepspeed
	TSUGI_TEST_ALL=1 PYTHONPATH="$$PYTHONPATH:build/deepspeed" $(PY) -m pytest -q tests/backend/test_setups.py -k zero

bench: setup
	$(PY) -m tsugi_kpool bench
	cargo bench
	for name in layer attention sparse; do $(PY) -m benches $$name || exit 1; done

fuzz:
	@$(STAGE) fuzzers tools/fuzz

mutants: setup
	@cargo mutants --version >/dev/null 2>&1 || { echo "cargo-mutants is missing: cargo install cargo-mutants" >&2; exit 1; }
	$(if $(filter %.py,$(FILES)),$(error FILES takes Rust files only, not $(filter %.py,$(FILES))))
	cargo mutants $(if $(FILES),--workspace $(addprefix --file ,$(FILES)),--package tsugi-kpool-sideband)

# An unpacked `make gpu-pack` has the native library and the packages, and runs on the machine's own Python and torch.
ifneq ($(wildcard build/gpu/peers),)
gpu:
	PYTHONPATH="$$PYTHONPATH:build/gpu/peers:build/gpu/common" HF_HUB_OFFLINE=1 python3 -m benches gpu $(ARGS)
else
gpu: setup build/unsloth
	$(PY) -m benches gpu $(ARGS)
endif

gpu-pack: setup
	$(PY) -m tools.gpu_pack $(ARGS)

gpu-rehearsal: setup build/unsloth
	PYTHONPATH="$$PYTHONPATH:tests" $(PY) -m support.stand_in 90 -m benches gpu --tiny --results build/gpu-rehearsal $(ARGS)

# Reproducible builds: use the commit's timestamp, remap paths, and build in a separate directory.
wheel wheel-windows wheel-python release-check: export SOURCE_DATE_EPOCH ?= $(or $(shell git log -1 --format=%ct 2>/dev/null),315532800)
# The encoded form separates flags with character 31, so paths may contain spaces.
wheel wheel-windows: export CARGO_ENCODED_RUSTFLAGS = --remap-path-prefix=$(or $(CARGO_HOME),$(HOME)/.cargo)=/cargo$(shell printf '\037')--remap-path-prefix=$(CURDIR)=.
# Precompile for Blackwell, whose driver would otherwise JIT-compile all kernels on first use.
wheel wheel-windows: export TSUGI_CUDA_DEVICES ?= 100 120
wheel wheel-windows: export PYO3_PYTHON := $(CURDIR)/build/wheel-environment/bin/python
wheel: stamp
	@sh tools/python tools/setup.py --venv build/wheel-environment --for-wheel
	@echo "wheel: compiling Rust, C++ and the CUDA kernels, which take most of the time: five minutes or more"
	"$$PYO3_PYTHON" -m maturin build --release --out dist --target-dir target/wheel

wheel-windows: stamp
	$(call need-target,x86_64-pc-windows-gnu)
	@sh tools/python tools/setup.py --venv build/wheel-environment --for-wheel
	"$$PYO3_PYTHON" -m tools.windows.wheel

# Puts the commit into the package, for `tsugi-kpool --version`.
stamp:
	@sh tools/python tools/backend/tsugi_build.py

wheel-python:
	sh tools/python -m venv --clear build/python-wheel-environment
	TSUGI_KPOOL_BUILD=python build/python-wheel-environment/bin/python -m pip wheel --quiet --no-deps --wheel-dir dist .

release-check: packages wheel wheel-python build/release-tools
	$(PY) -m maturin sdist --out dist
	$(PY) tools/release.py

docs: build/docs-tools
	NO_MKDOCS_2_WARNING=1 build/docs-tools/bin/mkdocs build --strict --quiet --site-dir build/site
	@echo "build/site/index.html"

# Documentation and release tools get their own environments.
build/%-tools: tools/requirements-%.txt
	sh tools/python -m venv --clear $@
	$@/bin/python -m pip install --quiet --disable-pip-version-check -r $<
	@touch $@

test-kernels: setup
	TSUGI_TEST_ALL=1 $(KERNEL_TESTS)

verify-ptx: setup build/verifier
	PYTHONPATH="$$PYTHONPATH:build/verifier" $(PY) -m tools.verifier

test-stand-in: setup
	$(call on-stand-ins,75 80 90)

gpu-coverage: export TSUGI_TEST_ALL := 1
gpu-coverage: setup build/coverage
	rm -f build/coverage/gpu.data
	$(call on-stand-ins,75 80 90,-m coverage run --append --data-file build/coverage/gpu.data --source python)
	PYTHONPATH=build/coverage $(PY) -m tools.gpu_coverage build/coverage/gpu.data

# maturin builds its own native library, so this needs only the packages.
test-matrix: packages
	$(PY) tools/matrix.py

# Stops with advice unless Rust's standard library for the target $(1) is installed.
need-target = @test -d "$$(rustc --print target-libdir --target $(1))" || \
	{ echo "Rust's standard library for $(1) is missing: rustup target add $(1)" >&2; exit 1; }

test-aarch64: export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER := aarch64-linux-gnu-gcc
test-aarch64: export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER := qemu-aarch64 -L /usr/aarch64-linux-gnu
test-aarch64:
	$(call need-target,aarch64-unknown-linux-gnu)
	@command -v qemu-aarch64 >/dev/null && command -v aarch64-linux-gnu-gcc >/dev/null || \
		{ echo "QEMU or the cross compiler is missing: apt-get install qemu-user g++-aarch64-linux-gnu" >&2; exit 1; }
	cargo test --quiet --locked --target aarch64-unknown-linux-gnu --workspace --lib

test-windows: ready wheel-windows
	$(STAGE) "tests under Wine" $(PY) -m tools.windows.wine -m pytest -q -n 2 --dist loadfile @tests/windows/arguments.txt
	$(STAGE) "Windows beside Linux" $(PY) -m pytest -q tests/windows/test_beside_linux.py

check-macos:
	$(call need-target,aarch64-apple-darwin)
	cargo check --quiet --locked --target aarch64-apple-darwin --workspace

clean:
	rm -rf target build dist demo-out python/tsugi_kpool/_native.abi3.so
