# `make run` trains on Spark and `make test` tests, from a fresh clone.

SHELL  := /bin/bash
BIN    := $(CURDIR)/.venv/bin
MASTER ?= local[2]
JOB    ?= train
CONF   ?= $(if $(filter retrain,$(JOB)),conf/retrain-flights.toml,conf/digits.toml)
ARGS   ?=
LONG   ?= -m "not long"

# Short local runs do not benefit from the JVM's optimizing compiler.
JVM   := -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
# A class data archive, if `make env` or `make test` has built one, halves Spark's startup cost.
READY := $(if $(wildcard .venv/spark.jsa),-Xlog:disable -XX:SharedArchiveFile=\"$(CURDIR)/.venv/spark.jsa\")
LOCAL := SPARK_LOCAL_IP=127.0.0.1 SPARK_LAUNCHER_OPTS="$(JVM)" SPARK_SUBMIT_OPTS="$(JVM) $(READY) $$SPARK_SUBMIT_OPTS"

# Ignore any Spark or Python that the shell has configured for other work.
SPARK_SUBMIT = env -u SPARK_HOME -u PYSPARK_DRIVER_PYTHON -u PYSPARK_DRIVER_PYTHON_OPTS \
    PYSPARK_PYTHON=$(BIN)/python $(if $(filter local%,$(MASTER)),$(LOCAL)) \
    $(BIN)/spark-submit --master '$(MASTER)' --properties-file conf/spark-defaults.conf \
    --driver-java-options -Dlog4j2.configurationFile=file:$(CURDIR)/conf/log4j2.properties

# Each target installs what it needs and has not been installed yet; where nothing is missing, that takes half a second.
PACKAGES := bash scripts/make_env.sh
JAVA     := bash scripts/ensure_java.sh
KERNELS  := $(BIN)/python -m sparkdl.compiled --quiet
ARCHIVE  := bash scripts/archive_spark.sh || echo "Spark's classes were not archived; it starts without, which is slower." >&2
NUMPY    := echo "Precompiling the kernels failed; they will be compiled on first use." >&2
TESTED   := cloud pretrained plot image onnx delta iceberg test

# Spark loads an incubator module, and the JVM's warning about it cannot be disabled.
QUIET_JVM := (trap '' INT; grep --line-buffered -v 'WARNING: Using incubator modules' || true)

# Many containers set this variable, which adds seconds of bytecode compilation to every worker's startup.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help env run test test-versions check format docs bench dist clean

help: ## this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## (.*)/\1\t\2/' | expand -t 16

env: ## everything the other targets need
	@$(JAVA)
	@$(PACKAGES) $(TESTED) dev
	@$(KERNELS) || $(NUMPY)
	@$(ARCHIVE)

run: ## a job, JOB=train: CONF=conf/digits.toml, MASTER=local[2], ARGS="--set training.epochs=5"
	@$(JAVA)
	@$(PACKAGES)
	@set -o pipefail; { $(SPARK_SUBMIT) jobs/$(JOB).py $(CONF) $(ARGS) 2>&1 >&3 | $(QUIET_JVM) >&2; } 3>&1

test: ## the quick tests: ARGS="-k name" selects some, ARGS="-n 0" uses one process, LONG= adds the long tests
	@$(JAVA)
	@$(PACKAGES) $(TESTED)
	@$(KERNELS) || $(NUMPY)
	@$(ARCHIVE)
	@$(BIN)/python -m pytest -n 2 --dist loadfile --no-loadscope-reorder $(LONG) $(ARGS)

test-versions: ## selected tests on the oldest and newest supported Python and Spark
	@$(JAVA)
	@$(PACKAGES)
	@PYTHON=$(BIN)/python bash scripts/test_versions.sh $(ARGS)

check: ## style and types
	@$(PACKAGES) $(TESTED) dev
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy

format: ## rewrite the sources in the project's style
	@$(PACKAGES) $(TESTED) dev
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .

docs: ## the documentation, as pages in out/docs; a broken link is an error
	@$(PACKAGES) docs
	@$(BIN)/python -m sphinx -q -W --keep-going -d out/doctrees docs out/docs
	@echo "documentation: out/docs/index.html"

bench: env ## all comparisons; `.venv/bin/pip install -e .[bench]` brings the rivals
	@failed=; for script in bench/[!_]*.py; do \
	    echo "== $$script"; $(BIN)/python "$$script" $(ARGS) || failed="$$failed $$script"; \
	done; [ -z "$$failed" ] || { echo "failed:$$failed" >&2; exit 1; }

dist: ## dist/*.whl, and dist/sparkdl.zip for spark-submit --py-files
	@$(PACKAGES)
	@rm -rf dist build
	@$(BIN)/python -m pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir dist .
	@rm -rf build
	@cp dist/sparkdl_train-*.whl dist/sparkdl.zip  # a pure wheel is an importable archive
	@ls -l dist

clean: ## remove what builds, tests and runs leave behind; .venv stays
	@rm -rf build dist out *.egg-info .hypothesis .mypy_cache .pytest_cache .ruff_cache spark-warehouse
	@find . -name .venv -prune -o -name __pycache__ -type d -prune -exec rm -rf {} +
