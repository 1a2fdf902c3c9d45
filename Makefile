# Every command first creates a virtual environment in .venv, with the versions in constraints.txt.
#
#   make train RANKS=4 JOB=jobs/digits_cnn.toml ARGS="training.epochs=5"
#   make train EXTRAS=mpi ARGS="model.engine=numpy"          a small installation, without torch
#   make train EXTRAS=mpi,torch,report,cupy-cuda12x ARGS="model.engine=cupy"
#   make test-gpu GPU_PYTHON=/path/to/python3                on top of a Python that has torch and CuPy for this GPU
#
# On Linux the default wheel of torch includes CUDA, several gigabytes. Without a GPU, set PIP_EXTRA_INDEX_URL to the CPU
# index shown on PyTorch's "Get started" page: the same version has a tenth of the size.

RANKS ?= 8
JOB ?=
ARGS ?=
EXTRAS ?= mpi,torch,report
GPU_EXTRAS ?= mpi,torch,cupy-cuda13x
GPU_PYTHON ?= python3
VENV := .venv
PINNED_PYTHONS := 3.14 3.13 3.12 3.11
PYTHON ?= python3 $(addprefix python,$(PINNED_PYTHONS))

# Open MPI refuses root, and more ranks than cores, unless told otherwise.
export OMPI_ALLOW_RUN_AS_ROOT := 1
export OMPI_ALLOW_RUN_AS_ROOT_CONFIRM := 1
export PRTE_MCA_rmaps_default_mapping_policy := :oversubscribe
export OMPI_MCA_rmaps_base_oversubscribe := 1

# The MPI in .venv finds its own libraries, and not those of an MPI that a `module load` put into the environment.
OUTER_LIBRARY_PATH := $(LD_LIBRARY_PATH)
export LD_LIBRARY_PATH := $(CURDIR)/$(VENV)/lib:$(CURDIR)/$(VENV)/lib/openmpi$(addprefix :,$(LD_LIBRARY_PATH))
unexport OPAL_PREFIX MPI4PY_MPIABI MPI4PY_LIBMPI

export HPCTRAIN_MPICH_VENV := $(CURDIR)/.venv-mpich

# Pydantic would search all packages for plugins, which takes each process 40 ms.
export PYDANTIC_DISABLE_PLUGINS := 1

IN_VENV := PATH="$(CURDIR)/$(VENV)/bin:$$PATH"
GPU_LIBRARIES := $(CURDIR)/.venv-gpu/lib:$(CURDIR)/.venv-gpu/lib/openmpi
IN_GPU_VENV := PATH="$(CURDIR)/.venv-gpu/bin:$$PATH" LD_LIBRARY_PATH="$(GPU_LIBRARIES):$$LD_LIBRARY_PATH"
PACKAGE := setup.py MANIFEST.in pyproject.toml constraints.txt
# These files are written when an installation is complete, so an interrupted one is repeated.
TRAIN_READY := .venv/.ready-$(EXTRAS)
TEST_EXTRAS := mpi,torch,report,data,live,pretrained,test
TEST_READY := .venv/.ready-$(TEST_EXTRAS)
SLOW_READY := .venv/.ready-$(TEST_EXTRAS),test-slow
CHECK_READY := .venv/.ready-$(TEST_EXTRAS),check
DEV_READY := .venv/.ready-$(TEST_EXTRAS),dev
GPU_READY := .venv-gpu/.ready-$(GPU_EXTRAS)

.PHONY: help train test test-all test-unit test-parallel test-emulated test-system test-gpu emulator check format hooks bench tune bench-gpu clean
.PHONY: campaign docs pictures reproduce fuzz soak test-versions test-oldest test-newest test-system-mpi check-pins
.NOTPARALLEL:

help:  ## list these commands
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-24s %s\n", $$1, $$2 }' Makefile

train: $(TRAIN_READY)  ## train: RANKS=8 JOB=file.toml ARGS="section.key=value ..." EXTRAS=mpi,torch,report
	$(IN_VENV) mpirun -n $(RANKS) python -m hpctrain.train $(JOB) $(ARGS)

