#!/usr/bin/env bash
# Create .venv with the extras given as arguments, or add the missing ones. Reinstall everything if pyproject.toml or
# constraints.txt has changed. PYTHON selects the interpreter. By default it is that of .python-version.
set -eu
cd "$(dirname "$0")/.."

venv=.venv
stamp=$venv/.installed # line 1: checksum of the requirements; line 2: installed extras
wanted="$(cat pyproject.toml constraints.txt | cksum) $PWD"
usable() { "$1" -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null; }

made='' extras=''
[ -f "$stamp" ] && { read -r made && read -r extras; } <"$stamp" || true
missing=$([ "$made" = "$wanted" ] || echo all)
for extra in "$@"; do
  case " $extras " in *" $extra "*) ;; *) extras="$extras $extra" missing="$missing $extra" ;; esac
done
[ -z "$missing" ] && usable "$venv/bin/python" && exit 0

if ! { usable "$venv/bin/python" && "$venv/bin/python" -m pip --version; } >/dev/null 2>&1; then # missing or incomplete
  for python in ${PYTHON:-python$(cat .python-version) python3}; do
    usable "$python" && break
    python=
  done
  if [ -z "$python" ]; then
    echo "The development environment requires Python 3.14 or newer. Install it, or select it with: make env PYTHON=/path/to/python" >&2
    exit 1
  fi
  if ! output=$("$python" -m venv --clear "$venv" 2>&1); then
    echo "$python could not make $venv (on Debian-like systems: apt-get install python3-venv): $output" >&2
    exit 1
  fi
fi

rm -f "$stamp"
extras=${extras# }
echo "Installing packages into $venv (once) ..."
if ! bash scripts/install.sh -e ".${extras:+[${extras// /,}]}"; then
  echo "The packages above could not be installed. Check the network and pip's index settings, then try again." >&2
  exit 1
fi
printf '%s\n%s\n' "$wanted" "$extras" >"$stamp"
