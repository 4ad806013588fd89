#!/usr/bin/env bash
# Check for Java 25 or newer. If it is missing, install it when permitted, or print how to install it.
set -u

found() { # prints the major version of the Java that Spark would start (21, 25, ...; 8 for "1.8"), or nothing
  local java=java
  [ -n "${JAVA_HOME:-}" ] && java=$JAVA_HOME/bin/java
  "$java" -version 2>&1 | sed -nE 's/.* version "(1\.)?([0-9]+).*/\2/p' | head -n 1
}
enough() { [ "${1:-0}" -ge 25 ]; }

version=$(found)
enough "$version" && exit 0
if [ -n "${JAVA_HOME:-}" ]; then
  echo "The development environment requires Java 25 or newer; JAVA_HOME=$JAVA_HOME holds ${version:+Java }${version:-none}. Point it to a newer one, or unset it." >&2
  exit 1
fi
if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
  echo "Installing openjdk-25-jre-headless ..."
  export DEBIAN_FRONTEND=noninteractive
  { apt-get update -qq && apt-get install -y -qq --no-install-recommends openjdk-25-jre-headless; } >/dev/null 2>&1
  enough "$(found)" && exit 0
fi
echo "The development environment requires Java 25 or newer and found ${version:+Java }${version:-none}: install openjdk-25-jre-headless (or Temurin 25), or set JAVA_HOME." >&2
exit 1