test: test-unit test-parallel test-emulated test-system  ## all tests that a change must pass, besides make check

# Two commands, which share the cores: one alone would leave some idle. It fails if one of them does.
SIDE_BY_SIDE = sh -c '$(1) & $(2); ended=$$?; wait $$! && exit $$ended'

SLOWEST := --durations 25
QUICK := -m "not gpu and not slow"

# Empty if torch is built for GPUs: the emulator of CUDA cannot replace its device.
EMULATOR = $(shell ls $(VENV)/lib/*/site-packages/torch/lib 2>&1 | grep -qE 'libtorch_(cuda|hip)' || echo tests/without_gpu/cuda_emulator)
STAND_INS = OMP_NUM_THREADS=1 PYTHONPATH="$(CURDIR)/tests/without_gpu$(if $(EMULATOR),:$(CURDIR)/$(EMULATOR)/autoload)"

UNIT = env OMP_NUM_THREADS=1 python -m pytest -n auto --maxprocesses 8 --dist worksteal $(SLOWEST)
test-unit: emulator $(VENV)/cupy-wheel/.ready  ## no MPI: a process on each core; tests/gpu on stand-ins
	$(IN_VENV) $(call SIDE_BY_SIDE,$(STAND_INS) python -m pytest -m "gpu and not slow" tests/gpu,$(UNIT) $(QUICK) --hypothesis-profile few tests/unit)

WORLDS := --ranks 4 --all-worlds $(SLOWEST)
WITH_MPI = $(IN_VENV) OMP_NUM_THREADS=1 mpirun -n 4 python -m pytest $(WORLDS) --with-mpi
WITHOUT_MPI = $(IN_VENV) OMP_NUM_THREADS=1 PYTHONPATH=tests/without_mpi python -m hpctrain.local -n 4 -m pytest $(WORLDS)
test-parallel: $(TEST_READY)  ## tests of communication in worlds of 4, 3, 2 and 1 ranks, with MPI and without
	$(WITH_MPI) tests/parallel --share=quick
	$(WITHOUT_MPI) tests/parallel --share=quick

ON_GPUS = $(addprefix tests/parallel/,device habits/test_habits.py)
EMULATED = $(if $(EMULATOR),$(STAND_INS) $(WITH_MPI) -p cuda_emulator $(1),@echo "NOT RUN: $@ needs a CPU build of torch; see the top of the Makefile")
test-emulated: emulator  ## the code for GPUs, on emulated ones; needs g++ and a CPU build of torch
	$(call EMULATED,$(ON_GPUS) --share=quick)

# Ahead of the tests, in whose time limits it would otherwise be compiled.
emulator: $(TEST_READY)
	$(if $(EMULATOR),$(IN_VENV) python $(EMULATOR)/build.py)

# Most of them wait much of the time, so three run at once.
SYSTEM = python -m pytest -n 3 --dist loadgroup -rfEs $(SLOWEST)
test-system: emulator .venv-mpich/.ready  ## real launches of real commands
	$(IN_VENV) $(SYSTEM) $(QUICK) tests/system

PARTS := $(addprefix test-all-,unit histories more-histories worlds slow-cases habits emulated emulated-blocking emulated-habits)
PARTS += $(addprefix test-all-,jobs faults resilience launch slurm adopt manual limits system)
.PHONY: $(PARTS)
test-all: test $(PARTS)  ## make test and the following parts: some hours
$(PARTS): $(SLOW_READY) emulator .venv-mpich/.ready $(VENV)/cupy-wheel/.ready

# No permission fails for root. In a namespace it is an ordinary user who owns root's files.
WITHOUT_ROOT = $(if $(filter 0,$(shell id -u)),unshare --map-user=1000 --map-group=1000)
HISTORIES := tests/unit/start/test_start_histories.py
test-all-unit:  ## without root: all unit tests with more examples, and launches that write and lose runs
	$(IN_VENV) $(WITHOUT_ROOT) $(UNIT) -rfEs tests/unit --ignore $(HISTORIES)
	$(IN_VENV) $(WITHOUT_ROOT) $(SYSTEM) $(QUICK) tests/system/checkpoint tests/system/resilience/test_failures.py

test-all-histories:  ## 5,000 histories of an operator's commands
	$(IN_VENV) $(UNIT) -m slow $(HISTORIES) -k "not even_seed"

test-all-more-histories:  ## 5,000 others
	$(IN_VENV) $(UNIT) -m slow $(HISTORIES) -k even_seed

test-all-worlds:  ## further cases of the quick parallel tests, and further worlds
	$(WITH_MPI) tests/parallel --share=further -m "not slow" --ignore tests/parallel/habits
	$(WITHOUT_MPI) tests/parallel --share=further -m "not slow" --ignore tests/parallel/habits

test-all-slow-cases:  ## the slow parallel tests: pretrained models, privacy, saves, compiling
	$(WITH_MPI) tests/parallel --share=further -m slow --ignore tests/parallel/habits

test-all-habits:  ## each habit on each kind of mesh, and random modules
	$(WITH_MPI) tests/parallel/habits --share=further

test-all-emulated:  ## further cases on emulated GPUs and the stand-in for CuPy
	$(IN_VENV) $(STAND_INS) python -m pytest -m "gpu and slow" tests/gpu
	$(call EMULATED,$(ON_GPUS) tests/parallel/distribute/test_compositions.py --share=further -k "not every_kind_of_mesh")

test-all-emulated-blocking: export CUDA_EMULATOR_BLOCKING = 1
test-all-emulated-blocking:  ## emulated GPUs whose launches block the host until its peers arrive
	$(call EMULATED,$(ON_GPUS) --share=quick)
	$(call EMULATED,tests/parallel/device --share=further)

test-all-emulated-habits:  ## each habit on 2 and on 4 emulated GPUs
	$(call EMULATED,$(ON_GPUS) --share=further -k every_kind_of_mesh)

JOBS := tests/system/train/test_model_jobs.py tests/system/train/test_tuning_jobs.py
test-all-jobs:  ## the packaged jobs reach their figures; downloads three models
	$(IN_VENV) $(SYSTEM) -m slow $(JOBS)

FAULTS := tests/system/resilience/test_faults_around_saves.py
test-all-faults:  ## 1,000 kills, power cuts and failing disks around saves
	$(IN_VENV) $(SYSTEM) -m slow $(FAULTS)

RESILIENCE := $(addprefix tests/system/,checkpoint data resilience security)
test-all-resilience:  ## kills, stalls, outages and lost runs
	$(IN_VENV) $(SYSTEM) -m slow $(RESILIENCE) --ignore $(FAULTS)

LAUNCH := tests/system/launch
test-all-launch:  ## launchers, long messages, and up to 64 ranks on several hosts; needs root
	$(IN_VENV) $(SYSTEM) -m slow $(LAUNCH)

SLURM := tests/system/slurm
test-all-slurm:  ## batch jobs, preemption and lost nodes; needs root
	$(IN_VENV) $(SYSTEM) -m slow $(SLURM)

ADOPT := tests/system/adopt
test-all-adopt:  ## unchanged scripts: their own loops, Lightning and Trainer
	$(IN_VENV) $(SYSTEM) -m slow $(ADOPT)

MANUAL := $(addprefix tests/system/,commands compat examples package)
test-all-manual:  ## commands, examples, the manual and the installed wheel
	$(IN_VENV) $(SYSTEM) -m slow $(MANUAL)

LIMITS := $(addprefix tests/system/,parallel/test_model_larger_than_a_rank.py train/test_limits.py train/test_memory.py)
test-all-limits:  ## models that no rank can hold, and settings at their limits
	$(IN_VENV) $(SYSTEM) -m slow $(LIMITS)

test-all-system:  ## all other slow launches: strategies, scripts, many samples
	$(IN_VENV) $(SYSTEM) -m slow tests/system $(addprefix --ignore=,$(JOBS) $(RESILIENCE) $(LAUNCH) $(SLURM) $(ADOPT) $(MANUAL) $(LIMITS))

soak: $(TEST_READY)  ## 30 minutes of kills, stops and full disks: ARGS="--minutes 5 --launcher mpirun"; needs unshare
	$(IN_VENV) OMP_NUM_THREADS=1 PYTHONPATH="$(CURDIR)/tests" python -m support.faults.soak $(ARGS)

fuzz: $(TEST_READY)  ## a million changed files for the readers, with atheris: ARGS="csv idx --cases 50000 --seed 2"
	$(VENV)/bin/python -m pip install -c constraints.txt atheris
	$(IN_VENV) OMP_NUM_THREADS=1 PYTHONPATH="$(CURDIR)/tests" python -m support.fuzz --atheris $(ARGS)

test-versions: check-pins test-oldest test-newest test-system-mpi  ## the next four commands

# Unlike pip, uv resolves for another Python without downloading the wheels. Only make fuzz needs atheris.
check-pins: .venv/.made  ## whether constraints.txt has consistent wheels for each supported Python; asks the package index
	.venv/bin/python -m pip install -c constraints.txt uv
	for python in $(PINNED_PYTHONS); do \
	    grep -v ^atheris constraints.txt | .venv/bin/uv pip compile - -q --only-binary :all: --python-version $$python.0 >/dev/null || exit; \
	done

# The stand-in for CuPy needs NumPy 2.
test-oldest:  ## the tests in tests/versions, with the lowest versions that setup.py allows; needs micromamba or conda
test-newest:  ## the same with the newest Python and packages; downloads torch with CUDA
test-oldest test-newest: VENV = $(<D)
test-oldest test-newest: LD_LIBRARY_PATH = $(CURDIR)/$(VENV)/lib:$(CURDIR)/$(VENV)/lib/openmpi
test-oldest test-newest: IN_VENV = PATH="$(CURDIR)/$(VENV)/bin:$$PATH" OMP_NUM_THREADS=1
test-oldest test-newest: test-%: .venv-%/.ready
	$(IN_VENV) python -m pytest --hypothesis-profile few -m "not slow" @tests/versions/unit.txt
	$(IN_VENV) mpirun -n 2 python -m pytest --ranks 2 --with-mpi -k "not cupy" @tests/versions/parallel.txt

# TESTS=test-unit, for example, runs a part.
TESTS ?= test
test-system-mpi: .venv-system-mpi/.ready  ## make test with the Open MPI of this machine, in place of the wheel
	LD_LIBRARY_PATH="$(OUTER_LIBRARY_PATH)" $(MAKE) --keep-going $(TESTS) VENV=$(<D) TEST_READY=$<

test-gpu: $(GPU_READY)  ## the tests that need an NVIDIA GPU: GPU_PYTHON=python3 GPU_EXTRAS=mpi,torch,cupy-cuda13x
	$(IN_GPU_VENV) python -m pytest -rs -m gpu tests/gpu

check: $(CHECK_READY)  ## style, types, architecture rules, the site and its links
	$(IN_VENV) ruff check .
	$(IN_VENV) ruff format --check .
	$(IN_VENV) mkdocs build
	$(IN_VENV) $(call SIDE_BY_SIDE,mypy,python -m pytest tests/architecture)

docs: $(CHECK_READY)  ## write the generated pages, and build the site in build/site
	$(IN_VENV) python scripts/make_reference.py
	$(IN_VENV) python -m scripts.make_performance
	$(IN_VENV) mkdocs build

pictures: $(TEST_READY)  ## draw docs/images again, or some of them: ARGS="mesh ring"; screenshots need Chromium
	$(IN_VENV) python -m scripts.pictures $(ARGS)

format: $(CHECK_READY)  ## correct the style, where this is automatic
	$(IN_VENV) ruff check --fix .
	$(IN_VENV) ruff format .

hooks: $(DEV_READY)  ## check every commit before it is created (pre-commit)
	$(IN_VENV) pre-commit install

campaign: $(SLOW_READY),benchmarks .peers/.ready emulator  ## measure all figures of the manual: SHAKESPEARE=input.txt; needs root
	$(IN_VENV) python -m benchmarks.campaign $(if $(SHAKESPEARE),--shakespeare "$(SHAKESPEARE)") $(ARGS)
	$(IN_VENV) python -m scripts.make_performance

.peers/.ready: constraints.txt | $(TEST_READY)
	$(IN_VENV) python -m benchmarks.peers
	@touch $@

bench: $(TEST_READY)  ## the benchmarks of this machine: some minutes
	$(IN_VENV) python -m benchmarks.startup
	$(IN_VENV) python -m benchmarks.all_reduce
	$(IN_VENV) python -m benchmarks.step_time
	$(IN_VENV) python -m benchmarks.memory
	$(IN_VENV) python -m benchmarks.waiting

reproduce: $(TEST_READY)  ## published results beside ours: SHAKESPEARE=input.txt ARGS="llm_c fashion_mnist nanogpt dp_sgd"
	$(IN_VENV) python -m benchmarks.reproduce $(ARGS) $(if $(SHAKESPEARE),--shakespeare "$(SHAKESPEARE)")

bench-gpu: .venv-gpu/.ready-mpi,torch  ## steps beside DDP and FSDP2 over NCCL, and sums on each path: some minutes
	$(IN_GPU_VENV) python -m benchmarks.gpu_step_time
	$(IN_GPU_VENV) python -m benchmarks.gpu_collectives

tune: $(TEST_READY) .venv-mpich/.ready  ## measure new tables for algorithm="auto": an hour on an idle machine
	sh scripts/tune.sh $(CURDIR)/.venv $(CURDIR)/.venv-mpich

clean:  ## remove the created files, except runs/
	rm -rf .venv .venv-* .peers build *.egg-info .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find . -name __pycache__ -prune -exec rm -rf {} +

# An old Python includes an old pip: that of 3.11 takes a minute longer to select the packages.
.venv/.made .venv-mpich/.made:
	@sh scripts/make_venv.sh $(@D) $(PYTHON)
	-$(@D)/bin/python -m pip install -c constraints.txt --upgrade pip
	@touch $@

# pip would compile every module on one core, which takes longer than the rest of an installation with torch. Tests of
# packages are left out, as are large folders of which little is used. Some packages bring files that do not compile.
.venv/.ready-%: .venv/.made $(PACKAGE)
	.venv/bin/python -m pip install --no-compile -c constraints.txt -e '.[$*]'
	.venv/bin/python -m compileall -qq -j 0 -x '/(tests?|moto|transformers/models|torch/testing)/' .venv/lib || true
	@touch $@ $(if $(findstring $(TEST_EXTRAS),$*),$(TEST_READY))

# The real CuPy, which tests compare calls with. In a folder of its own, where `import cupy` does not find it.
$(VENV)/cupy-wheel/.ready: $(TEST_READY)
	$(VENV)/bin/python -m pip install -c constraints.txt --no-deps --no-compile --upgrade --target $(@D) cupy-cuda13x cuda-pathfinder
	@touch $@

# For system tests under MPICH: without torch.
.venv-mpich/.ready: .venv-mpich/.made $(PACKAGE)
	.venv-mpich/bin/python -m pip install -c constraints.txt -e . mpi4py mpich
	@touch $@

.venv-oldest/.ready .venv-newest/.ready .venv-system-mpi/.ready: .venv-%/.ready: $(PACKAGE) scripts/make_versions_venv.sh
	sh scripts/make_versions_venv.sh $*
	@touch $@

# This uses the installed versions of torch and CuPy, which match the driver of the machine. pip adds missing packages,
# from PIP_INDEX_URL, or from a folder with PIP_NO_INDEX=1 and PIP_FIND_LINKS=folder.
.venv-gpu/.made:
	@sh scripts/make_gpu_venv.sh $(@D) $(GPU_PYTHON)
	@touch $@

.venv-gpu/.ready-%: .venv-gpu/.made $(PACKAGE)
	.venv-gpu/bin/python -m pip install "setuptools>=77" pytest hypothesis
	.venv-gpu/bin/python -m pip install --no-build-isolation -e '.[$*]'
	@touch $@
