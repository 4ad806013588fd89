#!/usr/bin/env bash
# Run tests/platforms against real servers on this machine. Arguments go to pytest.
# The servers are downloaded once. The tests then run in namespaces that have only a loopback interface, so that no client
# can reach another host and no server outlives them.
set -eu
cd "$(dirname "$0")/.."
project=$PWD
export SPARKDL_PLATFORM_TOOLS=${SPARKDL_PLATFORM_TOOLS:-$PWD/.venv-platforms}

fail() {
  echo "$1" >&2
  exit 1
}

require() { # COMMAND
  command -v "$1" >/dev/null || fail "The platform tests need the command $1. Install it first."
}

from_maven() { # GROUP:ARTIFACT:VERSION...: the jars and their dependencies, into lib/
  require mvn
  {
    echo '<project><modelVersion>4.0.0</modelVersion><groupId>sparkdl</groupId><artifactId>platforms</artifactId>'
    echo '<version>1</version><dependencies>'
    printf '<dependency><groupId>%s</groupId><artifactId>%s</artifactId><version>%s</version></dependency>\n' ${*//:/ }
    echo '</dependencies></project>'
  } >pom.xml
  # Maven does not lock its repository against a second process.
  MAVEN_OPTS="-XX:TieredStopAtLevel=1 ${MAVEN_OPTS:-}" flock ../maven.lock \
    mvn -q -B dependency:copy-dependencies -DoutputDirectory=lib
}

from_conda() { # PACKAGE=VERSION...: into env/
  require micromamba
  micromamba create -q -y -p "$PWD/env" --override-channels -c conda-forge "$@"
}

from_npm() { # PACKAGE@VERSION...: into node_modules/
  require npm
  npm install --silent --no-audit --no-fund --prefix . "$@"
}

from_pypi() { # PACKAGE==VERSION...: into env/, for packages whose requirements conflict with the project's
  "$project/.venv/bin/python" -m venv env
  env/bin/python -m pip install -qq uv
  env/bin/uv pip install --quiet --python env/bin/python "$@"
}

as_wheels() { # PACKAGE==VERSION...: without their dependencies, for tests that install them
  DIST_EXTRA_CONFIG=$project/scripts/wheels.cfg "$project/.venv/bin/python" -m pip wheel -qq --no-deps "$@"
}

downloads=()
download() { # FOLDER COMMAND...: run the command in that folder, in the background, unless it has succeeded there before
  local folder=$SPARKDL_PLATFORM_TOOLS/$1
  shift
  [ "$(cat "$folder/installed" 2>/dev/null)" != "$*" ] || return 0
  echo "Downloading ${*:2} ..."
  rm -rf "$folder"
  mkdir -p "$folder"
  (
    cd "$folder"
    "$@"
    echo "$*" >installed
  ) &
  downloads+=($!)
}

[ "$(id -u)" = 0 ] || fail "The platform tests need root, to create namespaces."
require ip

download hadoop from_maven org.apache.hadoop:hadoop-client-minicluster:3.5.0 org.bouncycastle:bcpkix-jdk18on:1.87 \
  org.slf4j:slf4j-reload4j:1.7.36
download servers from_conda kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16 krb5=1.22.2
# The AWS SDK is 650 MB, and Java has fast ciphers and checksums only in its optimizing compiler.
MAVEN_OPTS=-XX:TieredStopAtLevel=4 download connectors from_maven org.apache.hadoop:hadoop-{aws,azure}:3.5.0
download azurite from_npm azurite@3.35.0
download airflow from_pypi apache-airflow-core==3.3.2 apache-airflow-providers-standard==1.21.0
download clients as_wheels pyspark-client==4.3.0 pyspark==4.1.4 py4j==0.10.9.9
for pid in "${downloads[@]}"; do wait "$pid"; done

# A test that runs pip enters this machine's network through the descriptor.
exec 9</proc/self/ns/net
export SPARKDL_OUTER_NETWORK=/proc/1/fd/9

# The files run side by side, because each spends much of its time waiting for servers.
exec unshare --net --uts --pid --fork --kill-child --mount-proc bash -ec 'ip link set lo up; hostname localhost; "$@"; exit' - \
  .venv/bin/python -m pytest -n 3 --dist loadfile --no-loadscope-reorder -o testpaths=tests/platforms "$@"
