#!/bin/sh
# Usage: check_version.sh [TAG]
# Checks that every artifact has the workspace's version, and prints it. With TAG, also checks the tag and the changelog.
set -eu
cd "$(dirname "$0")/.."

tag=${1:-}
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
status=0

# require_line FILE LINE, ignoring indentation
require_line() {
    if ! sed 's/^ *//' "$1" | grep --quiet --fixed-strings --line-regexp "$2"; then
        echo "$1: expected the line '$2', to match Cargo.toml" >&2
        status=1
    fi
}

require_line python/pyproject.toml "version = \"$version\""
require_line deploy/helm/starling/Chart.yaml "version: $version"
require_line deploy/helm/starling/Chart.yaml "appVersion: $version"
require_line deploy/compose.yaml "image: starling:$version"

if [ -n "$tag" ]; then
    require_line CHANGELOG.md "## $version"
    if [ "$tag" != "v$version" ]; then
        echo "tag $tag: expected v$version, to match Cargo.toml" >&2
        status=1
    fi
fi

echo "$version"
exit $status
