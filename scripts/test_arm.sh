#!/usr/bin/env bash
# Run tests/arm and selected kernel tests on an emulated Neoverse N1, the core of Graviton 2. Arguments go to pytest.
# It needs micromamba and Debian 12 on x86-64, and installs nothing outside its own folder. Emulation shows neither ARM's
# speed nor its weaker memory ordering, and the tests cannot start another Python.
set -eu
cd "$(dirname "$0")/.."
project=$PWD
tools=${SPARKDL_ARM_TOOLS:-$PWD/.venv-arm}
packages=(filelock numba numpy pandas pyarrow safetensors threadpoolctl tqdm jinja2 cryptography pytest
  pytest-timeout hypothesis)

install() { # qemu, Python and the packages, into the current folder
  local apt=(apt-get -qq -y -o "Dir::State::lists=$PWD/apt/lists" -o "Dir::State::status=$PWD/apt/status"
    -o "Dir::Cache=$PWD/apt" -o APT::Architecture=arm64 -o APT::Architectures::=arm64 -o APT::Architectures::=amd64
    -o "APT::Sandbox::User=$(id -un)")
  mkdir -p apt/lists/partial apt/archives/partial
  touch apt/status
  "${apt[@]}" update
  "${apt[@]}" install --download-only --no-install-recommends libc6 libstdc++6 libgomp1
  "${apt[@]}" download qemu-user-static:amd64
  for archive in apt/archives/*.deb qemu-user-static_*.deb; do dpkg -x "$archive" sysroot; done
  rm -r apt qemu-user-static_*.deb
  CONDA_OVERRIDE_GLIBC=2.36 micromamba create -qy -p "$PWD/python" --platform linux-aarch64 --override-channels \
    -c conda-forge python=3.14
  "$project/.venv/bin/python" -m pip install -qq --disable-pip-version-check --no-compile --target site \
    --only-binary :all: --python-version 3.14 --platform manylinux_2_28_aarch64 --platform manylinux2014_aarch64 \
    -c "$project/constraints.txt" "${packages[@]}"
  # Bytecode is portable, and slow to compile under emulation.
  "$project/.venv/bin/python" -m compileall -qq -j 2 -x '/tests?/' python/lib/python3.14 site || true
}

wanted=$(echo "${packages[@]}" | cat - constraints.txt | sha256sum)
if [ "$(cat "$tools/installed" 2>/dev/null)" != "$wanted" ]; then
  echo "Downloading qemu, and Python and its packages for ARM ..."
  rm -rf "$tools"
  mkdir -p "$tools"
  (cd "$tools" && install)
  echo "$wanted" >"$tools/installed"
fi

export PYTHONPATH=$tools/site:$project NUMBA_CACHE_DIR=$tools/kernels OMP_NUM_THREADS=1
# qemu may show the host's /proc/cpuinfo.
export NUMBA_CPU_NAME=neoverse-n1 NUMBA_CPU_FEATURES=+neon,+fp-armv8
unset PYTHONDONTWRITEBYTECODE

run_tests() {
  "$tools/sysroot/usr/bin/qemu-aarch64-static" -cpu neoverse-n1 -L "$tools/sysroot" "$tools/python/bin/python3.14" \
    -m pytest -q "$@"
}

# Compiling a kernel takes about ten seconds here, so only the most common ones run, in two processes.
kernels=tests/unit/ops/test_fused_kernels.py
layers=()
for name in direct-wide merged-pixels depthwise-3x3 batch-norm pool-wide gelu-in-place; do
  layers+=("$kernels::test_layer_matches_numpy_and_keeps_its_inputs[$name]")
done
run_tests "${layers[@]}" "$kernels::test_attention_matches_numpy" "$@" &
status=0
run_tests tests/arm "$kernels::test_update_is_bitwise_identical_to_numpy" \
  tests/unit/ops/test_int8.py::test_compiled_result_is_bitwise_identical_to_numpy "$@" || status=$?
wait $! && exit $status
