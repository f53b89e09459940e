#!/bin/sh
# Usage: IMAGE=REPOSITORY publish_release.sh TAG
# Pushes a multi-platform image and the chart, and drafts a GitHub release. docker, helm and gh must be logged in.
# dist/x86_64 and dist/aarch64 each hold the output of build_release.sh on that architecture.
set -eu
cd "$(dirname "$0")/.."

tag=${1:?"name the tag, as in: publish_release.sh v0.3.0"}
version=$(scripts/check_version.sh "$tag")
repository=$(echo "${IMAGE:?"name the image repository"}" | tr '[:upper:]' '[:lower:]')
image=$repository:$version
downloads=$(mktemp -d)
trap 'rm -rf "$downloads"' EXIT

# Nothing is pushed unless both architectures are complete.
for architecture in x86_64 aarch64; do
    docker load --input "dist/$architecture/image.tar"
    cp "dist/$architecture"/release/* "$downloads"
done
(cd "$downloads" && sha256sum starling* >SHA256SUMS)

docker push "$image-x86_64"
docker push "$image-aarch64"
docker manifest create --amend "$image" "$image-x86_64" "$image-aarch64"
docker manifest push --purge "$image"

helm push "$downloads/starling-$version.tgz" "oci://$repository/charts"
gh release create "$tag" "$downloads"/* --draft --verify-tag --notes "See CHANGELOG.md."
