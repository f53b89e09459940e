#!/bin/sh
# Runs actionlint on the GitHub workflows, and ShellCheck on their commands and on the scripts that publish a release.
# Without the tools on PATH, installs pinned ones under target/. Only CI fails if it cannot.
set -eu
cd "$(dirname "$0")/.."

actionlint=1.7.12
shellcheck=0.11.0
prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools/actionlint-$actionlint-shellcheck-$shellcheck")
PATH=$prefix/bin:$PATH

if ! { command -v actionlint && command -v shellcheck; } >/dev/null; then
    if ! command -v micromamba >/dev/null; then
        echo "cannot lint the workflows: install actionlint and ShellCheck, or micromamba" >&2
        [ "${CI:-}" != true ]
        exit
    fi
    micromamba create --yes --quiet --prefix "$prefix" --override-channels -c conda-forge \
        "actionlint=$actionlint" "shellcheck=$shellcheck"
fi

actionlint .github/workflows/*.yaml
shellcheck .ci/run scripts/test.sh scripts/check_version.sh scripts/dist.sh scripts/build_release.sh scripts/publish_release.sh
