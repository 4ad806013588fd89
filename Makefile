# `make run` trains on Spark and `make test` tests, from a fresh clone.

SHELL  := /bin/bash
BIN    := $(CURDIR)/.venv/bin
MASTER ?= local[2]
JOB    ?= train
CONF   ?= $(if $(filter retrain,$(JOB)),conf/retrain-adaptive.toml,conf/digits.toml)
ARGS   ?=
LONG   ?= -m "not long" -p tests.support.without_heavy_packages
# Only the command line sets these, because an environment may use the names for something else.
CPU     :=
PACKAGE :=
SUBJECT := *
TIERS   := test test-fixed

# The tests must pass with the rounding of other processors: CPU=avx2 keeps every library from using AVX-512, and
# CPU=numpy switches the compiled kernels off.
ifeq ($(CPU),avx2)
export NUMBA_CPU_NAME := x86-64-v3
export NUMBA_CPU_FEATURES := +avx,+avx2,+bmi,+bmi2,+cx16,+f16c,+fma,+lzcnt,+movbe,+popcnt,+sahf,+sse3,+sse4.1,+sse4.2,+ssse3,+xsave
export OPENBLAS_CORETYPE := Haswell
export NPY_ENABLE_CPU_FEATURES := X86_V3
export ATEN_CPU_CAPABILITY := avx2
export MKL_ENABLE_INSTRUCTIONS := AVX2
export ONEDNN_MAX_CPU_ISA := AVX2
else ifeq ($(CPU),numpy)
export SPARKDL_COMPILED := 0
else ifneq ($(CPU),)
$(error CPU must be avx2 or numpy; got $(CPU))
endif

