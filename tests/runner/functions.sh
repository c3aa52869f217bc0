# shellcheck shell=bash
# The functions that the scripts in tests/suites.toml may call. $TARGET is cargo's target directory, $BUILD has the suite's targets, and
# $CSNAP_BIN is the binary under test.

# The last release, from which a running cluster upgrades.
RELEASE=bd3a10d1

# Runs a cargo command with the one set of features that all tests share. A canary breaks its rule only where a test turns it on.
workspace() {
  cargo "$@" --workspace --locked --features csnap-tests/canary,csnap-agent/canary,csnap-backup/canary,csnap-store/canary
}

# shellcheck disable=SC2086 # $BUILD has several words.
nextest() { workspace nextest run $BUILD "$@"; }

# Runs one test at a time, without a time limit, and shows what each prints.
long() { nextest --profile long "$@"; }

# Runs the tests of some modules.
modules() {
  local names=$*
  nextest -E "test(/^(${names// /|})::/)"
}

# Prints the path of a test program.
program() {
  workspace build --quiet --test="$1" --message-format json | grep -oP '"executable":"\K[^"]*/'"$1"'-[0-9a-f]+(?=")'
}

# Prints the path of a program that is built with etcd. The program without etcd stays in its place.
with_etcd() {
  workspace build --features csnap-cli/etcd,csnap-load/etcd --bin="$1" --test=main_processes
  cp --remove-destination "$TARGET/debug/$1" "$TARGET/debug/$1-etcd"
  workspace build --bin="$1" --test=main_processes
  echo "$TARGET/debug/$1-etcd"
}

# Runs two scripts at the same time, and fails if either does.
both() {
  local first status=0
  eval "$1" &
  first=$!
  (eval "$2") || status=$?
  wait "$first" && return "$status"
}

# Prints the path of the last release's binary, which it builds first.
released() {
  local home=$TARGET/$RELEASE
  if [[ ! -e $home/target/release/csnap ]]; then
    mkdir -p "$home"
    git archive "$RELEASE" | tar -x -C "$home"
    (cd "$home" && cargo build --release --locked --target-dir target)
  fi
  echo "$home/target/release/csnap"
}

released_package() {
  local binary
  binary=$(released)
  CSNAP_BIN=$binary "$TARGET/$RELEASE/packaging/deb" "$TARGET/$RELEASE"
}