# Short local runs do not benefit from the JVM's optimizing compiler.
JVM_OPTIONS := -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
# A class data archive, if `make env` or the long tests have built one, halves Spark's startup cost.
CLASS_ARCHIVE_OPTIONS := $(if $(wildcard .venv/spark.jsa),-Xlog:disable -XX:SharedArchiveFile=\"$(CURDIR)/.venv/spark.jsa\")
LOCAL_SPARK_ENV := SPARK_LOCAL_IP=127.0.0.1 SPARK_LAUNCHER_OPTS="$(JVM_OPTIONS)" SPARK_SUBMIT_OPTS="$(JVM_OPTIONS) $(CLASS_ARCHIVE_OPTIONS) $$SPARK_SUBMIT_OPTS"

# Ignore any Spark or Python that the shell has configured for other work.
SPARK_SUBMIT = env -u SPARK_HOME -u PYSPARK_DRIVER_PYTHON -u PYSPARK_DRIVER_PYTHON_OPTS \
    PYSPARK_PYTHON=$(BIN)/python $(if $(filter local%,$(MASTER)),$(LOCAL_SPARK_ENV)) \
    $(BIN)/spark-submit --master '$(MASTER)' --properties-file conf/spark-defaults.conf \
    --driver-java-options -Dlog4j2.configurationFile=file:$(CURDIR)/conf/log4j2.properties

# Set-up steps. Each takes under a second if it has nothing to do.
INSTALL         := bash scripts/make_env.sh
ENSURE_JAVA     := bash scripts/ensure_java.sh
COMPILE_KERNELS := $(BIN)/python -m sparkdl.compiled --quiet \
    || echo "Precompiling the kernels failed; they will be compiled on first use." >&2
COMPILE_PYSPARK := $(BIN)/python scripts/compile_pyspark_zip.py \
    || echo "Precompiling PySpark failed; its workers will start more slowly." >&2
ARCHIVE_CLASSES := bash scripts/archive_spark.sh \
    || echo "Archiving Spark's classes failed; Spark will start more slowly." >&2

TEST_EXTRAS := cloud pretrained plot image excel onnx delta iceberg serve test
PYTEST      := $(BIN)/python -m pytest -n 2 --dist loadfile --no-loadscope-reorder -p tests.support.without_source_constants
QUICK_TESTS := $(PYTEST) $(LONG)
# Many long tests wait for Spark or for a deadline, so a third process keeps two cores busy. The shared
# sessions fill the 48 MB code cache that a JVM has without C2. C2 pays only when they run every case.
LONG_TESTS  := env SPARK_SUBMIT_OPTS=-XX:ReservedCodeCacheSize=240m $(PYTEST) -n 3 -m long
# The fixed long tests are those that .ci/nightly does not list, and a lost executor on a standalone cluster.
FIXED       := -m "long and not nightly" tests/platforms/test_standalone.py::test_job_survives_a_hung_executor \
    tests/system tests/contract tests/unit
# The folders of tests/unit whose results depend on no kernel and no matrix product.
NOT_NUMERICAL := backends codec config data/io distributed doctor project samplers simulate storage

# Spark loads an incubator module and opens a package that Java 25 lacks. The JVM's warnings cannot be disabled.
DROP_JVM_WARNING := (trap '' INT; grep --line-buffered -v -e 'WARNING: Using incubator modules' \
    -e 'WARNING: package sun.security.action not in java.base' || true)

# Many containers set this variable, which adds seconds of bytecode compilation to every worker's startup.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help env test-env spark-env run test replay test-long test-fixed test-quality coverage test-rounding test-notebooks test-connectors test-platforms test-arm test-versions check format docs bench dist clean

help: ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## (.*)/\1\t\2/' | expand -t 16

test-env:
	@$(ENSURE_JAVA)
	@$(INSTALL) $(TEST_EXTRAS)
	@$(COMPILE_KERNELS)
	@$(COMPILE_PYSPARK)

# The quick tests start Spark once, which would not repay the archive.
spark-env: test-env
	@$(ARCHIVE_CLASSES)

env: spark-env ## install the development environment in .venv
	@$(INSTALL) dev docs

run: ## run a job with spark-submit: JOB=train, CONF=conf/digits.toml, MASTER=local[2], ARGS="--set training.epochs=5"
	@$(ENSURE_JAVA)
	@$(INSTALL)
	@set -o pipefail; { $(SPARK_SUBMIT) jobs/$(JOB).py $(CONF) $(ARGS) 2>&1 >&3 | $(DROP_JVM_WARNING) >&2; } 3>&1

test: test-env ## run the quick tests: ARGS="-k name" selects some, ARGS="-n 0" uses one process
	@$(QUICK_TESTS) $(ARGS)

replay: test-env ## list the fits that differ from those of the last release: ARGS="--base HEAD 'strategy/*'"
	@$(BIN)/python -m tests.support.replay $(ARGS)

test-long: spark-env ## run all long tests, also the nightly ones: PACKAGE=lake selects a package's
	@set -f; tests=$$($(if $(PACKAGE),$(BIN)/python -m tests.support.package_tests $(PACKAGE))) && $(LONG_TESTS) $$tests $(ARGS)

test-fixed: spark-env ## run the long tests that every change must pass
	@$(LONG_TESTS) $(FIXED) $(ARGS)

test-quality: spark-env ## compare the errors of default fits with those of each release
	@$(PYTEST) --dist load -o testpaths=tests/quality $(ARGS)

# Compiled kernels, Spark's Python workers and processes that a test kills report no lines.
coverage: export COVERAGE_PROCESS_START := $(CURDIR)/pyproject.toml
coverage: export COVERAGE_FILE := $(CURDIR)/out/coverage/data
coverage: env ## measure the lines that .ci/run's tests reach; TIERS="test-long" selects other targets
	@bash .ci/heavy_packages
	@rm -rf out/coverage && mkdir -p out/coverage
	@status=0; $(MAKE) --no-print-directory -k $(TIERS) || status=$$?; \
	$(BIN)/coverage combine --quiet && $(BIN)/coverage report && $(BIN)/coverage html --quiet -d out/coverage/html && \
	exit $$status

# Without AVX-512, `make test` already runs with AVX2 only.
test-rounding: export SPARKDL_GRID :=
test-rounding: ## run the numerical quick tests with AVX2 only, and without compiled kernels
	@for cpu in $$(grep -qs avx512f /proc/cpuinfo && echo avx2) numpy; do \
	    $(MAKE) --no-print-directory test CPU=$$cpu ARGS="$(NOT_NUMERICAL:%=--ignore tests/unit/%)" || exit; \
	done

test-notebooks: spark-env ## run the notebooks; one skips without .ci/heavy_packages
	@$(PYTEST) --dist load -o testpaths=tests/notebooks $(ARGS)

test-connectors: spark-env ## test against Spark's Delta and Iceberg connectors; needs Maven
	@bash scripts/test_connectors.sh $(ARGS)

test-platforms: spark-env ## test on real clusters, schedulers and stores; needs root, Maven, micromamba, npm
	@bash scripts/test_platforms.sh $(ARGS)

test-arm: ## test kernels and small fits on an emulated ARM processor; needs Debian 12, micromamba
	@$(INSTALL)
	@bash scripts/test_arm.sh $(ARGS)

test-versions: ## run selected tests on the oldest and newest supported dependencies, and each extra at its lower bounds
	@$(ENSURE_JAVA)
	@$(INSTALL)
	@PYTHON=$(BIN)/python bash scripts/test_versions.sh $(ARGS)

check: ## check style and types
	@$(INSTALL) $(TEST_EXTRAS) dev
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy

format: ## apply ruff's fixes and formatting
	@$(INSTALL) $(TEST_EXTRAS) dev
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .

docs: ## build the documentation in out/docs
	@$(INSTALL) docs
	@$(BIN)/python -m sphinx -q -W --keep-going -d out/doctrees docs out/docs
	@echo "documentation: out/docs/index.html"

BENCHMARKS = $(sort $(filter-out bench/data/% bench/support/%,$(wildcard bench/$(SUBJECT)/[a-z]*.py)))

bench: env ## run the benchmarks: SUBJECT=tables selects a folder; bench/README.md has their rivals and data
	$(if $(BENCHMARKS),,$(error SUBJECT must be a folder of benchmarks in bench/, such as tables; got $(SUBJECT)))
	@failed=; for script in $(subst /,.,$(BENCHMARKS:.py=)); do \
	    echo "== $$script"; PATH="$(BIN):$$PATH" $(BIN)/python -m "$$script" $(ARGS) || failed="$$failed $$script"; \
	done; [ -z "$$failed" ] || { echo "failed:$$failed" >&2; exit 1; }

dist: ## build dist/*.whl, and dist/sparkdl.zip for spark-submit --py-files
	@$(INSTALL)
	@rm -rf dist build
	@$(BIN)/python -m pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir dist .
	@rm -rf build
	@cp dist/sparkdl_train-*.whl dist/sparkdl.zip  # a pure wheel is an importable archive
	@ls -l dist

clean: ## delete build output and caches, but keep .venv
	@rm -rf build dist out *.egg-info .hypothesis .mypy_cache .pytest_cache .ruff_cache spark-warehouse
	@find . -name .venv -prune -o -name __pycache__ -type d -prune -exec rm -rf {} +
